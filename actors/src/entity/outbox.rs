//! Outbox: delivers entities' outgoing messages and the topics to which they subscribe, fires their
//! timers, and offers their jobs to workers.
//!
//! The entity's first replica does this work. Each later replica waits longer, so it acts only if
//! the earlier ones are down or do not know the type. Two nodes acting together duplicate nothing:
//! one transaction removes a message from the sender and applies it to the receiver, and the write
//! that handles a timer also removes it.

mod due_queue;
mod lags;
mod offers;
mod schedule;
mod subscriptions;
mod turns;

use crate::{
    common::{clock::Clock, current_ring::CurrentRing, log_limit::LogLimiter, metrics::Metrics},
    execution::Executor,
    flow::{Span, SpanLog, SpanOutcome},
    replica::{
        timer_index::{DueEntry, TimerIndex},
        watchers::WatchNotifier,
    },
    transaction::Transactions,
};
use bytes::Bytes;
use due_queue::DueWork;
use futures::future::join;
use offers::{JobOffer, JobOffers};
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::{
    common::args::Failure,
    entity::{self, DeadLetter, DeliveryOutcome, DeliveryReport, EntityTypes, FORCE, jobs},
    frame::Frame,
    operation::{Command, Context},
    value::database::Database,
};
use simpledynamo_protocol::{
    clients::interests::WorkersByName, execution::Body, outcome::CommandError,
};
use simpledynamo_protocol::{record::Key, ring::NodeId, time::WallMillis};
use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, sleep_until},
};
use turns::Turns;

/// The least time by which each replica of an entity follows its predecessor in the preference list.
const STAGGER: Duration = Duration::from_millis(250);
/// The most that a wait for admission adds to that, because the predecessor may be dead.
const STAGGER_WAIT_MAX: Duration = Duration::from_secs(2);
/// The first backoff after a failure. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest sleep between checks, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// After this many changes of due entities, the other tasks of the node get their turn.
const YIELD_AFTER: usize = 256;
/// After this many batches, an entity's timers and the other entities get their turn.
const BATCHES_PER_TURN: usize = 32;
/// The messages in the first batch of a turn, and in the largest. A batch reads all its receivers
/// before it knows their size and speed, so it is at most [`BATCH_GROWTH`] times the previous one.
const BATCH_FIRST: usize = 32;
const BATCH_MAX: usize = 512;
const BATCH_GROWTH: usize = 4;
/// Milliseconds after which timers that keep firing must let a due message pass.
const STARVED_AFTER: WallMillis = 1_000;
/// How long a message waits for a node that knows its type, before it becomes a dead letter.
const UNKNOWN_MESSAGE_WAIT: Duration = Duration::from_secs(60);

pub(crate) struct Outbox {
    pub(crate) me: NodeId,
    pub(crate) ring: CurrentRing,
    pub(crate) clock: Clock,
    pub(crate) due: TimerIndex,
    pub(crate) transactions: Transactions,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) notifier: WatchNotifier,
    pub(crate) workers: watch::Receiver<WorkersByName>,
    pub(crate) spans: SpanLog,
    pub(crate) metrics: Arc<Metrics>,
}

/// The circumstances of an entity's turn.
#[derive(Clone, Copy)]
struct Turn {
    /// The entity's due time.
    at: WallMillis,
    /// Whether a message that this node does not know becomes a dead letter.
    is_forced: bool,
    /// Whether another replica, or this node before its start, has left the work undone.
    is_takeover: bool,
}

/// The result of a command on an entity, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DeliveryProgress {
    /// A message or timer was tried, and the outcome is stored.
    Made,
    NothingDue,
    Delayed,
    UnknownMessage,
}

impl Outbox {
    pub(crate) async fn run(self) {
        let outbox = Rc::new(self);
        join(outbox.clone().serve_due_entities(), outbox.serve_subscriptions()).await;
    }

    async fn serve_due_entities(self: Rc<Self>) {
        if self.entities == EntityTypes::NONE {
            return;
        }
        let started = (Instant::now(), self.clock.now().wall);
        let turns: Rc<RefCell<Turns>> = Rc::default();
        let mut offers = JobOffers::default();
        let mut workers = self.workers.clone();
        let mut ring = self.ring.get();
        let log_limiter = Rc::new(LogLimiter::default());
        loop {
            let (now, wall) = (Instant::now(), self.clock.now().wall);
            let mut changes = Vec::new();
            if self.ring.refresh(&mut ring) {
                changes = self.reranked(turns.borrow().queue.iter().chain(offers.iter()));
            }
            for (key, entry) in self.due.take_changes(wall) {
                let work = entry.map(|DueEntry { at, changed }| {
                    let age = Duration::from_millis(wall.saturating_sub(at));
                    let due = now.checked_sub(age).filter(|_| at > 0);
                    DueWork {
                        at,
                        waits_since: due.map_or(changed, |due| due.max(changed)),
                        rank: self.rank(&key),
                        is_recovered: changed <= started.0 && at <= started.1,
                    }
                });
                changes.push((key, work));
            }
            let is_large_batch = changes.len() > YIELD_AFTER;
            for (key, work) in changes {
                if jobs::names(&key).is_some() {
                    offers.update(now, &key, work);
                } else {
                    turns.borrow_mut().update(&key, work);
                }
            }
            self.due.take_declined().iter().for_each(|job| offers.decline(now, wall, job));
            let stagger = self.stagger();
            for offer in offers.poll(now, stagger, &workers.borrow()) {
                self.offer(&offer, &log_limiter);
            }
            while let Some((key, turn)) = turns.borrow_mut().begin(now, stagger) {
                let (outbox, turns, log_limiter) =
                    (self.clone(), turns.clone(), log_limiter.clone());
                tokio::task::spawn_local(async move {
                    let progress = outbox.process(&key, turn, &log_limiter).await;
                    turns.borrow_mut().end(Instant::now(), outbox.clock.now().wall, &key, progress);
                    outbox.due.wake();
                });
            }
            let timer = self.due.next().map(|at| Duration::from_millis(at.saturating_sub(wall)));
            let delays = turns.borrow().queue.next_due().into_iter().chain(offers.next_due());
            let next = delays.fold(now + timer.unwrap_or(SLEEP_MAX).min(SLEEP_MAX), Instant::min);
            if is_large_batch {
                yield_now().await;
            }
            tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                Ok(()) = workers.changed() => offers.wake_all(Instant::now()),
                () = self.due.changed() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// Returns the work for which this node has another rank in the current ring.
    fn reranked<'a>(
        &self,
        all: impl Iterator<Item = (&'a Key, DueWork)>,
    ) -> Vec<(Key, Option<DueWork>)> {
        let changed = |(key, work): (&Key, DueWork)| {
            let rank = self.rank(key);
            (rank != work.rank).then(|| (key.clone(), Some(DueWork { rank, ..work })))
        };
        all.filter_map(changed).collect()
    }

    /// How much longer each replica waits than its predecessor, which is probably as busy as this node.
    fn stagger(&self) -> Duration {
        let admission = self.transactions.admission();
        admission.round_trip().patience(STAGGER)
            + admission.status().longest_wait.min(STAGGER_WAIT_MAX)
    }

    /// This node's position among the entity's replicas, if it is one.
    fn rank(&self, key: &Key) -> Option<u32> {
        let rank = self.ring.get().replicas_of_key(key).iter().position(|node| *node == self.me)?;
        u32::try_from(rank).ok()
    }

    /// Delivers some of an entity's outgoing messages, and fires its timers.
    async fn process(
        &self,
        key: &Key,
        turn @ Turn { at, .. }: Turn,
        log_limiter: &LogLimiter,
    ) -> DeliveryProgress {
        use DeliveryProgress::{Made, NothingDue};
        let wake = async || self.run_step(key, self.wake(key, turn), log_limiter).await.0;
        // A due time of 0 is that of a message. Any other may be the end of a message's backoff.
        let mut timers = if at == 0 { None } else { Some(wake().await) };
        // If the due time was a message's, it is still due, and grows old.
        if timers == Some(Made) && self.clock.now().wall.saturating_sub(at) < STARVED_AFTER {
            return Made;
        }
        let (mut delivered, mut last, mut limit) = (0, Made, BATCH_FIRST);
        for _ in 0..BATCHES_PER_TURN {
            let (progress, count) =
                self.run_step(key, self.deliver(key, turn, limit), log_limiter).await;
            (last, delivered) = (progress, delivered + count);
            limit = match progress {
                Made => (count * BATCH_GROWTH).min(BATCH_MAX),
                // An unavailable receiver must not delay the messages before its own.
                DeliveryProgress::Delayed if limit > 1 => 1,
                _ => break,
            };
        }
        if timers.is_none() && last != NothingDue {
            timers = Some(wake().await);
        }
        if delivered > 0 || timers == Some(Made) { Made } else { last.max(timers.unwrap_or(last)) }
    }

    /// Awaits a command on an entity, and records the outcomes that it reports. Also returns their
    /// number.
    async fn run_step(
        &self,
        key: &Key,
        command: impl Future<Output = Result<Frame, Failure>>,
        log_limiter: &LogLimiter,
    ) -> (DeliveryProgress, usize) {
        let began = self.clock.wall_micros();
        let reports = match command.await {
            Ok(Frame::Int(0)) => return (DeliveryProgress::NothingDue, 0),
            Ok(Frame::Error(why)) | Err(why) => {
                log_limiter.info(|| {
                    let why = why.escape_debug();
                    format!("entity {key}: outgoing messages and timers are delayed: {why}")
                });
                let is_unknown = ErrorCode::Refused.matches(&why);
                return if is_unknown {
                    (DeliveryProgress::UnknownMessage, 0)
                } else {
                    (DeliveryProgress::Delayed, 0)
                };
            }
            Ok(reply) => reply.into_parts(),
        };
        if reports.as_ref().is_some_and(Vec::is_empty) {
            return (DeliveryProgress::NothingDue, 0);
        }
        let count = reports.as_ref().map_or(1, Vec::len);
        for report in reports.into_iter().flatten().filter_map(DeliveryReport::read) {
            self.record(report, began, log_limiter);
        }
        (DeliveryProgress::Made, count)
    }

    fn record(&self, report: DeliveryReport, began: u64, log_limiter: &LogLimiter) {
        if report.awaits_upgrade() {
            let DeadLetter { from, reason, .. } = &report.letter;
            let from = Key::from(&from[..]);
            log_limiter
                .info(|| format!("entity {from}: a message waits: {}", reason.escape_debug()));
        }
        let id = report.letter.id();
        let DeadLetter { kind, from, to, message, reason, span, parent, .. } = report.letter;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if Database::of(&to).1 == entity::LOG.as_bytes() {
            let line = format!("entity {}: {reason}", text(&from));
            return log::info!("{}", line.replace(char::is_control, " "));
        }
        let (from, to, message) = (text(&from), text(&to), text(&message));
        let outcome = match report.outcome {
            DeliveryOutcome::Handled => SpanOutcome::Handled,
            DeliveryOutcome::Refused => SpanOutcome::Refused,
            DeliveryOutcome::Failed => SpanOutcome::Failed,
            DeliveryOutcome::Dead => {
                log_limiter.warn(|| {
                    let (from, kind, reason) =
                        (from.escape_debug(), kind.name(), reason.escape_debug());
                    format!(
                        "entity {from}: its {kind} {message} is now the dead letter {id}: {reason}"
                    )
                });
                SpanOutcome::DeadLetter
            }
        };
        let took = self.clock.wall_micros().saturating_sub(began);
        let (id, node, request) = (span, self.me, None);
        self.spans.record(Span {
            id,
            parent,
            kind,
            from,
            to,
            message,
            outcome,
            reason,
            node,
            began,
            took,
            request,
        });
    }

    fn offer(&self, JobOffer { key, worker, is_overdue }: &JobOffer, log_limiter: &LogLimiter) {
        self.notifier.offer_job(key, self.me, *worker);
        if let Some((name, id)) = jobs::names(key).filter(|_| *is_overdue) {
            log_limiter.warn(|| {
                let cause =
                    if worker.is_some() { "all workers are busy" } else { "no node has a worker" };
                format!("{}: a job waits: {cause} for jobs named {name:?}", id.escape_debug())
            });
        }
    }

    fn context(&self, turn: Turn) -> Context {
        let entities = if turn.is_takeover { self.entities.in_doubt() } else { self.entities };
        Context { entities, ..Context::new(self.clock.now().wall, self.value_bytes_max) }
    }

    async fn deliver(&self, key: &Key, turn: Turn, limit: usize) -> Result<Frame, Failure> {
        let args =
            entity::deliver(Database::of(key).1).into_iter().chain([limit.to_string().into()]);
        self.transact(key, args.collect(), turn).await
    }

    async fn wake(&self, key: &Key, turn: Turn) -> Result<Frame, Failure> {
        let (command, context) =
            (entity::wake(&Key::from(Database::of(key).1)), self.context(turn));
        // The key's coordinator would not know the circumstances of the turn.
        if let Command::Call(call) = &command
            && (turn.is_forced || context.entities.waiter() == entity::Waiter::ThreadInDoubt)
        {
            return self.transact(key, call.args().unwrap_or_default(), turn).await;
        }
        let executor = Executor::new(&self.transactions, context);
        executor.execute_on_key(key, command).await.map_err(CommandError::into_text)
    }

    async fn transact(
        &self,
        key: &Key,
        mut args: Vec<Bytes>,
        turn: Turn,
    ) -> Result<Frame, Failure> {
        args.extend(turn.is_forced.then_some(FORCE));
        let body = Body::Call {
            args: args.into(),
            database: Database::of(key).0,
            keys: [key.clone()].into(),
        };
        let executor = Executor::new(&self.transactions, self.context(turn));
        executor.execute(body.into()).await.map_err(CommandError::into_text)
    }
}

/// The backoff after a turn without progress, which follows `turns` others.
fn pause_after(turns: u32) -> Duration {
    PAUSE_FIRST.saturating_mul(1 << turns.min(10)).min(PAUSE_MAX)
}
