//! Local key locks: transactions of one node on the same keys queue here instead of conflicting.

use simpledynamo_data::value::Key;
use std::{cell::RefCell, collections::BTreeMap, sync::Arc};
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Default)]
pub(super) struct KeyLocks(RefCell<BTreeMap<Key, Arc<Mutex<()>>>>);

impl KeyLocks {
    /// Locks all `keys`, which must be sorted to avoid deadlocks.
    pub(super) async fn take(&self, keys: &[Key]) -> Vec<OwnedMutexGuard<()>> {
        let mut taken = Vec::with_capacity(keys.len());
        for key in keys {
            let lock = self.0.borrow_mut().entry(key.clone()).or_default().clone();
            taken.push(lock.lock_owned().await);
        }
        taken
    }

    pub(super) fn remove_unused(&self) {
        self.0.borrow_mut().retain(|_, lock| Arc::strong_count(lock) > 1);
    }
}
