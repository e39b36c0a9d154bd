//! The queue of work for the writer, bounded by count and by bytes.
//!
//! Work that the queue does not take goes back to the caller, who refuses it or keeps it. With
//! chains, work carries the time at which it was handed in. All work carries its cause, for flow
//! records.

use crate::{common::clock::Clock, flow::Cause, messages::Part};
use parking_lot::Mutex;
use simpledynamo_protocol::{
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
/// Places in the queue for work that must not be lost. Without them other work would always be
/// first.
const RESERVED: usize = 64;
/// Bytes of records that may wait for the writer. Further ones are refused.
pub(super) const QUEUE_BYTES: usize = 64 * 1024 * 1024;

/// One thing for the writer to do.
#[derive(Debug)]
pub enum Work {
    /// A message of a coordinator, of catch-up or of a scan.
    Message {
        /// Who asks.
        from: NodeId,
        /// What.
        message: Message,
        /// What flow records name as its cause.
        cause: Cause,
    },
    /// A ballot for the node's own coordinator.
    Begin {
        /// Of this key.
        key: Key,
        /// Above this round.
        above: u64,
        /// What flow records name as its cause.
        cause: Cause,
    },
    /// A chosen record.
    Install {
        /// Of this key.
        key: Key,
        /// The record.
        record: Record,
    },
    /// The acceptor's part changes.
    Part {
        /// To what.
        part: Part,
        /// Told once the change is durable.
        done: oneshot::Sender<()>,
    },
    /// Chains: look for time-outs.
    Tick,
    /// Chains: a connection with this node is new.
    Repeat(NodeId),
    /// A peer has lost its store: nothing that it said before counts any more.
    Forget {
        /// Which.
        node: NodeId,
        /// Told once its votes are forgotten.
        done: oneshot::Sender<()>,
    },
}

impl Work {
    /// What flow records name as its cause.
    pub(super) fn cause(&self) -> Cause {
        match self {
            Work::Message { cause, .. } | Work::Begin { cause, .. } => *cause,
            Work::Install { .. }
            | Work::Part { .. }
            | Work::Tick
            | Work::Repeat(_)
            | Work::Forget { .. } => Cause::NONE,
        }
    }

    fn bytes(&self) -> usize {
        let record = |record: &Record| 64 + record.bytes();
        match self {
            Work::Message { message: Message::Accept(ask), .. } => record(&ask.record),
            Work::Message { message: Message::Forward(forward), .. } => {
                64 + forward.record.as_ref().map_or(0, record)
            }
            Work::Message { message: Message::Request(request), .. } => 64 + request.command.size(),
            Work::Install { record: stored, .. } => record(stored),
            Work::Message { .. }
            | Work::Begin { .. }
            | Work::Part { .. }
            | Work::Tick
            | Work::Repeat(_)
            | Work::Forget { .. } => 64,
        }
    }
}

/// Work that the queue did not take.
pub struct Turned {
    /// It.
    pub work: Work,
    /// Why.
    pub reason: Reason,
}

/// The writer's state as other threads see it. It shows only what is durable.
#[derive(Debug, Default)]
pub struct Shared {
    /// Whether this node votes.
    pub votes: AtomicBool,
    /// The acceptor's ceiling: no round above it was promised or used.
    pub ceiling: AtomicU64,
    /// Rows stored.
    pub rows: AtomicU64,
    /// Live rows stored.
    pub live: AtomicU64,
    /// Commits since the start.
    pub commits: AtomicU64,
    /// Operations in them.
    pub committed: AtomicU64,
    /// Bytes of the disk that the store takes, updated after a commit and at most once a second.
    pub disk_bytes: AtomicU64,
    /// The number of the last durable commit, counted through all lives of the store; 0 where commits
    /// have no numbers.
    pub last_commit: AtomicU64,
    /// Operations that wait in the queue.
    pub queued: AtomicUsize,
    /// Bytes that wait in the queue.
    pub waiting: AtomicUsize,
}

/// Work in the queue.
pub(super) struct Queued {
    /// With chains: when it was handed in. An acceptor needs no time, so none is read for it.
    pub(super) now: Now,
    /// [`Work::bytes`], counted once.
    pub(super) bytes: usize,
    /// It.
    pub(super) work: Work,
}

/// The bounded way to the writer. Cheap to clone, for any thread.
#[derive(Clone)]
pub struct Queue {
    waiting: Arc<Mutex<VecDeque<Queued>>>,
    /// Rings for the first work in an empty queue.
    bell: Sender<()>,
    clock: Option<Clock>,
    shared: Arc<Shared>,
}

impl Queue {
    /// A queue, its shared state, and its receiving end for the writer. Only chains need the clock.
    pub(super) fn new(clock: Option<Clock>) -> (Queue, Arc<Shared>, QueueReceiver) {
        let shared = Arc::new(Shared::default());
        let (bell, rung) = channel(1);
        let queue = Queue { waiting: Arc::default(), bell, clock, shared: shared.clone() };
        let intake = QueueReceiver {
            waiting: queue.waiting.clone(),
            taken: VecDeque::new(),
            rung,
            shared: shared.clone(),
        };
        (queue, shared, intake)
    }

    /// Whether this node votes. Everything that it had to hold before it might vote is durable
    /// then.
    pub(super) fn votes(&self) -> bool {
        self.shared.votes.load(Ordering::SeqCst)
    }

    /// Puts work in the queue.
    ///
    /// # Errors
    /// The work, where too much waits already.
    pub fn push(&self, work: Work) -> Result<(), Box<Turned>> {
        self.push_within(work, QUEUE_OPERATIONS - RESERVED)
    }

    /// The same for work that must not be lost: it may also take the reserved places.
    ///
    /// # Errors
    /// The work, where too much waits already.
    pub(super) fn push_surely(&self, work: Work) -> Result<(), Box<Turned>> {
        self.push_within(work, QUEUE_OPERATIONS)
    }

    #[inline]
    fn push_within(&self, work: Work, places: usize) -> Result<(), Box<Turned>> {
        let bytes = work.bytes();
        let now = self.clock.as_ref().map(Clock::now).unwrap_or_default();
        let mut waiting = self.waiting.lock();
        if self.shared.queued.load(Ordering::Relaxed) >= places
            || self.shared.waiting.load(Ordering::Relaxed) + bytes > QUEUE_BYTES
            || self.bell.is_closed()
        {
            return Err(Box::new(Turned { work, reason: Reason::Overloaded }));
        }
        self.shared.waiting.fetch_add(bytes, Ordering::Relaxed);
        self.shared.queued.fetch_add(1, Ordering::Relaxed);
        let is_first = waiting.is_empty();
        waiting.push_back(Queued { now, bytes, work });
        drop(waiting);
        if is_first {
            // `Err`: the bell has rung already, or the writer has ended.
            let _ = self.bell.try_send(());
        }
        Ok(())
    }
}

/// The writer's end of the queue. It takes all that waits at once.
pub(super) struct QueueReceiver {
    waiting: Arc<Mutex<VecDeque<Queued>>>,
    /// Elder than all that waits.
    taken: VecDeque<Queued>,
    rung: Receiver<()>,
    shared: Arc<Shared>,
}

impl QueueReceiver {
    fn has_work(&mut self) -> bool {
        if self.taken.is_empty() {
            // An emptied ring of places begins at its first place again, which is in the processor's caches.
            self.taken.clear();
            std::mem::swap(&mut self.taken, &mut self.waiting.lock());
        }
        !self.taken.is_empty()
    }

    /// Waits for work. `false`: there is none, and every [`Queue`] is dropped.
    pub(super) async fn wait(&mut self) -> bool {
        while !self.has_work() {
            if self.rung.recv().await.is_none() {
                return self.has_work();
            }
        }
        true
    }

    /// The eldest work. It counts as waiting until [`QueueReceiver::release`].
    #[inline]
    pub(super) fn pop(&mut self) -> Option<Queued> {
        self.has_work();
        self.taken.pop_front()
    }

    /// Gives back the room of work that was popped.
    pub(super) fn release(&self, operations: usize, bytes: usize) {
        self.shared.queued.fetch_sub(operations, Ordering::Relaxed);
        self.shared.waiting.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Whoever waits for queued work learns that it will not be done.
impl Drop for QueueReceiver {
    fn drop(&mut self) {
        self.rung.close();
        self.waiting.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;

    #[test]
    fn work_of_another_thread_comes_in_order_and_none_is_left_at_the_end() {
        const COUNT: u32 = 100_000;
        let (queue, _, mut intake) = Queue::new(None);
        std::thread::spawn(move || {
            for number in 0..COUNT {
                while queue.push(Work::Repeat(NodeId(number))).is_err() {
                    std::thread::yield_now();
                }
            }
        });
        let mut next = 0;
        while block_on(intake.wait()) {
            let Queued { work, bytes, .. } = intake.pop().unwrap();
            assert!(matches!(work, Work::Repeat(NodeId(number)) if number == next));
            intake.release(1, bytes);
            next += 1;
        }
        assert_eq!(next, COUNT);
    }

    #[test]
    fn a_full_queue_takes_only_what_must_not_be_lost_and_an_ended_one_nothing() {
        let (queue, _, intake) = Queue::new(None);
        let taken = (0..).take_while(|_| queue.push(Work::Tick).is_ok()).count();
        assert_eq!(taken, QUEUE_OPERATIONS - RESERVED);
        let (done, told) = oneshot::channel();
        assert!(queue.push_surely(Work::Part { part: Part::Vote, done }).is_ok());
        drop(intake);
        assert!(block_on(told).is_err());
        assert!(queue.push_surely(Work::Tick).is_err());
    }
}
