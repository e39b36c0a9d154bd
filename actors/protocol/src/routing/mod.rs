//! Request routing: chooses a coordinator, retries at others, and decides the client's outcome.
//!
//! The router gives each operation an id, and may try it at several coordinators. The
//! [deduplication table](crate::record::dedup) makes retries safe, given two rules:
//! - On a retry, a command that can write is *recorded* even if it changes nothing. Otherwise a
//!   slow first attempt could succeed after the client was told that its condition failed. An
//!   unrecorded result counts only once no other attempt can apply the operation.
//! - The outcome is "not applied" only if every coordinator that was tried has answered that it
//!   never proposed the operation, and never will. Any other write without a result is "unknown".
//!
//! A late first attempt is [hedged](hedge). With quorum replication, the router tries a read itself
//! before it involves a coordinator (`quorum_read`). An operation in doubt may outlive its deadline
//! (`following`).

mod following;
pub mod hedge;
mod liveness;
mod pending;
mod quorum_read;
mod step;
mod window;

pub use quorum_read::answers_router;
pub use step::{PeerRole, Step, Verdict};

use crate::{
    command::Command,
    message::{Answer, Finished, Outcome, Reason, Request},
    overload::{
        handler_queue::is_costly,
        proximity::{Distances, Proximity},
        round_trip::{RoundTrip, RoundTrips},
    },
    pages::PageAccess,
    record::{Key, ballot::Stamp, dedup::OpId},
    ring::{NodeId, RangeId, Ring, chain_config::Config as Chain, map::Range},
    routing::hedge::Hedge,
    time::{Now, Time},
};
use liveness::Unanswered;
use pending::{Attempt, AttemptStatus, Following, Pending};
use simpledynamo_data::entity::EntityTypes;
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use window::Window;

/// The minimum pause between attempts once every replica has been tried. It prevents a busy loop
/// when coordinators refuse immediately, and doubles with each of the first cycles through them.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

const RETRY_DOUBLINGS_MAX: usize = 3;

/// A coordinator's deadline is at least this much earlier than its router's.
pub const ANSWER_MARGIN: Duration = Duration::from_millis(25);

/// Limit on how far slow links and stalls of this node, such as a suspension, extend an operation's
/// deadline.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// The largest allowed `deadline` setting. The setting may differ between nodes.
pub const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// Every valid `tombstone_grace` setting is longer than this. Only simulations use a shorter one.
pub const GRACE_MIN: Duration = Duration::from_secs(60);

/// How long after the start of an operation a coordinator may still accept its request.
///
/// A tombstone must outlive the request, or a late duplicate would be applied again. Simulations
/// use a grace period below [`GRACE_MIN`] at all nodes, and the lifetime is then half of it.
#[must_use]
pub fn request_lifetime(deadline: Duration, grace: Duration) -> Duration {
    let lifetime = deadline + STALL_MAX;
    if grace < GRACE_MIN { lifetime.min(grace / 2) } else { lifetime }
}

/// How long a router's entry stays in a deduplication table after its operations have ended. It
/// outlives the requests of every node, whatever that node's settings are.
#[must_use]
pub fn entry_retention(grace: Duration) -> Duration {
    grace.max(request_lifetime(DEADLINE_MAX, grace) * 2)
}

/// Limit on resends of one attempt, because each reconnect, in either direction, causes one.
const RESENDS_MAX: usize = 8;

/// One in this many operations does not avoid an overdue replica.
const PROBING_OPERATIONS: u64 = 8;

#[derive(Clone, Debug)]
pub struct Config {
    /// The least silence after which the router tries the next coordinator.
    pub request_timeout: Duration,
    /// The least time that an operation may take before the client gets an error.
    pub deadline: Duration,
    /// The minimum delay before a hedge. A value of `request_timeout` or more disables hedging.
    pub hedge: Duration,
    /// See [`request_lifetime`].
    pub lifetime: Duration,
    /// The write quorum's size, for quorum reads. With `None`, all reads go to coordinators.
    pub reads: Option<usize>,
    pub entities: EntityTypes,
    /// Whether to use chains: writes go to the head and reads to the tail. The tail answers both.
    pub chains: bool,
}

#[derive(Clone, Debug)]
pub struct Routing {
    me: NodeId,
    incarnation: u64,
    ring: Ring,
    /// The number of replicas for which `config` gives the size of a quorum.
    configured_for: usize,
    config: Config,
    seq: u64,
    /// The difference between consecutive sequence numbers.
    step: u64,
    pending: Window<Pending>,
    /// The operations in flight, as ([`Key::prefix`], sequence number). Keys with equal prefixes
    /// count as one key. That is harmless: their results stay longer in the deduplication tables,
    /// and their reads go to coordinators.
    by_key: BTreeSet<(u64, u64)>,
    timers: BTreeSet<(Time, u64)>,
    /// When each node last answered any request.
    heard: BTreeMap<NodeId, Time>,
    /// When each node last completed a request as its coordinator.
    completed: BTreeMap<NodeId, Time>,
    /// Until when each stalled coordinator is avoided.
    stalled: BTreeMap<NodeId, Time>,
    /// The newest known chains. They are only hints, which the members correct.
    chains: BTreeMap<RangeId, Chain>,
    /// For each node, the first request sent to it since its last answer. This detects a silent
    /// node even if a hedge finishes the operation before its timeout.
    unanswered: BTreeMap<NodeId, Unanswered>,
    round_trips: RoundTrips,
    slowest: RoundTrip,
    distances: Distances,
    proximity: Proximity,
    hedge: Hedge,
    /// A separate latency estimate and hedge budget for quorum reads, which are faster.
    read_hedge: Hedge,
    hedges: u64,
    pages: PageAccess,
}

impl Routing {
    /// Creates a router for the configured `ring`. The node must never have used `incarnation`
    /// before.
    #[must_use]
    pub fn new(me: NodeId, incarnation: u64, ring: Ring, config: Config) -> Routing {
        // Hedging cannot help a chain: another member could only wait for the responsible one.
        let floor = if config.chains { config.request_timeout } else { config.hedge };
        let hedge = Hedge::new(floor, config.request_timeout);
        let read_hedge = hedge.clone();
        Routing {
            me,
            incarnation,
            configured_for: ring.replicas(),
            ring,
            config,
            seq: 0,
            step: 1,
            pending: Window::new(1),
            by_key: BTreeSet::new(),
            timers: BTreeSet::new(),
            heard: BTreeMap::new(),
            completed: BTreeMap::new(),
            stalled: BTreeMap::new(),
            chains: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            round_trips: RoundTrips::default(),
            slowest: RoundTrip::default(),
            distances: Distances::default(),
            proximity: Proximity::default(),
            hedge,
            read_hedge,
            hedges: 0,
            pages: PageAccess::default(),
        }
    }

    #[must_use]
    pub fn with_pages(self, pages: PageAccess) -> Routing {
        Routing { pages, ..self }
    }

    /// Makes this router one of several on its node. It then uses only the sequence numbers that
    /// equal `remainder` modulo `routers`.
    #[must_use]
    pub fn sharded(self, routers: u64, remainder: u64) -> Routing {
        let step = routers.max(1);
        Routing { seq: remainder, step, pending: Window::new(step), ..self }
    }

    #[must_use]
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Switches to a newer ring map. Call [`Routing::wake`] afterward.
    ///
    /// A quorum read belongs to one set of quorums, so it ends if they have changed. An attempt
    /// stays open, because its coordinator answers it or times out.
    pub fn adopt(&mut self, now: Time, ring: Ring) {
        let old = std::mem::replace(&mut self.ring, ring);
        let mut due = Vec::new();
        for (seq, pending) in self.pending.iter_mut() {
            let range = self.ring.locate(&pending.key);
            pending.replicas = coordinators(range, self.config.chains);
            if range.since != old.locate(&pending.key).since {
                pending.reading = None;
                due.extend(pending.waits_on().is_none().then_some(seq));
            }
        }
        for seq in due {
            self.reschedule(seq, now);
        }
        for times in [&mut self.heard, &mut self.completed, &mut self.stalled] {
            times.retain(|node, _| self.ring.node(*node).is_some());
        }
    }

    pub fn announced(&mut self, range: RangeId, chain: &Chain) {
        let newer = self.chains.get(&range).is_none_or(|known| known.epoch < chain.epoch);
        if self.config.chains && newer {
            self.chains.insert(range, chain.clone());
        }
    }

    #[must_use]
    pub fn chain(&self, range: RangeId) -> Chain {
        let first = || Chain::first(&self.ring.preference_list(range));
        self.chains.get(&range).cloned().unwrap_or_else(first)
    }

    /// The key's replicas in order of preference. With quorums that is ring order. With chains it
    /// starts at the head for a write and at the tail for a read, and ends with the nonmembers.
    fn candidates(&self, pending: &Pending) -> SmallVec<NodeId, 4> {
        let mut candidates = SmallVec::from(&*pending.replicas);
        if self.config.chains {
            let chain = self.chain(self.ring.range_of_key(&pending.key));
            let index = |node: &NodeId| chain.members.iter().position(|it| it.node == *node);
            let last = candidates.len();
            candidates.sort_by_key(|node| match (index(node), pending.command.is_read()) {
                (Some(index), false) => index,
                (Some(index), true) => last.saturating_sub(index + 1),
                (None, _) => last,
            });
        }
        candidates
    }

    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// This router's watermark: the sequence number below which all its operations have ended.
    #[must_use]
    pub fn finished(&self) -> Finished {
        let below = self.pending.iter().next().map_or(self.seq + self.step, |(oldest, _)| oldest);
        let routers = u32::try_from(self.step).unwrap_or(u32::MAX);
        Finished { incarnation: self.incarnation, routers, below }
    }

    #[must_use]
    pub fn hedges(&self) -> u64 {
        self.hedges
    }

    /// Starts a client's operation: as a quorum read if possible, or else at a coordinator.
    pub fn submit(
        &mut self,
        now: Now,
        mut key: Key,
        command: Command,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) -> OpId {
        self.seq += self.step;
        let seq = self.seq;
        let lifetime = u64::try_from(self.config.lifetime.as_millis()).unwrap_or(u64::MAX);
        let expires = now.steady.saturating_add(lifetime);
        let now = now.mono;
        let deadline_max = now + self.config.deadline + STALL_MAX;
        let deadline = (now + self.slowest.deadline(self.config.deadline)).min(deadline_max);
        key.cache_prefix();
        let replicas = coordinators(self.ring.locate(&key), self.config.chains);
        self.by_key.insert((key.prefix(), seq));
        let (first, skipped) =
            (replicas.first().copied(), self.overdue_replica(now, seq, &replicas, &suspected));
        let skipped = skipped.filter(|_| !is_costly(self.config.entities, &command));
        let pending = Pending {
            key,
            command,
            replicas,
            attempts: SmallVec::new(),
            reading: None,
            began: now,
            next: now,
            deadline,
            deadline_max,
            expires,
            following: Following::No,
        };
        self.pending.push(seq, pending);
        // Both `start_quorum_read` and `try_next_replica` set the operation's first timer.
        if self.start_quorum_read(now, seq, &|it| suspected(it) || skipped == Some(it), out) {
            return self.op(seq);
        }
        // Another coordinator preempts the first one, so the attempt uses the hedge budget.
        if skipped.is_some() && skipped == first && self.hedge.spend() {
            self.hedges += 1;
            let why = Some("the first replica has not answered an earlier request");
            self.try_next_replica(now, seq, why, |node| skipped == Some(node), out);
        } else {
            self.try_next_replica(now, seq, None, suspected, out);
        }
        self.op(seq)
    }

    /// An [overdue](Routing::overdue) replica, provided that no replica is suspected. A new operation
    /// avoids it, so that a command of many steps waits only once.
    fn overdue_replica(
        &self,
        now: Time,
        seq: u64,
        replicas: &[NodeId],
        suspected: &impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        // Some operations still use the replica, so that a slow node can show that it is alive.
        if (seq / self.step).is_multiple_of(PROBING_OPERATIONS) {
            return None;
        }
        let node = replicas.iter().find(|node| self.is_overdue(now, **node))?;
        (replicas.len() > 2 && !replicas.iter().any(|it| suspected(*it))).then_some(*node)
    }

    pub fn answer(
        &mut self,
        now: Time,
        from: NodeId,
        answer: Answer,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        self.heard(now, from);
        if matches!(answer.outcome, Outcome::Done { .. }) {
            self.note_completion(now, from);
        }
        let seq = answer.op.seq;
        if answer.op != self.op(seq) {
            return;
        }
        let timeout = self.longest_timeout();
        let Some(pending) = self.pending.get_mut(seq) else { return };
        let at = usize::try_from(answer.attempt).unwrap_or(0).wrapping_sub(1);
        // In a chain, the tail answers requests that were sent to the head.
        let relayed = self.config.chains && pending.replicas.contains(&from);
        let fits = |attempt: &&mut Attempt| attempt.to == from || relayed;
        let Some(attempt) = pending.attempts.get_mut(at).filter(fits) else { return };
        if at == 0 {
            self.hedge.sample(now.since(attempt.sent));
        }
        if relayed {
            // The head has forwarded the request, so it is alive too.
            let addressee = attempt.to;
            self.heard.insert(addressee, now);
            self.completed.insert(addressee, now);
            self.unanswered.remove(&addressee);
        }
        let read = pending.command.is_read();
        let has_outwaited_queue = attempt.held.is_some()
            && matches!(answer.outcome, Outcome::NotProposed(Reason::Overloaded));
        attempt.status = match answer.outcome {
            Outcome::Done { reply, recorded } if recorded || read => {
                return self.finish(seq, Verdict::Reply(reply), None, out);
            }
            Outcome::Done { reply, .. } => AttemptStatus::Unrecorded(reply),
            Outcome::ResultLost => return self.finish(seq, Verdict::Unknown, None, out),
            Outcome::Unknown | Outcome::NotProposed(Reason::Stale) => AttemptStatus::Unknown,
            Outcome::NotProposed(reason) => AttemptStatus::NotProposed(reason),
        };
        if let Some(reply) = pending.final_unrecorded_reply() {
            return self.finish(seq, Verdict::Reply(reply), None, out);
        }
        // Another coordinator could only preempt the one that works through the key's queue.
        if has_outwaited_queue && let verdict @ Verdict::NotApplied(_) = pending.verdict() {
            return self.finish(seq, verdict, None, out);
        }
        if pending.is_unsupported(&suspected) {
            return self.finish(seq, Verdict::NotApplied(Reason::Unsupported), None, out);
        }
        if let Some(after) = self.hedge.after()
            && pending.awaits_hedge(now + after, timeout).is_some()
        {
            return self.reschedule(seq, now + after);
        }
        // Retry only once the latest attempt and all its resends are answered: a node may refuse
        // one copy while it still works on another.
        let is_latest = at + pending.latest_attempts().len() >= pending.attempts.len();
        if is_latest && pending.waits_on().is_none() {
            let cycles = pending.distinct_attempts() / pending.replicas.len().max(1);
            let has_untried = cycles == 0;
            let doubled =
                |doublings: usize| RETRY_PAUSE * (1 << doublings.min(RETRY_DOUBLINGS_MAX));
            let pause = cycles.checked_sub(1).map_or(Duration::ZERO, doubled);
            self.reschedule(seq, now + pause);
            if has_untried {
                self.try_next_replica(now, seq, None, suspected, out);
            }
        }
    }

    /// Handles timeouts. Call at or after [`Routing::next_wake`].
    pub fn wake(
        &mut self,
        now: Time,
        suspected: impl Fn(NodeId) -> bool + Copy,
        out: &mut Vec<Step>,
    ) {
        self.report_timeouts(now, out);
        while let Some((at, seq)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            let Some(pending) = self.pending.get(seq) else {
                self.timers.remove(&(at, seq));
                continue;
            };
            if pending.is_reading() && pending.deadline > now {
                self.wake_quorum_read(now, seq, suspected, out);
                continue;
            }
            if let Some(at) = self.hedge_at(now, pending) {
                if at > now {
                    self.reschedule(seq, at);
                } else {
                    self.send_hedge(now, seq, suspected, out);
                }
                continue;
            }
            // The hedge may have gone to a dead node. The first coordinator can record its reply.
            if let Some(first) = pending.awaits_hedge(now, self.longest_timeout()) {
                let why = Some("the hedge is late, and the first reply was not recorded");
                self.send_attempt(now, seq, (first, false), why, out);
                continue;
            }
            if let Some(open) = pending.waits_on() {
                let (op, node, sent) = (self.op(seq), open.to, open.sent);
                let deadline = pending.deadline;
                // After a lost round, the next report follows a backoff and a further round.
                let since = pending.last_held().map_or(sent, |held| held + 2 * self.slowest.0);
                if deadline > now
                    && let Some(until) = self.wait_longer(now, node, since, deadline)
                {
                    self.reschedule(seq, until);
                    continue;
                }
                out.push(Step::TimedOut { op, node, role: PeerRole::Coordinator, sent });
            }
            let Some(pending) = self.pending.get(seq) else { continue };
            if pending.deadline <= now {
                let verdict = pending.verdict();
                if verdict != Verdict::Unknown || !self.keep_following(now, seq, out) {
                    self.finish(seq, verdict, None, out);
                }
            } else {
                self.try_next_replica(now, seq, None, suspected, out);
            }
        }
    }

    /// When the first attempt is due for a hedge, but not before `now`. `None` if it cannot be
    /// hedged, or has already timed out.
    fn hedge_at(&self, now: Time, pending: &Pending) -> Option<Time> {
        let open = pending.waits_on().filter(|_| pending.distinct_attempts() == 1)?;
        let after = self.hedge_delay_of(open.to)?;
        let timeout = open.sent + self.timeout_of(open.to);
        if open.to == self.me || now >= timeout.min(pending.deadline) {
            return None;
        }
        let heard = self.heard.get(&open.to).copied().unwrap_or_default();
        let last_sent = pending.attempts.last().map_or(open.sent, |last| last.sent);
        Some((heard.max(last_sent) + after).max(now).min(timeout))
    }

    /// Sends a hedge to an untried replica that is not suspected, and preferably not overdue, if the
    /// budget allows it.
    fn send_hedge(
        &mut self,
        now: Time,
        seq: u64,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        let Some(pending) = self.pending.get(seq) else { return };
        let tried = |node: NodeId| pending.attempts.iter().any(|attempt| attempt.to == node);
        let free = pending.replicas.iter().copied().filter(|it| !suspected(*it) && !tried(*it));
        let is_queried = |node| pending.reading.as_ref().is_some_and(|it| it.waits_for(node));
        let to = free.min_by_key(|node| (is_queried(*node), self.is_overdue(now, *node)));
        let timeout = pending.attempts.first().map_or(now, |it| it.sent + self.timeout_of(it.to));
        let to = to.filter(|_| !is_costly(self.config.entities, &pending.command));
        if let Some(to) = to.filter(|_| self.hedge.spend()) {
            self.hedges += 1;
            self.send_attempt(now, seq, (to, false), None, out);
        } else {
            self.reschedule(seq, timeout);
        }
    }

    /// Retries the operations that wait for `node`, which has restarted and lost their requests.
    pub fn restarted(&mut self, now: Time, node: NodeId) {
        let lost = |open: &Attempt| open.to == node;
        let seqs: Vec<_> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.waits_on().is_some_and(lost))
            .map(|(seq, _)| seq)
            .collect();
        self.heard.remove(&node);
        self.stalled.remove(&node);
        self.unanswered.remove(&node);
        for seq in seqs {
            self.reschedule(seq, now);
        }
        self.void_queries(now, node);
    }

    /// Resends unanswered requests after a reconnect to `node`, which may have lost them or their
    /// answers. Each resend is a new attempt, but keeps the original timeout. If `node` is a
    /// chain's tail, requests to the other members are resent too.
    pub fn reconnected(&mut self, now: Time, node: NodeId, out: &mut Vec<Step>) {
        let mut resends = Vec::new();
        for (seq, pending) in self.pending.iter() {
            let Some(open) = pending.waits_on().filter(|_| pending.deadline > now) else {
                continue;
            };
            let answers = open.to == node || self.is_tail(node, &pending.key);
            if answers && pending.latest_attempts().len() <= RESENDS_MAX {
                resends.push((seq, open.to));
            }
        }
        for (seq, to) in resends {
            self.send_attempt(now, seq, (to, true), Some("the connection is new"), out);
        }
        self.resend_queries(now, node, out);
    }

    /// Whether `node` is the tail of the key's chain, which answers requests sent to the head.
    fn is_tail(&self, node: NodeId, key: &Key) -> bool {
        self.config.chains && self.chain(self.ring.range_of_key(key)).tail() == Some(node)
    }

    /// Postpones all timeouts by `span`, for which this node was suspended or starved of CPU.
    /// Responses may be waiting unread, so the stall counts against neither peers nor operations. A
    /// deadline moves by at most [`STALL_MAX`] in total.
    pub fn discount_stall(&mut self, span: Duration) {
        let unanswered = self.unanswered.values_mut().map(|unanswered| &mut unanswered.since);
        for time in self.heard.values_mut().chain(unanswered) {
            *time = *time + span;
        }
        for (_, pending) in self.pending.iter_mut() {
            pending.deadline = (pending.deadline + span).min(pending.deadline_max);
            pending.next = (pending.next + span).min(pending.deadline);
            for attempt in &mut pending.attempts {
                attempt.sent = attempt.sent + span;
                attempt.held = attempt.held.map(|held| held + span);
            }
            if let Some(reading) = &mut pending.reading {
                reading.discount_stall(span);
            }
        }
        self.timers = self.pending.iter().map(|(seq, pending)| (pending.next, seq)).collect();
    }

    #[must_use]
    pub fn next_wake(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.next_timeout()).min()
    }

    #[must_use]
    pub fn pending(&self, op: OpId) -> Option<(&Key, &Command)> {
        let pending = self.pending.get(op.seq).filter(|_| op == self.op(op.seq))?;
        Some((&pending.key, &pending.command))
    }

    #[must_use]
    pub fn attempts(&self, op: OpId) -> usize {
        self.pending.get(op.seq).map_or(0, |pending| pending.attempts.len())
    }

    fn op(&self, seq: u64) -> OpId {
        OpId { router: self.me, incarnation: self.incarnation, seq }
    }

    /// Sends the next attempt to the unsuspected replica that was tried least often.
    ///
    /// A suspected replica is tried only if all are suspected. It may be paused, and apply the
    /// write much later, so the outcome could no longer be "not applied". A false suspicion ends
    /// with the next probe.
    fn try_next_replica(
        &mut self,
        now: Time,
        seq: u64,
        why: Option<&'static str>,
        suspected: impl Fn(NodeId) -> bool,
        out: &mut Vec<Step>,
    ) {
        let Some(pending) = self.pending.get(seq) else { return };
        // A replica that has not answered the quorum read counts as tried once.
        let is_queried =
            |node| pending.reading.as_ref().is_some_and(|reading| reading.waits_for(node));
        let tried = |node: NodeId| {
            let to_it = |attempt: &&Attempt| attempt.to == node && !attempt.resend;
            let attempts = pending.attempts.iter().filter(to_it).count();
            attempts + usize::from(is_queried(node))
        };
        let candidates = self.candidates(pending).into_iter();
        if let Some(to) = candidates
            .min_by_key(|node| (suspected(*node), tried(*node), self.is_stalled(now, *node)))
        {
            self.send_attempt(now, seq, (to, false), why, out);
        }
    }

    /// Sends an attempt to `to`. `resend` marks a repetition after a reconnect.
    fn send_attempt(
        &mut self,
        now: Time,
        seq: u64,
        (to, resend): (NodeId, bool),
        why: Option<&'static str>,
        out: &mut Vec<Step>,
    ) {
        let (op, timeout) = (self.op(seq), self.timeout_of(to));
        let Some(pending) = self.pending.get_mut(seq) else { return };
        let done_below = oldest(&self.by_key, &pending.key);
        // The coordinator gives up a little earlier, so that its answer arrives in time.
        let left = pending.deadline.since(now);
        let left = left.saturating_sub((left / 10).max(ANSWER_MARGIN));
        let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        // The timeout doubles with each cycle through the replicas, to ease an overload.
        let rounds = pending.distinct_attempts() / pending.replicas.len().max(1);
        let pause = timeout * (1 << rounds.min(4));
        let first = pending.attempts.is_empty();
        pending.attempts.push(Attempt {
            to,
            sent: now,
            status: AttemptStatus::Open,
            resend,
            held: None,
        });
        let request = Request {
            op,
            attempt: u32::try_from(pending.attempts.len()).unwrap_or(u32::MAX),
            done_below: done_below.unwrap_or(seq),
            record: pending.attempts.len() > 1 && !pending.command.is_read(),
            key: pending.key.clone(),
            command: pending.command.clone(),
            timeout_ms,
            expires: pending.expires,
        };
        out.push(Step::Request { to, request, why });
        if to != self.me {
            self.unanswered.entry(to).or_insert(Unanswered {
                since: now,
                seq,
                role: PeerRole::Coordinator,
            });
        }
        if resend {
            return;
        }
        self.hedge.earn();
        let hedged = self.hedge_delay_of(to).filter(|_| first && to != self.me);
        self.reschedule(seq, now + hedged.unwrap_or(pause));
    }

    fn reschedule(&mut self, seq: u64, at: Time) {
        let Some(pending) = self.pending.get_mut(seq) else { return };
        self.timers.remove(&(pending.next, seq));
        pending.next = at.min(pending.deadline);
        self.timers.insert((pending.next, seq));
    }

    fn finish(&mut self, seq: u64, verdict: Verdict, agreed: Option<Stamp>, out: &mut Vec<Step>) {
        let Some(pending) = self.pending.remove(seq) else { return };
        self.timers.remove(&(pending.next, seq));
        self.by_key.remove(&(pending.key.prefix(), seq));
        out.push(Step::Finish { op: self.op(seq), verdict, agreed });
    }
}

/// The nodes that may serve a range's requests. A chain may include newcomers.
#[inline]
fn coordinators(range: &Range, has_chains: bool) -> SmallVec<NodeId, 4> {
    if has_chains { range.voters().collect() } else { SmallVec::from(&*range.replicas) }
}

/// The sequence number of the oldest operation in flight on `key`.
fn oldest(by_key: &BTreeSet<(u64, u64)>, key: &Key) -> Option<u64> {
    let (prefix, seq) = by_key.range((key.prefix(), 0)..).next()?;
    (*prefix == key.prefix()).then_some(*seq)
}
