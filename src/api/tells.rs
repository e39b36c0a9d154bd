//! Tells: messages whose sender does not wait. They queue by entity, and so keep their order.
//!
//! A tell is repeated throughout an outage, unless a flush gives up its queue. The entity takes no
//! tell until the flush has reported that, so the sequence loses only its end.

use super::{Failed, Ring, retries::IdempotentWrite};
use parking_lot::Mutex;
use simpledynamo_actors::common::log_limit::LogLimiter;
use simpledynamo_actors::common::memory::{MemoryMeters, NodeBudget};
use simpledynamo_data::entity::{self, FailureKind, InvocationKind, fencing::FencingToken};
use simpledynamo_protocol::{command::Command, record::Key};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};
use tokio::{
    sync::{Semaphore, oneshot},
    time,
};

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
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The pause between tries once the backoff has ended.
const OUTAGE_PAUSE: Duration = Duration::from_secs(2);
/// How long a tell is repeated after an unknown outcome: half the time for which its id is kept.
const IN_DOUBT_MAX: Duration = Duration::from_mins(30);
/// The most tokens of one singleton with unreported failures. A deposed instance may never flush.
const FAILED_TOKENS_MAX: usize = 16;

/// The queues that must be empty before any node or client of this process stops, because one
/// node's messages may need the others.
static AWAITED_AT_EXIT: Mutex<Vec<Weak<TellQueues>>> = Mutex::new(Vec::new());

/// The failures of tells since the last flush, returned by [`Ring::flush_report`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
#[non_exhaustive]
pub struct FlushReport {
    /// The error of [`Ring::flush`].
    pub failure: Option<Failed>,
    /// One entry for each entity whose tells were given up.
    pub undelivered: Vec<UndeliveredTells>,
    /// The number of other tells in doubt. No safe retry was left, so later tells have followed.
    pub skipped: usize,
}

/// The last `in_doubt + not_handled` tells that were accepted for an entity. All earlier ones were
/// handled, refused or [skipped](FlushReport::skipped).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UndeliveredTells {
    /// The entity, as `TYPE/NAME`.
    pub key: String,
    /// The number of tells that may have been handled, or may still be: all of them or none.
    pub in_doubt: usize,
    /// The number of tells after those. They had no effect and never will.
    pub not_handled: usize,
}

#[derive(Default)]
struct TellFailures {
    /// An unknown outcome, or else the first failure.
    reported: Option<Failed>,
    undelivered: BTreeMap<Key, UndeliveredTells>,
    skipped: usize,
}

impl TellFailures {
    fn add(&mut self, failed: Failed) {
        if self.reported.is_none() || failed == Failed::Unknown {
            self.reported = Some(failed);
        }
    }
}

/// The fencing token of a handle, if it has one.
type Fence = Option<FencingToken>;

/// A flush reports only the tells with its own fence.
#[derive(Default)]
struct FailuresByFence {
    unreported: BTreeMap<Fence, TellFailures>,
    /// For each token key, the highest token whose failures were evicted.
    evicted: BTreeMap<Key, u64>,
}

impl FailuresByFence {
    /// `bytes` is [`TellQueues::bytes`], which an eviction reduces.
    fn entry(&mut self, fence: &Fence, bytes: &AtomicUsize) -> &mut TellFailures {
        if let Some(token) = fence {
            let tokens = self.unreported.keys().flatten();
            let mut others = tokens.filter(|it| it.key == token.key && it.number != token.number);
            if let Some(oldest) = others.nth_back(FAILED_TOKENS_MAX - 1).cloned() {
                let highest = self.evicted.entry(oldest.key.clone()).or_default();
                *highest = oldest.number.max(*highest);
                self.take(&Some(oldest), bytes);
            }
        }
        self.unreported.entry(fence.clone()).or_default()
    }

    fn take(&mut self, fence: &Fence, bytes: &AtomicUsize) -> TellFailures {
        let mut failures = self.unreported.remove(fence).unwrap_or_default();
        bytes.fetch_sub(failures.undelivered.keys().map(entry_bytes).sum(), SeqCst);
        if fence.as_ref().is_some_and(|it| self.evicted.get(&it.key) >= Some(&it.number)) {
            failures.add(Failed::Unknown);
        }
        failures
    }

    fn has_given_up(&self, fence: &Fence, key: &Key) -> bool {
        self.unreported.get(fence).is_some_and(|it| it.undelivered.contains_key(key))
    }
}

enum TellOutcome {
    Handled,
    Refused(Failed),
    /// The outcome is unknown, and no retry can decide it.
    Skipped,
    GivenUp(Failed),
}

/// A command whose retries have ended without a reply or a refusal.
struct FailedCommand {
    failed: Failed,
    /// The number of tells in the command.
    sent: usize,
    /// The number of later tells in its batch.
    unsent: usize,
}

pub(super) struct Tell {
    pub(super) message: &'static str,
    pub(super) body: Vec<u8>,
    pub(super) once: Option<String>,
}

enum QueuedTell {
    /// A message, and the handle that sends it.
    Message(Tell, Ring),
    /// Is dropped when the earlier messages have ended, or gets the error of a long outage.
    Barrier(oneshot::Sender<Failed>),
    /// A barrier that gives up the queue in a long outage.
    Flush(oneshot::Sender<Failed>),
}

pub(super) struct TellQueues {
    /// A key has a queue, possibly an empty one, while a task sends its messages.
    queues: Mutex<BTreeMap<Key, VecDeque<QueuedTell>>>,
    /// The memory of the tells that have not ended, and of the entries for undelivered ones.
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The number of tells that have not ended.
    pending: AtomicUsize,
    /// The number of tells that were given up, skipped or refused for lack of space.
    lost: AtomicUsize,
    /// Whether new tells are refused, because the node stops. It changes under the lock of `queues`.
    is_closed: AtomicBool,
    handled: AtomicU64,
    /// Is locked after `queues`.
    failures: Mutex<FailuresByFence>,
    in_flight: Semaphore,
    log_limiter: LogLimiter,
}

impl Default for TellQueues {
    fn default() -> TellQueues {
        let (queues, bytes, handled, failures, log_limiter) = Default::default();
        TellQueues {
            queues,
            bytes,
            bytes_max: NodeBudget::default().tells(),
            pending: AtomicUsize::new(0),
            lost: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            handled,
            failures,
            in_flight: Semaphore::new(CONCURRENCY),
            log_limiter,
        }
    }
}

fn bytes_of(key: &Key, tell: &Tell) -> usize {
    entry_bytes(key) + tell.body.len()
}

fn entry_bytes(key: &Key) -> usize {
    key.len() + TELL_OVERHEAD_BYTES
}

impl TellQueues {
    /// The queues of a program with a node, whose memory budget they share.
    pub(super) fn within(memory: NodeBudget, meters: &MemoryMeters) -> Arc<TellQueues> {
        let tells = Arc::new(TellQueues { bytes_max: memory.tells(), ..TellQueues::default() });
        meters.add("tells", memory.tells(), &tells, |tells| tells.bytes.load(SeqCst) as u64);
        tells
    }

    pub(super) fn push(self: &Arc<Self>, ring: &Ring, key: Key, tell: Tell) -> Result<(), Failed> {
        if ring.link.requests.is_closed() {
            return Err(Failed::node_ended());
        }
        if self.bytes.load(SeqCst) > self.bytes_max {
            let mib = self.bytes_max >> 20;
            let text = format!("{mib} MiB of earlier messages are waiting: call `flush` first");
            return Err(Failed::local(FailureKind::Busy, text));
        }
        let mut queues = self.queues.lock();
        if self.is_closed.load(SeqCst) {
            return Err(Failed::local(FailureKind::Unavailable, "this node is stopping"));
        }
        if self.failures.lock().has_given_up(&ring.fence, &key) {
            return Err(behind_tell(&key, "was given up: call `flush` first"));
        }
        self.bytes.fetch_add(bytes_of(&key, &tell), SeqCst);
        self.pending.fetch_add(1, SeqCst);
        // A waiting message must not keep the node's thread from being told to stop.
        let queued = QueuedTell::Message(tell, Ring { _thread: None, ..ring.clone() });
        if let Some(queue) = queues.get_mut(&key) {
            queue.push_back(queued);
            return Ok(());
        }
        queues.insert(key.clone(), VecDeque::from([queued]));
        drop(queues);
        let sender =
            TellSender { tells: self.clone(), key, fence: ring.fence.clone(), is_done: false };
        ring.link.runtime.spawn(sender.run());
        Ok(())
    }

    /// Waits until the earlier tells to `key` have ended. Fails in a long outage.
    pub(super) async fn wait_for(&self, key: &Key) -> Result<(), Failed> {
        if self.bytes.load(SeqCst) == 0 {
            return Ok(());
        }
        let barrier = self.queues.lock().get_mut(key).map(add_barrier);
        let Some(barrier) = barrier else { return Ok(()) };
        barrier.await.map_or(Ok(()), Err)
    }

    pub(super) async fn flush(&self, fence: &Fence) -> FlushReport {
        let barriers: Vec<_> = self.queues.lock().values_mut().map(add_flush).collect();
        futures::future::join_all(barriers).await;
        let TellFailures { reported, undelivered, skipped } =
            self.failures.lock().take(fence, &self.bytes);
        FlushReport { failure: reported, undelivered: undelivered.into_values().collect(), skipped }
    }

    /// Forgets the tells that were lost so far.
    pub(super) fn begin_stop(&self) {
        self.lost.store(0, SeqCst);
    }

    /// The number of tells that are lost, or will be if the node ends now.
    pub(super) fn unhandled(&self) -> usize {
        self.pending.load(SeqCst) + self.lost.load(SeqCst)
    }

    /// Refuses all further tells.
    pub(super) fn close(&self) {
        let _queues = self.queues.lock();
        self.is_closed.store(true, SeqCst);
    }

    /// Waits for all tells. New ones are refused only after the earlier ones have ended, because
    /// remote actors still run.
    pub(super) async fn drain(&self) {
        let barriers: Vec<_> = self.queues.lock().values_mut().map(add_barrier).collect();
        futures::future::join_all(barriers).await;
        self.close();
        while self.pending.load(SeqCst) > 0 {
            time::sleep(DRAIN_POLL_INTERVAL).await;
        }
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

    fn fail(&self, fence: &Fence, key: &Key, message: &str, failed: Failed) {
        self.log_limiter.warn(|| format!("{key}: the tell of {message} failed: {failed}"));
        if failed.kind() == FailureKind::DiskFull {
            self.lost.fetch_add(1, SeqCst);
        }
        self.failures.lock().entry(fence, &self.bytes).add(failed);
    }

    fn skip(&self, fence: &Fence, key: &Key, count: usize) {
        self.log_limiter
            .warn(|| format!("{key}: {count} tells stay in doubt, and later ones follow"));
        let mut failures = self.failures.lock();
        let failures = failures.entry(fence, &self.bytes);
        failures.skipped += count;
        self.lost.fetch_add(count, SeqCst);
        failures.add(Failed::Unknown);
    }

    /// Fails the calls that wait for the tells to `key`. Returns whether a flush waits, too.
    fn report_outage(&self, key: &Key, failed: &Failed) -> bool {
        let cause = match failed {
            Failed::NotHandled(why) => why.as_str(),
            Failed::Unknown => "no answer in time",
        };
        let blocked = behind_tell(key, &format!("is still waiting: {cause}"));
        self.log_limiter.warn(|| format!("an earlier tell to {key} is still waiting: {cause}"));
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(key) else { return false };
        for queued in std::mem::take(queue) {
            match queued {
                QueuedTell::Barrier(waiter) => drop(waiter.send(blocked.clone())),
                QueuedTell::Flush(waiter) if waiter.is_closed() => {}
                other => queue.push_back(other),
            }
        }
        queue.iter().any(|queued| matches!(queued, QueuedTell::Flush(_)))
    }

    /// Drops the tells in the queue of `key`, and refuses further ones until the next flush.
    fn give_up(&self, fence: &Fence, key: &Key, command: FailedCommand) {
        let FailedCommand { failed, sent, unsent } = command;
        let in_doubt = if failed == Failed::Unknown { sent } else { 0 };
        let mut queues = self.queues.lock();
        // Its barriers are dropped last, so that their waiters find the failure.
        let queue = queues.get_mut(key).map(std::mem::take).unwrap_or_default();
        let mut dropped = BTreeMap::from([(fence, sent + unsent - in_doubt)]);
        for queued in &queue {
            if let QueuedTell::Message(tell, ring) = queued {
                *dropped.entry(&ring.fence).or_default() += 1;
                self.bytes.fetch_sub(bytes_of(key, tell), SeqCst);
                self.pending.fetch_sub(1, SeqCst);
            }
        }
        let not_handled: usize = dropped.values().sum();
        self.lost.fetch_add(in_doubt + not_handled, SeqCst);
        let blocked = behind_tell(key, "was given up");
        let mut failures = self.failures.lock();
        for (sender, not_handled) in dropped {
            let in_doubt = if sender == fence { in_doubt } else { 0 };
            let undelivered = UndeliveredTells { key: key.to_string(), in_doubt, not_handled };
            self.bytes.fetch_add(entry_bytes(key), SeqCst);
            let entry = failures.entry(sender, &self.bytes);
            entry.undelivered.insert(key.clone(), undelivered);
            entry.add(if sender == fence { failed.clone() } else { blocked.clone() });
        }
        drop(failures);
        drop(queues);
        self.log_limiter.warn(|| {
            format!("{key}: {in_doubt} tells are in doubt, and {not_handled} dropped: {failed}")
        });
    }
}

/// The failure of a message that must not overtake an earlier tell.
fn behind_tell(key: &Key, state: &str) -> Failed {
    Failed::local(FailureKind::Unavailable, format_args!("an earlier tell to {key} {state}"))
}

fn add_barrier(queue: &mut VecDeque<QueuedTell>) -> oneshot::Receiver<Failed> {
    let (waiter, barrier) = oneshot::channel();
    queue.push_back(QueuedTell::Barrier(waiter));
    barrier
}

fn add_flush(queue: &mut VecDeque<QueuedTell>) -> oneshot::Receiver<Failed> {
    let (waiter, barrier) = oneshot::channel();
    queue.push_back(QueuedTell::Flush(waiter));
    barrier
}

/// The task that sends one entity's queue.
struct TellSender {
    tells: Arc<TellQueues>,
    key: Key,
    /// The fence of the current batch.
    fence: Fence,
    is_done: bool,
}

impl TellSender {
    async fn run(mut self) {
        let tells = self.tells.clone();
        while let Some((ring, batch)) = self.next_batch() {
            self.fence.clone_from(&ring.fence);
            if let Err(command) = self.send(&ring, &batch).await {
                tells.give_up(&self.fence, &self.key, command);
            }
            tells.bytes.fetch_sub(batch.iter().map(|it| bytes_of(&self.key, it)).sum(), SeqCst);
            tells.pending.fetch_sub(batch.len(), SeqCst);
        }
    }

    /// Takes the next messages. If there is none, removes the queue.
    fn next_batch(&mut self) -> Option<(Ring, Vec<Tell>)> {
        let mut queues = self.tells.queues.lock();
        let queue = queues.get_mut(&self.key)?;
        let (first, ring) = loop {
            match queue.pop_front() {
                Some(QueuedTell::Message(tell, ring)) => break (tell, ring),
                Some(QueuedTell::Barrier(_) | QueuedTell::Flush(_)) => {}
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
            let has_same_sender = sender.owner() == ring.owner() && sender.fence == ring.fence;
            if is_full || !may_share || next.once.is_some() || !has_same_sender {
                break;
            }
            if let Some(QueuedTell::Message(next, _)) = queue.pop_front() {
                batch.push(next);
            }
        }
        Some((ring, batch))
    }

    async fn send(&self, ring: &Ring, batch: &[Tell]) -> Result<(), FailedCommand> {
        let TellSender { tells, key, fence, .. } = self;
        if batch.len() > 1 {
            let messages = batch.iter().map(|tell| [&key[..], tell.message.as_bytes(), &tell.body]);
            let command = entity::atomic(messages, None);
            match self.deliver(ring, command).await {
                TellOutcome::Handled => {
                    tells.succeed();
                    return Ok(());
                }
                // One refused message must not take the others with it.
                TellOutcome::Refused(_) => {}
                TellOutcome::Skipped => {
                    tells.skip(fence, key, batch.len());
                    return Ok(());
                }
                TellOutcome::GivenUp(failed) => {
                    return Err(FailedCommand { failed, sent: batch.len(), unsent: 0 });
                }
            }
        }
        for (index, Tell { message, body, once }) in batch.iter().enumerate() {
            let command = match once {
                Some(id) => entity::command_once(key, message, body, id.as_bytes()),
                None => entity::command(InvocationKind::Ask, key, message, body),
            };
            match self.deliver(ring, command).await {
                TellOutcome::Handled => tells.succeed(),
                TellOutcome::Refused(failed) => tells.fail(fence, key, message, failed),
                TellOutcome::Skipped => tells.skip(fence, key, 1),
                TellOutcome::GivenUp(failed) => {
                    return Err(FailedCommand { failed, sent: 1, unsent: batch.len() - index - 1 });
                }
            }
        }
        Ok(())
    }

    async fn deliver(&self, ring: &Ring, command: Command) -> TellOutcome {
        let mut write = IdempotentWrite::new(ring, &self.key, command);
        let mut backoff = None;
        let mut in_doubt_since: Option<time::Instant> = None;
        loop {
            // A permit covers one try, or unavailable entities would hold up all others.
            let permit = self.tells.in_flight.acquire().await;
            let now = time::Instant::now();
            if in_doubt_since.is_some_and(|since| now.duration_since(since) > IN_DOUBT_MAX) {
                return TellOutcome::Skipped;
            }
            let failed = match write.try_once().await {
                ControlFlow::Break(Ok(_)) => return TellOutcome::Handled,
                ControlFlow::Break(Err(Failed::Unknown)) => return TellOutcome::Skipped,
                ControlFlow::Break(Err(refusal)) => return TellOutcome::Refused(refusal),
                ControlFlow::Continue(failed) => failed,
            };
            drop(permit);
            if failed == Failed::Unknown {
                in_doubt_since = in_doubt_since.or(Some(now));
            }
            if ring.link.requests.is_closed() {
                return TellOutcome::GivenUp(failed);
            }
            if !ring.back_off(&mut backoff).await {
                if self.tells.report_outage(&self.key, &failed) {
                    return TellOutcome::GivenUp(failed);
                }
                time::sleep(OUTAGE_PAUSE).await;
            }
        }
    }
}

/// Releases the waiters of a queue whose task was dropped with its runtime.
impl Drop for TellSender {
    fn drop(&mut self) {
        if !self.is_done {
            let mut queues = self.tells.queues.lock();
            let queue = queues.remove(&self.key).unwrap_or_default();
            let mut failures = self.tells.failures.lock();
            failures.entry(&self.fence, &self.tells.bytes).add(Failed::Unknown);
            for queued in &queue {
                if let QueuedTell::Message(_, ring) = queued {
                    failures.entry(&ring.fence, &self.tells.bytes).add(Failed::Unknown);
                }
            }
            drop(failures);
            drop(queues);
            drop(queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn fence(number: usize) -> Fence {
        Some(FencingToken { key: Key::from("token"), number: number as u64 })
    }

    fn command_in_doubt() -> FailedCommand {
        FailedCommand { failed: Failed::Unknown, sent: 1, unsent: 0 }
    }

    #[test]
    fn each_fence_gets_its_part_of_a_queue_that_is_given_up() {
        // The runtime never runs, so the tells stay in their queue.
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (requests, _incoming) = tokio::sync::mpsc::unbounded_channel();
        let ring = Ring::new(requests, runtime.handle().clone(), None, 0);
        let tells = &ring.link.tells;
        let key = Key::from("a/b");
        let push = |number| {
            let tell = Tell { message: "Add", body: Vec::new(), once: None };
            tells.push(&Ring { fence: fence(number), ..ring.clone() }, key.clone(), tell).is_ok()
        };
        assert_eq!([1, 2, 2].map(push), [true; 3]);
        tells.give_up(&fence(1), &key, command_in_doubt());
        assert_eq!([1, 2, 3].map(push), [false, false, true]);

        drop(runtime);
        let flush = |number| tells.flush(&fence(number)).now_or_never().unwrap();
        for (number, in_doubt, not_handled) in [(1, 1, 1), (2, 0, 2)] {
            let expected = UndeliveredTells { key: key.to_string(), in_doubt, not_handled };
            assert_eq!(flush(number).undelivered, [expected]);
        }
        assert_eq!(flush(3).failure, Some(Failed::Unknown));
    }

    #[test]
    fn a_stop_counts_the_tells_that_the_cluster_has_not_taken() {
        let tells = TellQueues::default();
        let key = Key::from("a/b");
        tells.skip(&None, &key, 50);
        tells.begin_stop();
        for why in ["OOM the disks are full", "the handler has refused"] {
            tells.fail(&None, &key, "Add", Failed::NotHandled(why.to_owned()));
        }
        tells.skip(&None, &key, 2);
        tells.give_up(&None, &key, FailedCommand { unsent: 3, ..command_in_doubt() });
        assert_eq!(tells.unhandled(), 1 + 2 + 4);
    }

    #[test]
    fn the_failures_of_old_tokens_are_evicted_and_then_unknown() {
        let tells = TellQueues::default();
        let key = Key::from("a/b");
        for number in 1..100 {
            tells.give_up(&fence(number), &key, command_in_doubt());
        }
        assert_eq!(tells.failures.lock().unreported.len(), FAILED_TOKENS_MAX);
        assert_eq!(tells.bytes.load(SeqCst), FAILED_TOKENS_MAX * entry_bytes(&key));
        let flush = |number| tells.flush(&fence(number)).now_or_never().unwrap().failure;
        assert_eq!([1, 100].map(flush), [Some(Failed::Unknown), None]);
    }
}
