//! Durable records kept in memory, absent keys too.
//!
//! The writer thread puts every record in once its batch is durable; the replica reads, and fills in
//! what it had to fetch. The danger of such a pair is a reader that fetches an old record, is
//! overtaken by a commit, and then puts the old one in for good. So a reader reserves its place first
//! and fills the reservation only if no commit has taken it since (`quick_cache`'s guards; that, a
//! bound in bytes, and eviction that scans do not spoil are why it was chosen).
//!
//! Caveats: bytes are those of key, value and exactly-once results, plus a constant an entry; a record above an
//! eighth of the whole is not cached. What is evicted depends only on the order of calls and the seed. After a failed commit the cache may be
//! behind the disk: the node stops then.

use super::{ListedRow, Meta, Store, StoreError};
use crate::settings::Durability;
use foldhash::{SharedSeed, quality::SeedableRandomState};
use quick_cache::{
    OptionsBuilder, Weighter,
    sync::{Cache, DefaultLifecycle, GuardResult},
};
use simpledynamo_protocol::{
    chain,
    effect::Write,
    node::headroom::DiskFigures,
    record::{Key, Record},
};
use std::{
    hash::{BuildHasher, RandomState},
    ops::ControlFlow,
};

/// What an entry costs beside key, value and results, about: structures here and in the cache.
const ENTRY_BYTES: usize = 256;
/// Parts with a lock each; two threads use the cache, and those of shards read it.
const SHARDS: usize = 4;
/// Bytes expected of an entry: only the first allocation depends on it.
const TYPICAL_ENTRY_BYTES: usize = 512;

/// A cached answer: a record, or that there is none.
pub type Cached = Option<Record>;

type Inner = Cache<Key, Entry, Weight, SeedableRandomState, DefaultLifecycle<Key, Entry>>;

/// Records in memory, at most so many bytes of them. Any thread may use it.
pub struct RecordCache {
    cache: Inner,
    entry_bytes_max: u64,
}

#[derive(Clone)]
struct Entry {
    cached: Cached,
    /// Weighed once: the cache asks often.
    bytes: u64,
    /// [`Key::prefix`]: a key that is written again is not hashed again.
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

/// The hash of a cache. Clients choose the keys, so their hash must not be theirs to choose: all its constants come from the
/// seed. They stay for the life of the process, 48 bytes for each cache.
fn hash_of(seed: u64) -> SeedableRandomState {
    SeedableRandomState::with_seed(seed, Box::leak(Box::new(SharedSeed::from_u64(seed))))
}

impl RecordCache {
    /// A cache of about `bytes`, with a seed of its own.
    #[must_use]
    pub fn new(bytes: usize) -> RecordCache {
        RecordCache::seeded(bytes, RandomState::new().hash_one(0))
    }

    /// A cache whose evictions are the same for the same calls and seed.
    #[must_use]
    pub fn seeded(bytes: usize, seed: u64) -> RecordCache {
        let shard_bytes = bytes.div_ceil(SHARDS) as u64;
        let items = bytes / TYPICAL_ENTRY_BYTES;
        let options = OptionsBuilder::new()
            .shards(SHARDS)
            .estimated_items_capacity(items)
            .weight_capacity(bytes as u64)
            .build();
        let (seed, lifecycle) = (hash_of(seed), DefaultLifecycle::default());
        let cache = match options {
            Ok(options) => Cache::with_options(options, Weight, seed, lifecycle),
            // Only for options that contradict each other; these do not.
            Err(_) => Cache::with(items, bytes as u64, Weight, seed, lifecycle),
        };
        RecordCache { cache, entry_bytes_max: shard_bytes / 2 }
    }

    /// What is cached of a key; none where the store must be asked.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Cached> {
        self.cache.get(key).map(|entry| entry.cached)
    }

    /// This is the durable state of a key now. A reader that is under way does not overwrite it.
    pub fn put(&self, key: &Key, cached: Cached) {
        let entry = Entry::new(key, cached);
        if entry.bytes > self.entry_bytes_max {
            // Inserting what is too large would leave a reader's reservation standing, and that
            // reader would fill it with the state before this one. Removing takes it away.
            self.cache.remove(key);
        } else {
            self.cache.insert(key.clone(), entry);
        }
    }

    /// The cached state, or the one that `fetch` reads, which is then cached unless a
    /// [`RecordCache::put`] came between. Another reader of the same key waits for this one.
    ///
    /// # Errors
    /// Those of `fetch`.
    pub fn get_or_fetch<E>(
        &self,
        key: &Key,
        fetch: impl FnOnce() -> Result<Cached, E>,
    ) -> Result<Cached, E> {
        self.entry(key, fetch).map(|entry| entry.cached)
    }

    fn entry<E>(&self, key: &Key, fetch: impl FnOnce() -> Result<Cached, E>) -> Result<Entry, E> {
        match self.cache.get_value_or_guard(key, None) {
            GuardResult::Value(entry) => Ok(entry),
            GuardResult::Guard(guard) => {
                let entry = Entry::new(key, fetch()?);
                // Refused where a commit has been there: its state is newer than ours.
                let _refused = guard.insert(entry.clone());
                Ok(entry)
            }
            // Without a time limit there is none to run out.
            GuardResult::Timeout => Ok(Entry::new(key, fetch()?)),
        }
    }

    /// Bytes cached, about.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.cache.weight()
    }
}

/// A store with a [`RecordCache`] in front that is always as new as the store.
pub struct CachedStore<S> {
    store: S,
    cache: RecordCache,
}

impl<S: Store> CachedStore<S> {
    /// Puts `cache`, which must be empty, in front of `store`.
    #[must_use]
    pub fn new(store: S, cache: RecordCache) -> CachedStore<S> {
        CachedStore { store, cache }
    }

    /// The store behind it.
    #[must_use]
    pub fn inner(&self) -> &S {
        &self.store
    }

    /// The record where the cache knows it; none where the disk would have to be read.
    #[must_use]
    pub fn peek(&self, key: &Key) -> Option<Cached> {
        self.cache.get(key)
    }

    /// As [`Store::get`], without copying the key.
    ///
    /// # Errors
    /// As [`Store::get`].
    pub fn read(&self, key: &Key) -> Result<Cached, StoreError> {
        self.cache.get_or_fetch(key, || self.store.get(key))
    }

    /// The same with the key's [`Key::prefix`].
    pub(crate) fn read_with_prefix(&self, key: &Key) -> Result<(Cached, u64), StoreError> {
        let entry = self.cache.entry(key, || self.store.get(key))?;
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
                | Write::MemberState(..) => {}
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

    fn meta(&self) -> Result<Meta, StoreError> {
        self.store.meta()
    }

    fn last_commit(&self) -> u64 {
        self.store.last_commit()
    }

    fn number_above(&self, number: u64) {
        self.store.number_above(number);
    }

    fn chains(&self) -> Result<chain::Kept, StoreError> {
        self.store.chains()
    }

    fn settle(&self) -> Result<(), StoreError> {
        self.store.settle()
    }

    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    fn disk_figures(&self) -> DiskFigures {
        self.store.disk_figures()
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
    use std::convert::Infallible;

    fn record(version: u64, bytes: usize) -> Cached {
        let stamp = Stamp { ballot: Ballot::ZERO, version };
        let value = Value::from(vec![b'x'; bytes]);
        let datum = Datum::Live { value, expires_at: None };
        Some(Record { stamp, datum, recent: DedupTable::default() })
    }

    fn fetch(cache: &RecordCache, key: &Key, cached: Cached) -> Cached {
        let Ok(cached) = cache.get_or_fetch(key, || Ok::<_, Infallible>(cached));
        cached
    }

    /// With the constants that the library has by itself all of them had one hash, whatever the seed.
    #[test]
    fn no_keys_have_one_hash_under_any_seed() {
        const CONSTANT: [u8; 8] = [0x17, 0x09, 0x47, 0xb5, 0xb5, 0xd5, 0x84, 0x3f];
        let keys =
            (0..100_u64).map(|number| Key::from(&[number.to_le_bytes(), CONSTANT].concat()[..]));
        let hash = hash_of(7);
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
        assert_eq!(fetch(&cache, &key, None), record(1, 10), "the store is not asked");
    }

    #[test]
    fn commit_during_a_fetch_is_not_overwritten_by_it() {
        for (name, bytes) in [("small", 10), ("too large to cache", 1 << 18)] {
            let (cache, key) = (RecordCache::seeded(1 << 20, 1), Key::from("k"));
            let fetched = cache.get_or_fetch(&key, || {
                cache.put(&key, record(2, bytes));
                Ok::<_, Infallible>(record(1, 10))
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
        assert_eq!(none.get(&key), None, "a cache of no bytes caches nothing");
    }

    #[test]
    fn bytes_are_bounded_and_evictions_repeat() {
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
