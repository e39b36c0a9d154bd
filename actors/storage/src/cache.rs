//! Record cache: keeps durable records, and the absence of keys, in memory.
//!
//! The writer thread inserts each record once its batch is durable, and readers fill the cache on a
//! miss. A slow reader must not overwrite a newer commit with the old record that it fetched. It
//! therefore reserves the entry first (a `quick_cache` guard), and a commit cancels the
//! reservation. `quick_cache` also offers a limit in bytes and scan-resistant eviction.
//!
//! An entry weighs its key, value and deduplication table, plus a constant. Records above an eighth
//! of the capacity are not cached. Eviction depends only on the order of calls and the seed. After
//! a failed commit the cache may be stale, but the node then stops.

use super::{ListedRow, Meta, Store, StoreError};
use foldhash::{SharedSeed, quality::SeedableRandomState};
use quick_cache::{
    OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle, GuardResult},
};
use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    node::headroom::DiskUsage,
    pages::PageName,
    record::{Key, Record, Value},
};
use std::{
    hash::{BuildHasher, RandomState},
    ops::ControlFlow,
};

/// Approximate overhead per entry, here and in `quick_cache`.
const ENTRY_BYTES: usize = 256;
const SHARDS: usize = 4;
/// Affects only the initial allocation.
const TYPICAL_ENTRY_BYTES: usize = 512;

/// `None` caches the absence of a key.
pub type Cached = Option<Record>;

type Inner = Cache<Key, Entry, Weight, SeedableRandomState, DefaultLifecycle<Key, Entry>>;

pub struct RecordCache {
    cache: Inner,
    entry_bytes_max: u64,
}

#[derive(Clone)]
struct Entry {
    cached: Cached,
    /// The entry's weight, computed once because the cache requests it often.
    bytes: u64,
    /// [`Key::prefix`], saved so that further writes need not hash the key again.
    prefix: u64,
}

impl Entry {
    fn new(key: &Key, cached: Cached) -> Entry {
        let record = cached.as_ref().map_or(0, Record::bytes);
        Entry { cached, bytes: (ENTRY_BYTES + key.len() + record) as u64, prefix: key.prefix() }
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<Key, Entry> for Weight {
    fn weight(&self, _key: &Key, entry: &Entry) -> u64 {
        entry.bytes
    }
}

/// Derives all hash constants from the seed, so that clients cannot choose colliding keys. Leaks 48
/// bytes per cache.
fn seeded_hasher(seed: u64) -> SeedableRandomState {
    SeedableRandomState::with_seed(seed, Box::leak(Box::new(SharedSeed::from_u64(seed))))
}

impl RecordCache {
    /// Creates a cache of about `bytes`, with a random seed.
    #[must_use]
    pub fn new(bytes: usize) -> RecordCache {
        RecordCache::seeded(bytes, RandomState::new().hash_one(0))
    }

    /// Creates a cache whose eviction order is determined by `seed`.
    #[must_use]
    pub fn seeded(bytes: usize, seed: u64) -> RecordCache {
        let shard_bytes = bytes.div_ceil(SHARDS) as u64;
        let items = bytes / TYPICAL_ENTRY_BYTES;
        let options = OptionsBuilder::new()
            .shards(SHARDS)
            .estimated_items_capacity(items)
            .weight_capacity(bytes as u64)
            .build();
        let (seed, lifecycle) = (seeded_hasher(seed), DefaultLifecycle::default());
        let cache = match options {
            Ok(options) => Cache::with_options(options, Weight, seed, lifecycle),
            // Unreachable: only contradictory options fail.
            Err(_) => Cache::with(items, bytes as u64, Weight, seed, lifecycle),
        };
        RecordCache { cache, entry_bytes_max: shard_bytes / 2 }
    }

    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Cached> {
        self.cache.get(key).map(|entry| entry.cached)
    }

    /// Sets the durable state of a key. A concurrent fetch cannot overwrite it.
    pub fn put(&self, key: &Key, cached: Cached) {
        let entry = Entry::new(key, cached);
        if entry.bytes > self.entry_bytes_max {
            // The entry is too large to cache. A concurrent reader may have reserved the key's
            // slot, and would fill it with the previous state. Removal cancels that reservation.
            self.cache.remove(key);
        } else {
            self.cache.insert(key.clone(), entry);
        }
    }

    /// For tests, which control the duration and the result of the fetch.
    pub fn get_or_fetch<E>(
        &self,
        key: &Key,
        fetch: impl FnOnce() -> Result<Cached, E>,
    ) -> Result<Cached, E> {
        self.entry(key, |_| fetch()).map(|entry| entry.cached)
    }

    /// Returns the cached state, or calls `fetch` and caches its result unless a
    /// [`RecordCache::put`] intervened. Other readers of the key wait for the fetch.
    ///
    /// `fetch` is given the key with its [`Key::prefix`] cached.
    fn entry<E>(
        &self,
        key: &Key,
        fetch: impl FnOnce(&Key) -> Result<Cached, E>,
    ) -> Result<Entry, E> {
        let guard = match self.cache.get_value_or_guard(key, None) {
            GuardResult::Value(entry) => return Ok(entry),
            GuardResult::Guard(guard) => Some(guard),
            // Unreachable without a timeout.
            GuardResult::Timeout => None,
        };
        let mut key = key.clone();
        key.cache_prefix();
        let entry = Entry::new(&key, fetch(&key)?);
        // Fails if a commit has inserted a newer state meanwhile.
        let _refused = guard.map(|guard| guard.insert(entry.clone()));
        Ok(entry)
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.cache.weight()
    }
}

/// A store behind a write-through [`RecordCache`].
pub struct CachedStore<S> {
    store: S,
    cache: RecordCache,
}

impl<S: Store> CachedStore<S> {
    /// `cache` must be empty.
    #[must_use]
    pub fn new(store: S, cache: RecordCache) -> CachedStore<S> {
        CachedStore { store, cache }
    }

    #[must_use]
    pub fn inner(&self) -> &S {
        &self.store
    }

    pub fn cache(&self) -> &RecordCache {
        &self.cache
    }

    /// Reads from the cache only. Returns `None` on a miss.
    #[must_use]
    pub fn peek(&self, key: &Key) -> Option<Cached> {
        self.cache.get(key)
    }

    /// Like [`Store::get`], without copying the key.
    pub fn read(&self, key: &Key) -> Result<Cached, StoreError> {
        self.read_with_prefix(key).map(|(cached, _)| cached)
    }

    /// Like [`CachedStore::read`], and also returns the key's [`Key::prefix`].
    pub fn read_with_prefix(&self, key: &Key) -> Result<(Cached, u64), StoreError> {
        let entry = self.cache.entry(key, |key| self.store.get_by_key(key))?;
        Ok((entry.cached, entry.prefix))
    }
}

impl<S: Store> Store for CachedStore<S> {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.read(&Key::from(key))
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        self.store.commit(batch, durability)?;
        for write in batch {
            match write {
                Write::Put(key, record) => self.cache.put(key, Some(record.clone())),
                Write::Remove(key) => self.cache.put(key, None),
                Write::Ceiling(_)
                | Write::AbsentFloor(_)
                | Write::Config(..)
                | Write::MemberState(..)
                | Write::Pages(..) => {}
            }
        }
        Ok(())
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.store.range(from, to, visit)
    }

    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.store.list(from, to, visit)
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        self.store.page(key, name)
    }

    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.store.page_names(key, first, visit)
    }

    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.store.paged_keys(from, visit)
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        self.store.meta()
    }

    fn last_commit(&self) -> u64 {
        self.store.last_commit()
    }

    fn skip_commit_numbers(&self, number: u64) {
        self.store.skip_commit_numbers(number);
    }

    fn chains(&self) -> Result<chain::StoredChains, StoreError> {
        self.store.chains()
    }

    fn settle(&self) -> Result<(), StoreError> {
        self.store.settle()
    }

    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    fn compaction_backlog(&self) -> u64 {
        self.store.compaction_backlog()
    }

    fn disk_stats(&self) -> DiskUsage {
        self.store.disk_stats()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::record::{
        Datum, Value,
        ballot::{Ballot, Stamp},
        dedup::DedupTable,
    };

    fn record(version: u64, bytes: usize) -> Cached {
        let stamp = Stamp { ballot: Ballot::ZERO, version };
        let value = Value::from(vec![b'x'; bytes]);
        let datum = Datum::Live { value, expires_at: None };
        Some(Record { stamp, datum, dedup: DedupTable::default(), pages: None })
    }

    fn fetch(cache: &RecordCache, key: &Key, cached: Cached) -> Cached {
        let Ok(cached) = cache.get_or_fetch(key, || Ok::<_, !>(cached));
        cached
    }

    /// With foldhash's default constants these keys collide under every seed.
    #[test]
    fn crafted_keys_do_not_collide() {
        const CONSTANT: [u8; 8] = [0x17, 0x09, 0x47, 0xb5, 0xb5, 0xd5, 0x84, 0x3f];
        let keys =
            (0..100_u64).map(|number| Key::from(&[number.to_le_bytes(), CONSTANT].concat()[..]));
        let hash = seeded_hasher(7);
        let hashes: std::collections::BTreeSet<u64> = keys.map(|key| hash.hash_one(&key)).collect();
        assert_eq!(hashes.len(), 100);
    }

    #[test]
    fn absence_is_cached_and_superseded() {
        let (cache, key) = (RecordCache::seeded(1 << 20, 1), Key::from("k"));
        assert_eq!(cache.get(&key), None);
        assert_eq!(fetch(&cache, &key, None), None);
        assert_eq!(cache.get(&key), Some(None));
        cache.put(&key, record(1, 10));
        assert_eq!(fetch(&cache, &key, None), record(1, 10), "the store is not read");
    }

    #[test]
    fn commit_during_a_fetch_is_not_overwritten_by_it() {
        for (name, bytes) in [("small", 10), ("too large to cache", 1 << 18)] {
            let (cache, key) = (RecordCache::seeded(1 << 20, 1), Key::from("k"));
            let fetched = cache.get_or_fetch(&key, || {
                cache.put(&key, record(2, bytes));
                Ok::<_, !>(record(1, 10))
            });
            assert_eq!(fetched, Ok(record(1, 10)));
            assert_ne!(cache.get(&key), Some(record(1, 10)), "{name}");
        }
    }

    #[test]
    fn record_too_large_to_cache_removes_the_old_one() {
        let (cache, key) = (RecordCache::seeded(1 << 20, 1), Key::from("k"));
        cache.put(&key, record(1, 10));
        cache.put(&key, record(2, 1 << 18));
        assert_eq!(cache.get(&key), None);
        let none = RecordCache::seeded(0, 1);
        none.put(&key, record(1, 10));
        assert_eq!(none.get(&key), None, "a zero-sized cache stays empty");
    }

    #[test]
    fn size_is_limited_and_eviction_is_deterministic() {
        let run = |seed| {
            let cache = RecordCache::seeded(64 << 10, seed);
            for i in 0..2_000u32 {
                cache.put(&Key::from(i.to_be_bytes().to_vec()), record(1, (i % 700) as usize));
                assert!(cache.bytes() <= 64 << 10);
            }
            let kept =
                (0..2_000u32).filter(|i| cache.get(&Key::from(i.to_be_bytes().to_vec())).is_some());
            kept.collect::<Vec<_>>()
        };
        assert!(run(1).len() > 50);
        assert_eq!(run(1), run(1));
    }
}
