//! Promises: the ballots that an acceptor has promised, bounded by a floor and a durable ceiling.
//!
//! Promises are kept in memory only, so a prepare needs no disk sync. Instead the node persists a
//! *ceiling*, and neither promises nor uses a round above it. After a restart the ceiling becomes
//! the *floor*: the node refuses every round up to it, and so honors any promise it has forgotten.

use crate::{
    effect::{Effect, Effects, Write},
    record::{Key, ballot::Ballot},
};
use std::collections::BTreeMap;

/// The ceiling, the durable upper bound on promised rounds, is raised by this many rounds at a
/// time: one disk sync per million prepares.
pub const CEILING_STEP: u64 = 1 << 20;
/// Limit on remembered promises, which take about 100 bytes each plus the key. At the limit the map
/// is cleared. To keep those promises, the acceptor then refuses, for all keys, every round up to
/// the largest that it promised.
pub const PROMISES_MAX: usize = 1 << 16;
/// Limit on the total size of the promised keys. Reaching it also clears the map.
const PROMISED_KEYS_BYTES_MAX: usize = 8 * 1024 * 1024;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PromiseTable {
    ceiling: u64,
    floor: u64,
    /// The largest round that this node may have used for a ballot.
    last_used: u64,
    by_key: BTreeMap<Key, Ballot>,
    key_bytes: usize,
}

impl PromiseTable {
    pub(super) fn new(ceiling: u64) -> PromiseTable {
        let by_key = BTreeMap::new();
        PromiseTable { ceiling, floor: ceiling, last_used: ceiling, by_key, key_bytes: 0 }
    }

    pub(super) fn ceiling(&self) -> u64 {
        self.ceiling
    }

    /// The ballot that counts as promised for every key: the last ballot of the round `floor`.
    pub(super) fn floor(&self) -> Ballot {
        Ballot::last_of(self.floor)
    }

    pub(super) fn get(&self, key: &Key) -> Option<Ballot> {
        self.by_key.get(key).copied()
    }

    pub(super) fn raise_floor(&mut self, round: u64, out: &mut Effects) {
        self.floor = self.floor.max(round);
        self.last_used = self.last_used.max(self.floor);
        self.raise_ceiling(self.floor, out);
    }

    /// Allocates a round above `above` that this node has never used.
    pub(super) fn next_round(&mut self, above: u64) -> u64 {
        self.last_used = above.max(self.last_used).saturating_add(1);
        self.last_used
    }

    /// Stores a promise. Returns false if `ballot` is below the promise that holds for all keys
    /// (`floor`), which rises when a full map is cleared.
    pub(super) fn insert(&mut self, key: &Key, ballot: Ballot, out: &mut Effects) -> bool {
        self.raise_ceiling(ballot.round, out);
        let full = self.by_key.len() >= PROMISES_MAX || self.key_bytes >= PROMISED_KEYS_BYTES_MAX;
        if full && !self.by_key.contains_key(key) {
            self.floor = self.by_key.values().map(|ballot| ballot.round).fold(self.floor, u64::max);
            self.by_key.clear();
            self.key_bytes = 0;
        }
        if ballot < self.floor() {
            return false;
        }
        if self.by_key.insert(key.clone(), ballot).is_none() {
            self.key_bytes += key.len();
        }
        true
    }

    /// Drops the key's promise if a record stored under `ballot` now implies it.
    pub(super) fn release(&mut self, key: &Key, ballot: Ballot) {
        if self.by_key.get(key).is_some_and(|promised| *promised <= ballot) {
            self.by_key.remove(key);
            self.key_bytes -= key.len();
        }
    }

    pub(super) fn raise_ceiling(&mut self, round: u64, out: &mut Effects) {
        if round > self.ceiling {
            self.ceiling = round.saturating_add(CEILING_STEP);
            out.push(Effect::Persist(Write::Ceiling(self.ceiling)));
        }
    }
}
