//! Writer queue: the work for the writer thread, bounded by count and by bytes.
//!
//! Rejected work is returned to the caller, which refuses the request or retries later.

use super::{HoldRequest, open_pages::OpenPages};
use crate::{
    common::clock::Clock,
    flow::Cause,
    messages::{Inventory, Prune, RoleChange, WritePages},
};
use parking_lot::Mutex;
use simpledynamo_protocol::{
    effect::PageWrite,
    message::{Message, Reason},
    record::{Key, Record},
    ring::NodeId,
    time::Now,
};
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};
use tokio::sync::{
    mpsc::{Receiver, Sender, channel},
    oneshot,
};

/// Operations that may wait for the writer. Further ones are refused.
pub(super) const QUEUE_OPERATIONS: usize = 16_384;
/// Slots reserved for work that must not be lost, which other work would otherwise starve.
const RESERVED: usize = 64;

#[derive(Debug)]
pub enum Work {
    /// A message from a coordinator, a chain, anti-entropy or a scan.
    Message { from: NodeId, message: Message, cause: Cause, epoch: u64 },
    /// Start a ballot above the round `above` for a local coordinator.
    Begin { key: Key, above: u64, cause: Cause, epoch: u64 },
    /// Store a chosen record.
    Install { key: Key, record: Record, is_transfer: bool },
    /// Describe the replica, after the next commit.
    Inventory(oneshot::Sender<Inventory>),
    /// Remove some rows that the node must not keep, and tell whether there were any.
    Prune(Prune, oneshot::Sender<bool>),
    /// Run a step of the timer index's refill, and tell whether another must follow.
    RefillTimers(oneshot::Sender<bool>),
    /// Change the replica's role. `done` is notified once the change is durable.
    RoleChange { change: RoleChange, done: oneshot::Sender<()> },
    /// Change the stored pages. `done` is notified once the change is durable.
    Pages { write: WritePages, done: oneshot::Sender<()> },
    /// Chains: check for timeouts. With quorums it only wakes the writer.
    Tick,
    /// Chains: this peer has reconnected.
    Resend(NodeId),
    /// Discard the votes of a peer that has lost its store, then notify `done`.
    Forget { node: NodeId, done: oneshot::Sender<()> },
}

impl Work {
    pub(super) fn cause(&self) -> Cause {
        match self {
            Work::Message { cause, .. } | Work::Begin { cause, .. } => *cause,
            Work::Install { .. }
            | Work::RoleChange { .. }
            | Work::Pages { .. }
            | Work::Inventory(_)
            | Work::Prune(..)
            | Work::RefillTimers(_)
            | Work::Tick
            | Work::Resend(_)
            | Work::Forget { .. } => Cause::NONE,
        }
    }

    /// The key of a request.
    pub(super) fn key(&self) -> Option<&Key> {
        match self {
            Work::Message { message, .. } => message.key(),
            Work::Begin { key, .. } => Some(key),
            _ => None,
        }
    }

    /// The stamp of a request.
    pub(super) fn epoch(&self) -> u64 {
        match self {
            Work::Message { epoch, .. } | Work::Begin { epoch, .. } => *epoch,
            _ => 0,
        }
    }

    fn bytes(&self) -> usize {
        let record = |record: &Record| 64 + record.bytes();
        match self {
            Work::Message { message: Message::Accept(accept), .. } => record(&accept.record),
            Work::Message { message: Message::AcceptIf(accept), .. } => record(&accept.record),
            Work::Message { message: Message::Forward(forward), .. } => {
                64 + forward.record.as_ref().map_or(0, record)
            }
            Work::Message { message: Message::Request(request), .. } => 64 + request.command.size(),
            Work::Pages { write: WritePages::Write(_, PageWrite::Add(pages)), .. } => {
                pages.iter().map(|(_, page)| 64 + page.len()).sum()
            }
            Work::Install { record: stored, .. } => record(stored),
            Work::Message { .. }
            | Work::Begin { .. }
            | Work::RoleChange { .. }
            | Work::Pages { .. }
            | Work::Inventory(_)
            | Work::Prune(..)
            | Work::RefillTimers(_)
            | Work::Tick
            | Work::Resend(_)
            | Work::Forget { .. } => 64,
        }
    }
}

pub struct RejectedWork {
    pub work: Work,
    pub reason: Reason,
}

/// The writer's state, published for other threads. It reflects only durable changes.
#[derive(Debug, Default)]
pub struct Shared {
    pub votes: AtomicBool,
    /// The acceptor's ceiling: no higher round was promised or used.
    pub ceiling: AtomicU64,
    pub rows: AtomicU64,
    pub live: AtomicU64,
    /// Keys with an expiry.
    pub expiring: AtomicU64,
    pub tombstones: AtomicU64,
    /// Commits since the start.
    pub commits: AtomicU64,
    /// Operations in all commits since the start.
    pub committed: AtomicU64,
    /// The store's size on disk. Updated after a commit, at most once a second.
    pub disk_bytes: AtomicU64,
    /// The number of the last durable commit, across all incarnations. 0 if the store does not
    /// number its commits.
    pub last_commit: AtomicU64,
    pub queued: AtomicUsize,
    pub waiting: AtomicUsize,
    /// Messages that the full queue has refused since the start.
    pub(super) refused: AtomicU64,
    /// A hold that the writer begins after its current batch, ahead of the queued work.
    pub(super) hold: Mutex<Option<HoldRequest>>,
    pub(super) open_pages: OpenPages,
}

pub(super) struct Queued {
    /// The enqueue time. It is set only with chains, because an acceptor has no timeouts.
    pub(super) now: Now,
    /// Cached [`Work::bytes`].
    pub(super) bytes: usize,
    pub(super) work: Work,
}

/// The sending end of the queue. Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct Queue {
    waiting: Arc<Mutex<VecDeque<Queued>>>,
    /// Wakes the writer when the queue becomes nonempty.
    wake: Sender<()>,
    clock: Option<Clock>,
    /// Bytes of records that may wait. Further ones are refused, unless the queue is empty.
    bytes_max: usize,
    shared: Arc<Shared>,
}

impl Queue {
    pub(super) fn new(
        clock: Option<Clock>,
        bytes_max: usize,
    ) -> (Queue, Arc<Shared>, QueueReceiver) {
        let shared = Arc::new(Shared::default());
        let (wake, woken) = channel(1);
        let queue =
            Queue { waiting: Arc::default(), wake, clock, bytes_max, shared: shared.clone() };
        let receiver = QueueReceiver {
            waiting: queue.waiting.clone(),
            taken: VecDeque::new(),
            woken,
            shared: shared.clone(),
        };
        (queue, shared, receiver)
    }

    /// Whether this node votes. It becomes true only once the data needed for voting is durable.
    pub(super) fn votes(&self) -> bool {
        self.shared.votes.load(Ordering::SeqCst)
    }

    pub(super) fn hold(&self, request: HoldRequest) {
        *self.shared.hold.lock() = Some(request);
        // Wakes the writer. `Err`: it has enough work already, or has exited.
        let _ = self.push(Work::Tick);
    }

    /// Queues `work`, or returns it if the queue is full or closed.
    pub fn push(&self, work: Work) -> Result<(), Box<RejectedWork>> {
        let pushed = self.push_within(work, QUEUE_OPERATIONS - RESERVED);
        pushed.inspect_err(|_| _ = self.shared.refused.fetch_add(1, Ordering::Relaxed))
    }

    /// Like [`Queue::push`], but may use the reserved slots.
    pub(super) fn push_reliably(&self, work: Work) -> Result<(), Box<RejectedWork>> {
        self.push_within(work, QUEUE_OPERATIONS)
    }

    #[inline]
    fn push_within(&self, work: Work, capacity: usize) -> Result<(), Box<RejectedWork>> {
        let bytes = work.bytes();
        let now = self.clock.as_ref().map(Clock::now).unwrap_or_default();
        let mut waiting = self.waiting.lock();
        let queued = self.shared.queued.load(Ordering::Relaxed);
        if queued >= capacity
            || (self.shared.waiting.load(Ordering::Relaxed) + bytes > self.bytes_max && queued > 0)
            || self.wake.is_closed()
        {
            return Err(Box::new(RejectedWork { work, reason: Reason::Overloaded }));
        }
        self.shared.waiting.fetch_add(bytes, Ordering::Relaxed);
        self.shared.queued.fetch_add(1, Ordering::Relaxed);
        let is_first = waiting.is_empty();
        waiting.push_back(Queued { now, bytes, work });
        drop(waiting);
        if is_first {
            // `Err`: a wake-up is already pending, or the writer has exited.
            let _ = self.wake.try_send(());
        }
        Ok(())
    }
}

/// The writer's end of the queue. It takes all queued work under one lock.
pub(super) struct QueueReceiver {
    waiting: Arc<Mutex<VecDeque<Queued>>>,
    /// Work already moved out of `waiting`, and older than everything still there.
    taken: VecDeque<Queued>,
    woken: Receiver<()>,
    shared: Arc<Shared>,
}

impl QueueReceiver {
    fn has_work(&mut self) -> bool {
        if self.taken.is_empty() {
            // `clear` resets the deque to its first slot, which is still in the CPU cache.
            self.taken.clear();
            std::mem::swap(&mut self.taken, &mut self.waiting.lock());
        }
        !self.taken.is_empty()
    }

    /// Waits for work. Returns false once the queue is empty and every [`Queue`] is dropped.
    pub(super) async fn wait(&mut self) -> bool {
        while !self.has_work() {
            if self.woken.recv().await.is_none() {
                return self.has_work();
            }
        }
        true
    }

    /// Takes the oldest work. It counts toward the limits until [`QueueReceiver::release`].
    #[inline]
    pub(super) fn pop(&mut self) -> Option<Queued> {
        self.has_work();
        self.taken.pop_front()
    }

    /// Frees the capacity of popped work.
    pub(super) fn release(&self, operations: usize, bytes: usize) {
        self.shared.queued.fetch_sub(operations, Ordering::Relaxed);
        self.shared.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Drops the queued work, which wakes the callers that wait for it.
impl Drop for QueueReceiver {
    fn drop(&mut self) {
        self.woken.close();
        self.waiting.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;

    #[test]
    fn work_from_another_thread_arrives_complete_and_in_order() {
        const COUNT: u32 = 100_000;
        let (queue, _, mut receiver) = Queue::new(None, usize::MAX);
        std::thread::spawn(move || {
            for number in 0..COUNT {
                while queue.push(Work::Resend(NodeId(number))).is_err() {
                    std::thread::yield_now();
                }
            }
        });
        let mut next = 0;
        while block_on(receiver.wait()) {
            let Queued { work, bytes, .. } = receiver.pop().unwrap();
            assert!(matches!(work, Work::Resend(NodeId(number)) if number == next));
            receiver.release(1, bytes);
            next += 1;
        }
        assert_eq!(next, COUNT);
    }

    #[test]
    fn work_above_the_limit_in_bytes_fits_only_into_an_empty_queue() {
        let (queue, _, _receiver) = Queue::new(None, 1);
        assert_eq!([(); 2].map(|()| queue.push(Work::Tick).is_ok()), [true, false]);
    }

    #[test]
    fn a_full_queue_accepts_only_reliable_work_and_a_closed_one_none() {
        let (queue, _, receiver) = Queue::new(None, usize::MAX);
        let taken = (0..).take_while(|_| queue.push(Work::Tick).is_ok()).count();
        assert_eq!(taken, QUEUE_OPERATIONS - RESERVED);
        let (done, result) = oneshot::channel();
        assert!(queue.push_reliably(Work::RoleChange { change: RoleChange::Vote, done }).is_ok());
        drop(receiver);
        assert!(block_on(result).is_err());
        assert!(queue.push_reliably(Work::Tick).is_err());
    }
}
