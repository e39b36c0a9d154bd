//! Contended keys: the keys for which a batch gets a lease before its first attempt.

use simpledynamo_data::value::Key;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A key counts as contended for this long after a conflict, or after a wait for its lease.
const CONTENDED_FOR: Duration = Duration::from_secs(1);

/// The time until which each key counts as contended.
#[derive(Default)]
pub(super) struct ContendedKeys {
    until: BTreeMap<Key, Instant>,
    /// The size at which expired entries are next removed.
    prune_at: usize,
}

impl ContendedKeys {
    pub(super) fn insert(&mut self, keys: &[Key], now: Instant) {
        if self.until.len() >= self.prune_at {
            self.until.retain(|_, until| *until > now);
            self.prune_at = 2 * self.until.len();
        }
        self.until.extend(keys.iter().map(|key| (key.clone(), now + CONTENDED_FOR)));
    }

    pub(super) fn contains_any(&self, keys: &[Key], now: Instant) -> bool {
        keys.iter().any(|key| self.until.get(key).is_some_and(|until| *until > now))
    }
}
