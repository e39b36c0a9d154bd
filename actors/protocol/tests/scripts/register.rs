//! Golden scripts for the quorum register. Each node is a replica and a coordinator.
//!
//! These commands add to those of the [driver](crate::driver):
//!
//! | command | effect |
//! |---|---|
//! | `wake NODE` | fires the coordinator's timer: a round timeout or the end of a backoff |
//! | `thrifty NODE KEY` | the coordinator's reads query only a quorum at first |
//! | `vote NODE` | the learner has caught up and becomes a voter |
//! | `install FROM NODE KEY` | anti-entropy copies a record |
//! | `collect NODE KEY` | the sweep removes a tombstone |

use crate::{
    driver::{Cluster, Failure, Node, Start, Strategy, parse_node, run_scripts},
    fixtures::{NODES, proposer_config},
};
use goldenscript::ArgumentConsumer;
use simpledynamo_protocol::{
    effect::{Effect, Effects, Write},
    message::{Collect, Envelope, Message, RpcId},
    record::Key,
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        proposer::{CachedState, Proposer},
    },
    ring::NodeId,
};
use std::collections::BTreeMap;

struct Register {
    acceptor: Acceptor,
    proposers: BTreeMap<Key, Proposer>,
}

impl Node<Register> {
    fn proposer(&mut self, key: &Key) -> &mut Proposer {
        let rpc = RpcId { incarnation: self.incarnation, caller: 1, n: 0 };
        let config = proposer_config(self.id, &NODES);
        let new = || Proposer::new(key.clone(), config, CachedState::default(), rpc, 7);
        self.state.proposers.entry(key.clone()).or_insert_with(new)
    }
}

impl Strategy for Register {
    fn new(id: NodeId) -> Register {
        let acceptor = Acceptor::new(id, AcceptorState::default(), VoterState::Voter);
        Register { acceptor, proposers: BTreeMap::new() }
    }

    fn key(args: &mut ArgumentConsumer<'_>) -> Result<Key, Failure> {
        Ok(Key::from(args.next_pos().ok_or("missing key")?))
    }

    fn receive(cluster: &mut Cluster<Self>, Envelope { from, to, message }: Envelope) {
        let key = message.key().expect("the register's messages have a key").clone();
        let (now, node, mut out) = (cluster.now, cluster.node(to), Effects::new());
        let (acceptor, stored) = (&mut node.state.acceptor, node.rows.get(&key));
        match message {
            Message::Prepare(prepare) => acceptor.prepare(from, &prepare, stored, &mut out),
            Message::Accept(accept) => acceptor.accept(from, accept, stored, &mut out),
            Message::Query(query) => acceptor.query(from, &query, stored, &mut out),
            Message::Request(request) => node.proposer(&key).request(now, request, &mut out),
            reply => node.proposer(&key).message(now, from, reply, &mut out),
        }
        cluster.apply(to, out);
    }

    fn apply(cluster: &mut Cluster<Self>, id: NodeId, effect: Effect) {
        let node = cluster.node(id);
        match effect {
            Effect::Persist(Write::Ceiling(ceiling)) => {
                node.durable.ceiling = ceiling;
                cluster.print(format!("  {id} raises its ceiling to {ceiling}"));
            }
            Effect::Persist(Write::AbsentFloor(floor)) => {
                node.durable.absent_floor = floor;
                cluster.print(format!("  {id} raises its absent floor to {floor}"));
            }
            Effect::Begin { key, above } => {
                let mut out = Effects::new();
                node.state.acceptor.begin(&key, above, node.rows.get(&key), &mut out);
                cluster.apply(id, out);
            }
            Effect::List { .. } | Effect::Expired(_) | Effect::Claimed(..) | Effect::Note(_) => {}
            other => unreachable!("only chains produce {other:?}"),
        }
    }

    fn crash(&mut self) {
        self.proposers.clear();
    }

    fn restart(cluster: &mut Cluster<Self>, id: NodeId, start: Start) {
        let state = if start == Start::Voter { VoterState::Voter } else { VoterState::Unconfirmed };
        let mut acceptor = Acceptor::new(id, cluster.node(id).durable, state);
        let mut out = Effects::new();
        if start == Start::Wiped {
            let mut ceiling = 0;
            for peer in cluster.nodes.values_mut().filter(|peer| peer.id != id) {
                ceiling = peer.state.acceptor.ceiling().max(ceiling);
                peer.state.proposers.values_mut().for_each(|proposer| proposer.forget(id));
            }
            acceptor.learn(ceiling, &mut out);
        }
        cluster.node(id).state.acceptor = acceptor;
        cluster.apply(id, out);
    }

    fn describe(node: &Node<Self>, key: &Key) -> String {
        format!("promise {}", node.state.acceptor.promised(key, node.rows.get(key)))
    }

    fn run(
        cluster: &mut Cluster<Self>,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> Result<(), Failure> {
        let source = (name == "install").then(|| parse_node(args)).transpose()?;
        let source = source.map(|id| cluster.node(id).rows.clone()).unwrap_or_default();
        let (id, mut out) = (parse_node(args)?, Effects::new());
        let node = cluster.nodes.get_mut(&id).expect("a known node");
        match name {
            "wake" => {
                for proposer in node.state.proposers.values_mut() {
                    if let Some(at) = proposer.next_wake() {
                        cluster.now.mono = cluster.now.mono.max(at);
                        proposer.wake(cluster.now, &mut out);
                    }
                }
            }
            "thrifty" => node.proposer(&Self::key(args)?).set_thrifty(true),
            "vote" => node.state.acceptor.vote(),
            "install" => {
                let key = Self::key(args)?;
                let record = source.get(&key).ok_or("nothing to install")?.clone();
                node.state.acceptor.install(key.clone(), record, node.rows.get(&key), &mut out);
            }
            "collect" => {
                let key = Self::key(args)?;
                let stored = node.rows.get(&key).ok_or("nothing to collect")?;
                let collect = Collect { key, stamp: stored.stamp };
                node.state.acceptor.collect(&collect, Some(stored), &mut out);
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        cluster.apply(id, out);
        Ok(())
    }
}

#[test]
fn register() {
    run_scripts("register", Cluster::<Register>::new);
}
