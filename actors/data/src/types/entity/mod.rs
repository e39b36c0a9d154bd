//! Stored entities: the state of an entity, and its pending work. Only `codec` knows their bytes.

mod codec;
mod job;
mod lease;

use super::{
    delivery_kind::DeliveryKind,
    span_id::SpanId,
    tables::{IdempotencyTables, StoredTables},
    tree::TreeResult,
};
use crate::value::WallMillis;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};

pub use super::tables::IdempotencyRecord;
pub use codec::{StoredLeases, may_subscribe};
pub use job::{AnswerTo, Claim, JobEnding, JobProgress, StoredJob};
pub use lease::{ClaimerSlot, JobClaimer, Lease, LeaseTerms, TryId};

/// The most [pending](StoredEntity::pending) entries of one entity. Stops message loops.
pub(crate) const PENDING_MAX: usize = 10_000;

/// The trace context and the failed tries of a stored message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryState {
    pub span: SpanId,
    pub parent: SpanId,
    pub failures: u64,
}

/// An undelivered message to another entity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The receiver's key.
    pub to: Bytes,
    pub message: Bytes,
    pub body: Bytes,
    pub kind: DeliveryKind,
    /// For an ask or a job, the name of the sender's message that takes the reply.
    pub answer: Bytes,
    /// The end of the backoff after a failure or a postponement, or 0.
    pub not_before: WallMillis,
    pub delivery: DeliveryState,
}

/// A delayed message to the entity itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timer {
    /// The earliest time of delivery.
    pub at: WallMillis,
    pub message: Bytes,
    pub body: Bytes,
    /// Empty unless the timer can be cancelled.
    pub name: Bytes,
    /// The period of a repeating timer in milliseconds, or 0.
    pub period: u64,
    pub delivery: DeliveryState,
    /// Whether the timer was set before the [`ScheduledEnd`], and so fires first at an equal time.
    pub precedes_end: bool,
}

/// The time at which an entity ends by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScheduledEnd {
    pub at: WallMillis,
    pub delivery: DeliveryState,
}

impl ScheduledEnd {
    /// Stands in the place of a message's name in reports and spans.
    pub const LABEL: &str = "@end";
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The topic's key.
    pub topic: Bytes,
    /// The name of the message as which the entity gets the topic.
    pub message: Bytes,
    /// The position of the last message that was handled, missed or made a dead letter.
    pub position: u64,
    /// That of the next message.
    pub delivery: DeliveryState,
}

/// A job whose answer the entity still expects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenJob {
    pub key: Bytes,
    /// The name of the message that takes the answer.
    pub answer: Bytes,
    /// That of the answer.
    pub delivery: DeliveryState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEntity {
    /// The version of the entity type that wrote the state.
    pub version: u64,
    pub state: Bytes,
    /// In order of delivery.
    pub outbox: VecDeque<OutgoingMessage>,
    /// In the order in which they were set, which is that of timers with equal times.
    pub timers: Vec<Timer>,
    pub scheduled_end: Option<ScheduledEnd>,
    pub subscriptions: Vec<Subscription>,
    pub open_jobs: Vec<OpenJob>,
    pub claims: Vec<Claim>,
    /// Only at the key of a job: see [`StoredJob::of`].
    pub job_progress: Option<Box<JobProgress>>,
    /// Whether its messages, timers and subscriptions wait for the end of a restore.
    pub is_paused: bool,
    /// Oldest first.
    pub idempotency: VecDeque<IdempotencyRecord>,
    /// Lists the further records, which are rows of `tables`.
    pub idempotency_tables: IdempotencyTables,
    /// Until this time, records from before data format 12 may exist under keys of their own.
    pub spilled_until: WallMillis,
    /// Whether the entity has no state. It is stored only for its outbox or its records.
    pub has_ended: bool,
    /// `None` without any row.
    pub tables: Option<StoredTables>,
}

/// The delayed work that is next in turn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DueTimer<'a> {
    /// With its index among the entity's timers.
    Message(usize, &'a Timer),
    End(ScheduledEnd),
}

impl StoredEntity {
    /// An entity that does not exist.
    pub(crate) fn absent() -> StoredEntity {
        StoredEntity { has_ended: true, ..StoredEntity::default() }
    }

    /// Removes the state, the rows and all that waits for a time, a topic or a job. Outgoing
    /// messages, claims and idempotency records stay.
    pub(crate) fn end(&mut self) -> TreeResult<()> {
        self.version = 0;
        self.state = Bytes::new();
        self.has_ended = true;
        self.stop_waiting();
        self.tables = self.tables.take().map(StoredTables::cleared).transpose()?.flatten();
        Ok(())
    }

    /// Removes the timers, the scheduled end, the subscriptions and the open jobs.
    pub fn stop_waiting(&mut self) {
        self.timers.clear();
        self.scheduled_end = None;
        self.subscriptions.clear();
        self.open_jobs.clear();
    }

    /// Removes the claims and leases of a copy whose tries have ended long ago. These stay counted.
    pub fn release_tries(&mut self) {
        for claim in self.claims.drain(..).rev() {
            // It must precede its cancellation.
            self.outbox.push_front(claim.into_message());
        }
        let ending = self.job_progress.take().and_then(|progress| progress.ending);
        if ending.is_some() {
            self.job_progress = Some(Box::new(JobProgress { ending, ..JobProgress::default() }));
        }
    }

    /// Takes the leases of the running tries of the job that this one replaces. The lease for the
    /// delivery of a result is none of them: its holder would delete this job as answered.
    pub(crate) fn inherit_leases(&mut self, replaced: &StoredEntity) {
        let Some(before) = &replaced.job_progress else { return };
        let is_of_try = |lease: &Lease| lease.is_counted || before.result().is_none();
        let leases = Vec::from_iter(before.leases.iter().copied().filter(is_of_try));
        if !leases.is_empty() {
            self.job_progress.get_or_insert_default().leases = leases;
        }
    }

    /// Adds a timer, which fires after all others with its time.
    pub(crate) fn set_timer(&mut self, timer: Timer) {
        self.timers.push(Timer { precedes_end: false, ..timer });
    }

    /// Replaces the scheduled end, which then follows the present timers with its time.
    pub(crate) fn schedule_end(&mut self, end: Option<ScheduledEnd>) {
        self.scheduled_end = end;
        for timer in &mut self.timers {
            timer.precedes_end = end.is_some();
        }
    }

    pub(crate) fn subscription(&self, topic: &[u8]) -> Option<&Subscription> {
        self.subscriptions.iter().find(|it| it.topic == topic)
    }

    /// The number of outgoing messages, claims, timers, subscriptions and open jobs, with a
    /// scheduled end.
    pub(crate) fn pending(&self) -> usize {
        self.outbox.len()
            + self.claims.len()
            + self.timers.len()
            + usize::from(self.scheduled_end.is_some())
            + self.subscriptions.len()
            + self.open_jobs.len()
    }

    /// Whether [`StoredEntity::drop_expired_records`] would drop a table.
    pub(crate) fn has_expired_table(&self, now: WallMillis) -> bool {
        self.idempotency_tables.expiries().any(|at| at <= now)
    }

    pub(crate) fn drop_expired_records(&mut self, now: WallMillis) -> TreeResult<()> {
        self.idempotency.retain(|record| record.expires_at() > now);
        self.idempotency_tables.drop_expired(&mut self.tables, now)
    }

    /// The first message to each receiver, with its position. Later ones must wait for it.
    pub fn outbox_heads(&self) -> impl Iterator<Item = (usize, &OutgoingMessage)> {
        heads(&self.outbox)
    }

    /// Whether neither a backoff nor a pause holds one of the entity's messages.
    pub(crate) fn is_due(&self, outgoing: &OutgoingMessage, now: WallMillis) -> bool {
        !self.is_paused && outgoing.not_before <= now
    }

    pub(crate) fn due_heads(
        &self,
        now: WallMillis,
    ) -> impl Iterator<Item = (usize, &OutgoingMessage)> {
        self.outbox_heads().filter(move |(_, it)| self.is_due(it, now))
    }

    pub(crate) fn next_timer(&self, now: WallMillis) -> Option<DueTimer<'_>> {
        if self.is_paused {
            return None;
        }
        let due = self.timers.iter().enumerate().filter(|(_, timer)| timer.at <= now);
        let first = due.min_by_key(|(_, timer)| timer.at);
        let precedes = |timer: &Timer, end: ScheduledEnd| {
            timer.at < end.at || (timer.at == end.at && timer.precedes_end)
        };
        match (first, self.scheduled_end) {
            (Some((index, timer)), end) if end.is_none_or(|end| precedes(timer, end)) => {
                Some(DueTimer::Message(index, timer))
            }
            (_, Some(end)) if end.at <= now => Some(DueTimer::End(end)),
            _ => None,
        }
    }

    /// When the next message, timer or end is due, apart from a pause. A message without a backoff
    /// is due at 0.
    #[must_use]
    pub fn next_due(&self) -> Option<WallMillis> {
        let messages = self.outbox_heads().map(|(_, outgoing)| outgoing.not_before);
        let timers = self.timers.iter().map(|timer| timer.at);
        messages.chain(timers).chain(self.scheduled_end.map(|end| end.at)).min()
    }

    /// Always returns 1, because an entity exists even if its state is empty.
    pub(super) fn len(&self) -> usize {
        1
    }

    /// The size of the rows that are not in stored pages.
    pub(crate) fn changed_row_bytes(&self) -> usize {
        self.tables.as_ref().map_or(0, |tables| tables.tree().root().unsealed_bytes())
    }
}

fn heads(outbox: &VecDeque<OutgoingMessage>) -> impl Iterator<Item = (usize, &OutgoingMessage)> {
    let mut receivers = BTreeSet::new();
    outbox.iter().enumerate().filter(move |(_, it)| receivers.insert(&it.to))
}
