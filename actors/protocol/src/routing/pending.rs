//! Pending operations: a router's state for one operation in flight.

use super::{Verdict, quorum_read::QuorumRead};
use crate::{
    command::{Command, Reply},
    message::Reason,
    record::Key,
    ring::NodeId,
    time::{Time, WallMillis},
};
use smallvec::SmallVec;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) to: NodeId,
    pub(super) sent: Time,
    pub(super) status: AttemptStatus,
    /// Whether this attempt repeats the previous one at the same node, after a reconnect.
    pub(super) resend: bool,
    /// When the coordinator last reported that it holds the request.
    pub(super) held: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AttemptStatus {
    /// No answer yet.
    Open,
    /// The coordinator may have applied the operation.
    Unknown,
    /// The coordinator never proposed the operation.
    NotProposed(Reason),
    /// The command changed nothing, and its result is not in the key's deduplication table.
    Unrecorded(Reply),
}

#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) key: Key,
    pub(super) command: Command,
    pub(super) replicas: SmallVec<NodeId, 4>,
    pub(super) attempts: SmallVec<Attempt, 1>,
    /// The quorum read that precedes any attempt.
    pub(super) reading: Option<QuorumRead>,
    pub(super) began: Time,
    /// When the operation's timer fires.
    pub(super) next: Time,
    pub(super) deadline: Time,
    /// The limit to which stalls may extend `deadline`.
    pub(super) deadline_max: Time,
    pub(super) expires: WallMillis,
    pub(super) following: Following,
}

/// Whether an operation ends at its deadline even if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Following {
    No,
    /// The operation continues if it is in doubt at its deadline.
    Requested,
    /// The first deadline has passed.
    InDoubt,
}

impl Pending {
    /// The first coordinator, if its unrecorded reply waits only for a hedge that has not timed out.
    pub(super) fn awaits_hedge(&self, now: Time, timeout: Duration) -> Option<NodeId> {
        let [first, hedge] = &self.attempts[..] else { return None };
        let awaits = matches!(first.status, AttemptStatus::Unrecorded(_))
            && matches!(hedge.status, AttemptStatus::Open)
            && now < (first.sent + timeout).min(self.deadline);
        (awaits && hedge.to != first.to).then_some(first.to)
    }

    /// The latest attempt and its resends.
    pub(super) fn latest_attempts(&self) -> &[Attempt] {
        let from = self.attempts.iter().rposition(|attempt| !attempt.resend);
        from.and_then(|from| self.attempts.get(from..)).unwrap_or_default()
    }

    /// The latest attempt, if it or any of its resends is unanswered.
    pub(super) fn waits_on(&self) -> Option<&Attempt> {
        let latest_attempts = self.latest_attempts();
        latest_attempts
            .first()
            .filter(|_| latest_attempts.iter().any(|attempt| attempt.status == AttemptStatus::Open))
    }

    /// When a coordinator last reported that it holds the latest attempt or a resend of it.
    pub(super) fn last_held(&self) -> Option<Time> {
        self.latest_attempts().iter().filter_map(|attempt| attempt.held).max()
    }

    /// The nodes whose responses the operation waits for, each with the time of its request.
    pub(super) fn open_requests(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let reading = self.reading.iter().filter(|_| self.is_reading());
        let attempt = self.waits_on().map(|open| (open.to, open.sent));
        reading.flat_map(QuorumRead::open_queries).chain(attempt)
    }

    /// The number of attempts, excluding resends.
    pub(super) fn distinct_attempts(&self) -> usize {
        self.attempts.iter().filter(|attempt| !attempt.resend).count()
    }

    /// Returns the reply of a write that changed nothing, once no other attempt can apply the
    /// write. No deduplication table holds that reply, so until then the outcome could change.
    pub(super) fn final_unrecorded_reply(&self) -> Option<Reply> {
        let is_final = |status: &AttemptStatus| {
            matches!(status, AttemptStatus::NotProposed(_) | AttemptStatus::Unrecorded(_))
        };
        if !self.attempts.iter().all(|attempt| is_final(&attempt.status)) {
            return None;
        }
        self.attempts.iter().find_map(|attempt| match &attempt.status {
            AttemptStatus::Unrecorded(reply) => Some(reply.clone()),
            AttemptStatus::Open | AttemptStatus::Unknown | AttemptStatus::NotProposed(_) => None,
        })
    }

    /// Whether every replica that is not suspected has answered that it does not know the message,
    /// and no attempt can apply it.
    pub(super) fn is_unsupported(&self, suspected: impl Fn(NodeId) -> bool) -> bool {
        let unsupported = AttemptStatus::NotProposed(Reason::Unsupported);
        let has_refused =
            |node: NodeId| self.attempts.iter().any(|it| it.to == node && it.status == unsupported);
        let is_final = |it: &Attempt| matches!(it.status, AttemptStatus::NotProposed(_));
        self.replicas.iter().copied().any(has_refused)
            && self.replicas.iter().all(|node| has_refused(*node) || suspected(*node))
            && (self.command.is_read() || self.attempts.iter().all(is_final))
    }

    /// The outcome of an operation that has reached its deadline without a result.
    pub(super) fn verdict(&self) -> Verdict {
        let mut reason = Reason::NoQuorum;
        for attempt in &self.attempts {
            match &attempt.status {
                AttemptStatus::NotProposed(why) => reason = *why,
                AttemptStatus::Unrecorded(_) => {}
                AttemptStatus::Open | AttemptStatus::Unknown if self.command.is_read() => {}
                AttemptStatus::Open | AttemptStatus::Unknown => return Verdict::Unknown,
            }
        }
        Verdict::NotApplied(reason)
    }
}
