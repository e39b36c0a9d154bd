//! Deliveries: the transactions that take messages from an outbox to their receivers.
//!
//! A delivery declares its receivers, so those to one receiver meet in the transaction queue and
//! share a batch. Only a multicast finds its receivers itself, in growing batches of its own.

use super::{DeliveryProgress, Outbox, Turn, declined::DeclinedWork, turns::Turns, waits::Queue};
use crate::{
    broken::{Rule, is_broken},
    execution::Executor,
    transaction::RecentKeys,
};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture, Shared};
use simpledynamo_data::{
    entity::{self, DECLARED, DueMessage, DueParts, heads, jobs},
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

/// The stored key of a receiver of `sender`. The log has none.
fn stored_key(sender: &Key, to: &Bytes) -> Option<Key> {
    if to == entity::LOG {
        return None;
    }
    let database = if entity::is_global(to) { Database::ZERO } else { Database::of(sender).0 };
    Some(database.key(to))
}

/// The messages that a turn tries to deliver, as the sender's replica has them.
pub(super) struct Delivery<'a> {
    sender: &'a Key,
    /// The first message to each available receiver, if it is due.
    pub(super) messages: Vec<DueMessage>,
    /// The stored keys that the transaction declares.
    declared: Vec<Key>,
    /// Whether further messages are due, whose receivers are unavailable.
    pub(super) has_skipped: bool,
}

impl Delivery<'_> {
    pub(super) fn first_receiver(&self) -> Option<&Key> {
        first_receiver(&self.declared)
    }

    /// The argument that keeps the transaction from reading a skipped receiver.
    fn heads_option(&self) -> Option<Bytes> {
        if !self.has_skipped {
            return None;
        }
        Some(heads::option_of_spans(self.messages.iter().map(|it| it.span)))
    }
}

impl Outbox {
    /// Selects the messages whose receivers are available, and has the other receivers checked.
    pub(super) fn plan_delivery<'a>(
        self: &Rc<Self>,
        sender: &'a Key,
        mut messages: Vec<DueMessage>,
        turns: &Rc<RefCell<Turns>>,
    ) -> Delivery<'a> {
        let count = messages.len();
        messages.retain(|message| match stored_key(sender, &message.to) {
            Some(receiver) if !self.is_available(&receiver) => {
                self.check_receiver(sender, receiver, turns);
                false
            }
            Some(_) | None => true,
        });
        let declared = messages.iter().take(DECLARED_MAX);
        let declared = declared.filter_map(|it| stored_key(sender, &it.to)).collect();
        Delivery { sender, has_skipped: messages.len() < count, messages, declared }
    }

    /// Runs a delivery that was planned from `record`.
    pub(super) async fn deliver(
        self: &Rc<Self>,
        delivery: &Delivery<'_>,
        record: &Datum,
        turn: &mut Turn,
        turns: &Rc<RefCell<Turns>>,
    ) -> DeliveryProgress {
        use DeliveryProgress::{Made, UnknownMessage};
        // The last turn has delivered messages, and yet not the first one. A stream of messages to
        // other receivers would hide its decline.
        let is_passed_over = turn.previous == Some(Made);
        let is_declined = delivery.first_receiver().is_some_and(|it| self.delegation.is_recent(it));
        let progress = match is_declined && !is_passed_over {
            true => UnknownMessage,
            false => self.deliver_at_replicas(delivery, turn, turns).await,
        };
        if progress != UnknownMessage && !(progress == Made && is_passed_over) {
            return progress;
        }
        let planned = || delivery.messages.iter().take(DECLARED_MAX);
        let mut heads = heads::of_outbox(record, self.clock.now().wall, usize::MAX);
        heads.retain(|head| planned().any(|message| message.span == head.span));
        let work = DeclinedWork {
            entity: delivery.sender,
            queue: Queue::Outbox,
            heads,
            args: self.declared_delivery(delivery.sender),
            others: &delivery.declared,
        };
        progress.min(self.run_declined(work, *turn).await)
    }

    async fn deliver_at_replicas(
        self: &Rc<Self>,
        delivery: &Delivery<'_>,
        turn: &mut Turn,
        turns: &Rc<RefCell<Turns>>,
    ) -> DeliveryProgress {
        let Delivery { sender, declared, .. } = delivery;
        if delivery.messages.len() > DECLARED_MAX {
            let progress = self.multicast(delivery, *turn, turns).await;
            if progress != DeliveryProgress::UnknownMessage {
                return progress;
            }
        }
        let deliver_to = async |receivers: &[Key], turn: &mut Turn| match delivery.heads_option() {
            // A forwarded delivery cannot name its heads.
            heads @ Some(_) => self.deliver_here(sender, receivers, heads, turn.is_suspect).await,
            None => self.route(sender, receivers, turn).await,
        };
        let mut progress = deliver_to(declared, turn).await;
        if progress != DeliveryProgress::Delayed {
            return progress;
        }
        self.check_next_receivers(sender, turns).await;
        // A receiver that answers reads, such as one with full disks, must not delay the messages
        // before its own.
        if turn.previous == Some(DeliveryProgress::Delayed)
            && let Some((first, [_, ..])) = declared.split_at_checked(1)
        {
            progress = deliver_to(first, turn).await;
        }
        progress
    }

    /// After a failed delivery, finds the receivers that lack a quorum without being suspected.
    async fn check_next_receivers(self: &Rc<Self>, sender: &Key, turns: &Rc<RefCell<Turns>>) {
        let Some(record) = self.stored(sender).await else { return };
        let messages = DueParts::of(&record, self.clock.now().wall).messages;
        let receivers = messages.iter().filter_map(|it| stored_key(sender, &it.to));
        for receiver in receivers.filter(|it| self.is_available(it)).take(BATCH_MAX) {
            self.check_receiver(sender, receiver, turns);
        }
    }

    fn delivery_command(self: &Rc<Self>, sender: &Key, limit: usize) -> Vec<Bytes> {
        let command = entity::deliver(Database::of(sender).1).into_iter();
        command.chain([limit.to_string().into()]).chain(self.waits_option(sender)).collect()
    }

    fn declared_delivery(self: &Rc<Self>, sender: &Key) -> Vec<Bytes> {
        let mut args = self.delivery_command(sender, BATCH_MAX);
        args.push(DECLARED);
        args
    }

    /// Runs a delivery on this node, or waits for one of the same sender that already runs.
    pub(super) async fn deliver_here(
        self: &Rc<Self>,
        sender: &Key,
        receivers: &[Key],
        heads: Option<Bytes>,
        is_suspect: bool,
    ) -> DeliveryProgress {
        let start = || {
            let (outbox, sender, receivers) = (self.clone(), sender.clone(), receivers.to_vec());
            let delivery = async move {
                let turn = Turn { is_suspect, ..Turn::default() };
                let progress = outbox.run_delivery(&sender, &receivers, heads, turn).await;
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

    async fn run_delivery(
        self: &Rc<Self>,
        sender: &Key,
        receivers: &[Key],
        heads: Option<Bytes>,
        turn: Turn,
    ) -> DeliveryProgress {
        // A key without a quorum would hold up the batches of all these keys until its deadline.
        for key in receivers.iter().chain([sender]).filter(|key| !self.replicas.has_quorum(key)) {
            let executor = Executor::new(&self.transactions, self.context(Turn::default()));
            if let Err(error) = executor.execute_on_key(key, Command::Exists).await {
                return self.run_step(sender, async { Err(error) }).await.0;
            }
        }
        if is_broken(Rule::ReceiversDeclared) {
            return self.deliver_batch(sender, receivers.len().max(1), heads, turn).await.0;
        }
        let mut args = self.declared_delivery(sender);
        args.extend(heads);
        let step = self.run_step(sender, self.transact(sender, receivers, args, turn));
        self.running.limited(first_receiver(receivers).unwrap_or(sender), step).await.0
    }

    async fn multicast(
        self: &Rc<Self>,
        delivery: &Delivery<'_>,
        turn: Turn,
        turns: &Rc<RefCell<Turns>>,
    ) -> DeliveryProgress {
        let sender = delivery.sender;
        let heads = delivery.heads_option();
        let (mut delivered, mut limit) = (0, BATCH_FIRST);
        let mut last = DeliveryProgress::Made;
        for _ in 0..BATCHES_PER_TURN {
            let (progress, count) = self.deliver_batch(sender, limit, heads.clone(), turn).await;
            (last, delivered) = (progress, delivered + count);
            limit = match progress {
                DeliveryProgress::Made => (count * BATCH_GROWTH).min(BATCH_MAX),
                // A receiver that answers reads must not delay the messages before its own.
                DeliveryProgress::Delayed if limit > 1 && turn.previous == Some(progress) => 1,
                _ => break,
            };
        }
        if last == DeliveryProgress::Delayed {
            self.check_next_receivers(sender, turns).await;
        }
        if delivered > 0 { DeliveryProgress::Made } else { last }
    }

    /// Delivers up to `limit` messages in a batch of their own. Also returns their number.
    async fn deliver_batch(
        self: &Rc<Self>,
        sender: &Key,
        limit: usize,
        heads: Option<Bytes>,
        turn: Turn,
    ) -> (DeliveryProgress, usize) {
        let mut args = self.delivery_command(sender, limit);
        args.extend(heads);
        let step = self.run_step(sender, self.transact(sender, &[], args, turn));
        self.running.limited(sender, step).await
    }
}
