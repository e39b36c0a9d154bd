//! Timer index: this node's entities with pending timers, outgoing messages or jobs, ordered by due
//! time.
//!
//! The writer thread updates the index with each commit, so the outbox never scans the store.

use super::subscription_index::SubscriptionIndex;
use crate::storage::{ListedRow, Store, StoreError};
use parking_lot::Mutex;
use simpledynamo_data::{
    entity::{self, SpanId, jobs},
    value::{Datum, database::Database},
};
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::Notify, time::Instant};

/// The most names under which waiting jobs are counted.
const NAMES_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct TimerIndex(Arc<TimerTable>);

#[derive(Debug, Default)]
struct TimerTable {
    entities: Mutex<BTreeMap<(WallMillis, Key), LastProgress>>,
    changed: Notify,
    subscriptions: SubscriptionIndex,
    /// The possible subscribers that the startup scan has found.
    unread: Mutex<Vec<Key>>,
}

/// An entity's next outgoing message, and when that message or the due time last changed.
type LastProgress = (Option<SpanId>, Instant);

impl TimerIndex {
    /// Replaces an entity's due time. `stored` is its new contents, if they are at hand.
    pub(crate) fn change(
        &self,
        key: &Key,
        old: Option<WallMillis>,
        new: Option<WallMillis>,
        stored: Option<&Datum>,
    ) {
        if old.is_none() && new.is_none() {
            return;
        }
        // A subscription is a timer, so its entity has a due time.
        self.0.subscriptions.change(key, stored.filter(|_| new.is_some()));
        let next = stored.filter(|_| new == Some(0)).and_then(entity::next_delivery);
        let mut entities = self.0.entities.lock();
        let before = old.and_then(|old| entities.remove(&(old, key.clone())));
        if let Some(at) = new {
            // Other writes must not count, or no replica would take over a busy entity's outbox.
            let unchanged =
                before.filter(|it| old == Some(at) && it.0 == next && next != Some(SpanId::NONE));
            entities.insert((at, key.clone()), unchanged.unwrap_or((next, Instant::now())));
            self.0.changed.notify_one();
        }
    }

    /// Adds a row of the startup scan.
    pub(super) fn add_listed(&self, listed: &ListedRow) {
        self.change(&listed.row.key, None, listed.due_at, None);
        if listed.may_subscribe {
            self.0.unread.lock().push(listed.row.key.clone());
        }
    }

    /// Reads the subscriptions after the startup scan, which shows no values.
    pub(super) fn load_subscriptions(&self, store: &dyn Store) -> Result<(), StoreError> {
        let unread = std::mem::take(&mut *self.0.unread.lock());
        for key in &unread {
            let record = store.get(key)?;
            self.0.subscriptions.change(key, record.as_ref().map(|record| &record.datum));
        }
        Ok(())
    }

    pub(crate) fn subscriptions(&self) -> &SubscriptionIndex {
        &self.0.subscriptions
    }

    /// The entities that are due, each with its due time and the time of its last progress.
    pub(crate) fn due(&self, now: WallMillis) -> Vec<(Key, WallMillis, Instant)> {
        let entities = self.0.entities.lock();
        let due = entities.iter().take_while(|((at, _), _)| *at <= now);
        due.map(|((at, key), (_, changed))| (key.clone(), *at, *changed)).collect()
    }

    /// The first due time after `now`.
    pub(crate) fn next(&self, now: WallMillis) -> Option<WallMillis> {
        let entities = self.0.entities.lock();
        let later = entities.range((now.checked_add(1)?, Key::from(""))..);
        later.map(|((at, _), _)| *at).next()
    }

    /// For each entity type, the number of entities with a message or timer that is due at `now`.
    /// Jobs count under `@job/NAME`.
    #[must_use]
    pub fn waiting(&self, now: WallMillis) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for ((_, key), _) in self.0.entities.lock().iter().take_while(|((at, _), _)| *at <= now) {
            if let Some((type_name, _)) = entity::names(Database::of(key).1) {
                // A handler may compute job names, so only the first ones get their own count.
                let job = jobs::names(key).map(|(name, _)| format!("{type_name}/{name}"));
                let job = job.filter(|it| counts.len() < NAMES_MAX || counts.contains_key(it));
                *counts.entry(job.unwrap_or_else(|| type_name.to_owned())).or_default() += 1;
            }
        }
        counts
    }

    /// Wakes [`TimerIndex::changed`], so that the task that delivers timers, messages and jobs
    /// checks again which entities are due.
    pub(crate) fn wake(&self) {
        self.0.changed.notify_one();
    }

    /// Waits until an entity gets a new due time.
    pub(crate) async fn changed(&self) {
        self.0.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{settings::Durability, storage::VolatileStore};
    use simpledynamo_data::types::{KeyData, StoredEntity};
    use simpledynamo_protocol::{effect::Write, record::Record};
    use std::ops::ControlFlow;

    #[test]
    fn only_subscribers_are_read_after_the_startup_scan() {
        let store = VolatileStore::default();
        let subscription = entity::subscriptions::timer(b"@topic/t/a", "M", Some(1));
        for (key, timer) in [("e/subscriber", subscription), ("e/other", entity::Timer::default())]
        {
            let stored = StoredEntity { timers: vec![timer], ..StoredEntity::default() };
            let datum = KeyData::Entity(stored.into()).store(None);
            let record =
                Record { stamp: Default::default(), datum, dedup: Default::default(), pages: None };
            store.commit(&[Write::Put(Key::from(key), record)], Durability::Sync).unwrap();
        }
        let index = TimerIndex::default();
        let mut visit = |listed: ListedRow| {
            index.add_listed(&listed);
            ControlFlow::Continue(())
        };
        store.list(0, u64::MAX, &mut visit).unwrap();
        assert_eq!(*index.0.unread.lock(), [Key::from("e/subscriber")]);
        index.load_subscriptions(&store).unwrap();
        assert_eq!(index.subscriptions().take_changes().len(), 1);
    }
}
