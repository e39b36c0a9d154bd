//! Paused entities: an entity or job whose messages, timers and subscriptions wait for the end of a
//! restore.
//!
//! The pause is stored in fields that every release reads, and makes the work look as if it were
//! not due. A node therefore obeys it without being told, also after a restart or with an older
//! release.

use super::{Timer, subscriptions::timer_body, topics::is_topic};
use crate::{
    types::StoredEntity,
    value::{NEVER, WallMillis},
};
use bytes::Bytes;
use std::{collections::BTreeSet, mem};

/// The key in database 0 that exists while a restore may have paused entities.
pub const RESTORE_KEY: &str = "@entities/restore";

/// `KEY`: see [`command`].
pub(crate) const RESUME: &str = "entity|resume";

/// The name of the timer that marks a paused entity. It is never due.
const PAUSE_TIMER: &str = "@paused";
/// A pause adds these 200 million years to each due time. The number is not round, so that no
/// program chooses such a delay for "never".
const DELAY: WallMillis = 0x5a3c_9e17_0000_0000;
/// Due times from the year 10889 on need no delay.
const DELAYED_BEFORE: WallMillis = 1 << 48;

#[must_use]
pub fn is_paused(entity: &StoredEntity) -> bool {
    entity.timers.iter().any(|timer| timer.name == PAUSE_TIMER)
}

/// Pauses the work that is not paused yet, and keeps its order.
pub fn pause(entity: &mut StoredEntity) {
    // A delay takes space, and a message waits for the earlier ones to its receiver anyway.
    let mut receivers = BTreeSet::new();
    let heads = entity.outbox.iter_mut().filter(|outgoing| receivers.insert(outgoing.to.clone()));
    let timers = entity.timers.iter_mut().map(|timer| &mut timer.at);
    for at in heads.map(|it| &mut it.not_before).chain(timers).filter(|at| **at < DELAYED_BEFORE) {
        *at += DELAY;
    }
    // No node delivers to a subscription without a position. Its period is otherwise unused.
    for timer in entity.timers.iter_mut().filter(|timer| is_topic(&timer.name)) {
        if let Some(position) = timer.body.first_chunk() {
            timer.period = u64::from_le_bytes(*position);
            timer.body = Bytes::new();
        }
    }
    if !is_paused(entity) {
        // The mark comes last, because the first timer of a job is its lease.
        entity.timers.push(Timer { at: NEVER - 1, name: PAUSE_TIMER.into(), ..Timer::default() });
    }
}

/// Like [`pause`], unless the entity would then exceed `bytes_max`. Returns whether it is paused.
pub fn pause_within(entity: &mut StoredEntity, bytes_max: usize) -> bool {
    pause(entity);
    let fits = entity.size_above(bytes_max).is_none();
    if !fits {
        resume(entity);
    }
    fits
}

/// Undoes [`pause`], and returns whether the entity has changed. The mark is no condition, because
/// an older release deletes it when the entity ends.
pub fn resume(entity: &mut StoredEntity) -> bool {
    let mut has_changed = is_paused(entity);
    entity.timers.retain(|timer| timer.name != PAUSE_TIMER);
    let messages = entity.outbox.iter_mut().map(|outgoing| &mut outgoing.not_before);
    let timers = entity.timers.iter_mut().map(|timer| &mut timer.at);
    for at in messages.chain(timers).filter(|at| (DELAY..DELAY + DELAYED_BEFORE).contains(*at)) {
        *at -= DELAY;
        has_changed = true;
    }
    for timer in entity.timers.iter_mut().filter(|it| is_topic(&it.name) && it.body.is_empty()) {
        timer.body = timer_body(mem::take(&mut timer.period));
        has_changed = true;
    }
    has_changed
}

/// Builds the command that resumes an entity or job. It replies 1 if the key was paused, or else 0.
#[must_use]
pub fn command(key: &[u8]) -> [Bytes; 2] {
    [RESUME.into(), Bytes::copy_from_slice(key)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        entity::{OutgoingMessage, subscriptions},
        types::KeyData,
    };
    use proptest::{collection::vec, prelude::*};

    fn time() -> impl Strategy<Value = WallMillis> {
        prop_oneof![Just(0), 0..2 * DELAYED_BEFORE, Just(1 << 62), Just(NEVER - 1)]
    }

    proptest! {
        #[test]
        fn a_paused_entity_has_no_due_work_and_resumes_unchanged(
            messages in vec(("[ab]", time()), 0..4),
            timers in vec((time(), any::<u64>()), 0..3),
            position in any::<Option<u64>>(),
        ) {
            let message = |(to, not_before): (String, _)| {
                OutgoingMessage { to: to.into(), not_before, ..OutgoingMessage::default() }
            };
            let timer = |(at, period)| Timer { at, period, ..Timer::default() };
            let subscription =
                position.map(|_| subscriptions::timer(b"@topic/t/a", "M", position));
            let original = StoredEntity {
                outbox: messages.into_iter().map(message).collect(),
                timers: timers.into_iter().map(timer).chain(subscription).collect(),
                ..StoredEntity::default()
            };
            let mut entity = original.clone();
            prop_assert!(!resume(&mut entity));
            pause(&mut entity);
            pause(&mut entity);
            let stored = KeyData::Entity(entity.into()).store(None);
            prop_assert!(subscriptions::of(&stored).is_empty());
            let mut entity = StoredEntity::without_tables(&stored).unwrap();
            prop_assert!(is_paused(&entity) && entity.next_message_due() >= DELAYED_BEFORE);
            prop_assert!(resume(&mut entity));
            prop_assert_eq!(entity, original);
        }
    }

    /// The data directories and backups of an unfinished restore contain these values.
    #[test]
    fn the_stored_form_never_changes() {
        let timers = vec![Timer::default(), subscriptions::timer(b"@topic/t/a", "M", Some(7))];
        let mut entity = StoredEntity { timers, ..StoredEntity::default() };
        pause(&mut entity);
        let [timer, subscription, mark] = &entity.timers[..] else { panic!("{entity:?}") };
        assert_eq!(timer.at, 0x5a3c_9e17_0000_0000);
        assert_eq!((subscription.body.len(), subscription.period), (0, 7));
        assert_eq!(mark.name, "@paused");
    }
}
