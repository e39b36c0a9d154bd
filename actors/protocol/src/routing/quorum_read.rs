//! Quorum reads: the router queries the replicas itself, without a coordinator.
//!
//! A state that a write quorum holds with one stamp is chosen, regardless of who asks. So a read
//! needs no ballot, and takes one round trip. The router queries the nearest quorum, starting with
//! the local replica. If the responses differ or one is late, it queries another replica. It falls
//! back to a coordinator if there is still no agreement, or if the value has expired and needs a
//! tombstone. One replica of the first quorum returns its record, and the others their stamps.
//!
//! A read takes this path only if the router has no other operation in flight on the key. For a hot
//! key the coordinator is cheaper, because it serves many reads in one round. With distant replicas
//! that detour costs more than it saves, so a read that follows another read stays here.
//!
//! While the key's range is joint, all reads go to a coordinator.
//!
//! Like a coordinator, a router must [discard](Routing::forget) the responses of a node that has
//! lost its store.

use super::{PeerRole, Routing, Step, Unanswered, Verdict, pending::Pending};
use crate::{
    command::Context,
    message::{Message, NoVote, Query, Round, RpcId, State, StoredRecord, callers},
    overload::proximity::Proximity,
    pages::PageShortage,
    record::{Record, ballot::Stamp, stamp_of},
    register::proposer::last_replica_wait,
    ring::{
        NodeId,
        quorum::{Quorum, quorum_size},
    },
    time::{Now, Time},
};
use smallvec::SmallVec;
use std::time::Duration;

/// A reason for falling back to a coordinator, as shown in request traces.
const DISAGREEMENT: &str = "the replicas asked do not agree";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadResponse {
    /// No response yet.
    Open,
    /// The replica holds a record with this stamp (ballot and version), or no record.
    Holds(Option<Stamp>),
    /// The replica does not vote, or its response was discarded.
    Void,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QueryKind {
    First,
    /// A query that is sent together with the first. These queries alone cannot form a quorum, so every
    /// agreement includes a record.
    StampOnly,
    Later,
}

#[derive(Clone, Debug)]
pub(super) struct QuorumRead {
    sent: Time,
    responses: SmallVec<(NodeId, ReadResponse), 3>,
    /// The records received so far. A replica with the stamp of the first responds without its record.
    records: SmallVec<Record, 1>,
}

impl QuorumRead {
    pub(super) fn discount_stall(&mut self, span: Duration) {
        self.sent = self.sent + span;
    }

    fn untried(
        &self,
        replicas: &[NodeId],
        suspected: &impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = NodeId> {
        let queried = |node: NodeId| self.responses.iter().any(|(queried, _)| *queried == node);
        replicas.iter().copied().filter(move |node| !suspected(*node) && !queried(*node))
    }

    /// Stores the response of `node`. Returns false if no query to `node` was open.
    fn record_response(&mut self, node: NodeId, reported: ReadResponse) -> bool {
        let open = |queried: &&mut (NodeId, ReadResponse)| **queried == (node, ReadResponse::Open);
        self.responses.iter_mut().find(open).map(|(_, response)| *response = reported).is_some()
    }

    fn nodes(&self, test: impl Fn(ReadResponse) -> bool) -> impl Iterator<Item = NodeId> {
        self.responses.iter().filter(move |(_, response)| test(*response)).map(|(node, _)| *node)
    }

    /// Whether the replicas that were queried first are a quorum that holds `stamp`.
    fn first_agree_on(&self, stamp: Option<Stamp>, quorum: Quorum<'_>) -> bool {
        let first = self
            .responses
            .iter()
            .take_while(|(_, response)| *response == ReadResponse::Holds(stamp));
        quorum.is_met_by(first.map(|(node, _)| *node))
    }

    /// Whether a quorum has reported its stamps, equal or not.
    fn has_responses(&self, quorum: Quorum<'_>) -> bool {
        quorum.is_met_by(self.nodes(|response| matches!(response, ReadResponse::Holds(_))))
    }

    fn is_open(&self) -> bool {
        self.responses.iter().any(|(_, response)| *response == ReadResponse::Open)
    }

    /// Why the replicas queried so far cannot reach agreement, or `None` if they still can.
    fn failure_reason(&self, quorum: Quorum<'_>) -> Option<&'static str> {
        if !quorum.is_met_by(self.nodes(|response| response != ReadResponse::Void)) {
            Some("too few replicas to ask")
        } else if self.is_open() {
            None
        } else {
            Some(DISAGREEMENT)
        }
    }

    /// The replicas that have yet to respond, each with the start of the read.
    pub(super) fn open_queries(&self) -> impl Iterator<Item = (NodeId, Time)> {
        self.nodes(|response| response == ReadResponse::Open).map(|node| (node, self.sent))
    }

    pub(super) fn waits_for(&self, node: NodeId) -> bool {
        self.responses.contains(&(node, ReadResponse::Open))
    }
}

/// Whether `message` responds to a router's query, rather than a coordinator's.
#[must_use]
pub fn answers_router(message: &Message) -> bool {
    message.caller() == Some(callers::ROUTER)
}

/// The quorum of a read, given the `size` that is configured for `configured_for` replicas.
fn read_quorum(replicas: &[NodeId], size: usize, configured_for: usize) -> Quorum<'_> {
    Quorum::new(replicas, quorum_size(size, configured_for, replicas.len()))
}

/// The nearest quorum among `candidates`.
fn nearest_quorum(
    quorum: Quorum<'_>,
    candidates: impl Iterator<Item = NodeId>,
    proximity: &Proximity,
) -> SmallVec<NodeId, 4> {
    let mut candidates = SmallVec::<NodeId, 4>::from_iter(candidates);
    candidates.sort_by_key(|node| proximity.rank_of(*node));
    quorum.pick(candidates.into_iter()).collect()
}

impl Pending {
    /// Whether the operation is a quorum read that has not fallen back to a coordinator.
    pub(super) fn is_reading(&self) -> bool {
        self.reading.is_some() && self.attempts.is_empty()
    }
}

impl Routing {
    /// Starts a quorum read. Returns false if the operation needs a coordinator.
    pub(super) fn start_quorum_read(
        &mut self,
        now: Time,
        seq: u64,
        suspected: &impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) -> bool {
        let is_own_read = |pending: &Pending| {
            pending.command.is_read() && !self.leaves_to_coordinator(seq, pending)
        };
        let size = self.config.reads.filter(|_| self.pending.get(seq).is_some_and(is_own_read));
        let (Some(size), Some(pending)) = (size, self.pending.get_mut(seq)) else {
            return false;
        };
        if self.ring.epoch() > 0 && !self.ring.locate(&pending.key).joint().is_empty() {
            return false;
        }
        let (me, quorum) = (self.me, read_quorum(&pending.replicas, size, self.configured_for));
        let trusted = || pending.replicas.iter().copied().filter(|node| !suspected(*node));
        let own = trusted().find(|node| *node == me);
        if !quorum.is_met_by(trusted()) {
            return false;
        }
        // The local replica goes first: it is fast, and the others can then omit the record.
        let queried: SmallVec<_, 4> = match own {
            Some(own) => SmallVec::from([own]),
            None => nearest_quorum(quorum, trusted(), &self.proximity),
        };
        let responses = queried.iter().map(|node| (*node, ReadResponse::Open)).collect();
        pending.reading = Some(QuorumRead { sent: now, responses, records: SmallVec::new() });
        for (at, to) in queried.iter().enumerate() {
            let kind = if at == 0 { QueryKind::First } else { QueryKind::StampOnly };
            self.query(now, seq, *to, kind, out);
        }
        self.read_hedge.earn();
        self.reschedule(seq, now + self.hedge_delay());
        true
    }

    /// Whether the operation in flight before the read `seq` on its key sends it to a coordinator.
    fn leaves_to_coordinator(&self, seq: u64, read: &Pending) -> bool {
        let prefix = read.key.prefix();
        debug_assert!(self.by_key.contains(&(prefix, seq)), "the read is in flight");
        let previous = self.by_key.range(..(prefix, seq)).next_back();
        previous.filter(|(other, _)| *other == prefix).is_some_and(|(_, previous)| {
            !self.proximity.is_any_distant(&read.replicas)
                || !self.pending.get(*previous).is_some_and(|it| it.command.is_read())
        })
    }

    fn query(&mut self, now: Time, seq: u64, to: NodeId, kind: QueryKind, out: &mut Vec<Step>) {
        let Some(pending) = self.pending.get(seq) else { return };
        let cached = match kind {
            QueryKind::First => None,
            QueryKind::StampOnly => Some(Query::STAMP_ONLY),
            QueryKind::Later => {
                pending.reading.as_ref().and_then(|it| stamp_of(it.records.first()))
            }
        };
        let query = Query { key: pending.key.clone(), rpc: self.rpc_id(seq), cached };
        out.push(Step::Query { to, op: self.op(seq), query, first: kind == QueryKind::First });
        if to != self.me {
            self.unanswered.entry(to).or_insert(Unanswered {
                since: now,
                seq,
                role: PeerRole::Replica,
            });
        }
    }

    pub(super) fn resend_queries(&mut self, now: Time, node: NodeId, out: &mut Vec<Step>) {
        let waits = |pending: &Pending| {
            let reading = pending.reading.as_ref().filter(|_| pending.is_reading());
            reading.is_some_and(|reading| reading.waits_for(node))
        };
        let open = self.pending.iter().filter(|(_, pending)| waits(pending));
        let open: Vec<_> = open.map(|(seq, _)| seq).collect();
        for seq in open {
            self.query(now, seq, node, QueryKind::Later, out);
        }
    }

    fn rpc_id(&self, seq: u64) -> RpcId {
        RpcId { incarnation: self.incarnation, caller: callers::ROUTER, n: seq }
    }

    /// Handles a replica's response to a quorum read, that is, one that passes [`answers_router`].
    pub fn on_read_response(
        &mut self,
        now: Now,
        from: NodeId,
        message: Message,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        match message {
            Message::State(state) => self.on_state(now, from, state, suspected, out),
            Message::NoVote(no_vote) => self.on_no_vote(now.mono, from, &no_vote, suspected, out),
            _ => {}
        }
    }

    fn on_state(
        &mut self,
        now: Now,
        from: NodeId,
        body: State,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        self.heard(now.mono, from);
        let Some(size) = self.config.reads else { return };
        let seq = body.rpc.n;
        let is_ours = self.rpc_id(seq) == body.rpc;
        let Some(pending) = self.pending.get_mut(seq).filter(|it| is_ours && it.key == body.key)
        else {
            return;
        };
        let Some(reading) = &mut pending.reading else { return };
        let stamp = body.stored.stamp();
        if !reading.record_response(from, ReadResponse::Holds(stamp)) {
            return;
        }
        if let StoredRecord::Record(record) = body.stored {
            reading.records.push(record);
        }
        let quorum = read_quorum(&pending.replicas, size, self.configured_for);
        if !quorum.is_met_by(reading.nodes(|response| response == ReadResponse::Holds(stamp))) {
            return self.check_read(now.mono, seq, suspected, out);
        }
        // Only reads that the first queried replicas answered are latency samples. The others
        // include a hedge delay, which would feed back into the estimate.
        if pending.attempts.is_empty() && reading.first_agree_on(stamp, quorum) {
            self.read_hedge.sample(now.mono.since(reading.sent));
        }
        let record = reading.records.iter().find(|record| Some(record.stamp) == stamp);
        if stamp_of(record) != stamp {
            return;
        }
        let entities = self.config.entities;
        let datum = record.map(|record| &record.datum);
        let version = record.map_or(0, |record| record.stamp.version);
        let context =
            Context { version, entities, micros: now.micros, ..Context::new(now.wall, usize::MAX) };
        let (command, current) =
            ((&pending.key, &pending.command), (stamp.unwrap_or_default(), datum));
        let applied = match self.pages.apply(command, current, context) {
            Err(PageShortage::Missing) => {
                let why = "this node lacks a page of the collection";
                return self.fall_back(now.mono, seq, why, suspected, out);
            }
            applied => applied.unwrap_or_else(Into::into),
        };
        if applied.reply.is_unsupported() {
            let why = "this node does not know the message";
            return self.fall_back(now.mono, seq, why, suspected, out);
        }
        if applied.next.is_some() {
            let why = "the value has expired";
            return self.fall_back(now.mono, seq, why, suspected, out);
        }
        let agreed = Some(stamp.unwrap_or_default());
        self.finish(seq, Verdict::Reply(applied.reply), agreed, out);
    }

    fn on_no_vote(
        &mut self,
        now: Time,
        from: NodeId,
        body: &NoVote,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        self.heard(now, from);
        let Round::Query(rpc) = body.round else { return };
        let is_ours = self.rpc_id(rpc.n) == rpc;
        let pending = self.pending.get_mut(rpc.n).filter(|it| is_ours && it.key == body.key);
        let Some(reading) = pending.and_then(|pending| pending.reading.as_mut()) else { return };
        if reading.record_response(from, ReadResponse::Void) {
            self.check_read(now, rpc.n, suspected, out);
        }
    }

    /// Decides how a read without agreement continues. If agreement is no longer possible, it
    /// queries another replica or falls back to a coordinator. If a quorum has responded and
    /// differs, it waits only briefly for the last replica, which may have just died.
    fn check_read(
        &mut self,
        now: Time,
        seq: u64,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        let Some(size) = self.config.reads else { return };
        loop {
            let Some(pending) = self.pending.get(seq).filter(|it| it.is_reading()) else { return };
            let Some(reading) = &pending.reading else { return };
            let quorum = read_quorum(&pending.replicas, size, self.configured_for);
            let Some(why) = reading.failure_reason(quorum) else {
                if reading.has_responses(quorum) {
                    self.reschedule(seq, now + last_replica_wait(self.slowest));
                }
                return;
            };
            if !self.query_another(now, seq, &suspected, out) {
                return self.fall_back(now, seq, why, suspected, out);
            }
        }
    }

    /// Queries the nearest other replica that is not suspected, and preferably not overdue. Returns
    /// false if there is none.
    fn query_another(
        &mut self,
        now: Time,
        seq: u64,
        suspected: &impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) -> bool {
        let Some(pending) = self.pending.get(seq) else { return false };
        let overdue = self.overdue_replica(now, seq, &pending.replicas, suspected);
        let Some(pending) = self.pending.get_mut(seq) else { return false };
        let Some(reading) = &mut pending.reading else { return false };
        let cost = |node: &NodeId| (overdue == Some(*node), self.proximity.rank_of(*node));
        let Some(to) = reading.untried(&pending.replicas, suspected).min_by_key(cost) else {
            return false;
        };
        let quorum =
            self.config.reads.map(|size| read_quorum(&pending.replicas, size, self.configured_for));
        let differ = quorum.is_some_and(|quorum| reading.has_responses(quorum));
        reading.responses.push((to, ReadResponse::Open));
        self.query(now, seq, to, QueryKind::Later, out);
        let wait = if differ { last_replica_wait(self.slowest) } else { self.hedge_delay() };
        self.reschedule(seq, now + wait);
        true
    }

    /// How long to wait for a response before another replica is queried.
    fn hedge_delay(&self) -> Duration {
        self.read_hedge.after().unwrap_or(self.longest_timeout())
    }

    fn fall_back(
        &mut self,
        now: Time,
        seq: u64,
        why: &'static str,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        if self.pending.get(seq).is_some_and(|pending| pending.attempts.is_empty()) {
            self.try_next_replica(now, seq, Some(why), suspected, out);
        }
    }

    /// Handles a quorum read whose timer has fired. Before the request timeout, the router hedges
    /// if the budget allows. Afterwards it queries another replica or falls back to a coordinator,
    /// unless the replicas are merely slow, as a retry would worsen an overload. The first result
    /// wins.
    pub(super) fn wake_quorum_read(
        &mut self,
        now: Time,
        seq: u64,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        let Some(pending) = self.pending.get(seq) else { return };
        let (Some(reading), Some(size)) = (&pending.reading, self.config.reads) else { return };
        let quorum = read_quorum(&pending.replicas, size, self.configured_for);
        let timeout = reading.sent + self.longest_timeout();
        if reading.failure_reason(quorum).is_some() {
            return self.check_read(now, seq, suspected, out);
        }
        if reading.has_responses(quorum) {
            // The responses differ, and the last replica has not broken the tie.
            return self.fall_back(now, seq, DISAGREEMENT, suspected, out);
        }
        let late = now >= timeout;
        if late && let Some(until) = self.all_alive_until(now, reading) {
            return self.reschedule(seq, until);
        }
        let untried = reading.untried(&pending.replicas, &suspected).next().is_some();
        if untried && (late || self.read_hedge.spend()) {
            self.hedges += u64::from(!late);
            self.query_another(now, seq, &suspected, out);
        } else if late {
            let why = "the replicas asked do not answer";
            return self.fall_back(now, seq, why, suspected, out);
        }
        if !late {
            self.reschedule(seq, timeout);
        }
    }

    /// Until when to keep waiting, if every replica that owes this read a response is alive.
    fn all_alive_until(&self, now: Time, reading: &QuorumRead) -> Option<Time> {
        let patience_ends = Some(self.patience_ends(reading.sent)).filter(|ends| *ends > now)?;
        let mut open = reading.open_queries();
        open.try_fold(patience_ends, |until, (node, _)| {
            Some(until.min(self.alive_until(now, node)?))
        })
    }

    /// Discards the responses of `node`, which has lost its store. Call this **before sending
    /// `node` a `Welcome`**, see [`Proposer::forget`](crate::register::proposer::Proposer::forget).
    pub fn forget(&mut self, now: Time, node: NodeId) {
        self.void_queries(now, node);
    }

    /// Discards the open queries to `node` and its responses. The affected reads' timers fire now.
    pub(super) fn void_queries(&mut self, now: Time, node: NodeId) {
        let mut due = Vec::new();
        for (seq, pending) in self.pending.iter_mut() {
            let reads = pending.is_reading();
            let Some(reading) = &mut pending.reading else { continue };
            for (_, response) in
                reading.responses.iter_mut().filter(|(queried, _)| *queried == node)
            {
                *response = ReadResponse::Void;
                due.extend(reads.then_some(seq));
            }
        }
        for seq in due {
            self.reschedule(seq, now);
        }
    }
}
