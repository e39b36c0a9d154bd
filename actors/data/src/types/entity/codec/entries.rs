//! Entries: the one list in which an entity's timers, end, subscriptions, open jobs and pause are
//! stored.
//!
//! | entry | `at` | `name` | `message` | `body` | `period` |
//! |---|---|---|---|---|---|
//! | timer | its time | its name | its message | its body | its period |
//! | scheduled end | its time | `@end` | | | |
//! | subscription | `NEVER - 2` | the topic | its message | the position | |
//! | the same, paused | `NEVER - 2` | the topic | its message | | the position |
//! | open job | `NEVER - 3` | the job's key | the answer | | |
//! | pause | `NEVER - 1` | `@paused` | | | |
//! | a job's next try | `not_before` | | the answer | the last error | the entity's database |
//!
//! A pause also adds [`DELAY`] to the times, so that the stored due time is never reached. A job is
//! stored as an entity whose version is its tries, and whose state is its input.

use crate::{
    types::{
        entity::{
            AnswerTo, DeliveryState, OpenJob, OutgoingMessage, ScheduledEnd, StoredEntity,
            StoredJob, Subscription, Timer,
        },
        registry::{JOB_TYPE, TOPIC_TYPE},
    },
    value::{NEVER, WallMillis, database::Database},
};
use bytes::Bytes;
use std::{
    borrow::Cow,
    collections::{BTreeSet, VecDeque},
};

const END_NAME: &str = "@end";
const PAUSE_NAME: &str = "@paused";
const PAUSE_AT: WallMillis = NEVER - 1;
/// A subscriber thus has a due time, by which a starting node finds it.
pub(super) const SUBSCRIPTION_AT: WallMillis = NEVER - 2;
const OPEN_JOB_AT: WallMillis = NEVER - 3;
/// 200 million years. The number is not round, so that no program chooses it for "never".
const DELAY: WallMillis = 0x5a3c_9e17_0000_0000;
/// Times from the year 10889 on need no delay.
const DELAYED_BEFORE: WallMillis = 1 << 48;

#[derive(Default)]
pub(super) struct Entry {
    pub(super) at: WallMillis,
    pub(super) name: Bytes,
    pub(super) message: Bytes,
    pub(super) body: Bytes,
    pub(super) period: u64,
    pub(super) delivery: DeliveryState,
}

/// The lengths of the users' strings in each entry.
pub(super) fn sizes(entity: &StoredEntity) -> impl Iterator<Item = usize> {
    let timers = entity.timers.iter().map(|it| it.name.len() + it.message.len() + it.body.len());
    timers
        .chain(entity.scheduled_end.map(|_| 0))
        .chain(entity.subscriptions.iter().map(|it| it.topic.len() + it.message.len()))
        .chain(entity.open_jobs.iter().map(|it| it.key.len() + it.answer.len()))
        .chain(entity.is_paused.then_some(0))
}

/// Returns the outbox and the entries as they are stored.
pub(super) fn flatten(entity: &StoredEntity) -> (Cow<'_, VecDeque<OutgoingMessage>>, Vec<Entry>) {
    let mut entries = Vec::from_iter(entity.timers.iter().cloned().map(|timer| {
        let Timer { at, name, message, body, period, delivery, .. } = timer;
        Entry { at, name, message, body, period, delivery }
    }));
    if let Some(ScheduledEnd { at, delivery }) = entity.scheduled_end {
        let index = entity.timers.partition_point(|timer| timer.precedes_end);
        entries.insert(index, Entry { at, name: END_NAME.into(), delivery, ..Entry::default() });
    }
    for Subscription { topic, message, position, delivery } in entity.subscriptions.iter().cloned()
    {
        let (body, period) = match entity.is_paused {
            true => (Bytes::new(), position),
            false => (Bytes::copy_from_slice(&position.to_le_bytes()), 0),
        };
        entries.push(Entry { at: SUBSCRIPTION_AT, name: topic, message, body, period, delivery });
    }
    for OpenJob { key: name, answer: message, delivery } in entity.open_jobs.iter().cloned() {
        entries.push(Entry { at: OPEN_JOB_AT, name, message, delivery, ..Entry::default() });
    }
    if !entity.is_paused {
        return (Cow::Borrowed(&entity.outbox), entries);
    }

    // A delay takes space, and a message waits for the earlier ones to its receiver anyway.
    let mut outbox = entity.outbox.clone();
    let mut receivers = BTreeSet::new();
    let heads = outbox.iter_mut().filter(|outgoing| receivers.insert(outgoing.to.clone()));
    let times = heads.map(|it| &mut it.not_before).chain(entries.iter_mut().map(|it| &mut it.at));
    for at in times.filter(|at| **at < DELAYED_BEFORE) {
        *at += DELAY;
    }
    // The pause comes last, because a job's next try is its first entry.
    entries.push(Entry { at: PAUSE_AT, name: PAUSE_NAME.into(), ..Entry::default() });
    (Cow::Owned(outbox), entries)
}

/// The inverse of [`flatten`], for an entity with its stored outbox. `None` if an entry is malformed.
pub(super) fn restore(entity: &mut StoredEntity, entries: Vec<Entry>) -> Option<()> {
    let is_key_of = |name: &[u8], type_name: &str| {
        name.strip_prefix(type_name.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
    };
    for Entry { at, name, message, body, period, delivery } in entries {
        if name == END_NAME {
            if entity.scheduled_end.is_some() {
                return None;
            }
            entity.schedule_end(Some(ScheduledEnd { at, delivery }));
        } else if name == PAUSE_NAME {
            entity.is_paused = true;
        } else if is_key_of(&name, TOPIC_TYPE) {
            let position = match body.is_empty() {
                true => period,
                false => u64::from_le_bytes(*body.first_chunk()?),
            };
            entity.subscriptions.push(Subscription { topic: name, message, position, delivery });
        } else if is_key_of(&name, JOB_TYPE) {
            entity.open_jobs.push(OpenJob { key: name, answer: message, delivery });
        } else {
            let timer = Timer { at, name, message, body, period, delivery, precedes_end: false };
            entity.timers.push(timer);
        }
    }

    let is_delayed = |at: WallMillis| (DELAY..DELAY + DELAYED_BEFORE).contains(&at);
    // Release 0.6.0 has deleted the entry of the pause when the entity ended.
    entity.is_paused |= entity.outbox.iter().any(|it| is_delayed(it.not_before));
    if entity.is_paused {
        let messages = entity.outbox.iter_mut().map(|outgoing| &mut outgoing.not_before);
        let timers = entity.timers.iter_mut().map(|timer| &mut timer.at);
        let end = entity.scheduled_end.iter_mut().map(|end| &mut end.at);
        for at in messages.chain(timers).chain(end).filter(|at| is_delayed(**at)) {
            *at -= DELAY;
        }
    }
    Some(())
}

impl StoredJob {
    /// Decodes the contents of a job's key. `None` if they are no job.
    #[must_use]
    pub fn of(stored: &StoredEntity) -> Option<StoredJob> {
        let Timer { at, message, body, period, delivery, .. } = stored.timers.first()?.clone();
        let database = Database::new(usize::try_from(period).ok()?)?;
        Some(StoredJob {
            input: stored.state.clone(),
            tries: stored.version,
            not_before: at,
            last_error: body,
            answer_to: if message.is_empty() { None } else { Some(AnswerTo { database, message }) },
            delivery,
            is_paused: stored.is_paused,
            progress: stored.job_progress.as_deref().cloned().unwrap_or_default(),
        })
    }

    /// The inverse of [`StoredJob::of`].
    pub(crate) fn into_stored(self) -> StoredEntity {
        let StoredJob { not_before: at, last_error: body, delivery, .. } = self;
        let mut next_try = Timer { at, body, delivery, ..Timer::default() };
        if let Some(AnswerTo { database, message }) = self.answer_to {
            next_try.message = message;
            next_try.period = database.number() as u64;
        }
        let mut stored = StoredEntity {
            version: self.tries,
            state: self.input,
            timers: vec![next_try],
            is_paused: self.is_paused,
            ..StoredEntity::default()
        };
        stored.set_job_progress(self.progress);
        stored
    }
}
