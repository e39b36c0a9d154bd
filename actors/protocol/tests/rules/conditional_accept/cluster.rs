//! Real acceptors and proposers of one counter, on a network that delivers only on request. A node's
//! messages to itself arrive immediately.

use crate::fixtures::proposer_config;
use simpledynamo_protocol::{
    command::{Command, Reply},
    effect::{Effect, Effects, Write},
    message::{Accept, AcceptIf, Collect, Envelope, Message, Outcome, Request, RpcId},
    record::{Key, Record, dedup::OpId, stamp_of},
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        proposer::{CachedState, Config, Proposer},
    },
    ring::NodeId,
    time::{Now, Time},
};
use std::{collections::BTreeMap, time::Duration};

/// How long a request is valid, in milliseconds.
const LIFETIME: u64 = 1_000;

/// The rule that a control removes. Each comment describes the behavior without the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The coordinator's replica hands out a ballot without promising it.
    OwnPromise,
    /// It hands out a ballot while it is a learner.
    OwnVoter,
    /// It shows its record from before the last accept, which waits for its commit.
    OwnNewest,
    /// It stores the record before another replica has.
    OwnWaits,
    /// A new connection gets an ordinary accept instead of the conditional one.
    OthersWait,
    /// Any two replicas count as a quorum of promises.
    PairIsQuorum,
    /// The receiver ignores its record.
    SameBase,
    /// The receiver is content with a record that is not newer than the base.
    EqualBase,
    /// The receiver ignores its promises and its floor.
    Promises,
    /// The coordinator takes `Differs` as a promise, and builds on that replica's record.
    NewBallot,
    /// The message never expires.
    Expiry,
    /// Messages from before their sender lost its disk still arrive.
    FormerIncarnation,
}

struct Replica {
    acceptor: Acceptor,
    row: Option<Record>,
    previous: Option<Record>,
}

pub struct Cluster {
    pub broken: Option<Rule>,
    pub wire: Vec<Envelope>,
    pub replies: Vec<Reply>,
    replicas: BTreeMap<NodeId, Replica>,
    proposers: BTreeMap<NodeId, Proposer>,
    last: Option<Request>,
    now: Now,
}

pub fn key() -> Key {
    Key::from("x")
}

fn replica(id: NodeId, voter_state: VoterState) -> Replica {
    let acceptor = Acceptor::new(id, AcceptorState::default(), voter_state);
    Replica { acceptor, row: None, previous: None }
}

impl Cluster {
    pub fn new(nodes: &[NodeId], broken: Option<Rule>) -> Cluster {
        Cluster {
            broken,
            wire: Vec::new(),
            replies: Vec::new(),
            replicas: nodes.iter().map(|id| (*id, replica(*id, VoterState::Voter))).collect(),
            proposers: BTreeMap::new(),
            last: None,
            now: Now { mono: Time(0), wall: 1, micros: 0, steady: 1 },
        }
    }

    fn breaks(&self, rule: Rule) -> bool {
        self.broken == Some(rule)
    }

    pub fn row(&self, at: NodeId) -> Option<Record> {
        self.replicas[&at].row.clone()
    }

    pub fn proposer(&self, at: NodeId, cached: CachedState) -> Proposer {
        let nodes = Vec::from_iter(self.replicas.keys().copied());
        let write_quorum = nodes.len() / 2 + 1;
        let read_quorum = if self.breaks(Rule::PairIsQuorum) { 2 } else { write_quorum };
        let config = Config { read_quorum, write_quorum, ..proposer_config(at, &nodes) };
        Proposer::new(key(), config, cached, RpcId::default(), 1)
    }

    fn next_request(&mut self, command: Command) -> Request {
        let seq = self.last.as_ref().map_or(1, |last| last.op.seq + 1);
        let request = Request {
            op: OpId { router: NodeId(9), incarnation: 1, seq },
            attempt: 1,
            done_below: 1,
            record: false,
            key: key(),
            command,
            timeout_ms: u32::MAX,
            expires: self.now.steady + LIFETIME,
        };
        self.last.insert(request).clone()
    }

    /// Sends a new command to the node's coordinator, which prepares unless it owns the key.
    pub fn request(&mut self, at: NodeId, command: Command) {
        let request = self.next_request(command);
        self.deliver(Envelope { from: at, to: at, message: request.into() });
    }

    /// Sends an increment to `proposer`, which may use a conditional accept.
    pub fn add_with(&mut self, at: NodeId, mut proposer: Proposer, amount: i64) -> Request {
        proposer.set_responsive(|_| true);
        self.proposers.insert(at, proposer);
        self.request(at, Command::IncrBy(amount));
        self.last.clone().unwrap()
    }

    pub fn add_conditionally(&mut self, at: NodeId, amount: i64) -> Request {
        self.add_with(at, self.proposer(at, CachedState::default()), amount)
    }

    pub fn retry(&mut self, at: NodeId, request: Request) {
        let message = Request { attempt: 2, record: true, ..request }.into();
        self.deliver(Envelope { from: at, to: at, message });
    }

    /// Delivers the messages between `at` and `peers` that are in flight now.
    pub fn step(&mut self, at: NodeId, peers: &[NodeId]) -> bool {
        let is_between = |it: &mut Envelope| {
            (it.from == at && peers.contains(&it.to)) || (it.to == at && peers.contains(&it.from))
        };
        let due = Vec::from_iter(self.wire.extract_if(.., is_between));
        let has_delivered = !due.is_empty();
        due.into_iter().for_each(|envelope| self.deliver(envelope));
        has_delivered
    }

    /// Lets the coordinator at `at` work with `peers` until it is idle, or has failed ten times. Its
    /// messages to other nodes are lost.
    pub fn finish(&mut self, at: NodeId, peers: &[NodeId]) {
        for _ in 0..10 {
            while self.step(at, peers) {}
            self.wire.retain(|it| it.from != at);
            let Some(proposer) = self.proposers.get_mut(&at) else { return };
            let Some(due) = proposer.next_wake() else { return };
            let mut out = Effects::new();
            self.now.mono = self.now.mono.max(due);
            proposer.wake(self.now, &mut out);
            self.apply(at, out);
        }
    }

    /// Completes a command with `peers`, while the messages in flight wait.
    pub fn run(&mut self, at: NodeId, peers: &[NodeId], command: Command) {
        let held = std::mem::take(&mut self.wire);
        self.request(at, command);
        self.finish(at, peers);
        self.wire = held;
    }

    /// Stops all coordinators, and reads the counter through `at` and `peers`.
    pub fn value(&mut self, at: NodeId, peers: &[NodeId]) -> i64 {
        (self.broken, self.wire, self.proposers, self.replies) = Default::default();
        self.run(at, peers, Command::IncrBy(0));
        match self.replies[..] {
            [Reply::Int(value)] => value,
            _ => unreachable!("{:?}", self.replies),
        }
    }

    /// How long the node's coordinator waits for the current round.
    pub fn wait(&self, at: NodeId) -> Option<Duration> {
        self.proposers[&at].next_wake().map(|due| due.since(self.now.mono))
    }

    pub fn stop_coordinator(&mut self, at: NodeId) {
        self.proposers.remove(&at);
    }

    /// Loses the messages in flight, and has the coordinator repeat its own to `peer`.
    pub fn reconnect(&mut self, at: NodeId, peer: NodeId) {
        let mut out = Effects::new();
        self.wire.clear();
        self.proposers[&at].resend(peer, &mut out);
        self.apply(at, out);
        for envelope in self.wire.iter_mut().filter(|_| self.broken == Some(Rule::OthersWait)) {
            let (key, record) = envelope.message.proposal().unwrap();
            envelope.message = Accept { key: key.clone(), record: record.clone() }.into();
        }
    }

    /// Gives the node's next ballot a high round, as its other keys would.
    pub fn use_rounds(&mut self, at: NodeId) {
        let acceptor = &mut self.replicas.get_mut(&at).unwrap().acceptor;
        acceptor.begin(&Key::from("other"), 100, None, &mut Effects::new());
    }

    pub fn restart(&mut self, at: NodeId) {
        let acceptor = &mut self.replicas.get_mut(&at).unwrap().acceptor;
        let durable =
            AcceptorState { ceiling: acceptor.ceiling(), absent_floor: acceptor.absent_floor() };
        *acceptor = Acceptor::new(at, durable, VoterState::Voter);
    }

    /// Restarts the node from a copy of its first, empty directory, which no peer notices.
    pub fn roll_back(&mut self, at: NodeId) {
        self.replicas.insert(at, replica(at, VoterState::Voter));
    }

    /// Restarts the node as a learner with an empty disk.
    pub fn wipe(&mut self, at: NodeId) {
        self.stop_coordinator(at);
        let mut learner = replica(at, VoterState::Unconfirmed);
        self.replicas.remove(&at);
        let ceiling = self.replicas.values().map(|peer| peer.acceptor.ceiling()).max().unwrap();
        learner.acceptor.learn(ceiling, &mut Effects::new());
        self.replicas.insert(at, learner);
        if self.breaks(Rule::OwnVoter) {
            self.vote(at);
        }
        if !self.breaks(Rule::FormerIncarnation) {
            self.wire.retain(|it| it.from != at);
        }
    }

    pub fn vote(&mut self, at: NodeId) {
        self.replicas.get_mut(&at).unwrap().acceptor.vote();
    }

    /// Copies the chosen tombstone at `source` to all replicas, and collects it there.
    pub fn collect(&mut self, source: NodeId) {
        let tombstone = self.row(source).unwrap();
        let collect = Collect { key: key(), stamp: tombstone.stamp };
        for id in Vec::from_iter(self.replicas.keys().copied()) {
            let (Replica { acceptor, row, .. }, mut out) =
                (self.replicas.get_mut(&id).unwrap(), Effects::new());
            acceptor.install(key(), tombstone.clone(), row.as_ref(), &mut out);
            acceptor.collect(&collect, Some(&tombstone), &mut out);
            self.apply(id, out);
            assert_eq!(self.row(id), None);
        }
    }

    pub fn let_requests_expire(&mut self) {
        self.now.steady += LIFETIME + 1;
    }

    fn deliver(&mut self, Envelope { from, to, message }: Envelope) {
        let (stored, mut out) = (self.row(to), Effects::new());
        let (acceptor, stored) =
            (&mut self.replicas.get_mut(&to).unwrap().acceptor, stored.as_ref());
        match message {
            Message::Prepare(prepare) => acceptor.prepare(from, &prepare, stored, &mut out),
            Message::Accept(accept) => acceptor.accept(from, accept, stored, &mut out),
            Message::AcceptIf(accept) => self.accept_if((from, to), accept, &mut out),
            Message::Differs(differs) if self.breaks(Rule::NewBallot) => {
                let cached = CachedState {
                    owned: Some(differs.ballot),
                    record: self.replicas[&from].previous.clone(),
                    chosen: false,
                };
                self.add_with(to, self.proposer(to, cached), 10);
            }
            message @ Message::Request(_) => {
                let new = self.proposer(to, CachedState::default());
                self.proposers.entry(to).or_insert(new).message(self.now, from, message, &mut out);
            }
            message => {
                let Some(proposer) = self.proposers.get_mut(&to) else { return };
                proposer.message(self.now, from, message, &mut out);
            }
        }
        self.apply(to, out);
    }

    fn accept_if(
        &mut self,
        (from, to): (NodeId, NodeId),
        mut request: AcceptIf,
        out: &mut Effects,
    ) {
        let mut forgetful = replica(to, VoterState::Voter).acceptor;
        let Replica { acceptor, row, .. } = self.replicas.get_mut(&to).unwrap();
        let stored = stamp_of(row.as_ref());
        match self.broken {
            Some(Rule::SameBase) => request.base = stored,
            Some(Rule::EqualBase) if stored <= request.base => request.base = stored,
            Some(Rule::Expiry) => request.expires = u64::MAX,
            _ => {}
        }
        let acceptor = if self.broken == Some(Rule::Promises) { &mut forgetful } else { acceptor };
        acceptor.accept_if((from, self.now.steady), request, row.as_ref(), out);
    }

    fn begin(&mut self, at: NodeId, above: u64) {
        let (Replica { acceptor, row, previous }, mut out) =
            (self.replicas.get_mut(&at).unwrap(), Effects::new());
        let is_conditional = self.last.as_ref().is_some_and(|it| it.command == Command::IncrBy(10));
        match self.broken.filter(|_| is_conditional) {
            Some(Rule::OwnPromise) => acceptor.clone().begin(&key(), above, row.as_ref(), &mut out),
            Some(Rule::OwnNewest) => acceptor.begin(&key(), above, previous.as_ref(), &mut out),
            _ => acceptor.begin(&key(), above, row.as_ref(), &mut out),
        }
        self.apply(at, out);
    }

    fn apply(&mut self, at: NodeId, effects: Effects) {
        for effect in effects {
            let replica = self.replicas.get_mut(&at).unwrap();
            match effect {
                Effect::Persist(Write::Put(_, record)) => {
                    replica.previous = replica.row.replace(record)
                }
                Effect::Persist(Write::Remove(_)) => replica.row = None,
                Effect::Persist(_)
                | Effect::List { .. }
                | Effect::Expired(_)
                | Effect::Claimed(..)
                | Effect::Note(_) => {}
                Effect::Begin { above, .. } => self.begin(at, above),
                Effect::Send { message: Message::Answer(answer), .. } => {
                    if let Outcome::Done { reply, .. } = answer.outcome {
                        self.replies.push(reply);
                    }
                }
                Effect::Send { to, message } if to == at => {
                    self.deliver(Envelope { from: at, to, message })
                }
                Effect::Send { to, message } => {
                    if let (Message::AcceptIf(accept), Some(Rule::OwnWaits)) =
                        (&message, self.broken)
                    {
                        replica.row = Some(accept.record.clone());
                    }
                    self.wire.push(Envelope { from: at, to, message });
                }
            }
        }
    }
}
