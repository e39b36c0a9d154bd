//! Proposer cache: the owned ballot and last chosen state of keys that have no coordinator.
//!
//! A lost entry only costs the key's next write one more round trip, so the cache is small and
//! bounded in bytes.
//!
//! Caveat: a key may get a new coordinator just before the old one has stored its entry. The new
//! one then prepares, and the entry holds a superseded ballot. That is safe because entries are
//! moved, never copied: no two coordinators write under one ballot.

use foldhash::fast::SeedableRandomState;
use quick_cache::{
    Weighter,
    unsync::{Cache, DefaultLifecycle},
};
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
pub(crate) struct ProposerCache(Cache<Key, Entry, ProposerWeight, SeedableRandomState>);

impl ProposerCache {
    /// The hashes affect the order of eviction, so a simulation needs fixed ones. All others are
    /// random, so that clients cannot choose colliding keys.
    #[must_use]
    pub(crate) fn new(bytes: usize, is_simulated: bool) -> ProposerCache {
        let hasher =
            if is_simulated { SeedableRandomState::fixed() } else { SeedableRandomState::random() };
        ProposerCache(Cache::with(
            bytes as u64,
            ProposerWeight,
            hasher,
            DefaultLifecycle::default(),
        ))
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

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::record::ballot::Ballot;

    /// Uses 400 keys in a cache for 100, and returns the steps that have found their key.
    fn hits() -> Vec<u64> {
        let mut cache = ProposerCache::new(100 * ENTRY_BYTES, true);
        let mut state = 1_u64;
        let is_hit = |_: &u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let key = Key::from(format!("key {}", (state >> 33) % 400).as_str());
            let was_cached = cache.take(&key, 0).owned.is_some();
            cache.put(key, CachedState { owned: Some(Ballot::ZERO), ..Default::default() }, 0);
            was_cached
        };
        (0..10_000).filter(is_hit).collect()
    }

    #[test]
    fn each_run_of_a_simulation_evicts_the_same_entries() {
        let first = hits();
        assert!((1..5_000).contains(&first.len()), "the cache must both keep and evict entries");
        assert!(first == hits(), "the runs differ");
    }
}
