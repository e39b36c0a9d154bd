//! Pipeline batches: consecutive single-key commands of a connection as one transaction attempt.
//!
//! Such a batch only saves round trips, so it neither queues nor retries. After a conflict, the
//! commands on its keys run one at a time for a while, which takes no locks.
//!
//! A batch within a key group is one command, so it queues like any transaction of that group.

use super::{ABANDONED, Transactions, TxnResults, queue::TxnGroup};
use simpledynamo_data::{
    operation::{Command, Condition, Context, Expiry},
    value::{Key, database::Database},
};
use simpledynamo_protocol::transaction::{TxnBody, TxnRequest};
use std::{slice, sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::Instant};

/// A key stays out of batches for this long after a conflict.
pub(super) const UNBATCHED_FOR: Duration = Duration::from_millis(500);

/// `SET`s vote without a read only this soon after a batch has committed. A vote at a primary key
/// without a quorum would leave the other keys locked, and a read finds such a key first.
const BLIND_FOR: Duration = Duration::from_millis(20);

pub(super) struct PipelinedGroup {
    /// Readers do not conflict, so their keys do not enter the queue.
    pub(super) is_read_only: bool,
    /// Dropped once the batch has left the queue.
    _unlocked: oneshot::Sender<()>,
}

impl Transactions {
    /// Whether a transaction of this node holds or awaits the key. Never true for a member of a key group.
    #[must_use]
    pub fn is_queued(&self, key: &Key) -> bool {
        self.0.queue.borrow().contains(key)
    }

    /// Whether a batch on this key is unlikely to meet a conflict.
    #[must_use]
    pub fn may_batch(&self, key: &Key, now: Instant) -> bool {
        if self.is_queued(key) {
            self.note_conflict(slice::from_ref(key));
        }
        !self.0.unbatched.borrow().contains(key, now)
            && !self.0.contended.borrow().contains(key, now)
    }

    /// Keeps these keys out of the next batches.
    pub fn note_conflict(&self, keys: &[Key]) {
        self.0.unbatched.borrow_mut().insert(keys, Instant::now());
    }

    /// Starts a batch of commands for whose keys [`Transactions::may_batch`] has just held. It yields
    /// the results of the first commands, or none after a conflict. The other commands had no effect.
    /// `unlocked` is dropped once the keys are free again.
    pub fn start_pipelined<'a>(
        &self,
        commands: impl Iterator<Item = (&'a Key, &'a Command)>,
        context: Context,
        has_all_peers: bool,
        unlocked: oneshot::Sender<()>,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> futures::future::LocalBoxFuture<'static, TxnResults> {
        let context = self.0.with_paging(context);
        let may_be_blind =
            has_all_peers && self.0.last_commit.get().is_some_and(|at| at.elapsed() < BLIND_FOR);
        let mut is_read_only = true;
        let request = |(key, command): (&Key, &Command)| {
            is_read_only &= command.is_read();
            let body = match command {
                Command::Set {
                    value,
                    condition: Condition::Always,
                    expiry: Expiry::Clear,
                    get: false,
                } if may_be_blind => TxnBody::SetAll(vec![value.clone()]),
                Command::Call(call) => TxnBody::Args(call.args().unwrap_or_default()),
                _ => TxnBody::Operation(key.clone(), command.clone()),
            };
            let database = Database::of(key).0;
            Arc::new(TxnRequest {
                body,
                database,
                keys: vec![key.clone()],
                context,
                seed: self.0.random(),
                groups: self.0.groups.clone(),
            })
        };
        let requests: Vec<_> = commands.map(request).collect();
        let count = requests.len();
        let (reply, results) = oneshot::channel();
        let pipelined = Some(PipelinedGroup { is_read_only, _unlocked: unlocked });
        let on_applied = Box::new(on_applied);
        self.0.enqueue(TxnGroup {
            requests,
            keep: false,
            reply,
            on_applied,
            is_cancelled: None,
            unadmitted_since: Some(self.0.admission.now()),
            pipelined,
        });
        Box::pin(async move { results.await.unwrap_or_else(|_| vec![Err(ABANDONED); count]) })
    }
}
