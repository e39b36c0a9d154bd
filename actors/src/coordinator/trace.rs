//! Coordinator tracing: flow records for its decisions, and the time that requests spend in it.

use crate::flow::{Actor, Cause, Draft, Event, Origin, RecordRef};
use simpledynamo_protocol::{
    effect::Note,
    message::{Message, Request},
    record::{Key, dedup::OpId},
    ring::NodeId,
};
use smallvec::SmallVec;

/// The coordinator's unanswered requests. Empty if flow records are off.
#[derive(Default)]
pub(super) struct RequestTracker {
    /// There is nearly always at most one request, which is stored inline.
    pending: SmallVec<(OpId, u32, Cause), 1>,
    /// The number of pending requests with the `keep` flag.
    kept: usize,
    /// The flow record of the latest round.
    pub(super) round: RecordRef,
}

impl RequestTracker {
    /// Tracks `message` until it is answered, if it is a request.
    pub(super) fn track(&mut self, message: &Message, cause: Cause) {
        if let Message::Request(Request { op, attempt, .. }) = message {
            self.kept += usize::from(cause.keep);
            self.pending.push((*op, *attempt, cause));
        }
    }

    /// Whether the trace records that follow from `cause` are written to disk. A consensus round
    /// serves many requests, so its records are written if any of them has the `keep` flag.
    pub(super) fn keeps(&self, cause: Cause) -> bool {
        cause.keep || self.kept > 0
    }

    /// Returns the cause and timings with which an outgoing message is traced. For an answer,
    /// `handling` is the time since its request arrived.
    pub(super) fn origin(&mut self, cause: Cause, message: &Message) -> Origin {
        let Message::Answer(answer) = message else { return cause.into() };
        let answered =
            |(op, attempt, _): &(OpId, u32, Cause)| (*op, *attempt) == (answer.op, answer.attempt);
        let found = self.pending.iter().position(answered);
        let Some((_, _, arrival)) = found.map(|at| self.pending.swap_remove(at)) else {
            return cause.into();
        };
        self.kept -= usize::from(arrival.keep);
        let handling = u32::try_from(cause.at.saturating_sub(arrival.at)).unwrap_or(u32::MAX);
        Origin { cause: Cause { keep: arrival.keep, ..cause }, queue: 0, handling }
    }
}

pub(super) fn describe(record: &mut Draft<'_>, note: Note, me: NodeId, key: &Key, cause: Cause) {
    record.from(me, Actor::Coordinator);
    record.key(key);
    record.cause(cause.id);
    record.keep(cause.keep);
    match note {
        Note::Round { kind, stamp, lead } => {
            record.event(Event::Round);
            record.kind(kind.name());
            record.stamp(stamp);
            if let Some((op, attempt)) = lead {
                record.request(op, attempt);
            }
        }
        Note::Serves { op, attempt } => {
            record.event(Event::Join);
            record.request(op, attempt);
        }
        Note::Quorum { kind, stamp } => {
            record.event(Event::Quorum);
            record.kind(kind.name());
            record.stamp(stamp);
        }
        Note::WriteBack => record.event(Event::WriteBack),
        Note::Abandoned { kind, ballot } => {
            record.event(Event::GiveUp);
            record.kind(kind.name());
            record.ballot(ballot);
        }
        Note::BackOff { span } => {
            record.event(Event::BackOff);
            record.queue(u64::try_from(span.as_micros()).unwrap_or(u64::MAX));
        }
    }
}
