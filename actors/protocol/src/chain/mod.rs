//! Chain replication (van Renesse & Schneider, OSDI '04). Writes enter at the head of a range's
//! chain, pass through each member in order, and are answered by the tail. Reads go to the tail.
//!
//! The paper assumes a master and perfect failure detection. Here a timeout may be wrong, so the
//! [configuration](Config) is stored in a [quorum register](crate::register) on the range's
//! replicas, and only a compare-and-set changes it.
//!
//! | module | subject |
//! |---|---|
//! | `write` | applying, forwarding and acknowledging writes |
//! | `pages` | writes that wait until the tail has the key's new pages |
//! | `read` | reads at the tail, after a confirmation of the epoch |
//! | `reconfigure` | surveys of the members; proposing and adopting a new chain |
//! | `config_register` | the register that stores the configuration |
//! | `state_transfer` | copying data to join a chain or to catch up |
//! | `learner` | regaining the vote after the loss of a store |
//! | `handover` | moving a chain to the nodes of a new ring map |
//!
//! Invariants, each with a negative control (`docs/protocol/chains.md` has the full argument):
//! 1. A range has one chain per epoch, and a node never returns to an earlier epoch.
//! 2. For each key, a member durably holds a state at least as new as its successor's.
//! 3. A write that the tail has answered is part of every later state of the key.
//! 4. A read returns a state at least as new as any that was returned before the read began.
//! 5. An operation is applied once, however often it is retried.
//!
//! Records, deduplication, tombstones and expiry work as in the quorum register. A record's ballot
//! is (epoch, head). A record is a complete state and the larger stamp wins, so the order of
//! messages does not matter.
//!
//! The caller supplies a function that reads stored records, and executes the effects in order. It
//! calls [`Chain::flush`] after each batch of messages, and [`Chain::wake`] for timeouts.
//!
//! Caveat: no message may stay in flight for the tombstone grace period. An older state that
//! arrives after the key's tombstone was collected would bring the value back.

mod config_register;
mod handover;
mod held;
mod learner;
mod pages;
mod read;
mod reconfigure;
mod state_transfer;
mod write;

use crate::{
    command::Context,
    effect::{Effect, Effects, Write},
    message::{self, Collect, Message, RpcId, callers},
    node::headroom::Headroom,
    overload::hold::Hold,
    overload::round_trip::{RoundTrip, RoundTrips},
    pages::PageAccess,
    record::{Key, Record, ballot::Stamp},
    register::acceptor::{Acceptor, AcceptorState, VoterState},
    ring::{
        NodeId, RangeId, Ring,
        chain_config::{Config, MemberState},
        map::Range,
    },
    time::{Now, Time},
};
use simpledynamo_data::entity::EntityTypes;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops,
    time::Duration,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    pub me: NodeId,
    pub ring: Ring,
    /// The least time for which a node waits for a response before it suspects a failure.
    pub request_timeout: Duration,
    /// The largest value that a command may produce.
    pub value_bytes_max: usize,
    pub entities: EntityTypes,
}

impl Settings {
    fn context(&self, now: Now) -> Context {
        let context = Context::new(now.wall, self.value_bytes_max);
        Context { entities: self.entities, micros: now.micros, ..context }
    }
}

/// A node's persistent chain state. Empty for a new node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StoredChains {
    /// The record that the local acceptor has accepted in each configuration register.
    pub configs: BTreeMap<RangeId, Record>,
    pub member_states: BTreeMap<RangeId, MemberState>,
}

impl StoredChains {
    /// The state of a node in a new cluster: a member of the first chain of each of its ranges.
    #[must_use]
    pub fn first(ring: &Ring, me: NodeId) -> StoredChains {
        let state = |range| (range, MemberState::first(&ring.preference_list(range)));
        let member_states = ring.ranges_of(me).into_iter().map(state).collect();
        StoredChains { configs: BTreeMap::new(), member_states }
    }
}

/// Reads a key's stored record, including all writes of earlier calls.
pub type Rows<'a> = &'a mut dyn FnMut(&Key) -> Option<Record>;

/// Chain replication for all ranges of one node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Chain {
    core: Core,
    ranges: BTreeMap<RangeId, RangeChain>,
}

/// State that all ranges of a node share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Core {
    me: NodeId,
    settings: Settings,
    acceptor: Acceptor,
    /// The largest version of a collected tombstone. A new row's version starts above it.
    absent_floor: u64,
    incarnation: u64,
    last_rpc: u64,
    last_op: u64,
    headroom: Headroom,
    pages: PageAccess,
    /// When each peer last answered a probe.
    probed: BTreeMap<NodeId, Time>,
    /// The longest time for which this node's replica has recently stalled, as in a large commit.
    stall: Duration,
    last_stall: ops::Range<Time>,
    /// The steps that scripts have taken since the last commit.
    steps: u64,
    /// The earliest `TIME` of the head's next script, in microseconds. Requests have the clock
    /// readings of their arrival, which may be equal.
    next_script_time: u64,
}

impl Core {
    fn votes(&self) -> bool {
        self.acceptor.voter_state() == VoterState::Voter
    }

    fn next_rpc(&mut self) -> RpcId {
        self.last_rpc += 1;
        RpcId { incarnation: self.incarnation, caller: callers::CHAIN, n: self.last_rpc }
    }
}

/// The chain of one range, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RangeChain {
    id: RangeId,
    /// The range's entry in the ring map.
    entry: Range,
    /// The nodes that vote on the configuration.
    replicas: Vec<NodeId>,
    round_trip: RoundTrip,
    /// See [`RoundTrips::survey_limit`].
    survey_limit: Duration,
    handover: handover::Handover,
    state: MemberState,
    register: config_register::ConfigRegister,
    /// Requests that this node cannot serve yet, in order of arrival.
    parked: VecDeque<write::Parked>,
    /// Writes that were forwarded, and that the tail has not acknowledged.
    unacked: BTreeMap<Key, write::Unacked>,
    unacked_check: Option<Time>,
    acks: Vec<(Key, Option<Stamp>)>,
    acks_due: Option<Time>,
    page_acks: pages::PageAcks,
    held: held::HeldWrites,
    reads: read::Reads,
    survey: reconfigure::SurveyState,
    survey_after: Time,
    /// Whether the last health check (survey) found a failed member of the current chain.
    broken: bool,
    /// Set after a restart, until another node answers a health check. Blocks writes at the head.
    awaiting_peer: bool,
    /// When the head next announces the chain to the replicas that are not members.
    announce_at: Time,
    copy: state_transfer::Transfer,
    learning: Option<learner::Learning>,
}

/// The time, the store and the effects of one call into [`Chain`].
struct ChainIo<'a> {
    now: Now,
    rows: Rows<'a>,
    /// Rows written during this call, which `rows` does not return yet.
    written: BTreeMap<Key, Option<Record>>,
    out: &'a mut Effects,
}

impl ChainIo<'_> {
    fn row(&mut self, key: &Key) -> Option<Record> {
        match self.written.get(key) {
            Some(row) => row.clone(),
            None => (self.rows)(key),
        }
    }

    fn put(&mut self, key: &Key, record: Record) {
        self.written.insert(key.clone(), Some(record.clone()));
        self.persist(Write::Put(key.clone(), record));
    }

    fn remove(&mut self, key: &Key) {
        self.written.insert(key.clone(), None);
        self.persist(Write::Remove(key.clone()));
    }

    fn persist(&mut self, write: Write) {
        self.out.push(Effect::Persist(write));
    }

    fn send(&mut self, to: NodeId, message: impl Into<Message>) {
        self.out.push(Effect::Send { to, message: message.into() });
    }
}

impl Chain {
    /// Restores a node's chains at startup. The node must never have used `incarnation` before.
    #[must_use]
    pub fn new(
        settings: Settings,
        incarnation: u64,
        acceptor_state: AcceptorState,
        stored: &StoredChains,
        voter_state: VoterState,
        now: Time,
    ) -> Chain {
        let me = settings.me;
        let register = AcceptorState { ceiling: acceptor_state.ceiling, absent_floor: 0 };
        let acceptor = Acceptor::new(me, register, voter_state);
        let absent_floor = acceptor_state.absent_floor;
        let (last_rpc, last_op, headroom, pages) = Default::default();
        let mut core = Core {
            me,
            settings,
            acceptor,
            absent_floor,
            incarnation,
            last_rpc,
            last_op,
            headroom,
            pages,
            probed: BTreeMap::new(),
            stall: Duration::ZERO,
            last_stall: ops::Range::default(),
            steps: 0,
            next_script_time: 0,
        };
        let held = core.settings.ring.map().ranges.iter().filter(|range| range.is_holder(me));
        let ids: Vec<_> = held.map(|range| range.id).collect();
        let ranges =
            ids.into_iter().map(|id| (id, RangeChain::new(&mut core, id, stored, now))).collect();
        Chain { core, ranges }
    }

    /// Gives the chains access to pages. The caller must then serve [`Chain::awaiting_pages`].
    #[must_use]
    pub fn with_pages(mut self, pages: PageAccess) -> Chain {
        self.core.pages = pages;
        self
    }

    /// Whether an acknowledgment will cause an [`Effect::Expired`]. It visits every pending write.
    #[must_use]
    pub fn awaits_expirations(&self) -> bool {
        self.ranges.values().any(RangeChain::awaits_expirations)
    }

    #[must_use]
    pub fn me(&self) -> NodeId {
        self.core.me
    }

    /// Updates the disk's headroom. While the disk is nearly full the node joins no chain, because
    /// it would have to copy data. A member still stores every forwarded write (invariant 2).
    pub fn set_headroom(&mut self, headroom: Headroom) {
        let before = std::mem::replace(&mut self.core.headroom, headroom);
        if before.is_short() && !headroom.is_short() {
            self.ranges.values_mut().for_each(RangeChain::resume_skipped_copy);
        }
    }

    /// Sets the measured round trips. A chain's time-outs follow the slowest of its own replicas.
    pub fn set_round_trips(&mut self, round_trips: &RoundTrips) {
        for range in self.ranges.values_mut() {
            range.round_trip = round_trips.slowest_along(&range.replicas);
        }
    }

    /// Limits how far the stalls of one replica can prolong a survey.
    pub fn limit_surveys(&mut self, round_trips: &RoundTrips, deadline: Duration) {
        for range in self.ranges.values_mut() {
            range.survey_limit = round_trips.survey_limit(&range.replicas, deadline);
        }
    }

    /// The peers that are late for a survey, and need a probe to show that they are alive.
    #[must_use]
    pub fn silent_peers(&self, now: Time) -> BTreeSet<NodeId> {
        self.ranges.values().flat_map(|range| range.late_members(&self.core, now)).collect()
    }

    /// The sum of all chains' epochs.
    #[must_use]
    pub fn epochs(&self) -> u64 {
        self.ranges.values().map(|range| range.state.config.epoch).sum()
    }

    /// Sets when each peer last answered a probe.
    pub fn set_probed(&mut self, probed: BTreeMap<NodeId, Time>) {
        self.core.probed = probed;
    }

    /// Sets the longest recent stall of this node's replica. Its peers have a similar load, so a
    /// survey allows them a longer one.
    pub fn set_stall(&mut self, stall: Duration) {
        self.core.stall = stall;
    }

    /// Reports that an event has waited for this node's replica during `wait`. Events that arrived
    /// later in the same stall change nothing.
    pub fn report_stall(&mut self, wait: ops::Range<Time>) {
        if wait.start >= self.core.last_stall.end {
            self.core.last_stall = wait;
        }
    }

    /// Whether the node votes on configurations. Only a voter serves in chains.
    #[must_use]
    pub fn voter_state(&self) -> VoterState {
        self.core.acceptor.voter_state()
    }

    /// A durable upper bound on the Paxos rounds promised or used in the configuration registers.
    #[must_use]
    pub fn ceiling(&self) -> u64 {
        self.core.acceptor.ceiling()
    }

    #[must_use]
    pub fn absent_floor(&self) -> u64 {
        self.core.absent_floor
    }

    #[must_use]
    pub fn member_state(&self, range: RangeId) -> Option<&MemberState> {
        self.ranges.get(&range).map(|range| &range.state)
    }

    /// Whether the node votes and holds every committed write of all its ranges. A node that is
    /// recovering lost data is never in sync: its stored `MemberState`s may predate the loss.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        let votes = self.voter_state() == VoterState::Voter;
        let me = self.core.me;
        let is_own =
            |range: &&RangeChain| range.entry.replicas.contains(&me) && range.is_wanted(me);
        votes && self.ranges.values().filter(is_own).all(|range| range.state.is_in_sync(me))
    }

    #[must_use]
    pub fn promised(&self, range: RangeId) -> crate::record::ballot::Ballot {
        let range = self.ranges.get(&range);
        range.map_or(crate::record::ballot::Ballot::ZERO, |range| {
            range.register.promised(&self.core)
        })
    }

    /// Makes this node a voter, and a member of the first chain of each of its ranges. Call this
    /// once all peers have confirmed that the node is new. Has no effect on a voter or a learner.
    pub fn vote(&mut self, out: &mut Effects) {
        if self.voter_state() != VoterState::Unconfirmed {
            return;
        }
        self.core.acceptor.vote();
        let first = StoredChains::first(&self.core.settings.ring, self.core.me);
        for (id, state) in first.member_states {
            // Keep the state if the node stored this epoch or a later one before a restart.
            // A range that has moved has no first chain.
            let new = |range: &&mut RangeChain| {
                range.state.config.epoch < state.config.epoch && range.entry.since == 0
            };
            if let Some(range) = self.ranges.get_mut(&id).filter(new) {
                range.state = state.clone();
                out.push(Effect::Persist(Write::MemberState(id, state)));
            }
        }
    }

    /// Announces the chains, which makes each successor copy the writes that this node may not have
    /// forwarded. Call this once after a restart, before anything else.
    ///
    /// As head, the node applies no write until another replica has responded. That response
    /// reveals if the local store is an older copy, which could reuse versions for different
    /// states.
    pub fn start(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        if self.voter_state() != VoterState::Voter {
            return;
        }
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        for range in self.ranges.values_mut() {
            range.awaiting_peer = range.replicas.len() > 1;
            let others = range.replicas.iter().filter(|node| **node != self.core.me);
            others.for_each(|node| range.announce_to(*node, io));
        }
    }

    /// Whether a health check of the chain or an operation on its configuration is in progress.
    #[must_use]
    pub fn is_changing(&self, range: RangeId) -> bool {
        self.ranges.get(&range).is_some_and(|it| it.register.is_busy() || it.survey.is_open())
    }

    /// Handles a message. Pass `AskDigests` and `AskList` only if they come from a scan: their
    /// results then reach clients, and so need a confirmed epoch like reads.
    pub fn message(
        &mut self,
        now: Now,
        from: NodeId,
        message: Message,
        rows: Rows<'_>,
        out: &mut Effects,
    ) {
        // Until its peers confirm whether it is new or has lost data, a node ignores messages. It
        // still refuses client requests explicitly, because their routers wait for an answer.
        if self.voter_state() == VoterState::Unconfirmed && !matches!(message, Message::Request(_))
        {
            return;
        }
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        match message {
            Message::Request(mut request) => {
                request.key.cache_prefix();
                let id = self.core.settings.ring.range_of_key(&request.key);
                match self.ranges.get_mut(&id).filter(|it| it.entry.is_voter(self.core.me)) {
                    Some(range) => range.on_request(&mut self.core, from, request, io),
                    None => {
                        write::Parked { from, hold: Hold::new(now.mono, &request), request }
                            .refuse(message::Reason::NotReplica, io);
                    }
                }
            }
            Message::Digests(_) | Message::Listed(_) | Message::Records(_) => {
                for range in self.ranges.values_mut() {
                    range.copy_message(&mut self.core, from, &message, io);
                }
            }
            Message::Collect(collect) => {
                let range = self.ranges.get(&self.core.settings.ring.range_of_key(&collect.key));
                // The sweep repeats the collection.
                if !range.is_some_and(RangeChain::awaits_records) {
                    self.core.collect(&collect, io);
                }
            }
            Message::AskDigests(message::AskDigests { range, rpc })
            | Message::AskList(message::AskList { range, rpc, .. }) => {
                if let Some(range) = self.ranges.get_mut(&range) {
                    range.on_listing(&mut self.core, from, (rpc, message), io);
                }
            }
            message => self.dispatch(from, message, io),
        }
        self.vote_if_learned();
    }

    fn dispatch(&mut self, from: NodeId, message: Message, io: &mut ChainIo<'_>) {
        let id = match &message {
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
            _ => return,
        };
        let (core, Some(range)) = (&mut self.core, self.ranges.get_mut(&id)) else { return };
        match message {
            Message::ConfigRound(m) => range.register_message(core, from, m.body, io),
            Message::Forward(m) => range.on_forward(core, from, m, io),
            Message::Acked(m) => range.on_acked(core, from, m, io),
            Message::Confirm(m) => range.on_confirm(core, from, &m, io),
            Message::Confirmed(m) => range.on_confirmed(core, from, &m, io),
            Message::Survey(m) => range.on_survey(core, from, &m, io),
            Message::Present(m) => range.on_present(core, from, &m, io),
            Message::Announce(m) => range.on_announce(core, from, m.config, io),
            Message::Attach(m) => range.on_attach(core, from, &m, io),
            Message::Attached(m) => range.on_attached(core, from, &m, io),
            _ => {}
        }
    }

    /// Resends the unanswered messages to `node` after a reconnect, which may have lost them or
    /// their responses. Timeouts are not extended, and extra calls are harmless.
    pub fn resend(&mut self, now: Now, node: NodeId, rows: Rows<'_>, out: &mut Effects) {
        if self.voter_state() == VoterState::Unconfirmed {
            return;
        }
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        for range in self.ranges.values_mut().filter(|range| range.replicas.contains(&node)) {
            range.resend_writes(&self.core, node, io);
            range.resend_confirm(&self.core, node, io);
            range.resend_survey(node, io);
            range.resend_round(&mut self.core, node, io);
            range.restart_copy(node, io.now.mono);
        }
    }

    /// Ends a batch of messages. For each range, the tail asks another replica to confirm that its
    /// epoch is still current, once for all reads of the batch.
    pub fn flush(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        for range in self.ranges.values_mut() {
            range.apply_deferred(&mut self.core, io);
            range.flush_reads(&mut self.core, io);
            range.flush_acks(&self.core, io);
        }
        self.core.steps = 0;
    }

    /// The ranges whose state transfer has copied the records, and waits for their pages. Each has
    /// an id of the wait, and whether this node is already the tail.
    pub fn awaiting_pages(&self) -> impl Iterator<Item = (RangeId, RpcId, bool)> {
        self.ranges.values().filter_map(RangeChain::awaiting_pages)
    }

    /// Continues a state transfer. The replica must have all pages of the records that it held
    /// when the range's current wait began.
    pub fn pages_copied(&mut self, now: Now, range: RangeId, rows: Rows<'_>, out: &mut Effects) {
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        if let Some(range) = self.ranges.get_mut(&range) {
            range.pages_copied(&mut self.core, io);
        }
    }

    /// Handles timeouts. Call at or after [`Chain::next_wake`].
    pub fn wake(&mut self, now: Now, rows: Rows<'_>, out: &mut Effects) {
        if self.voter_state() == VoterState::Unconfirmed {
            return;
        }
        let io = &mut ChainIo { now, rows, written: BTreeMap::new(), out };
        for range in self.ranges.values_mut() {
            range.wake(&mut self.core, io);
        }
        self.vote_if_learned();
    }

    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        if self.voter_state() == VoterState::Unconfirmed {
            return None;
        }
        self.ranges.values().filter_map(|range| range.next_wake(&self.core)).min()
    }
}

impl Core {
    /// Removes a tombstone that all replicas hold. Keys without a row then start above its version,
    /// so a member that still has the tombstone treats the next write as newer.
    fn collect(&mut self, request: &Collect, io: &mut ChainIo<'_>) {
        let stored = io.row(&request.key);
        let Some(record) = stored.filter(|record| record.stamp == request.stamp) else { return };
        if record.datum.deleted_at().is_none() {
            return;
        }
        if record.stamp.version > self.absent_floor {
            self.absent_floor = record.stamp.version;
            io.persist(Write::AbsentFloor(self.absent_floor));
        }
        io.remove(&request.key);
    }
}

impl RangeChain {
    fn new(core: &mut Core, id: RangeId, stored: &StoredChains, now: Time) -> RangeChain {
        let entry = core.settings.ring.range(id).clone();
        // A node stores a `MemberState` per range when it joins the cluster, so a missing one means
        // lost data.
        let state = stored.member_states.get(&id).cloned().unwrap_or_else(MemberState::lost);
        let row = stored.configs.get(&id).cloned();
        RangeChain {
            id,
            register: config_register::ConfigRegister::new(core, &entry, row),
            replicas: entry.voters().collect(),
            entry,
            round_trip: RoundTrip::default(),
            survey_limit: Duration::MAX,
            handover: handover::Handover::default(),
            state,
            parked: VecDeque::new(),
            unacked: BTreeMap::new(),
            unacked_check: None,
            acks: Vec::new(),
            acks_due: None,
            page_acks: pages::PageAcks::default(),
            held: held::HeldWrites::default(),
            reads: read::Reads::default(),
            survey: reconfigure::SurveyState::Idle,
            survey_after: Time::default(),
            broken: false,
            awaiting_peer: false,
            announce_at: now,
            copy: state_transfer::Transfer::new(now),
            learning: None,
        }
    }

    /// How long this node waits for a response before it suspects a failure.
    fn timeout(&self, core: &Core) -> Duration {
        self.round_trip.timeout(core.settings.request_timeout)
    }

    fn wake(&mut self, core: &mut Core, io: &mut ChainIo<'_>) {
        self.wake_register(core, io);
        self.wake_learning(core, io);
        self.wake_reads(core, io);
        self.wake_writes(core, io);
        self.wake_survey(core, io);
        self.wake_handover(core, io);
        self.wake_announce(core, io);
        self.wake_copy(core, io);
        self.flush_reads(core, io);
    }

    fn next_wake(&self, core: &Core) -> Option<Time> {
        let parked =
            self.parked.iter().chain(self.held.iter()).map(|parked| parked.hold.deadline).min();
        [
            self.register.next_wake(),
            self.learning.as_ref().map(learner::Learning::next_wake),
            self.reads.next_wake(),
            parked,
            self.acks_due,
            self.unacked_check,
            self.next_survey(core),
            self.must_announce(core).then_some(self.announce_at),
            self.next_copy(core),
            self.next_handover_step(core),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns whether the sender's `config` is of the current epoch, after adopting it if it is
    /// newer. A sender with an older epoch is sent the current configuration.
    fn check_epoch(
        &mut self,
        core: &mut Core,
        from: NodeId,
        config: &Config,
        io: &mut ChainIo<'_>,
    ) -> bool {
        if config.epoch > self.state.config.epoch {
            self.adopt(core, config.clone(), io);
        }
        let same = config.epoch == self.state.config.epoch;
        if !same {
            self.announce_to(from, io);
        }
        same
    }

    fn announce_to(&self, to: NodeId, io: &mut ChainIo<'_>) {
        let config = self.state.config.clone();
        io.send(to, crate::message::chain::Announce { range: self.id, config });
    }
}
