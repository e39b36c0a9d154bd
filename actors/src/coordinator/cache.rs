//! Proposer cache: the owned ballot and last chosen state of keys that have no coordinator.
//!
//! A lost entry only costs the key's next write one more round trip, so the cache is small and
//! bounded in bytes.
//!
//! Caveat: a key may get a new coordinator just before the old one has stored its entry. The new
//! one then prepares, and the entry holds a superseded ballot. That is safe because entries are
//! moved, never copied: no two coordinators write under one ballot.

use quick_cache::{Weighter, unsync::Cache};
use simpledynamo_protocol::{
    record::{Key, Record},
    register::proposer::CachedState,
};

use crate::broken::{Rule, is_broken};

/// The approximate overhead of an entry.
const ENTRY_BYTES: usize = 256;

#[derive(Clone)]
struct ProposerWeight;

/// A cache entry. Its size is precomputed, because the cache asks for the weight often.
#[derive(Clone)]
struct Entry {
    cached: CachedState,
    /// The epoch of the range's quorums, to which the ballot and the state belong.
    since: u64,
    bytes: u64,
    /// The key's ring position: [`Key::prefix`].
    prefix: u64,
}

impl Entry {
    fn new(key: &Key, cached: CachedState, since: u64) -> Entry {
        let record = cached.record.as_ref().map_or(0, Record::bytes);
        Entry {
            cached,
            since,
            bytes: (ENTRY_BYTES + key.len() + record) as u64,
            prefix: key.prefix(),
        }
    }
}

impl Weighter<Key, Entry> for ProposerWeight {
    fn weight(&self, _: &Key, entry: &Entry) -> u64 {
        entry.bytes
    }
}

/// An approximate LRU cache of [`CachedState`].
pub(crate) struct ProposerCache(Cache<Key, Entry, ProposerWeight>);

impl ProposerCache {
    #[must_use]
    pub(crate) fn new(bytes: usize) -> ProposerCache {
        let items = bytes / (2 * ENTRY_BYTES);
        ProposerCache(Cache::with_weighter(items, bytes as u64, ProposerWeight))
    }

    pub(super) fn bytes(&self) -> usize {
        usize::try_from(self.0.weight()).unwrap_or(usize::MAX)
    }

    pub(crate) fn put(&mut self, key: Key, cached: CachedState, since: u64) {
        if cached.owned.is_some() || cached.record.is_some() {
            let entry = Entry::new(&key, cached, since);
            self.0.insert(key, entry);
        }
    }

    /// Sets the key's [ring position](Key::prefix), without hashing if the key is cached.
    pub(crate) fn set_position(&self, key: &mut Key) {
        match self.0.peek(key) {
            Some(entry) => key.set_prefix(entry.prefix),
            None => key.cache_prefix(),
        }
    }

    /// Removes and returns the entry, which the key's new coordinator then owns. An entry
    /// from other quorums than those of `since` is void.
    pub(crate) fn take(&mut self, key: &Key, since: u64) -> CachedState {
        if is_broken(Rule::CacheHasOneMap) {
            return self.0.remove(key).map(|(_, entry)| entry.cached).unwrap_or_default();
        }
        self.0
            .remove(key)
            .filter(|(_, entry)| entry.since == since)
            .map(|(_, entry)| entry.cached)
            .unwrap_or_default()
    }
}
