//! Cleanup: removes the votes that finished transactions have left in their keys. A stored yes vote
//! is a commit marker, and a stored no vote is a refusal.

use super::TransactionsInner;
use simpledynamo_data::value::{Key, intent::TxnId};
use simpledynamo_protocol::transaction::{self, MARKER_RETENTION, Registers, limits::KEYS_MAX};
use std::{rc::Rc, time::Duration};

/// How long removals of commit markers are batched, so that one write per key removes many.
pub(super) const CLEANUP_BATCH_DELAY: Duration = Duration::from_millis(100);
/// The most stored votes (commit markers and refusals) that can be scheduled for removal. A
/// background pass over the store finds any others later.
const TO_FORGET_MAX: usize = KEYS_MAX;

impl TransactionsInner {
    pub(super) fn forget_later(self: &Rc<Self>, txn: TxnId, keys: Vec<Key>) {
        let mut scheduled = self.to_forget.borrow_mut();
        let mut markers: Vec<_> = keys.into_iter().map(|key| (key, txn)).collect();
        markers
            .retain(|marker| scheduled.len() < TO_FORGET_MAX && scheduled.insert(marker.clone()));
        if markers.is_empty() {
            return;
        }
        let shared = self.clone();
        tokio::task::spawn_local(async move {
            // Keep the stored votes for twice their minimum retention time, because a node that
            // recovers the transaction may be late to read them.
            tokio::time::sleep(2 * MARKER_RETENTION).await;
            shared.clone().forget(markers.clone()).await;
            let mut scheduled = shared.to_forget.borrow_mut();
            for marker in &markers {
                scheduled.remove(marker);
            }
        });
    }

    pub(super) fn forget_soon(self: &Rc<Self>, txn: TxnId, keys: &[Key]) {
        let mut markers = self.markers.borrow_mut();
        let is_first = markers.is_empty();
        markers.extend(keys.iter().map(|key| (key.clone(), txn)));
        if is_first {
            let shared = self.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(CLEANUP_BATCH_DELAY).await;
                let markers = shared.markers.take();
                shared.forget(markers).await;
            });
        }
    }

    /// Removes the stored votes of finished transactions from their keys. Unreachable keys are
    /// retried for up to [`MARKER_RETENTION`].
    async fn forget(self: Rc<Self>, markers: Vec<(Key, TxnId)>) {
        let driver = self.cleanup_driver(false);
        let (mut left, mut tries) = (markers, 0);
        while !left.is_empty() && driver.back_off(tries).await {
            left = transaction::forget(&driver, left).await;
            tries += 1;
        }
    }
}
