//! Recent keys: a set that each key leaves after a fixed time. A node keeps its contended keys in
//! one, for example, and the keys that its last batches have declared in another.

use simpledynamo_data::value::Key;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A key counts as contended for this long after a conflict, or after a wait for its lease. A batch
/// with such a key gets a lease before its first attempt.
pub(super) const CONTENDED_FOR: Duration = Duration::from_secs(1);

pub(crate) struct RecentKeys {
    lifetime: Duration,
    until: BTreeMap<Key, Instant>,
    /// The size at which expired entries are next removed.
    prune_at: usize,
}

impl RecentKeys {
    pub(crate) fn new(lifetime: Duration) -> RecentKeys {
        RecentKeys { lifetime, until: BTreeMap::new(), prune_at: 0 }
    }

    pub(crate) fn insert(&mut self, keys: &[Key], now: Instant) {
        if self.until.len() >= self.prune_at {
            self.until.retain(|_, until| *until > now);
            self.prune_at = 2 * self.until.len();
        }
        self.until.extend(keys.iter().map(|key| (key.clone(), now + self.lifetime)));
    }

    pub(crate) fn contains(&self, key: &Key, now: Instant) -> bool {
        self.until.get(key).is_some_and(|until| *until > now)
    }
}
