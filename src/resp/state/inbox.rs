//! Pub/sub inbox: a connection's subscriptions and undelivered messages.
//!
//! A message is encoded once and shared by all its subscribers. A subscriber is disconnected when
//! its messages exceed the per-connection limit. When the messages of all subscribers exceed the
//! limit of the [`Backlog`], the subscriber with the most unread bytes is disconnected.

use super::Subscription;
use crate::resp::frame::Frame;
use bytes::Bytes;
use simpledynamo_data::value::Value;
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
struct Bell {
    has_rung: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Bell {
    fn ring(&self) {
        self.has_rung.set(true);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Waits for a notification and consumes it.
    async fn rung(&self) {
        poll_fn(|cx| {
            if self.has_rung.take() {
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
pub(in crate::resp) struct Backlog {
    each: usize,
    most: usize,
    bytes: Cell<usize>,
    /// The inboxes that have ever received a message, by connection id.
    inboxes: RefCell<BTreeMap<u64, Weak<Inbox>>>,
}

impl Backlog {
    pub(in crate::resp) fn new(each: usize, most: usize) -> Rc<Backlog> {
        Rc::new(Backlog { each, most, bytes: Cell::new(0), inboxes: RefCell::default() })
    }

    /// Encodes a message for any number of inboxes.
    pub(super) fn message(self: &Rc<Self>, frame: &Frame) -> Rc<SharedMessage> {
        let packed = frame.packed();
        self.bytes.set(self.bytes.get() + MESSAGE_OVERHEAD + packed.len());
        Rc::new(SharedMessage { packed, backlog: Rc::clone(self) })
    }

    fn release(&self, bytes: usize) {
        self.bytes.set(self.bytes.get() - bytes);
    }

    /// Disconnects the slowest subscribers until the backlog is within its limit.
    fn evict(&self) {
        while self.bytes.get() > self.most {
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
pub(super) struct SharedMessage {
    packed: Value,
    backlog: Rc<Backlog>,
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.backlog.release(MESSAGE_OVERHEAD + self.packed.len());
    }
}

/// A connection's subscriptions and unread messages.
#[derive(Debug)]
pub(in crate::resp) struct Inbox {
    id: u64,
    backlog: Rc<Backlog>,
    waiting: RefCell<VecDeque<Rc<SharedMessage>>>,
    /// The total size of the messages in `queue`.
    bytes: Cell<usize>,
    is_registered: Cell<bool>,
    /// Whether messages were dropped. No later message may follow the gap.
    has_overflowed: Cell<bool>,
    came: Bell,
    end: Bell,
    /// Whether the close was requested because the node is stopping.
    stops: Cell<bool>,
    pub(in crate::resp) listens: RefCell<BTreeSet<(Subscription, Bytes)>>,
    /// The number of `subscriptions` of each kind.
    pub(super) counts: SubscriptionCounts,
    /// Whether the connection has run `MONITOR`.
    pub(in crate::resp) monitors: Cell<bool>,
}

#[derive(Debug, Default)]
pub(super) struct SubscriptionCounts {
    channels: Cell<usize>,
    patterns: Cell<usize>,
    shards: Cell<usize>,
}

impl SubscriptionCounts {
    pub(super) fn of(&self, kind: Subscription) -> &Cell<usize> {
        match kind {
            Subscription::Channel => &self.channels,
            Subscription::Pattern => &self.patterns,
            Subscription::Shard => &self.shards,
        }
    }
}

impl Inbox {
    pub(in crate::resp) fn new(id: u64, backlog: Rc<Backlog>) -> Inbox {
        Inbox {
            id,
            backlog,
            waiting: RefCell::default(),
            bytes: Cell::new(0),
            is_registered: Cell::new(false),
            has_overflowed: Cell::new(false),
            came: Bell::default(),
            end: Bell::default(),
            stops: Cell::new(false),
            listens: RefCell::default(),
            counts: SubscriptionCounts::default(),
            monitors: Cell::new(false),
        }
    }

    /// Closes the connection immediately.
    pub(in crate::resp) fn end(&self) {
        self.end.ring();
    }

    /// Closes the connection after its commands in flight have been answered.
    pub(in crate::resp) fn stop(&self) {
        self.stops.set(true);
        self.end.ring();
    }

    /// Waits for a close request. Returns whether the cause is that the node is stopping.
    pub(in crate::resp) async fn ended(&self) -> bool {
        self.end.rung().await;
        self.stops.get()
    }

    /// Waits until the inbox is not empty.
    pub(in crate::resp) async fn has_message(&self) {
        while self.bytes.get() == 0 {
            self.came.rung().await;
        }
    }

    /// Removes the oldest message and returns it in encoded form.
    pub(in crate::resp) fn pop(&self) -> Option<Value> {
        let mut waiting = self.waiting.borrow_mut();
        let message = waiting.pop_front()?;
        // Keep the queue's capacity close to what the backlog accounts for.
        if waiting.capacity() > 64.max(4 * waiting.len()) {
            waiting.shrink_to_fit();
        }
        self.bytes.set(self.bytes.get() - message.packed.len());
        self.backlog.release(ENTRY_BYTES);
        Some(message.packed.clone())
    }

    /// Removes and returns all messages.
    pub(in crate::resp) fn take(&self) -> Vec<Frame> {
        std::iter::from_fn(|| self.pop()).map(Frame::Packed).collect()
    }

    fn clear(&self) {
        self.backlog.release(ENTRY_BYTES * self.waiting.take().len());
        self.bytes.set(0);
    }

    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed.get()
    }

    fn overflow(&self) {
        self.has_overflowed.set(true);
        self.clear();
        self.end();
    }

    pub(in crate::resp) fn is_listening(&self) -> bool {
        !self.listens.borrow().is_empty()
    }

    /// Returns the numbers of subscribed channels, patterns and shard channels.
    pub(in crate::resp) fn subscriptions(&self) -> (usize, usize, usize) {
        let SubscriptionCounts { channels, patterns, shards } = &self.counts;
        (channels.get(), patterns.get(), shards.get())
    }

    /// Queues a message for this connection only.
    pub(in crate::resp) fn put(self: &Rc<Self>, frame: Frame) {
        self.put_shared(&self.backlog.message(&frame));
    }

    pub(super) fn put_shared(self: &Rc<Self>, message: &Rc<SharedMessage>) {
        let (backlog, bytes) = (&self.backlog, self.bytes.get() + message.packed.len());
        if self.has_overflowed.get() || bytes > backlog.each {
            return self.overflow();
        }
        if !self.is_registered.replace(true) {
            backlog.inboxes.borrow_mut().insert(self.id, Rc::downgrade(self));
        }
        self.bytes.set(bytes);
        self.waiting.borrow_mut().push_back(Rc::clone(message));
        backlog.bytes.set(backlog.bytes.get() + ENTRY_BYTES);
        self.came.ring();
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
            let entries: usize = all.iter().map(|inbox| inbox.waiting.borrow().len()).sum();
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
