//! Pub/sub inbox: a connection's subscriptions and undelivered messages.
//!
//! A message is encoded once and shared by all its subscribers. A subscriber is disconnected when
//! its messages exceed the per-connection limit. When the messages of all subscribers exceed the
//! limit of the [`Backlog`], the subscriber with the most unread bytes is disconnected.

use super::session::Port;
use bytes::Bytes;
use simpledynamo_data::{common::glob, frame::Frame, value::Value};
pub(crate) use simpledynamo_protocol::message::Subscription;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    rc::{Rc, Weak},
    task::{Poll, Waker},
};

/// The memory of a message in addition to its text, in bytes.
const MESSAGE_OVERHEAD: usize = 96;
/// The memory of one inbox entry: a pointer, in a queue that grows by doubling.
const ENTRY_BYTES: usize = 2 * size_of::<usize>();

/// A single-threaded notification for one task. It is polled on every request, where the
/// thread-safe `tokio::sync::Notify` is too slow.
#[derive(Debug, Default)]
struct LocalNotify {
    is_notified: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl LocalNotify {
    fn notify(&self) {
        self.is_notified.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    async fn notified(&self) {
        poll_fn(|cx| {
            if self.is_notified.take() {
                return Poll::Ready(());
            }
            let mut waker = self.waker.borrow_mut();
            if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }
}

/// The unread messages of all connections of a node.
#[derive(Debug)]
pub(crate) struct Backlog {
    connection_max: usize,
    max: usize,
    bytes: Cell<usize>,
    /// The inboxes that have ever received a message, by connection id.
    inboxes: RefCell<BTreeMap<u64, Weak<Inbox>>>,
}

impl Backlog {
    pub(crate) fn new(connection_max: usize, max: usize) -> Rc<Backlog> {
        Rc::new(Backlog { connection_max, max, bytes: Cell::new(0), inboxes: RefCell::default() })
    }

    /// Encodes a message for any number of inboxes.
    pub(crate) fn message(self: &Rc<Self>, frame: &Frame) -> Rc<SharedMessage> {
        let packed = frame.packed();
        self.bytes.set(self.bytes.get() + MESSAGE_OVERHEAD + packed.len());
        Rc::new(SharedMessage { packed, backlog: Rc::clone(self) })
    }

    fn release(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() - bytes);
    }

    /// Disconnects the slowest subscribers until the backlog is within its limit.
    fn evict(&self) {
        while self.bytes.get() > self.max {
            let inboxes: Vec<_> =
                self.inboxes.borrow().values().filter_map(Weak::upgrade).collect();
            match inboxes.iter().max_by_key(|inbox| inbox.bytes.get()) {
                Some(slowest) if slowest.bytes.get() > 0 => slowest.overflow(),
                _ => return,
            }
        }
    }
}

/// A message, counted in the backlog until its last inbox releases it.
#[derive(Debug)]
pub(crate) struct SharedMessage {
    packed: Value,
    backlog: Rc<Backlog>,
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.backlog.release(MESSAGE_OVERHEAD + self.packed.len());
    }
}

#[derive(Debug)]
pub(crate) struct Inbox {
    id: u64,
    pub(super) port: Port,
    backlog: Rc<Backlog>,
    queue: RefCell<VecDeque<Rc<SharedMessage>>>,
    /// The total size of the messages in `queue`.
    bytes: Cell<usize>,
    is_registered: Cell<bool>,
    /// Whether messages were dropped. If so, all later ones are dropped too.
    has_overflowed: Cell<bool>,
    message_arrived: LocalNotify,
    close_requested: LocalNotify,
    /// Whether the requested close waits for the commands in flight.
    is_graceful: Cell<bool>,
    pub(crate) subscriptions: RefCell<BTreeSet<(Subscription, Bytes)>>,
    pub(crate) counts: SubscriptionCounts,
    pub(crate) is_monitor: Cell<bool>,
}

/// Returns the names that start the push messages for subscribe, unsubscribe and delivery.
pub(crate) fn push_names(kind: Subscription) -> (&'static str, &'static str, &'static str) {
    match kind {
        Subscription::Channel => ("subscribe", "unsubscribe", "message"),
        Subscription::Pattern => ("psubscribe", "punsubscribe", "pmessage"),
        Subscription::Shard => ("ssubscribe", "sunsubscribe", "smessage"),
    }
}

#[derive(Debug, Default)]
pub(crate) struct SubscriptionCounts {
    channels: Cell<usize>,
    patterns: Cell<usize>,
    shards: Cell<usize>,
}

impl SubscriptionCounts {
    pub(crate) fn of(&self, kind: Subscription) -> &Cell<usize> {
        match kind {
            Subscription::Channel => &self.channels,
            Subscription::Pattern => &self.patterns,
            Subscription::Shard => &self.shards,
        }
    }
}

impl Inbox {
    pub(crate) fn new(id: u64, backlog: Rc<Backlog>) -> Inbox {
        Inbox {
            id,
            port: Port::Client,
            backlog,
            queue: RefCell::default(),
            bytes: Cell::new(0),
            is_registered: Cell::new(false),
            has_overflowed: Cell::new(false),
            message_arrived: LocalNotify::default(),
            close_requested: LocalNotify::default(),
            is_graceful: Cell::new(false),
            subscriptions: RefCell::default(),
            counts: SubscriptionCounts::default(),
            is_monitor: Cell::new(false),
        }
    }

    /// Closes the connection immediately.
    pub(crate) fn close(&self) {
        self.close_requested.notify();
    }

    /// Closes the connection after its commands in flight have been answered.
    pub(crate) fn close_gracefully(&self) {
        self.is_graceful.set(true);
        self.close_requested.notify();
    }

    pub(crate) fn is_closing_gracefully(&self) -> bool {
        self.is_graceful.get()
    }

    /// Waits for a close request. Returns whether the close is graceful.
    pub(crate) async fn closed(&self) -> bool {
        self.close_requested.notified().await;
        self.is_graceful.get()
    }

    pub(crate) async fn has_message(&self) {
        while self.bytes.get() == 0 {
            self.message_arrived.notified().await;
        }
    }

    /// Removes the oldest message and returns it in encoded form.
    pub(crate) fn pop(&self) -> Option<Value> {
        let mut queue = self.queue.borrow_mut();
        let message = queue.pop_front()?;
        // Release spare capacity, because the backlog charges only `ENTRY_BYTES` per message.
        if queue.capacity() > 64.max(4 * queue.len()) {
            queue.shrink_to_fit();
        }
        self.bytes.set(self.bytes.get() - message.packed.len());
        self.backlog.release(ENTRY_BYTES);
        Some(message.packed.clone())
    }

    pub(crate) fn take(&self) -> Vec<Frame> {
        std::iter::from_fn(|| self.pop()).map(Frame::Packed).collect()
    }

    fn clear(&self) {
        self.backlog.release(ENTRY_BYTES * self.queue.take().len());
        self.bytes.set(0);
    }

    pub(crate) fn has_overflowed(&self) -> bool {
        self.has_overflowed.get()
    }

    fn overflow(&self) {
        self.has_overflowed.set(true);
        self.clear();
        self.close();
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        !self.subscriptions.borrow().is_empty()
    }

    pub(crate) fn subscription_counts(&self) -> (usize, usize, usize) {
        let SubscriptionCounts { channels, patterns, shards } = &self.counts;
        (channels.get(), patterns.get(), shards.get())
    }

    /// Queues a message for this connection only.
    pub(crate) fn put(self: &Rc<Self>, frame: Frame) {
        self.put_shared(&self.backlog.message(&frame));
    }

    /// Publishes to this connection only.
    pub(crate) fn publish(self: &Rc<Self>, channel: &[u8], body: &[u8]) {
        for (kind, name) in &*self.subscriptions.borrow() {
            let mut parts = vec![Frame::text(push_names(*kind).2)];
            match kind {
                Subscription::Channel if name == channel => {}
                Subscription::Pattern if glob::matches(name, channel, false) => {
                    parts.push(Frame::bulk(name));
                }
                _ => continue,
            }
            parts.extend([Frame::bulk(channel), Frame::bulk(body)]);
            self.put(Frame::Push(parts));
        }
    }

    pub(crate) fn put_shared(self: &Rc<Self>, message: &Rc<SharedMessage>) {
        let (backlog, bytes) = (&self.backlog, self.bytes.get() + message.packed.len());
        if self.has_overflowed.get() || bytes > backlog.connection_max {
            return self.overflow();
        }
        if !self.is_registered.replace(true) {
            backlog.inboxes.borrow_mut().insert(self.id, Rc::downgrade(self));
        }
        self.bytes.set(bytes);
        self.queue.borrow_mut().push_back(Rc::clone(message));
        backlog.bytes.set(backlog.bytes.get() + ENTRY_BYTES);
        self.message_arrived.notify();
        backlog.evict();
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.clear();
        self.backlog.inboxes.borrow_mut().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inboxes(backlog: &Rc<Backlog>, count: u64) -> Vec<Rc<Inbox>> {
        (0..count).map(|id| Rc::new(Inbox::new(id, Rc::clone(backlog)))).collect()
    }

    fn message(bytes: usize) -> Frame {
        Frame::Push(vec![Frame::bulk(&vec![b'm'; bytes])])
    }

    #[test]
    fn subscribers_that_do_not_read_are_evicted_and_a_reader_stays() {
        let backlog = Backlog::new(100_000, 400_000);
        let all = inboxes(&backlog, 20);
        for _ in 0..5_000 {
            let message = backlog.message(&message(10));
            all.iter().for_each(|inbox| inbox.put_shared(&message));
            assert!(all[0].pop().is_some());
            let entries: usize = all.iter().map(|inbox| inbox.queue.borrow().len()).sum();
            assert!(entries * ENTRY_BYTES <= 400_000, "{entries} entries");
        }
        assert!(all[1..].iter().all(|inbox| inbox.has_overflowed.get()));
        drop(all);
        assert_eq!(backlog.bytes.get(), 0);
    }

    #[test]
    fn a_message_for_many_subscribers_counts_once() {
        let backlog = Backlog::new(100_000, 400_000);
        let (all, message) = (inboxes(&backlog, 100), backlog.message(&message(50_000)));
        all.iter().for_each(|inbox| inbox.put_shared(&message));
        assert!(all.iter().all(|inbox| inbox.pop().is_some()));
    }

    #[test]
    fn no_message_follows_a_dropped_one() {
        let inbox = inboxes(&Backlog::new(1_000, 4_000), 1).remove(0);
        inbox.put(message(2_000));
        inbox.put(message(1));
        assert_eq!(inbox.pop(), None);
    }
}
