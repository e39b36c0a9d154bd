//! Transaction queue: orders a node's transactions by their keys, and executes them in batches.
//!
//! The unit of the queue is a *group*: consecutive transactions of one caller. A group waits for
//! all earlier groups that have one of its keys. When it is first, it starts a batch, and takes
//! along the groups that wait behind it.

use super::{TransactionsInner, TxnResults};
use simpledynamo_data::value::Key;
use simpledynamo_protocol::transaction::{
    self, BATCH_MAX, BatchResult, MARKER_RETENTION, TxnRequest,
    key_queues::{KeyQueues, QueueTicket},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    sync::Arc,
};
use tokio::{
    sync::oneshot,
    task::spawn_local,
    time::{Instant, timeout},
};

/// Groups whose callers have gone are removed only from a queue of at least this length.
const PRUNE_MIN: usize = 64;

/// Called with the changed keys, once they have applied the commit.
pub(super) type OnApplied = Box<dyn FnOnce(&[Key])>;

pub(super) struct TxnGroup {
    pub(super) requests: Vec<Arc<TxnRequest>>,
    /// Whether the trace events are always written to disk.
    pub(super) keep: bool,
    pub(super) reply: oneshot::Sender<TxnResults>,
    pub(super) on_applied: OnApplied,
}

#[derive(Default)]
pub(super) struct TxnQueue {
    /// The waiting groups, and those of the running batches.
    order: KeyQueues<Key>,
    waiting: BTreeMap<QueueTicket, TxnGroup>,
    /// The length at which the queue is next pruned.
    prune_at: usize,
}

impl TxnQueue {
    /// Adds a group, and returns the groups that must now start a batch.
    fn push(&mut self, group: TxnGroup) -> Vec<QueueTicket> {
        let mut first = self.prune();
        let keys = group.requests.iter().flat_map(|request| request.keys.iter().cloned());
        let ticket = self.order.push(keys.collect());
        self.waiting.insert(ticket, group);
        first.extend(self.order.is_first(ticket).then_some(ticket));
        first
    }

    /// Removes the waiting groups whose callers have gone, so that these cannot fill the memory.
    /// Returns the groups that must now start a batch.
    fn prune(&mut self) -> Vec<QueueTicket> {
        if self.waiting.len() < self.prune_at.max(PRUNE_MIN) {
            return Vec::new();
        }
        let mut first = Vec::new();
        self.waiting.retain(|ticket, group| {
            let stays = !group.reply.is_closed() || self.order.is_first(*ticket);
            if !stays {
                first.extend(self.order.remove(*ticket));
            }
            stays
        });
        self.prune_at = 2 * self.waiting.len();
        first
    }

    /// Takes the groups for the batch that `first` starts. A group whose caller has gone loses its
    /// requests, so that a pop takes no element for a closed connection.
    fn take_batch(&mut self, first: QueueTicket) -> Vec<(QueueTicket, TxnGroup)> {
        let (mut groups, mut count) = (Vec::new(), 0);
        let mut tickets = self.order.with_followers(first);
        while count < BATCH_MAX
            && let Some((ticket, mut group)) =
                tickets.next().and_then(|it| self.waiting.remove_entry(&it))
        {
            if group.reply.is_closed() {
                group.requests.clear();
            }
            count += group.requests.len();
            groups.push((ticket, group));
        }
        groups
    }

    /// Removes the groups that a batch has answered, and puts the others back in their places.
    /// Returns the groups that must now start a batch.
    fn end_batch(
        &mut self,
        answered: &[QueueTicket],
        others: Vec<(QueueTicket, TxnGroup)>,
    ) -> Vec<QueueTicket> {
        self.waiting.extend(others);
        let first = answered.iter().flat_map(|ticket| self.order.remove(*ticket));
        first.filter(|ticket| self.waiting.contains_key(ticket)).collect()
    }
}

impl TransactionsInner {
    pub(super) fn enqueue(self: &Rc<Self>, group: TxnGroup) {
        let first = self.queue.borrow_mut().push(group);
        self.start_batches(first);
    }

    fn start_batches(self: &Rc<Self>, first: Vec<QueueTicket>) {
        for ticket in first {
            spawn_local(Rc::clone(self).run_batch(ticket));
        }
    }

    async fn run_batch(self: Rc<Self>, first: QueueTicket) {
        let mut driver = self.task_driver(false, self.deps.deadline);
        // Get the lease before forming the batch, so that the batch can grow during the wait.
        let keys: Vec<Key> = self.queue.borrow().order.keys(first).cloned().collect();
        if self.contended.borrow().contains_any(&keys, Instant::now()) {
            driver.wait_for_lease(&keys).await;
        }
        let groups = self.queue.borrow_mut().take_batch(first);
        driver.keep = groups.iter().any(|(_, group)| group.keep);
        let requests: Vec<_> = groups.iter().flat_map(|(_, it)| it.requests.clone()).collect();
        let BatchResult { results, committed } = transaction::execute(&driver, &requests).await;

        let (mut results, mut others) = (results.into_iter(), Vec::new());
        let (mut answered, mut callbacks) = (Vec::new(), Vec::new());
        for (ticket, group) in groups {
            let own: TxnResults = results.by_ref().take(group.requests.len()).collect();
            if own.is_empty() && !group.requests.is_empty() {
                others.push((ticket, group));
                continue;
            }
            let written = own.iter().flatten().flat_map(|result| result.written.iter().cloned());
            callbacks.push((group.on_applied, Vec::from_iter(BTreeSet::from_iter(written))));
            answered.push(ticket);
            // The caller may have gone.
            let _ = group.reply.send(own);
        }

        // The next batch would only meet this one's intents, so it waits until they are applied.
        let finisher = self.task_driver(driver.keep, MARKER_RETENTION);
        let mut finish = pin!(async {
            if let Some(committed) = &committed {
                transaction::finish(&finisher, committed).await;
            }
        });
        let is_finished = timeout(self.deps.deadline, &mut finish).await.is_ok();
        // Dropping the driver releases the lease.
        drop((driver, requests));
        for (on_applied, written) in callbacks {
            on_applied(&written);
        }
        let first = self.queue.borrow_mut().end_batch(&answered, others);
        self.start_batches(first);
        if !is_finished {
            finish.await;
        }
    }
}
