//! Long reservations: the background recovery spares those of live transactions.

use super::Transactions;
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{Key, intent::TxnId},
};
use simpledynamo_protocol::transaction::{KeyAnswer, Registers};
use std::time::Duration;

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
    /// A live transaction holds a lease for as long as its reservation, so this waits for the lease.
    /// A short pause can cost the transaction its lease. A key with a draft is then still written.
    pub(super) async fn is_reservation_alive(&self, txn: TxnId, key: &Key) -> bool {
        // Each sweep finds all reserved keys again, and one recovery releases them all.
        if !self.0.awaited_reservations.borrow_mut().insert(txn) {
            return true;
        }
        let awaited = Awaited(self, txn);
        let driver = || self.0.driver(false, self.0.deadline());
        driver().wait_for_lease(std::slice::from_ref(key)).await;
        drop(awaited);
        // Older nodes know neither drafts nor this step.
        if self.0.deps.pages.as_ref().is_none_or(|pages| pages.store.paging().is_none()) {
            return false;
        }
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
