//! Subscription index: passes the subscriptions of this node's entities from the writer thread to
//! the task that delivers the messages of topics.

use parking_lot::Mutex;
use simpledynamo_data::{
    entity::subscriptions::{self, Cursor},
    value::{Datum, Key},
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::Notify;

/// All topics of each entity that was written. The list is empty after its last subscription.
type Changes = BTreeMap<Key, Vec<(Key, Cursor)>>;

#[derive(Debug, Default)]
pub(crate) struct SubscriptionIndex {
    table: Mutex<SubscriptionTable>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct SubscriptionTable {
    subscribers: BTreeSet<Key>,
    changes: Changes,
}

impl SubscriptionIndex {
    pub(super) fn change(&self, key: &Key, stored: Option<&Datum>) {
        let topics = stored.map(subscriptions::of).unwrap_or_default();
        let mut table = self.table.lock();
        if !topics.is_empty() {
            table.subscribers.insert(key.clone());
        } else if !table.subscribers.remove(key) {
            return;
        }
        table.changes.insert(key.clone(), topics);
        self.changed.notify_one();
    }

    pub(crate) fn take_changes(&self) -> Changes {
        std::mem::take(&mut self.table.lock().changes)
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }
}
