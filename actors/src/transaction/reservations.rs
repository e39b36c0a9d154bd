//! Long reservations: the background recovery spares those of live transactions.

use super::Transactions;
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{Key, intent::TxnId},
};
use simpledynamo_protocol::transaction::{KeyAnswer, Registers, limits::BATCH_KEYS_MAX};
use std::{collections::BTreeSet, time::Duration};

/// A draft that is being sent gets a piece within this time.
const PIECE_WITHIN: Duration = Duration::from_secs(1);

/// Ends the wait for a reservation, also if its task is cancelled.
struct Awaited<'a>(&'a Transactions, TxnId);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.0.awaited_reservations.borrow_mut().remove(&self.1);
    }
}

impl Transactions {
    /// Releases the reservation `txn`, which was found at `key`, unless its transaction is alive.
    pub(super) async fn recover_reservation(&self, txn: TxnId, primary: &Key, key: &Key) {
        let Some(keys) = self.await_lease(txn, key).await else { return };
        if !self.is_being_written(key).await {
            self.0.driver(false, self.0.deadline()).recover(txn, primary, &keys).await;
        }
    }

    /// Waits for the key's lease, which a live transaction holds for as long as its reservation.
    /// Returns the keys at which the reservation was found meanwhile, or `None` if another task waits.
    ///
    /// Only the primary key lists all keys, and an interrupted release may have freed it already.
    async fn await_lease(&self, txn: TxnId, key: &Key) -> Option<Vec<Key>> {
        let awaited = &self.0.awaited_reservations;
        if let Some(found) = awaited.borrow_mut().get_mut(&txn) {
            // The next sweep finds the other keys again.
            found.extend((found.len() < BATCH_KEYS_MAX).then(|| key.clone()));
            return None;
        }
        awaited.borrow_mut().insert(txn, BTreeSet::from([key.clone()]));
        let _awaited = Awaited(self, txn);
        self.0.driver(false, self.0.deadline()).wait_for_lease(std::slice::from_ref(key)).await;
        awaited.borrow_mut().remove(&txn).map(Vec::from_iter)
    }

    /// A short pause can cost a transaction its lease. A key with a draft is then still written.
    async fn is_being_written(&self, key: &Key) -> bool {
        let driver = || self.0.driver(false, self.0.deadline());
        let stamp = async || match driver()
            .execute_all(vec![(key.clone(), TxnStep::Inspect.into())])
            .await
            .pop()
        {
            Some(KeyAnswer::Txn(TxnReply::Inspected { stamp, .. })) => Some(stamp),
            _ => None,
        };
        let before = stamp().await;
        tokio::time::sleep(PIECE_WITHIN).await;
        stamp().await != before
    }
}
