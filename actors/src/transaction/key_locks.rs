//! Local key locks: transactions of one node on the same keys queue here instead of conflicting.

use simpledynamo_data::value::Key;
use std::{cell::RefCell, collections::BTreeMap, sync::Arc};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Who is at which key: one transaction of this node at a time.
#[derive(Default)]
pub(super) struct Turns(RefCell<BTreeMap<Key, Arc<Mutex<()>>>>);

impl Turns {
    /// Waits until nobody else of this node is at these keys, which come in their order.
    pub(super) async fn take(&self, keys: &[Key]) -> Vec<OwnedMutexGuard<()>> {
        let mut taken = Vec::with_capacity(keys.len());
        for key in keys {
            let turn = self.0.borrow_mut().entry(key.clone()).or_default().clone();
            taken.push(turn.lock_owned().await);
        }
        taken
    }

    /// Forgets keys at which nobody is.
    pub(super) fn tidy(&self) {
        self.0.borrow_mut().retain(|_, turn| Arc::strong_count(turn) > 1);
    }
}
