//! Recovery on a node: waits for a router that is alive, and recovers each attempt only once.
//!
//! Recovery aborts an attempt that is still voting, and costs requests to all its keys. An attempt
//! that takes long holds a lease on its primary key, so recovery waits for that lease. It keeps the
//! lease while it works, so the recoveries of other nodes wait too, and then find nothing to do.

use super::{LEFTOVERS_MAX, TransactionsInner, driver::TxnDriver};
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{
        Datum, Key,
        intent::{LockedKey, TxnId},
    },
};
use simpledynamo_protocol::transaction::{self, KeyAnswer, Registers};
use std::{collections::BTreeSet, rc::Rc, time::Duration};
use tokio::time::Instant;

/// The most recoveries of one attempt that background tasks start. Each sweep finds all keys of a
/// large attempt again for as long as it runs.
const BACKGROUND_RECOVERIES_MAX: usize = 1_024;

impl TransactionsInner {
    /// Whether a background task should leave `txn` to the recoveries that have begun, or for later.
    pub(super) fn has_recovery_backlog(&self, txn: TxnId) -> bool {
        let recoveries = self.recoveries.borrow();
        recoveries.get(&txn).map_or(recoveries.len() >= LEFTOVERS_MAX, |mutex| {
            Rc::strong_count(mutex) > BACKGROUND_RECOVERIES_MAX
        })
    }

    /// Whether `txn` has an open intent in the state `locked` of `key`, or a stored vote whose
    /// removal is not scheduled.
    pub(super) fn needs_recovery(&self, key: &Key, locked: &LockedKey, txn: TxnId) -> bool {
        locked.intents.iter().any(|intent| intent.txn == txn && !intent.finished)
            || (locked.txns().any(|other| other == txn)
                && !self.to_forget.borrow().contains(&(key.clone(), txn)))
    }

    /// Recovers an attempt unless its router or another recovery finishes it first. Returns the time
    /// that was spent waiting for them, if they did.
    pub(super) async fn recover_abandoned(
        self: Rc<Self>,
        txn: TxnId,
        primary: Key,
        blocked: Vec<Key>,
    ) -> Duration {
        let began = Instant::now();
        let Some(key) = blocked.first() else { return Duration::ZERO };
        let mutex = Rc::clone(self.recoveries.borrow_mut().entry(txn).or_default());
        let guard = mutex.lock().await;
        let driver = self.driver(false, self.deadline());
        // The lease of a batch may have only its declared keys, and so lack the primary key.
        let keys = Vec::from_iter(BTreeSet::from([primary.clone(), key.clone()]));
        let is_finished = driver.is_finished(key, txn).await
            || (driver.wait_for_lease(&keys).await && driver.is_finished(key, txn).await);
        if !is_finished {
            transaction::resolve(&driver, txn, &primary, &blocked).await;
        }
        drop(guard);
        // The map and this task have the last references.
        if Rc::strong_count(&mutex) == 2 {
            self.recoveries.borrow_mut().remove(&txn);
        }
        if is_finished { began.elapsed() } else { Duration::ZERO }
    }
}

impl TxnDriver {
    /// Whether the key is known to need no recovery of `txn`.
    async fn is_finished(&self, key: &Key, txn: TxnId) -> bool {
        match self.execute_all(vec![(key.clone(), TxnStep::Inspect.into())]).await.pop() {
            Some(KeyAnswer::Txn(TxnReply::Inspected { datum, .. })) => match datum {
                Some(Datum::Locked(locked)) => !self.shared.needs_recovery(key, &locked, txn),
                _ => true,
            },
            _ => false,
        }
    }
}
