//! Key groups in the transaction runtime: reads for scans and the sweep, and contention.

use super::{Transactions, TransactionsInner};
use simpledynamo_data::dispatch::key_group::{GroupOperation, decode_reply};
use simpledynamo_data::operation::{Reply, TxnReply};
use simpledynamo_data::types::key_group::MemberPage;
use simpledynamo_data::value::{Key, key_groups::is_group};
use simpledynamo_protocol::{
    outcome::RefusalCause,
    transaction::{TxnRequest, read_group},
};
use tokio::time::Instant;

pub(super) fn is_within_key_group(request: &TxnRequest) -> bool {
    request.groups.only_group(&request.keys).is_some()
}

impl Transactions {
    /// Lists about `rows` members of a key group, from a scan position on.
    pub(crate) async fn list_members(
        &self,
        register: &Key,
        from: u32,
        rows: u32,
    ) -> Option<MemberPage> {
        let driver = self.0.driver(false, self.0.deadline());
        let reply = read_group(&driver, register, &GroupOperation::List { from, rows }).await;
        if let Err(error) = &reply
            && error.cause == RefusalCause::Invalid
        {
            log::warn!("a scan cannot list a key group: {error}");
        }
        decode_reply(&reply.ok()?)
    }

    /// Returns the work that caches the pages which the sweep of a group has lacked. This node is
    /// the group's usual coordinator, and stores no missing page while its disk is nearly full.
    pub(crate) fn fetch_for_sweep(
        self,
        register: Key,
        reply: Option<&Reply>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let lacks_pages = is_group(&register) && reply == Some(&Reply::from(TxnReply::Standalone));
        lacks_pages.then_some(async move {
            let driver = self.0.driver(false, self.0.deadline());
            if let Err(error) = read_group(&driver, &register, &GroupOperation::Sweep).await {
                log::debug!("the sweep cannot read a key group: {error}");
            }
        })
    }
}

impl TransactionsInner {
    /// A batch within one group is a single command, which no contention can abort.
    pub(super) fn expects_conflict(&self, registers: &[Key]) -> bool {
        !matches!(registers, [only] if is_group(only))
            && registers.iter().any(|it| self.is_contended(it))
    }

    /// Whether other batches probably wait for the register.
    pub(super) fn is_hot(&self, register: &Key, now: Instant) -> bool {
        is_group(register)
            || self.declared.borrow().contains(register, now)
            || self.contended.borrow().contains(register, now)
    }
}
