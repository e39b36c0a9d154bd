//! The invalidation table: which clients of this node may have cached which keys.
//!
//! As in Redis, the table has key names without their database.

use simpledynamo_data::value::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

/// The memory of one client's entry for a key or a prefix, in addition to the name, in bytes.
pub(crate) const ENTRY_OVERHEAD: usize = 256;

#[derive(Default)]
pub(crate) struct TrackingTable {
    readers: BTreeMap<Value, BTreeSet<u64>>,
    /// The same entries by client id.
    names: BTreeMap<u64, BTreeSet<Value>>,
    /// The clients in broadcast mode, by the length of the prefix and then by the prefix.
    prefixes: BTreeMap<usize, BTreeMap<Value, BTreeSet<u64>>>,
    /// The last key that was evicted.
    evicted: Option<Value>,
    pub(crate) entries: usize,
    pub(super) key_bytes: usize,
    pub(crate) prefix_bytes: usize,
}

impl TrackingTable {
    pub(crate) fn keys(&self) -> usize {
        self.readers.len()
    }

    pub(crate) fn prefixes(&self) -> usize {
        self.prefixes.values().map(BTreeMap::len).sum()
    }

    pub(super) fn insert(&mut self, id: u64, name: &Value) {
        if self.names.entry(id).or_default().insert(name.clone()) {
            self.readers.entry(name.clone()).or_default().insert(id);
            self.entries += 1;
            self.key_bytes += ENTRY_OVERHEAD + name.len();
        }
    }

    pub(super) fn remove(&mut self, id: u64, name: &[u8]) {
        if !self.names.get_mut(&id).is_some_and(|names| names.remove(name)) {
            return;
        }
        self.entries -= 1;
        self.key_bytes -= ENTRY_OVERHEAD + name.len();
        if self.readers.get_mut(name).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.readers.remove(name);
        }
    }

    /// Removes all entries of a client. Returns the keys that it had.
    pub(super) fn remove_client(&mut self, id: u64, prefixes: &[Value]) -> BTreeSet<Value> {
        let names = self.names.get(&id).cloned().unwrap_or_default();
        names.iter().for_each(|name| self.remove(id, name));
        self.names.remove(&id);
        for prefix in prefixes {
            self.prefix_bytes -= ENTRY_OVERHEAD + prefix.len();
            let Some(same_length) = self.prefixes.get_mut(&prefix.len()) else { continue };
            if same_length.get_mut(prefix).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                same_length.remove(prefix);
            }
            if same_length.is_empty() {
                self.prefixes.remove(&prefix.len());
            }
        }
        names
    }

    pub(super) fn clear_keys(&mut self) {
        let (prefixes, prefix_bytes) = (std::mem::take(&mut self.prefixes), self.prefix_bytes);
        *self = TrackingTable { prefixes, prefix_bytes, ..TrackingTable::default() };
    }

    /// Returns whether the client did not have the prefix yet.
    pub(super) fn insert_prefix(&mut self, id: u64, prefix: &Value) -> bool {
        let same_length = self.prefixes.entry(prefix.len()).or_default();
        let is_new = same_length.entry(prefix.clone()).or_default().insert(id);
        self.prefix_bytes += if is_new { ENTRY_OVERHEAD + prefix.len() } else { 0 };
        is_new
    }

    pub(super) fn has(&self, id: u64, name: &[u8]) -> bool {
        self.readers.get(name).is_some_and(|ids| ids.contains(&id))
    }

    pub(super) fn readers(&self, name: &[u8]) -> impl Iterator<Item = u64> {
        self.readers.get(name).into_iter().flatten().copied()
    }

    /// The clients with a prefix of `name`, each with the length of that prefix.
    pub(super) fn by_prefix(&self, name: &[u8]) -> impl Iterator<Item = (u64, usize)> {
        self.prefixes.range(..=name.len()).flat_map(move |(length, prefixes)| {
            let ids = name.get(..*length).and_then(|prefix| prefixes.get(prefix));
            ids.into_iter().flatten().map(move |id| (*id, *length))
        })
    }

    pub(super) fn is_tracked(&self, name: &[u8]) -> bool {
        self.readers.contains_key(name) || self.by_prefix(name).next().is_some()
    }

    /// Picks a key to evict. The choice cycles through the table, so that no key is always first.
    pub(super) fn next_victim(&mut self) -> Option<Value> {
        let after = self.evicted.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut names = self.readers.range((after, Bound::Unbounded)).chain(&self.readers);
        self.evicted = names.next().map(|(name, _)| name.clone());
        self.evicted.clone()
    }
}
