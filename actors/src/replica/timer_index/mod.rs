//! Timer index: this node's entities with pending timers, outgoing messages or jobs, ordered by due
//! time.
//!
//! The writer thread updates the index with each commit. The outbox reads only the changes among
//! the due entities, so a backlog costs nothing while it waits.
//!
//! The index has a memory budget. Beyond it, only the earliest entries of each kind (an entity type
//! or a job name) stay in memory, and a scan of the store refills them before they run out.

mod counts;
mod due_times;
mod kind;
#[cfg(test)]
#[cfg(feature = "harness")]
mod model_tests;
mod refill;

pub(crate) use refill::{RefillTimers, refill_on_demand};

use super::{lease_index::LeaseIndex, subscription_index::SubscriptionIndex};
use crate::{
    common::memory::MemoryMeters,
    storage::{ListedRow, Store, StoreError},
};
use due_times::DueTimes;
use kind::{Kind, LastProgress};
use parking_lot::Mutex;
use simpledynamo_data::{
    entity::{self, SpanId, jobs},
    value::Datum,
};
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::Notify, time::Instant};

/// A smaller index would need a scan of the store for every few thousand timers.
pub(crate) const BYTES_MIN: usize = 4 << 20;
/// The most names under which waiting jobs are counted.
const NAMES_MAX: usize = 64;
/// A handler may compute job names, so the further ones are counted under this one.
const OTHER_JOBS: &str = "@job";
/// The most changes that the outbox takes before it lets other tasks run.
const CHANGES_MAX: usize = 1_024;

#[derive(Clone, Debug)]
pub struct TimerIndex(Arc<TimerTable>);

#[derive(Debug, Default)]
struct TimerTable {
    entities: Mutex<DueTimes>,
    changed: Notify,
    refill_needed: Notify,
    subscriptions: SubscriptionIndex,
    leases: LeaseIndex,
    /// The jobs whose offers workers have returned.
    declined: Mutex<Vec<Key>>,
    /// The keys with leases and the possible subscribers that the startup scan has found.
    unread: Mutex<Vec<Key>>,
}

/// An entity or job that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DueEntry {
    pub(crate) at: WallMillis,
    /// The time of the last progress.
    pub(crate) changed: Instant,
    /// Whether a suspect turn may have failed, which the outbox forgets at an eviction.
    pub(crate) is_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DueChange {
    Due(DueEntry),
    /// The entry is no longer due.
    Done,
    /// The entry is still due, and returns with a refill.
    Evicted,
}

impl TimerIndex {
    pub(crate) fn new(bytes_max: usize, now: WallMillis, meters: &MemoryMeters) -> TimerIndex {
        let entities = Mutex::new(DueTimes::new(bytes_max, now));
        let table = Arc::new(TimerTable { entities, ..TimerTable::default() });
        meters.add("timer_index", bytes_max, &table, |it| it.entities.lock().bytes() as u64);
        TimerIndex(table)
    }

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
        let before = old.and_then(|old| entities.remove(old, key));
        if let Some(at) = new {
            // Other writes must not count, or no replica would take over a busy entity's outbox.
            let unchanged = before
                .filter(|it| old == Some(at) && it.next == next && next != Some(SpanId::NONE));
            let changed = unchanged.map_or_else(Instant::now, |it| it.changed);
            let is_suspect = before.is_some_and(|it| it.is_suspect);
            entities.insert(at, key, LastProgress { next, changed, is_suspect });
        }
        self.0.changed.notify_one();
    }

    /// Adds a row of the startup scan.
    pub(super) fn add_listed(&self, listed: &ListedRow) {
        self.change(&listed.row.key, None, listed.due_at, None);
        if listed.may_subscribe || listed.has_leases {
            self.0.unread.lock().push(listed.row.key.clone());
        }
    }

    /// Reads the subscriptions and leases after the startup scan, which shows no values.
    pub(super) fn load_unread(&self, store: &dyn Store) -> Result<(), StoreError> {
        self.0.entities.lock().end_scan();
        let unread = std::mem::take(&mut *self.0.unread.lock());
        for key in &unread {
            let record = store.get(key)?;
            let stored = record.as_ref().map(|record| &record.datum);
            self.0.subscriptions.change(key, stored);
            self.0.leases.change(key, None, stored);
        }
        Ok(())
    }

    pub(crate) fn subscriptions(&self) -> &SubscriptionIndex {
        &self.0.subscriptions
    }

    pub(crate) fn leases(&self) -> &LeaseIndex {
        &self.0.leases
    }

    /// Takes some of the entities that have become due, have changed, or are no longer due. If more
    /// are left, [`TimerIndex::changed`] returns at once.
    pub(crate) fn take_changes(&self, now: WallMillis) -> Vec<(Key, DueChange)> {
        let mut entities = self.0.entities.lock();
        entities.advance(now);
        if entities.needs_refill() {
            self.0.refill_needed.notify_one();
        }
        let changes = entities.changes();
        let taken = Vec::from_iter(std::iter::from_fn(|| changes.pop_first()).take(CHANGES_MAX));
        if !changes.is_empty() {
            self.wake();
        }
        taken
    }

    /// Notes that this node has made no progress with an entry that was due `at`.
    pub(crate) fn note_failure(&self, key: &Key, at: WallMillis, is_suspect: bool) {
        let mut entities = self.0.entities.lock();
        entities.note_failure(at, key, is_suspect);
        if entities.changes().contains_key(key) {
            self.wake();
        }
    }

    /// Beyond a limit, the offer just expires.
    pub(crate) fn decline(&self, job: Key) {
        let mut declined = self.0.declined.lock();
        if declined.len() < CHANGES_MAX {
            declined.push(job);
            self.wake();
        }
    }

    pub(crate) fn take_declined(&self) -> Vec<Key> {
        std::mem::take(&mut self.0.declined.lock())
    }

    /// The first due time after the last call of [`TimerIndex::take_changes`].
    pub(crate) fn next(&self) -> Option<WallMillis> {
        self.0.entities.lock().next()
    }

    /// For each entity type, the number of entities with a message or timer that is due at `now`.
    /// Jobs count under `@job/NAME`.
    #[must_use]
    pub fn waiting(&self, now: WallMillis) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        self.for_each_kind(now, |name, kind| {
            *counts.entry(name.to_owned()).or_default() += kind.due_count();
        });
        counts
    }

    /// For each `@job/NAME`, the milliseconds for which its oldest job has been due.
    pub(crate) fn oldest_jobs(&self, now: WallMillis) -> BTreeMap<String, u64> {
        let mut ages = BTreeMap::new();
        self.for_each_kind(now, |name, kind| {
            if name == OTHER_JOBS || jobs::is_job(name.as_bytes()) {
                // A job that a stop has interrupted has the due time 0, which says nothing about
                // its age.
                let oldest = kind.first_from(1).unwrap_or(now);
                let age: &mut u64 = ages.entry(name.to_owned()).or_default();
                *age = now.saturating_sub(oldest).max(*age);
            }
        });
        ages
    }

    /// Visits the kinds with due entries.
    fn for_each_kind(&self, now: WallMillis, mut visit: impl FnMut(&str, &Kind)) {
        let mut entities = self.0.entities.lock();
        entities.advance(now);
        let mut names = 0;
        let is_shown = |(name, kind): &(&str, &Kind)| !name.is_empty() && kind.due_count() > 0;
        for (name, kind) in entities.kinds().filter(is_shown) {
            let is_job = jobs::is_job(name.as_bytes());
            names += usize::from(is_job);
            visit(if is_job && names > NAMES_MAX { OTHER_JOBS } else { name }, kind);
        }
    }

    /// Wakes [`TimerIndex::changed`], so that the task that delivers timers, messages and jobs
    /// checks again which entities are due.
    pub(crate) fn wake(&self) {
        self.0.changed.notify_one();
    }

    /// Waits until an entity's due time changes.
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

    fn changes(index: &TimerIndex, now: WallMillis) -> Vec<String> {
        let taken = index.take_changes(now).into_iter();
        let at = |change| if let DueChange::Due(entry) = change { Some(entry.at) } else { None };
        taken.map(|(key, change)| format!("{key} {:?}", at(change))).collect()
    }

    #[test]
    fn a_due_entity_is_reported_once_until_it_changes() {
        let index = TimerIndex::new(BYTES_MIN, 0, &MemoryMeters::default());
        let [job, entity] = ["@job/mail/1", "cart/a"].map(Key::from);
        index.change(&job, None, Some(10), None);
        index.change(&entity, None, Some(20), None);
        assert_eq!(index.waiting(12), [("@job/mail".to_owned(), 1)].into());
        assert_eq!(changes(&index, 15), ["@job/mail/1 Some(10)"]);
        index.change(&entity, Some(20), Some(30), None);
        assert_eq!((changes(&index, 25).len(), index.next()), (0, Some(30)));
        assert_eq!(changes(&index, 30), ["cart/a Some(30)"]);
        assert_eq!(index.oldest_jobs(30), [("@job/mail".to_owned(), 20)].into());
        index.change(&job, Some(10), Some(99), None);
        assert_eq!(changes(&index, 30), ["@job/mail/1 None"]);

        assert_eq!(changes(&index, 29), ["cart/a None"], "the clock was set back");
        assert_eq!(changes(&index, 99), ["@job/mail/1 Some(99)", "cart/a Some(30)"]);
    }

    #[test]
    fn only_subscribers_are_read_after_the_startup_scan() {
        let store = VolatileStore::default();
        let subscription =
            entity::Subscription { topic: "@topic/t/a".into(), ..Default::default() };
        for (key, subscriptions) in [("e/subscriber", vec![subscription]), ("e/other", vec![])] {
            let timers = vec![entity::Timer::default()];
            let stored = StoredEntity { timers, subscriptions, ..StoredEntity::default() };
            let datum = KeyData::Entity(stored.into()).store(None);
            let record =
                Record { stamp: Default::default(), datum, dedup: Default::default(), pages: None };
            store.commit(&[Write::Put(Key::from(key), record)], Durability::Sync).unwrap();
        }
        let index = TimerIndex::new(BYTES_MIN, 0, &MemoryMeters::default());
        let mut visit = |listed: ListedRow| {
            index.add_listed(&listed);
            ControlFlow::Continue(())
        };
        store.list(0, u64::MAX, &mut visit).unwrap();
        assert_eq!(*index.0.unread.lock(), [Key::from("e/subscriber")]);
        index.load_unread(&store).unwrap();
        assert_eq!(index.subscriptions().take_changes().len(), 1);
    }
}
