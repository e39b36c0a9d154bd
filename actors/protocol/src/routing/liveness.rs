//! Peer liveness as a router sees it: which peers owe a response, and whether they are slow or silent.
//!
//! A peer that owes a response and is silent for a quarter of its time-out gets a probe. Only a peer
//! that answers neither times out. Requests to a peer that answers stay there, because a retry at
//! another coordinator would preempt its ballot.
//!
//! A peer may answer probes and yet complete nothing, because its disk hangs or it is cut off from
//! the other replicas. Such a *stalled* coordinator is left after a longer wait, and then avoided.
//! That wait begins again with each report that the coordinator [holds](crate::overload::hold) the
//! request.

use super::{PeerRole, Routing, Step, pending::Pending};
use crate::{
    message::Holding,
    overload::{proximity::Proximity, round_trip::RoundTrips},
    record::dedup::OpId,
    ring::NodeId,
    time::Time,
};
use std::{collections::BTreeSet, time::Duration};

/// The router waits for a peer that answers for at least `deadline / SLOW_DIVISOR`.
const SLOW_DIVISOR: u32 = 4;
/// A stalled coordinator is avoided for this long, unless it completes a request.
const STALLED_FOR: Duration = Duration::from_secs(5);
/// A peer gets a probe after `timeout / PROBE_DIVISOR` of silence.
const PROBE_DIVISOR: u32 = 4;
/// With this many operations in flight, the node's own queues may lengthen its round trips.
const BUSY_OPERATIONS: usize = 32;

/// The first request to a peer since its last response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unanswered {
    pub(super) since: Time,
    pub(super) seq: u64,
    pub(super) role: PeerRole,
}

impl Routing {
    /// Sets the measured round trips, which the time-outs follow. So do the deadlines of the
    /// operations in flight, or a longer time-out would leave them no time for a retry.
    pub fn set_round_trips(&mut self, round_trips: RoundTrips) {
        let before = self.slowest.deadline(self.config.deadline);
        self.slowest = round_trips.slowest();
        let is_busy = self.pending.len() >= BUSY_OPERATIONS;
        self.proximity = self.distances.update(&round_trips, is_busy);
        self.round_trips = round_trips;
        let deadline = self.slowest.deadline(self.config.deadline);
        if deadline > before {
            for (_, it) in self.pending.iter_mut() {
                it.deadline = (it.began + deadline).min(it.deadline_max).max(it.deadline);
            }
        }
    }

    #[must_use]
    pub fn proximity(&self) -> &Proximity {
        &self.proximity
    }

    /// The silence after which a request to `node` times out.
    pub(super) fn timeout_of(&self, node: NodeId) -> Duration {
        // The usual case needs no lookup.
        if self.longest_timeout() == self.config.request_timeout {
            return self.config.request_timeout;
        }
        self.round_trips.of(node).timeout(self.config.request_timeout)
    }

    pub(super) fn longest_timeout(&self) -> Duration {
        self.slowest.timeout(self.config.request_timeout)
    }

    /// Marks `node` as responsive. Call this only for responses: a request from `node` proves
    /// nothing, because the node may be able to send but not to receive.
    pub fn heard(&mut self, now: Time, node: NodeId) {
        self.heard.insert(node, now);
        self.unanswered.remove(&node);
    }

    /// Marks `node` as responsive, because another actor of this node got its response at `at`.
    pub fn heard_elsewhere(&mut self, at: Time, node: NodeId) {
        let heard = self.heard.entry(node).or_default();
        *heard = at.max(*heard);
        if self.unanswered.get(&node).is_some_and(|unanswered| unanswered.since < at) {
            self.unanswered.remove(&node);
        }
    }

    /// Handles a coordinator's report that it holds a request, which renews the deadline.
    pub fn held(&mut self, now: Time, from: NodeId, Holding { op, attempt }: Holding) {
        let deadline = now + self.slowest.deadline(self.config.deadline);
        let is_own = op == self.op(op.seq);
        let Some(pending) = self.pending.get_mut(op.seq).filter(|_| is_own) else { return };
        // A member of a chain passes a request on to the head.
        let is_relayed = self.config.chains && pending.replicas.contains(&from);
        let at = usize::try_from(attempt).unwrap_or(0).wrapping_sub(1);
        if let Some(attempt) = pending.attempts.get_mut(at)
            && (attempt.to == from || is_relayed)
        {
            attempt.held = Some(now);
            pending.deadline = deadline.min(pending.deadline_max).max(pending.deadline);
            self.stalled.remove(&from);
        }
    }

    /// When `node` last responded, plus the time for which this node has been stalled since then.
    #[must_use]
    pub fn last_heard(&self, node: NodeId) -> Option<Time> {
        self.heard.get(&node).copied()
    }

    /// The nodes that have responded within `span` before `now`.
    pub fn heard_within(&self, now: Time, span: Duration) -> impl Iterator<Item = NodeId> {
        self.heard.iter().filter(move |(_, at)| now.since(**at) < span).map(|(node, _)| *node)
    }

    /// The nodes that owe a response, and have been silent for longer than the delay of a hedge.
    pub fn overdue(&self, now: Time) -> impl Iterator<Item = NodeId> {
        self.unanswered.keys().copied().filter(move |node| self.is_overdue(now, *node))
    }

    pub(super) fn is_overdue(&self, now: Time, node: NodeId) -> bool {
        let Some(Unanswered { since, .. }) = self.unanswered.get(&node) else { return false };
        self.hedge_delay_of(node).is_some_and(|after| now.since(*since) > after)
    }

    /// The silence of `node` after which a request to it is hedged. The usual latency includes
    /// nearer coordinators, so it can be less than a distant one needs to answer a probe.
    pub(super) fn hedge_delay_of(&self, node: NodeId) -> Option<Duration> {
        let after = self.round_trips.of(node).timeout(self.hedge.after()?);
        (after < self.timeout_of(node)).then_some(after)
    }

    /// The peers that need a probe to show that they are slow rather than dead.
    #[must_use]
    pub fn silent_peers(&self, now: Time) -> BTreeSet<NodeId> {
        let least = self.config.request_timeout / PROBE_DIVISOR;
        let old = self.pending.iter().take_while(|(_, it)| now.since(it.began) >= least);
        let open = old.flat_map(|(_, pending)| Pending::open_requests(pending));
        let owed = self.unanswered.iter().map(|(node, unanswered)| (*node, unanswered.since));
        let is_silent = |(node, sent): &(NodeId, Time)| {
            let since = self.last_heard(*node).unwrap_or_default().max(*sent);
            *node != self.me && now.since(since) >= self.timeout_of(*node) / PROBE_DIVISOR
        };
        open.chain(owed).filter(is_silent).map(|(node, _)| node).collect()
    }

    /// Whether `node` has responded within its time-out.
    #[must_use]
    pub fn is_alive(&self, now: Time, node: NodeId) -> bool {
        self.alive_until(now, node).is_some()
    }

    /// Until when `node` counts as alive without a further response. `None` if it is silent.
    pub(super) fn alive_until(&self, now: Time, node: NodeId) -> Option<Time> {
        let heard = if node == self.me { now } else { self.last_heard(node)? };
        Some(heard + self.timeout_of(node)).filter(|until| *until > now)
    }

    /// When the wait for a request that was `sent` to a live peer ends. The request may have been
    /// lost, or the peer may be cut off from the other replicas.
    pub(super) fn patience_ends(&self, sent: Time) -> Time {
        sent + self.slowest.patience(self.config.deadline / SLOW_DIVISOR)
    }

    /// Until when to keep waiting for a request that was `sent` to `node`, or `None` to retry now. A
    /// retry preempts a coordinator that works, so it is late and uses the hedge budget. After
    /// twice that wait it needs no budget, because the outcome would soon be unknown.
    pub(super) fn wait_longer(
        &mut self,
        now: Time,
        node: NodeId,
        sent: Time,
        deadline: Time,
    ) -> Option<Time> {
        let alive_until = self.alive_until(now, node)?;
        let patience_ends = self.patience_ends(sent);
        if now < patience_ends {
            return Some(alive_until.min(patience_ends));
        }
        let patience = patience_ends.since(sent);
        if self.completed.get(&node).is_some_and(|at| now.since(*at) < patience) {
            let latest = patience_ends + patience;
            // The longer wait must leave time for attempts at both other replicas.
            let defers = self.risks_duel(node) && latest + patience < deadline;
            let waits = now < latest && (defers || !self.hedge.spend());
            return waits.then_some(alive_until.min(latest));
        }
        // A chain removes a stalled member itself.
        if !self.config.chains {
            self.stalled.insert(node, now + STALLED_FOR);
        }
        None
    }

    /// Whether rounds are so slow that a retry would cause dueling proposers. A chain has none.
    fn risks_duel(&self, node: NodeId) -> bool {
        let is_high = |latency| latency >= self.timeout_of(node);
        !self.config.chains && self.hedge.tail_latency().is_some_and(is_high)
    }

    /// Notes that the coordinator `node` has completed a request.
    pub(super) fn note_completion(&mut self, now: Time, node: NodeId) {
        self.completed.insert(node, now);
        self.stalled.remove(&node);
    }

    pub(super) fn is_stalled(&self, now: Time, node: NodeId) -> bool {
        self.stalled.get(&node).is_some_and(|until| now < *until)
    }

    /// Emits one `TimedOut` step for each node that has been silent for its time-out.
    pub(super) fn report_timeouts(&mut self, now: Time, out: &mut Vec<Step>) {
        let (router, incarnation) = (self.me, self.incarnation);
        let mut unanswered = std::mem::take(&mut self.unanswered);
        unanswered.retain(|node, Unanswered { since, seq, role }| {
            let due = now.since(*since) >= self.timeout_of(*node);
            if due {
                let op = OpId { router, incarnation, seq: *seq };
                out.push(Step::TimedOut { op, node: *node, role: *role, sent: *since });
            }
            !due
        });
        self.unanswered = unanswered;
    }

    pub(super) fn next_timeout(&self) -> Option<Time> {
        self.unanswered.iter().map(|(node, it)| it.since + self.timeout_of(*node)).min()
    }
}
