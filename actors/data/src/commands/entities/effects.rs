//! Effects: adds a handler's messages, jobs, timers and subscriptions to its entity.

use super::{handling::Incoming, limits::RECEIVER_BYTES_MAX, topics::last_position};
use crate::{
    commands::execution::{Execution, Stop},
    common::splitmix,
    entity::{
        EndChange, Handled, NewSubscription, SpanId,
        jobs::{self, JobRequest},
    },
    types::entity::{
        DeliveryState, OpenJob, OutgoingMessage, ScheduledEnd, StoredEntity, Subscription, Timer,
    },
    value::{Key, database::Database},
};
use bytes::Bytes;

/// Derives a span id for a message that has none, from the write that needs it.
pub(super) fn span_of_write(exec: &mut Execution, key: &[u8]) -> Result<SpanId, Stop> {
    let mut state = Key::from(key).prefix() ^ exec.wall();
    Ok(SpanId::new(splitmix::next(&mut state), false).child(exec.version(key)?))
}

pub(super) fn add_effects(
    exec: &mut Execution,
    entity: &mut StoredEntity,
    incoming: &Incoming<'_>,
    handled: Handled,
) -> Result<(), Stop> {
    let Handled { outbox, timers, subscriptions, end_change, .. } = handled;
    if !handled.cancelled_timers.is_empty() {
        entity.timers.retain(|timer| !handled.cancelled_timers.contains(&timer.name));
    }
    entity.subscriptions.retain(|it| !handled.unsubscribed.contains(&it.topic));
    if end_change != EndChange::Keep {
        entity.schedule_end(None);
    }
    let end_at = end_change.time();
    if !(outbox.is_empty() && timers.is_empty() && subscriptions.is_empty() && end_at.is_none()) {
        let mut spans = ChildSpans::new(exec, entity, incoming, outbox.len())?;
        let write = format_args!("-{}-{}", exec.wall(), exec.version(incoming.key)?);
        for mut outgoing in outbox {
            match JobRequest::of(&outgoing) {
                Some(JobRequest::Start { is_answered: true }) => entity.open_jobs.push(OpenJob {
                    key: outgoing.to.clone(),
                    answer: outgoing.answer.clone(),
                    delivery: spans.next_other(),
                }),
                Some(JobRequest::Start { is_answered: false }) => {
                    // The time, key version and outbox position make the job id unique.
                    let suffix = format!("{write}-{}", entity.outbox.len() + entity.claims.len());
                    outgoing.to = [&outgoing.to, incoming.key, suffix.as_bytes()].concat().into();
                }
                Some(JobRequest::Cancel) | None => {}
            }
            entity.outbox.push_back(OutgoingMessage { delivery: spans.next_message(), ..outgoing });
        }
        if let Some(at) = end_at {
            entity.schedule_end(Some(ScheduledEnd { at, delivery: spans.next_other() }));
        }
        for timer in timers {
            entity.timers.push(Timer { delivery: spans.next_other(), ..timer });
        }
        for subscription in subscriptions {
            subscribe(exec, entity, subscription, spans.next_other())?;
        }
    }
    if handled.ends {
        end(entity)?;
    }
    Ok(())
}

/// Numbers the spans of a handler's effects. Its outgoing messages come first, so that the checker
/// can derive their spans.
struct ChildSpans {
    base: SpanId,
    parent: SpanId,
    last_message: usize,
    last_other: usize,
}

impl ChildSpans {
    fn new(
        exec: &mut Execution,
        entity: &StoredEntity,
        incoming: &Incoming<'_>,
        messages: usize,
    ) -> Result<ChildSpans, Stop> {
        // An untraced command may handle several messages, so the numbers follow those in use.
        let (base, used) = match incoming.span {
            SpanId::NONE => (span_of_write(exec, incoming.key)?, entity.pending()),
            span => (span, 0),
        };
        let parent = incoming.span;
        Ok(ChildSpans { base, parent, last_message: used, last_other: used + messages })
    }

    fn next_message(&mut self) -> DeliveryState {
        self.last_message += 1;
        self.nth(self.last_message)
    }

    fn next_other(&mut self) -> DeliveryState {
        self.last_other += 1;
        self.nth(self.last_other)
    }

    fn nth(&self, index: usize) -> DeliveryState {
        DeliveryState { span: self.base.child(index as u64), parent: self.parent, failures: 0 }
    }
}

/// Ends an entity. The answers of its jobs end with it, because they would bring it back.
pub(super) fn end(entity: &mut StoredEntity) -> Result<(), Stop> {
    entity.outbox.retain(|it| it.answer != jobs::STORED_ANSWER);
    Ok(entity.end()?)
}

fn subscribe(
    exec: &mut Execution,
    entity: &mut StoredEntity,
    NewSubscription { topic, message, after }: NewSubscription,
    delivery: DeliveryState,
) -> Result<(), Stop> {
    let message = Bytes::from(message);
    if let Some(stored) = entity.subscriptions.iter_mut().find(|it| it.topic == topic) {
        // Another position would skip or repeat messages.
        stored.message = message;
        return Ok(());
    }
    if topic.len() > RECEIVER_BYTES_MAX {
        return Err(format!("ERR a topic's key has at most {RECEIVER_BYTES_MAX} bytes").into());
    }
    let position = match after {
        Some(position) => position,
        // The read is part of the transaction, so the entity gets exactly the later publications.
        None => exec.within(Database::ZERO, |exec| last_position(exec, &topic))?,
    };
    entity.subscriptions.push(Subscription { topic, message, position, delivery });
    Ok(())
}
