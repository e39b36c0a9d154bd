//! Golden scripts for chain replication.
//!
//! The scripts use one key, `x`, whose chain is 5554, 5558, 5560. The output omits other ranges.
//! These commands add to those of the [driver](crate::driver):
//!
//! | command | effect |
//! |---|---|
//! | `wait MS` | advances time, and fires the timers of the running nodes |
//! | `reconnect NODE NODE` | the two nodes get a new connection |
//! | `pause NODE`, `resume NODE` | holds back the node's timers and incoming messages |
//! | `relearn NODE` | restarts the node with its store, still as a learner |

use crate::{
    driver::{Cluster, Failure, Filter, Node, Start, Strategy, parse_node, run_scripts},
    fixtures::{chain_key, chain_range, chain_settings, ring, row},
};
use goldenscript::ArgumentConsumer;
use simpledynamo_protocol::{
    chain::{self, Chain},
    effect::{Effect, Effects, Write},
    message::{Digests, Envelope, Listed, Message, Records, Row},
    record::Key,
    register::{
        acceptor::{AcceptorState, VoterState},
        digest,
    },
    ring::{NodeId, Position, chain_config::MemberState},
    time::{Now, Time},
};

struct Member {
    chain: Chain,
    stored: chain::StoredChains,
}

impl Strategy for Member {
    fn new(id: NodeId) -> Member {
        let (settings, stored) =
            (chain_settings(id, ring()), chain::StoredChains::first(&ring(), id));
        let chain =
            Chain::new(settings, 1, AcceptorState::default(), &stored, VoterState::Voter, Time(0));
        Member { chain, stored }
    }

    fn key(_: &mut ArgumentConsumer<'_>) -> Result<Key, Failure> {
        Ok(chain_key())
    }

    /// Hides other ranges, and the long digests and listings of a state transfer.
    fn is_shown(message: &Message) -> bool {
        let range = match message {
            Message::ConfigRound(m) => m.range,
            Message::Forward(m) => m.range,
            Message::Acked(m) => m.range,
            Message::Confirm(m) => m.range,
            Message::Confirmed(m) => m.range,
            Message::Survey(m) => m.range,
            Message::Present(m) => m.range,
            Message::Announce(m) => m.range,
            Message::Attach(m) => m.range,
            Message::Attached(m) => m.range,
            Message::AskDigests(_)
            | Message::Digests(_)
            | Message::AskList(_)
            | Message::Listed(_) => {
                return false;
            }
            _ => return true,
        };
        range == chain_range()
    }

    fn receive(cluster: &mut Cluster<Self>, Envelope { from, to, message }: Envelope) {
        match cluster.node(to).answer_from_store(&message) {
            Some(message) => cluster.wire.push_back(Envelope { from: to, to: from, message }),
            None => cluster
                .act(to, |chain, now, rows, out| chain.message(now, from, message, rows, out)),
        }
    }

    fn apply(cluster: &mut Cluster<Self>, id: NodeId, effect: Effect) {
        let node = cluster.node(id);
        match effect {
            Effect::Persist(Write::Ceiling(ceiling)) => node.durable.ceiling = ceiling,
            Effect::Persist(Write::AbsentFloor(floor)) => node.durable.absent_floor = floor,
            Effect::Persist(Write::Config(range, record)) => {
                node.state.stored.configs.insert(range, record);
            }
            Effect::Persist(Write::MemberState(range, member)) => {
                node.state.stored.member_states.insert(range, member.clone());
                if range == chain_range() {
                    cluster.print(format!("  {id} {}", membership(id, &member)));
                }
            }
            other => unreachable!("chains do not produce {other:?}"),
        }
    }

    fn restart(cluster: &mut Cluster<Self>, id: NodeId, start: Start) {
        let peers = cluster.nodes.values().filter(|peer| peer.id != id);
        let ceiling = peers.map(|peer| peer.state.chain.ceiling()).max().unwrap_or(0);
        if start == Start::Wiped {
            cluster.nodes.values_mut().for_each(|node| node.state.chain.forget(id));
            cluster.node(id).state.stored = chain::StoredChains::default();
        }
        let (now, node, mut out) = (cluster.now, cluster.node(id), Effects::new());
        let state = if start == Start::Voter { VoterState::Voter } else { VoterState::Unconfirmed };
        let (settings, Member { chain, stored }) = (chain_settings(id, ring()), &mut node.state);
        *chain = Chain::new(settings, node.incarnation, node.durable, stored, state, now.mono);
        if start == Start::Voter {
            chain.start(now, &mut |_| None, &mut out);
        } else {
            chain.learn(now.mono, ceiling, start == Start::Learner, &mut out);
        }
        cluster.apply(id, out);
    }

    fn describe(node: &Node<Self>, _: &Key) -> String {
        membership(node.id, node.state.chain.member_state(chain_range()).expect("a replica"))
    }

    fn run(
        cluster: &mut Cluster<Self>,
        name: &str,
        args: &mut ArgumentConsumer<'_>,
    ) -> Result<(), Failure> {
        match name {
            "wait" => cluster.wait(args.next_pos().ok_or("missing duration")?.parse()?),
            "reconnect" => {
                let (one, other) = (parse_node(args)?, parse_node(args)?);
                for (id, peer) in [(one, other), (other, one)] {
                    cluster.act(id, |chain, now, rows, out| chain.resend(now, peer, rows, out));
                }
            }
            "pause" => _ = cluster.paused.insert(parse_node(args)?),
            "resume" => _ = cluster.paused.remove(&parse_node(args)?),
            "relearn" => cluster.restart(parse_node(args)?, Start::Learner),
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(())
    }
}

fn membership(id: NodeId, member: &MemberState) -> String {
    format!("is in {}{}", member.config, if member.is_in_sync(id) { ", in sync" } else { "" })
}

impl Node<Member> {
    /// Answers the requests of a state transfer. In production the store does this, not the chain.
    fn answer_from_store(&self, message: &Message) -> Option<Message> {
        let member = self.state.chain.member_state(chain_range());
        let votes = member.is_some_and(|member| member.is_in_sync(self.id));
        let rows = self.rows.iter().map(|(key, record)| row(key, record));
        Some(match message {
            Message::AskDigests(request) => {
                let mut digests = digest::Digests::new(ring());
                rows.for_each(|row| digests.add_row(&row, 0));
                let buckets = digests.of(request.range).map(|summary| summary.buckets.clone());
                let (rpc, range, buckets) =
                    (request.rpc, request.range, buckets.unwrap_or_default());
                Digests { rpc, range, buckets, votes, live: 0 }.into()
            }
            Message::AskList(request) => {
                let within = |row: &Row| {
                    (request.from..=request.to).contains(&Position::of(&row.key).prefix())
                };
                let rows = rows.filter(within).collect();
                Listed { rpc: request.rpc, rows, next: None, votes, absent_floor: 0 }.into()
            }
            Message::Fetch(request) => {
                let entry = |key: &Key| Some((key.clone(), self.rows.get(key)?.clone()));
                Records {
                    rpc: request.rpc,
                    records: request.keys.iter().filter_map(entry).collect(),
                }
                .into()
            }
            _ => return None,
        })
    }
}

impl Cluster<Member> {
    /// Runs one step of a node's state machine, and then flushes it.
    fn act(
        &mut self,
        id: NodeId,
        act: impl FnOnce(&mut Chain, Now, chain::Rows<'_>, &mut Effects),
    ) {
        let (now, node, mut out) = (self.now, self.node(id), Effects::new());
        act(&mut node.state.chain, now, &mut |key| node.rows.get(key).cloned(), &mut out);
        self.apply(id, out);
        let (node, mut out) = (self.node(id), Effects::new());
        node.state.chain.flush(now, &mut |key| node.rows.get(key).cloned(), &mut out);
        self.apply(id, out);
    }

    fn wait(&mut self, ms: u64) {
        let until = Time(self.now.mono.0 + ms * 1_000);
        loop {
            let running = self.nodes.values().filter(|it| it.up && !self.paused.contains(&it.id));
            let next = running.filter_map(|it| Some((it.state.chain.next_wake()?, it.id))).min();
            let Some((at, id)) = next.filter(|(at, _)| *at <= until) else { break };
            self.now.mono = self.now.mono.max(at);
            self.act(id, |chain, now, rows, out| chain.wake(now, rows, out));
        }
        self.now.mono = until;
    }
}

#[test]
fn chain() {
    run_scripts("chain", || {
        let mut cluster = Cluster::<Member>::new();
        // Skip the initial comparison of each member with its predecessor.
        cluster.wait(0);
        cluster.settle(&Filter::default());
        cluster.output.clear();
        cluster
    });
}
