//! A simulated node: router, failure detector, coordinators and replica, on one disk.

use super::{
    controls::{Rule, Tamper},
    disk::{Contents, Disk, Origin},
    invariants::Fact,
    rng::Rng,
};
use crate::fixtures::proposer_config;
use simpledynamo_protocol::{
    chain::{self, Chain},
    command::Command,
    effect::{Effect, Effects, Write},
    message::{Alive, Fetch, Message, Probe, Query, Records, RpcId, Welcome, callers},
    node::suspicion::Suspicion,
    record::{
        Key,
        dedup::{OpId, Watermarks},
    },
    register::{
        acceptor::{Acceptor, AcceptorState, VoterState},
        proposer::{self, CachedState, Proposer},
    },
    ring::{NodeId, Ring},
    routing::{self, Routing, Step, Verdict},
    time::{Now, Time},
};
use std::collections::BTreeMap;

/// A node's configuration, which is the same in every incarnation.
#[derive(Clone, Debug)]
pub struct Setup {
    pub ring: Ring,
    pub keys: Vec<Key>,
    pub routing: routing::Config,
    /// Chance per mille that an idle coordinator is dropped. `forget` is the chance that its cached
    /// state is dropped too.
    pub drop_idle: u64,
    pub forget: u64,
    pub strategy: Strategy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    Quorum,
    Chain,
}

#[derive(Clone, Debug)]
pub enum Output {
    Send {
        to: NodeId,
        message: Message,
    },
    /// The outcome of a client's operation.
    Finish {
        op: OpId,
        verdict: Verdict,
    },
}

/// The clock, RNG and output buffers of one step.
pub struct StepContext<'a> {
    pub now: Now,
    pub rng: &'a mut Rng,
    pub facts: &'a mut Vec<Fact>,
    pub out: &'a mut Vec<Output>,
}

/// A simulated node. Only its disk and its counters survive a crash.
pub struct Node {
    pub id: NodeId,
    pub up: bool,
    /// The number of the node's starts, which survives crashes and wipes.
    pub incarnation: u64,
    pub disk: Disk<(NodeId, Message)>,
    pub tamper: Tamper,
    pub(super) setup: Setup,
    pub(super) acceptor: Acceptor,
    /// If set, replaces the coordinators and the acceptor.
    pub(super) chain: Option<Chain>,
    pub(super) routing: Routing,
    pub(super) suspicion: Suspicion,
    /// For each peer that lost its store, its first incarnation after the loss.
    reset_in: BTreeMap<NodeId, u64>,
    proposers: BTreeMap<Key, Proposer>,
    cached: BTreeMap<Key, CachedState>,
    watermarks: Watermarks,
    /// The last `RpcId::caller` assigned. It starts at the router's id, so no other caller gets
    /// that.
    callers: u64,
    pub(super) anti_entropy: super::catch_up::AntiEntropy,
}

impl Node {
    pub fn new(id: NodeId, setup: Setup, broken: Option<Rule>) -> Node {
        let acceptor = Acceptor::new(id, AcceptorState::default(), VoterState::Voter);
        let disk = Disk::of(Contents {
            chain: chain::StoredChains::first(&setup.ring, id),
            ..Contents::default()
        });
        let routing = Routing::new(id, 0, setup.ring.clone(), setup.routing.clone());
        Node {
            id,
            up: false,
            incarnation: 0,
            disk,
            tamper: Tamper::new(broken),
            suspicion: Suspicion::default(),
            reset_in: BTreeMap::new(),
            proposers: BTreeMap::new(),
            cached: BTreeMap::new(),
            watermarks: Watermarks::default(),
            callers: callers::ROUTER,
            anti_entropy: super::catch_up::AntiEntropy::default(),
            setup,
            acceptor,
            chain: None,
            routing,
        }
    }

    pub fn voter_state(&self) -> VoterState {
        self.chain.as_ref().map_or(self.acceptor.voter_state(), Chain::voter_state)
    }

    /// Whether the node votes and is in sync in all its chains.
    pub fn is_healthy(&self) -> bool {
        self.voter_state() == VoterState::Voter && self.chain.as_ref().is_none_or(Chain::is_in_sync)
    }

    pub fn ceiling(&self) -> u64 {
        self.chain.as_ref().map_or(self.acceptor.ceiling(), Chain::ceiling)
    }

    pub(super) fn learn(&mut self, ceiling: u64, cx: &mut StepContext<'_>) {
        let mut effects = Effects::new();
        match &mut self.chain {
            Some(chain) => chain.learn(cx.now.mono, ceiling, false, &mut effects),
            None => self.acceptor.learn(ceiling, &mut effects),
        }
        cx.facts.push(Fact::Welcomed { at: self.id });
        self.replicate(effects, Origin::Accepted, cx);
    }

    pub fn others(&self) -> Vec<NodeId> {
        self.setup.ring.nodes().filter(|id| *id != self.id).collect()
    }

    /// Starts a new incarnation. A wiped node must catch up; any other node votes immediately.
    pub fn start(&mut self, wiped: bool, cx: &mut StepContext<'_>) {
        self.incarnation += 1;
        self.up = true;
        let mut durable = self.disk.synced().durable;
        if self.tamper.breaks(Rule::DurableCeiling) {
            durable.ceiling = 0;
        }
        let voter_state = if wiped { VoterState::Unconfirmed } else { VoterState::Voter };
        self.acceptor = Acceptor::new(self.id, durable, voter_state);
        self.start_chain(durable, voter_state, cx);
        let Setup { ring, routing, .. } = &self.setup;
        self.routing = Routing::new(self.id, self.incarnation, ring.clone(), routing.clone());
        self.suspicion = Suspicion::new(self.others());
        self.callers = callers::ROUTER;
        if wiped {
            self.start_learning(cx);
        }
    }

    pub fn crash(&mut self) {
        self.up = false;
        self.disk.crash();
        self.proposers.clear();
        self.cached.clear();
        self.watermarks = Watermarks::default();
        self.tamper.crash();
        self.anti_entropy = super::catch_up::AntiEntropy::default();
    }

    /// Resets the node to a non-voter after its store was wiped.
    pub fn lose_store(&mut self) {
        self.acceptor = Acceptor::new(self.id, AcceptorState::default(), VoterState::Unconfirmed);
        self.chain = None;
    }

    pub fn submit(&mut self, key: &Key, command: Command, cx: &mut StepContext<'_>) -> OpId {
        let mut steps = Vec::new();
        let suspicion = &self.suspicion;
        let suspected = |node| suspicion.is_suspected(node);
        let increment = command == Command::IncrBy(1);
        let read = command.is_read();
        let op = self.routing.submit(cx.now, key.clone(), command, suspected, &mut steps);
        if !read {
            cx.facts.push(Fact::Submitted { key: key.clone(), op, increment });
        }
        self.route(steps, cx);
        op
    }

    /// Handles a message. `sent_in` is the sender's incarnation at the time of sending.
    pub fn deliver(
        &mut self,
        from: NodeId,
        sent_in: u64,
        message: Message,
        cx: &mut StepContext<'_>,
    ) {
        if self.reset_in.get(&from).is_some_and(|incarnation| sent_in < *incarnation) {
            // The sender has since lost its store. In production, its old connection would be
            // closed.
            return;
        }
        if let Message::Finished(finished) = message {
            return self.watermarks.raise(from, finished);
        }
        if from != self.id {
            self.suspicion.heard(cx.now.mono, from);
            if !matches!(message, Message::Request(_)) {
                self.routing.heard(cx.now.mono, from);
            }
        }
        for (from, message) in self.tamper.incoming(from, message) {
            self.handle(from, message, cx);
        }
    }

    fn handle(&mut self, from: NodeId, message: Message, cx: &mut StepContext<'_>) {
        let Some(message) = self.for_chain(from, message, cx) else { return };
        let mut effects = Effects::new();
        match message {
            Message::Request(ref request) => {
                let key = request.key.clone();
                self.ensure_proposer(&key);
                self.coordinate(&key, from, message, cx);
            }
            Message::Answer(answer) => {
                let mut steps = Vec::new();
                let suspicion = &self.suspicion;
                let suspected = |node| suspicion.is_suspected(node);
                self.routing.answer(cx.now.mono, from, answer, suspected, &mut steps);
                self.route(steps, cx);
            }
            Message::Holding(holding) => self.routing.held(cx.now.mono, from, holding),
            Message::Prepare(request) => {
                self.acceptor.prepare(from, &request, self.disk.get(&request.key), &mut effects);
            }
            Message::Accept(request) => {
                let stored = self.disk.get(&request.key).cloned();
                self.acceptor.accept(from, request, stored.as_ref(), &mut effects);
            }
            Message::AcceptIf(request) => {
                let stored = self.disk.get(&request.key).cloned();
                self.acceptor.accept_if(
                    (from, cx.now.steady),
                    request,
                    stored.as_ref(),
                    &mut effects,
                );
            }
            Message::Query(request) => self.query(from, &request, cx),
            ref reply if routing::answers_router(reply) => {
                let mut steps = Vec::new();
                let suspicion = &self.suspicion;
                let suspected = |node| suspicion.is_suspected(node);
                self.routing.on_read_response(cx.now, from, message, suspected, &mut steps);
                self.route(steps, cx);
            }
            Message::Promise(_)
            | Message::Accepted(_)
            | Message::Differs(_)
            | Message::Refused(_)
            | Message::State(_)
            | Message::NoVote(_) => {
                if let Some(key) = message.key().cloned() {
                    self.coordinate(&key, from, message, cx);
                }
            }
            Message::Probe(Probe { rpc }) => self.release(from, Alive { rpc }.into(), cx),
            Message::Fetch(request) => self.on_fetch(from, &request, cx),
            Message::Records(records) => self.on_records(from, records, cx),
            Message::Greet(greet) => {
                self.forget_votes_before(from, greet.store, cx.now.mono);
                let welcome = Welcome {
                    store: greet.store,
                    known_store: 0,
                    incarnation: 0,
                    ceiling: self.ceiling(),
                };
                self.release(from, welcome.into(), cx);
            }
            Message::Welcome(welcome) => self.on_welcome(from, &welcome, cx),
            _ => {}
        }
        self.replicate(effects, Origin::Accepted, cx);
    }

    /// Discards the earlier votes and answers of a peer that has lost its store.
    fn forget_votes_before(&mut self, peer: NodeId, incarnation: u64, now: Time) {
        if self.tamper.breaks(Rule::LostVotesDropped)
            || self.reset_in.insert(peer, incarnation) == Some(incarnation)
        {
            return;
        }
        for proposer in self.proposers.values_mut() {
            proposer.forget(peer);
        }
        self.routing.forget(now, peer);
        if let Some(chain) = &mut self.chain {
            chain.forget(peer);
        }
        self.anti_entropy.forget(peer);
    }

    /// Answers a query. A voter reports its durable state, without waiting for unsynced writes.
    fn query(&mut self, from: NodeId, request: &Query, cx: &mut StepContext<'_>) {
        if self.voter_state() != VoterState::Voter || self.tamper.breaks(Rule::AnswerAfterSync) {
            let mut effects = Effects::new();
            self.acceptor.query(from, request, self.disk.get(&request.key), &mut effects);
            return self.replicate(effects, Origin::Accepted, cx);
        }
        let answer = Acceptor::answer_to(request, self.disk.synced().rows.get(&request.key));
        self.send_now(from, answer.into(), cx);
    }

    pub fn wake(&mut self, cx: &mut StepContext<'_>) {
        let mut due: Vec<_> = self
            .proposers
            .iter()
            .filter(|(_, proposer)| proposer.next_wake().is_some_and(|at| at <= cx.now.mono))
            .map(|(key, _)| Some(key.clone()))
            .collect();
        due.push(None);
        if cx.rng.chance(500) {
            due.reverse();
        }
        for timer in due {
            match timer {
                Some(key) => self.wake_coordinator(&key, cx),
                None => {
                    let mut steps = Vec::new();
                    let suspicion = &self.suspicion;
                    let suspected = |node| suspicion.is_suspected(node);
                    self.routing.wake(cx.now.mono, suspected, &mut steps);
                    self.route(steps, cx);
                    self.wake_chain(cx);
                }
            }
        }
        if cx.rng.chance(20) {
            let peers: Vec<_> = self.setup.ring.nodes().filter(|node| *node != self.id).collect();
            self.reconnected(*cx.rng.pick(&peers), cx);
        }
    }

    /// Resends unanswered messages after a new connection to the peer.
    fn reconnected(&mut self, peer: NodeId, cx: &mut StepContext<'_>) {
        let mut steps = Vec::new();
        self.routing.reconnected(cx.now.mono, peer, &mut steps);
        self.route(steps, cx);
        let keys: Vec<_> = self.proposers.keys().cloned().collect();
        for key in keys {
            let Some(proposer) = self.proposers.get(&key) else { continue };
            let before = proposer.clone().into_cached();
            let mut effects = Effects::new();
            proposer.resend(peer, &mut effects);
            self.apply_coordinator_effects(&key, &before, effects, cx);
        }
        self.act(cx, |chain, now, rows, out| chain.resend(now, peer, rows, out));
    }

    pub fn next_wake(&self) -> Option<u64> {
        let proposers = self.proposers.values().filter_map(Proposer::next_wake);
        let chain = self.chain.as_ref().and_then(Chain::next_wake);
        proposers.chain(self.routing.next_wake()).chain(chain).map(|at| at.0).min()
    }

    pub fn probe(&mut self, cx: &mut StepContext<'_>) {
        for to in self.suspicion.due(cx.now.mono) {
            let rpc = self.next_rpc();
            cx.out.push(Output::Send { to, message: Probe { rpc }.into() });
        }
    }

    /// Completes the first `count` writes, and sends the messages that waited for them.
    pub fn synced(&mut self, count: usize, cx: &mut StepContext<'_>) {
        let (writes, released) = self.disk.sync(count);
        for (write, origin) in writes {
            if self.chain.is_some() {
                self.chain_synced(write, cx);
                continue;
            }
            let Write::Put(key, record) = write else { continue };
            cx.facts.push(match origin {
                Origin::Accepted => Fact::Accepted { at: self.id, key, record },
                Origin::Installed => Fact::Installed { at: self.id, key, record },
            });
        }
        for (to, message) in released {
            self.send_now(to, message, cx);
        }
    }

    /// Applies the replica's effects. Messages wait until earlier writes are synced.
    pub(super) fn replicate(&mut self, effects: Effects, origin: Origin, cx: &mut StepContext<'_>) {
        for effect in effects {
            match effect {
                Effect::Persist(write) => self.disk.write(write, origin),
                Effect::Send { to, message } => self.release(to, message, cx),
                Effect::Expired(_) | Effect::Claimed(..) => {}
                Effect::Begin { .. } | Effect::List { .. } | Effect::Note(_) => {
                    unreachable!("replicas do not begin ballots")
                }
            }
        }
    }

    pub(super) fn release(&mut self, to: NodeId, message: Message, cx: &mut StepContext<'_>) {
        if self.tamper.breaks(Rule::AnswerAfterSync) {
            return self.send_now(to, message, cx);
        }
        if let Some((to, message)) = self.disk.release((to, message)) {
            self.send_now(to, message, cx);
        }
    }

    fn send_now(&mut self, to: NodeId, message: Message, cx: &mut StepContext<'_>) {
        if self.chain.is_some() {
            return self.send_from_chain(to, message, cx);
        }
        let promised = match &message {
            Message::Promise(m) => Some((m.key.clone(), m.ballot)),
            Message::Accepted(m) => Some((m.key.clone(), m.stamp.ballot)),
            _ => None,
        };
        if let Some((key, ballot)) = promised {
            cx.facts.push(Fact::Promised { by: self.id, to, key, ballot });
        }
        if let (true, Message::Promise(promise)) = (to == self.id, &message) {
            cx.facts.push(Fact::Began { ballot: promise.ballot });
        }
        cx.out.push(Output::Send { to, message });
    }

    pub fn report_promises(&self, facts: &mut Vec<Fact>) {
        if !self.up || self.voter_state() == VoterState::Unconfirmed {
            return;
        }
        if self.chain.is_some() {
            return self.report_chain_promises(facts);
        }
        for key in &self.setup.keys {
            let promise = self.acceptor.promised(key, self.disk.get(key));
            facts.push(Fact::PromiseInForce { at: self.id, key: key.clone(), promise });
        }
    }

    fn route(&mut self, steps: Vec<Step>, cx: &mut StepContext<'_>) {
        for next in steps {
            match next {
                Step::Request { to, request, .. } => {
                    cx.out.push(Output::Send { to, message: request.into() });
                }
                Step::Query { to, query, .. } => {
                    cx.out.push(Output::Send { to, message: query.into() });
                }
                Step::Finish { op, verdict, .. } => {
                    let verdict = self.tamper.verdict(verdict);
                    cx.out.push(Output::Finish { op, verdict });
                    // Sometimes tell all nodes at once that the operation has ended, while its
                    // earlier attempts may still be in flight.
                    if self.chain.is_none() && cx.rng.chance(250) {
                        let report =
                            |to| Output::Send { to, message: self.routing.finished().into() };
                        cx.out.extend(self.setup.ring.nodes().map(report));
                    }
                }
                Step::TimedOut { node, sent, .. } => {
                    if self.suspicion.timed_out(cx.now.mono, node, sent).is_some() {
                        self.suspect(node, cx);
                    }
                }
            }
        }
    }

    pub(super) fn next_rpc(&mut self) -> RpcId {
        self.callers += 1;
        RpcId { incarnation: self.incarnation, caller: self.callers, n: 0 }
    }

    fn ensure_proposer(&mut self, key: &Key) {
        if !self.proposers.contains_key(key) {
            let cached = self.cached.remove(key).unwrap_or_default();
            let proposer = self.proposer(key, cached);
            self.proposers.insert(key.clone(), proposer);
        }
    }

    fn proposer(&mut self, key: &Key, cached: CachedState) -> Proposer {
        let quorum = if self.tamper.breaks(Rule::Majority) { 1 } else { 2 };
        let config = proposer_config(self.id, &self.setup.ring.replicas_of(key));
        let config = proposer::Config { read_quorum: quorum, write_quorum: quorum, ..config };
        let rpc = self.next_rpc();
        let seed = u64::from(self.id.0) << 32 | rpc.caller;
        let mut proposer = Proposer::new(key.clone(), config, cached, rpc, seed);
        // Half of the coordinators query only a quorum at first. In production, all do so while no
        // node is suspected.
        proposer.set_thrifty(rpc.caller % 2 == 1);
        proposer
    }

    fn coordinate(&mut self, key: &Key, from: NodeId, message: Message, cx: &mut StepContext<'_>) {
        let Some(proposer) = self.proposers.get_mut(key) else { return };
        let before = proposer.clone().into_cached();
        let mut effects = Effects::new();
        proposer.set_watermarks(self.watermarks.clone());
        proposer.set_responsive(|peer| !self.suspicion.is_suspected(peer));
        match message {
            Message::Request(request) => {
                let local = |key: &Key| self.disk.synced().rows.get(key).cloned();
                proposer.request_with_hint(cx.now, request, local, &mut effects);
            }
            message => proposer.message(cx.now, from, message, &mut effects),
        }
        self.apply_coordinator_effects(key, &before, effects, cx);
    }

    fn wake_coordinator(&mut self, key: &Key, cx: &mut StepContext<'_>) {
        let Some(proposer) = self.proposers.get_mut(key) else { return };
        let before = proposer.clone().into_cached();
        let mut effects = Effects::new();
        proposer.wake(cx.now, &mut effects);
        if let Some((cached, requests)) = self.tamper.state_to_reuse(key, &before, proposer) {
            let mut proposer = self.proposer(key, cached);
            for request in requests {
                proposer.request(cx.now, request, &mut effects);
            }
            self.proposers.insert(key.clone(), proposer);
        }
        self.apply_coordinator_effects(key, &before, effects, cx);
    }

    fn apply_coordinator_effects(
        &mut self,
        key: &Key,
        before: &CachedState,
        mut effects: Effects,
        cx: &mut StepContext<'_>,
    ) {
        self.tamper.outgoing(key, before, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    if let Message::Accept(accept) = &message {
                        let (key, record) = (accept.key.clone(), accept.record.clone());
                        cx.facts.push(Fact::Proposed { by: self.id, key, record });
                    }
                    cx.out.push(Output::Send { to, message });
                }
                Effect::Begin { key, above } => self.begin(&key, above, cx),
                Effect::List { .. }
                | Effect::Expired(_)
                | Effect::Claimed(..)
                | Effect::Note(_) => {}
                Effect::Persist(_) => unreachable!("coordinators write nothing"),
            }
        }
        let Some(proposer) = self.proposers.get(key).filter(|proposer| proposer.is_idle()) else {
            return;
        };
        if cx.rng.chance(self.setup.drop_idle) {
            let cached = proposer.clone().into_cached();
            self.proposers.remove(key);
            if !cx.rng.chance(self.setup.forget) {
                self.cached.insert(key.clone(), cached);
            }
        }
    }

    fn begin(&mut self, key: &Key, above: u64, cx: &mut StepContext<'_>) {
        let mut effects = Effects::new();
        self.acceptor.begin(key, above, self.disk.get(key), &mut effects);
        self.replicate(effects, Origin::Accepted, cx);
    }

    fn on_fetch(&mut self, from: NodeId, request: &Fetch, cx: &mut StepContext<'_>) {
        if self.voter_state() != VoterState::Voter {
            return;
        }
        let record_of = |key: &Key| Some((key.clone(), self.disk.get(key)?.clone()));
        let records = request.keys.iter().filter_map(record_of).collect();
        self.release(from, Records { rpc: request.rpc, records }.into(), cx);
    }
}
