//! Tells: messages whose sender does not wait. They queue by entity, and so keep their order.

use super::{Failed, Ring};
use parking_lot::Mutex;
use simpledynamo_actors::common::log_limit::LogLimiter;
use simpledynamo_data::entity::{self, InvocationKind};
use simpledynamo_protocol::record::Key;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};
use tokio::sync::{Semaphore, oneshot};

/// The limit on the memory of waiting tells.
const QUEUED_BYTES_MAX: usize = 256 << 20;
/// The approximate memory of a tell, apart from its key and body.
const TELL_OVERHEAD_BYTES: usize = 256;
/// The limits of one command with consecutive tells to an entity: their number, and their bytes.
const BATCH_MAX: (usize, usize) = (64, 64 * 1024);
/// Tells share a command only behind a backlog of this many, because a trace shows the refusal of
/// a shared command at each of its messages.
const BACKLOG_MIN: usize = 16;
/// The most commands in flight. More would only overload the node, which then refuses them.
const CONCURRENCY: usize = 256;
/// A program that ends gives up its tells once none has been handled for this long.
const EXIT_PATIENCE: Duration = Duration::from_secs(12);

/// The queues that must be empty before any node or client of this process stops, because one
/// node's messages may need the others.
static AWAITED_AT_EXIT: Mutex<Vec<Weak<TellQueues>>> = Mutex::new(Vec::new());

pub(super) struct Tell {
    pub(super) message: &'static str,
    pub(super) body: Vec<u8>,
    pub(super) once: Option<String>,
}

enum QueuedTell {
    /// A message, and the handle that sends it.
    Message(Tell, Ring),
    /// Is dropped when the earlier messages have ended.
    Barrier { _waiter: oneshot::Sender<()> },
}

pub(super) struct TellQueues {
    /// A key has a queue, possibly an empty one, while a task sends its messages.
    queues: Mutex<BTreeMap<Key, VecDeque<QueuedTell>>>,
    /// The memory of the tells that have not ended.
    bytes: AtomicUsize,
    handled: AtomicU64,
    failure: Mutex<Option<Failed>>,
    in_flight: Semaphore,
    log_limiter: LogLimiter,
}

impl Default for TellQueues {
    fn default() -> TellQueues {
        let (queues, bytes, handled, failure, log_limiter) = Default::default();
        TellQueues {
            queues,
            bytes,
            handled,
            failure,
            in_flight: Semaphore::new(CONCURRENCY),
            log_limiter,
        }
    }
}

fn bytes_of(key: &Key, tell: &Tell) -> usize {
    key.len() + tell.body.len() + TELL_OVERHEAD_BYTES
}

impl TellQueues {
    pub(super) fn push(self: &Arc<Self>, ring: &Ring, key: Key, tell: Tell) -> Result<(), Failed> {
        if ring.link.requests.is_closed() {
            return Err(Failed::node_ended());
        }
        if self.bytes.load(SeqCst) > QUEUED_BYTES_MAX {
            let mib = QUEUED_BYTES_MAX >> 20;
            let text = format!("{mib} MiB of earlier messages are waiting: call `flush` first");
            return Err(Failed::NotHandled(text));
        }
        self.bytes.fetch_add(bytes_of(&key, &tell), SeqCst);
        // A waiting message must not keep the node's thread from being told to stop.
        let queued = QueuedTell::Message(tell, Ring { _thread: None, ..ring.clone() });
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get_mut(&key) {
            queue.push_back(queued);
            return Ok(());
        }
        queues.insert(key.clone(), VecDeque::from([queued]));
        drop(queues);
        let sender = TellSender { tells: self.clone(), key, is_done: false };
        ring.link.runtime.spawn(sender.run());
        Ok(())
    }

    /// Waits until the earlier tells to `key` have ended.
    pub(super) async fn wait_for(&self, key: &Key) {
        if self.bytes.load(SeqCst) == 0 {
            return;
        }
        let barrier = self.queues.lock().get_mut(key).map(add_barrier);
        if let Some(barrier) = barrier {
            let _ = barrier.await;
        }
    }

    pub(super) async fn flush(&self) -> Result<(), Failed> {
        let barriers: Vec<_> = self.queues.lock().values_mut().map(add_barrier).collect();
        futures::future::join_all(barriers).await;
        self.failure.lock().take().map_or(Ok(()), Err)
    }

    pub(super) fn await_at_exit(self: &Arc<Self>) {
        let mut awaited = AWAITED_AT_EXIT.lock();
        awaited.retain(|other| other.strong_count() > 0);
        awaited.push(Arc::downgrade(self));
    }

    /// Blocks until the tells that the process has sent so far have ended, or make no progress.
    pub(super) fn wait_at_exit() {
        let awaited: Vec<_> = AWAITED_AT_EXIT.lock().iter().filter_map(Weak::upgrade).collect();
        for tells in awaited {
            let mut barriers: Vec<_> = tells.queues.lock().values_mut().map(add_barrier).collect();
            let mut progress = (tells.handled.load(SeqCst), Instant::now());
            while let Some(barrier) = barriers.last_mut() {
                let handled = tells.handled.load(SeqCst);
                if barrier.try_recv() != Err(oneshot::error::TryRecvError::Empty) {
                    barriers.pop();
                } else if handled > progress.0 {
                    progress = (handled, Instant::now());
                } else if progress.1.elapsed() > EXIT_PATIENCE {
                    log::warn!(
                        "messages sent with `tell` may be lost: the cluster does not take them"
                    );
                    AWAITED_AT_EXIT.lock().retain(|it| it.as_ptr() != Arc::as_ptr(&tells));
                    break;
                } else {
                    thread::sleep(Duration::from_millis(2));
                }
            }
        }
    }

    fn succeed(&self) {
        self.handled.fetch_add(1, SeqCst);
    }

    fn fail(&self, key: &Key, message: &str, failed: Failed) {
        self.log_limiter.warn(|| format!("{key}: the tell of {message} failed: {failed}"));
        self.failure.lock().get_or_insert(failed);
    }
}

fn add_barrier(queue: &mut VecDeque<QueuedTell>) -> oneshot::Receiver<()> {
    let (waiter, barrier) = oneshot::channel();
    queue.push_back(QueuedTell::Barrier { _waiter: waiter });
    barrier
}

/// The task that sends one entity's queue.
struct TellSender {
    tells: Arc<TellQueues>,
    key: Key,
    is_done: bool,
}

impl TellSender {
    async fn run(mut self) {
        let tells = self.tells.clone();
        loop {
            let Ok(_permit) = tells.in_flight.acquire().await else { return };
            let Some((ring, batch)) = self.next_batch() else { return };
            self.send(&ring, &batch).await;
            tells.bytes.fetch_sub(batch.iter().map(|it| bytes_of(&self.key, it)).sum(), SeqCst);
        }
    }

    /// Takes the next messages. If there is none, removes the queue.
    fn next_batch(&mut self) -> Option<(Ring, Vec<Tell>)> {
        let mut queues = self.tells.queues.lock();
        let queue = queues.get_mut(&self.key)?;
        let (first, ring) = loop {
            match queue.pop_front() {
                Some(QueuedTell::Message(tell, ring)) => break (tell, ring),
                Some(QueuedTell::Barrier { .. }) => {}
                None => {
                    queues.remove(&self.key);
                    self.is_done = true;
                    return None;
                }
            }
        };
        let may_share = first.once.is_none() && queue.len() >= BACKLOG_MIN;
        let mut bytes = bytes_of(&self.key, &first);
        let mut batch = vec![first];
        while let Some(QueuedTell::Message(next, sender)) = queue.front() {
            bytes += bytes_of(&self.key, next);
            let is_full = batch.len() == BATCH_MAX.0 || bytes > BATCH_MAX.1;
            if is_full || !may_share || next.once.is_some() || sender.job != ring.job {
                break;
            }
            if let Some(QueuedTell::Message(next, _)) = queue.pop_front() {
                batch.push(next);
            }
        }
        Some((ring, batch))
    }

    async fn send(&self, ring: &Ring, batch: &[Tell]) {
        let TellSender { tells, key, .. } = self;
        if let [first, _, ..] = batch {
            let messages = batch.iter().map(|tell| [&key[..], tell.message.as_bytes(), &tell.body]);
            match ring.send(key.clone(), entity::atomic(messages, None)).await {
                Ok(_) => return tells.succeed(),
                Err(Failed::Unknown) => return tells.fail(key, first.message, Failed::Unknown),
                // One refused message must not take the others with it.
                Err(Failed::NotHandled(_)) => {}
            }
        }
        for Tell { message, body, once } in batch {
            let command = match once {
                Some(id) => entity::command_once(key, message, body, id.as_bytes()),
                None => entity::command(InvocationKind::Ask, key, message, body),
            };
            match ring.send(key.clone(), command).await {
                Ok(_) => tells.succeed(),
                Err(failed) => tells.fail(key, message, failed),
            }
        }
    }
}

/// Releases the waiters of a queue whose task was dropped with its runtime.
impl Drop for TellSender {
    fn drop(&mut self) {
        if !self.is_done {
            self.tells.failure.lock().get_or_insert(Failed::Unknown);
            let queue = self.tells.queues.lock().remove(&self.key);
            drop(queue);
        }
    }
}
