//! The node's [`BatchLimit`](simpledynamo_protocol::overload::batch_limit), and its samples.

use super::{TransactionsInner, TxnDriver, TxnGroup};
use simpledynamo_protocol::{
    overload::batch_limit::BatchSample,
    transaction::{BatchResult, CommittedTxn, TxnRequest},
};
use std::{rc::Rc, sync::Arc, time::Duration};

/// The longest wait of an optional batch on slow links, in deadlines.
const OPTIONAL_DEADLINES_MAX: u32 = 4;

/// A command on several keys visits each twice even if it runs alone.
fn single_requests(requests: &[Arc<TxnRequest>]) -> usize {
    requests.iter().map(|it| if it.keys.len() > 1 { 2 * it.keys.len() } else { 1 }).sum()
}

impl TransactionsInner {
    /// The most pipelined commands in a batch that starts now.
    pub(crate) fn batch_limit(&self) -> usize {
        let admission = &self.admission;
        let running = Rc::strong_count(&self.limited_batches) - 1;
        let mut limit = self.batch_limit.borrow_mut();
        limit.get(admission.now(), admission.latency_range(), running, admission.share())
    }

    /// How long so many commands that need no transaction wait for the turn of their batch. One by
    /// one, each would take at least a round trip.
    pub(crate) fn optional_wait(&self, commands: usize) -> Duration {
        let one_by_one = self.admission.latency_range().round_trip.mul_f64(commands as f64);
        let deadline = self.deadline();
        one_by_one.clamp(deadline / 2, deadline * OPTIONAL_DEADLINES_MAX)
    }

    /// Adds a sample for each limited group that a committed batch has answered.
    pub(super) fn sample_batch<'a>(
        &self,
        driver: &TxnDriver,
        requests: &[Arc<TxnRequest>],
        BatchResult { results, committed }: &BatchResult,
        groups: impl Iterator<Item = &'a TxnGroup>,
    ) {
        let Some(unlocks) = committed.as_ref().map(CommittedTxn::key_count) else { return };
        let mut rest = requests.get(..results.len()).unwrap_or(requests);
        let overhead = (driver.answered() as f64 + unlocks as f64) / single_requests(rest) as f64;
        for group in groups {
            let own = rest.split_off(..group.requests.len().min(rest.len())).unwrap_or_default();
            if own.is_empty() || !group.is_limited() {
                continue;
            }
            let single_requests = single_requests(own);
            let requests = overhead * single_requests as f64;
            let sample = BatchSample {
                commands: own.len(),
                single_requests,
                requests,
                latency: driver.mean_latency().mul_f64(requests),
                fastest: driver.fastest.get(),
                took: group.queued_at.elapsed(),
                waited: driver.last_wait_ended.get().saturating_duration_since(group.queued_at),
            };
            let range = self.admission.latency_range();
            self.batch_limit.borrow_mut().sample(self.admission.now(), range, &sample);
        }
    }
}
