//! Deliveries: the transactions that take messages from an outbox to their receivers.
//!
//! A delivery declares its receivers, so those to one receiver meet in the transaction queue and
//! share a batch. Only a multicast finds its receivers itself, in growing batches of its own.

use super::{DeliveryProgress, Outbox, Turn, declined::DeclinedWork, waits::Queue};
use crate::{
    broken::{Rule, is_broken},
    execution::Executor,
    transaction::RecentKeys,
};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture, Shared};
use simpledynamo_data::{
    entity::{self, DECLARED, heads, jobs},
    operation::Command,
    value::{Datum, Key, database::Database},
};
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// The most receivers that a delivery declares. It reads them all before it knows their size.
const DECLARED_MAX: usize = 64;
/// After this many batches of a multicast, the entity's timers and other entities get their turn.
const BATCHES_PER_TURN: usize = 32;
/// The messages in the first batch of a multicast, and in the largest. A batch reads its receivers
/// before it knows their size and speed, so it is at most [`BATCH_GROWTH`] times the previous one.
const BATCH_FIRST: usize = 32;
const BATCH_MAX: usize = 512;
const BATCH_GROWTH: usize = 4;
/// The most deliveries that run at a time. Those to one receiver count as one, like their batch.
const CONCURRENCY_MAX: usize = 64;
/// A receiver is hot for this long after two deliveries to it have overlapped.
const HOT_FOR: Duration = Duration::from_secs(1);

/// The deliveries whose transactions this node runs.
pub(crate) struct RunningDeliveries {
    by_sender: RefCell<BTreeMap<Key, Shared<LocalBoxFuture<'static, DeliveryProgress>>>>,
    /// The number of transactions for each [first receiver](first_receiver).
    by_receiver: RefCell<BTreeMap<Key, usize>>,
    hot: RefCell<RecentKeys>,
    permits: Semaphore,
}

impl Default for RunningDeliveries {
    fn default() -> RunningDeliveries {
        RunningDeliveries {
            by_sender: RefCell::default(),
            by_receiver: RefCell::default(),
            hot: RefCell::new(RecentKeys::new(HOT_FOR)),
            permits: Semaphore::new(CONCURRENCY_MAX),
        }
    }
}

impl RunningDeliveries {
    /// Whether this node runs batches of deliveries to the entity.
    pub(super) fn is_hot(&self, key: &Key) -> bool {
        self.hot.borrow().contains(key, Instant::now())
    }

    /// Runs a transaction once it has a permit, or can join another one to its receiver.
    async fn limited<T>(&self, receiver: &Key, transaction: impl Future<Output = T>) -> T {
        let can_join = || self.by_receiver.borrow().contains_key(receiver);
        let permit = if can_join() { None } else { self.permits.acquire().await.ok() };
        let permit = permit.filter(|_| !can_join());
        if permit.is_none() {
            self.hot.borrow_mut().insert(std::slice::from_ref(receiver), Instant::now());
        }
        *self.by_receiver.borrow_mut().entry(receiver.clone()).or_default() += 1;
        let result = transaction.await;
        let mut counts = self.by_receiver.borrow_mut();
        if let Some(count @ 2..) = counts.remove(receiver) {
            counts.insert(receiver.clone(), count - 1);
        }
        result
    }
}

/// The first entity or topic among stored keys. A job is a new key, which no other sender needs.
pub(super) fn first_receiver(receivers: &[Key]) -> Option<&Key> {
    receivers.iter().find(|key| !jobs::is_job(key))
}

/// The keys that a delivery to these receivers declares.
pub(super) fn stored_keys(sender: &Key, receivers: &[Bytes]) -> Vec<Key> {
    let database = |to| if entity::is_global(to) { Database::ZERO } else { Database::of(sender).0 };
    let declared = receivers.iter().take(DECLARED_MAX).filter(|to| *to != entity::LOG);
    declared.map(|to| database(to).key(to)).collect()
}

fn declared_delivery(sender: &Key) -> Vec<Bytes> {
    let options = [DECLARED, BATCH_MAX.to_string().into()];
    entity::deliver(Database::of(sender).1).into_iter().chain(options).collect()
}

impl Outbox {
    /// Delivers due messages of `sender`. In its `record`, these go to `receivers`.
    pub(super) async fn deliver(
        self: &Rc<Self>,
        sender: &Key,
        record: &Datum,
        receivers: &[Bytes],
        turn: &mut Turn,
    ) -> DeliveryProgress {
        use DeliveryProgress::{Made, UnknownMessage};
        let keys = stored_keys(sender, receivers);
        // The last turn has delivered messages, and yet not the first one. A stream of messages to
        // other receivers would hide its decline.
        let is_passed_over = turn.previous == Some(Made);
        let is_declined = first_receiver(&keys).is_some_and(|it| self.delegation.is_recent(it));
        let progress = match is_declined && !is_passed_over {
            true => UnknownMessage,
            false => self.deliver_at_replicas(sender, receivers.len(), &keys, turn).await,
        };
        if progress != UnknownMessage && !(progress == Made && is_passed_over) {
            return progress;
        }
        let work = DeclinedWork {
            entity: sender,
            queue: Queue::Outbox,
            heads: heads::of_outbox(record, self.clock.now().wall, DECLARED_MAX),
            args: declared_delivery(sender),
            others: &keys,
        };
        progress.min(self.run_declined(work, *turn).await)
    }

    /// `count` is the number of due receivers, and `receivers` has those that a delivery declares.
    async fn deliver_at_replicas(
        self: &Rc<Self>,
        sender: &Key,
        count: usize,
        receivers: &[Key],
        turn: &mut Turn,
    ) -> DeliveryProgress {
        if count > DECLARED_MAX {
            let progress = self.multicast(sender, *turn).await;
            if progress != DeliveryProgress::UnknownMessage {
                return progress;
            }
        }
        match (self.route(sender, receivers, turn).await, receivers.split_at_checked(1)) {
            // An unavailable receiver must not delay the messages before its own.
            (DeliveryProgress::Delayed, Some((first, [_, ..]))) => {
                self.route(sender, first, turn).await
            }
            (progress, _) => progress,
        }
    }

    /// Runs a delivery on this node, or waits for one of the same sender that already runs.
    pub(super) async fn deliver_here(
        self: &Rc<Self>,
        sender: &Key,
        receivers: &[Key],
        is_suspect: bool,
    ) -> DeliveryProgress {
        let start = || {
            let (outbox, sender, receivers) = (self.clone(), sender.clone(), receivers.to_vec());
            let delivery = async move {
                let turn = Turn { is_suspect, ..Turn::default() };
                let progress = outbox.run_delivery(&sender, &receivers, turn).await;
                outbox.running.by_sender.borrow_mut().remove(&sender);
                progress
            };
            // The runtime owns the task, and drops it at the node's stop. It holds the store.
            let task = tokio::task::spawn_local(delivery);
            task.map(|end| end.unwrap_or(DeliveryProgress::Delayed)).boxed_local().shared()
        };
        let running = &self.running.by_sender;
        let delivery = running.borrow_mut().entry(sender.clone()).or_insert_with(start).clone();
        delivery.await
    }

    async fn run_delivery(&self, sender: &Key, receivers: &[Key], turn: Turn) -> DeliveryProgress {
        // A key without a quorum would hold up the batches of all these keys until its deadline.
        for key in receivers.iter().chain([sender]).filter(|key| !self.replicas.has_quorum(key)) {
            let executor = Executor::new(&self.transactions, self.context(Turn::default()));
            if let Err(error) = executor.execute_on_key(key, Command::Exists).await {
                return self.run_step(sender, async { Err(error) }).await.0;
            }
        }
        if is_broken(Rule::ReceiversDeclared) {
            return self.deliver_batch(sender, receivers.len().max(1), turn).await.0;
        }
        let args = declared_delivery(sender);
        let step = self.run_step(sender, self.transact(sender, receivers, args, turn));
        self.running.limited(first_receiver(receivers).unwrap_or(sender), step).await.0
    }

    async fn multicast(&self, sender: &Key, turn: Turn) -> DeliveryProgress {
        let (mut delivered, mut limit) = (0, BATCH_FIRST);
        let mut last = DeliveryProgress::Made;
        for _ in 0..BATCHES_PER_TURN {
            let (progress, count) = self.deliver_batch(sender, limit, turn).await;
            (last, delivered) = (progress, delivered + count);
            limit = match progress {
                DeliveryProgress::Made => (count * BATCH_GROWTH).min(BATCH_MAX),
                // An unavailable receiver must not delay the messages before its own.
                DeliveryProgress::Delayed if limit > 1 => 1,
                _ => break,
            };
        }
        if delivered > 0 { DeliveryProgress::Made } else { last }
    }

    /// Delivers up to `limit` messages in a batch of their own. Also returns their number.
    async fn deliver_batch(
        &self,
        sender: &Key,
        limit: usize,
        turn: Turn,
    ) -> (DeliveryProgress, usize) {
        let args =
            entity::deliver(Database::of(sender).1).into_iter().chain([limit.to_string().into()]);
        let step = self.run_step(sender, self.transact(sender, &[], args.collect(), turn));
        self.running.limited(sender, step).await
    }
}
