//! Lease index: passes the claims and leases of this node's entities and jobs from the writer thread
//! to the task that ends them.
//!
//! Only the last header of each key waits, undecoded. Most tries end before that task takes it.

use parking_lot::Mutex;
use simpledynamo_data::{
    entity::leases,
    value::{Datum, Key, Value},
};
use std::collections::BTreeMap;
use tokio::sync::Notify;

/// The header of each key that was written, or `None` after its last lease.
type Changes = BTreeMap<Key, Option<Value>>;

#[derive(Debug, Default)]
pub(crate) struct LeaseIndex {
    changes: Mutex<Changes>,
    changed: Notify,
}

impl LeaseIndex {
    #[inline]
    pub(super) fn change(&self, key: &Key, old: Option<&Datum>, new: Option<&Datum>) {
        let header = new.and_then(leases::header_of);
        if header.is_some() || old.and_then(leases::header_of).is_some() {
            self.changes.lock().insert(key.clone(), header.cloned());
            self.changed.notify_one();
        }
    }

    pub(crate) fn take_changes(&self) -> Changes {
        std::mem::take(&mut self.changes.lock())
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
