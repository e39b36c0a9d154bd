//! Outbox: delivers entities' outgoing messages and the topics to which they subscribe, fires their
//! timers, and offers their jobs to workers.
//!
//! The entity's first replica does this work. Each later replica waits longer, so it acts only if
//! the earlier ones are down or do not know the type. Two nodes acting together duplicate nothing:
//! one transaction removes a message from the sender and applies it to the receiver, and the write
//! that handles a timer also removes it.

mod schedule;
mod subscriptions;

use crate::{
    common::{clock::Clock, current_ring::CurrentRing, log_limit::LogLimiter},
    execution::Executor,
    flow::{Span, SpanLog, SpanOutcome},
    replica::{timer_index::TimerIndex, watchers::WatchNotifier},
    transaction::Transactions,
};
use bytes::Bytes;
use futures::future::join;
use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_data::{
    common::args::Failure,
    entity::{self, DeadLetter, DeliveryOutcome, DeliveryReport, EntityTypes, FORCE, jobs},
    frame::Frame,
    operation::{Command, Context},
    value::database::Database,
};
use simpledynamo_protocol::{execution::Body, outcome::CommandError};
use simpledynamo_protocol::{record::Key, ring::NodeId, time::WallMillis};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// The least time by which each replica of an entity follows its predecessor in the preference list.
const STAGGER: Duration = Duration::from_millis(250);
/// The most that a wait for admission adds to that, because the predecessor may be dead.
const STAGGER_WAIT_MAX: Duration = Duration::from_secs(2);
/// The first backoff after a failure. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest sleep between checks, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Milliseconds after which an unclaimed job is offered to all nodes, and logged.
const JOB_OVERDUE_AFTER: WallMillis = 5_000;
/// The most entities that are processed at the same time.
const CONCURRENCY_MAX: usize = 64;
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
    pub(crate) spans: SpanLog,
}

/// The entities that are being processed or are backing off.
#[derive(Default)]
struct RetryState {
    busy: BTreeSet<Key>,
    failed: BTreeMap<Key, OutboxBackoff>,
}

/// An entity's consecutive turns without progress.
struct OutboxBackoff {
    turns: u32,
    next_try: Instant,
    /// Whether the last turn has met a message that this node does not know.
    has_unknown: bool,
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
        let outbox = self;
        let retries: Rc<RefCell<RetryState>> = Rc::default();
        let log_limiter = Rc::new(LogLimiter::default());
        loop {
            let (now, wall) = (Instant::now(), outbox.clock.now().wall);
            let mut next = now + SLEEP_MAX;
            let due = outbox.due.due(wall);
            let stagger = outbox.stagger();
            {
                let mut retries = retries.borrow_mut();
                let keys: BTreeSet<&Key> = due.iter().map(|(key, ..)| key).collect();
                retries.failed.retain(|key, _| keys.contains(key));
            }
            for (key, at, changed) in due {
                let Some(rank) = outbox.rank(&key) else { continue };
                let overdue = now.checked_sub(Duration::from_millis(wall - at)).filter(|_| at > 0);
                let waits_since = overdue.map_or(changed, |due| due.max(changed));
                let begins = {
                    let retries = retries.borrow();
                    if retries.busy.contains(&key) || retries.busy.len() >= CONCURRENCY_MAX {
                        continue;
                    }
                    let turn = waits_since + stagger * rank;
                    retries.failed.get(&key).map_or(turn, |failed| turn.max(failed.next_try))
                };
                if begins > now {
                    next = next.min(begins);
                    continue;
                }
                let has_unknown = retries.borrow_mut().begin(&key);
                let is_forced = has_unknown && now >= waits_since + UNKNOWN_MESSAGE_WAIT;
                let is_takeover = rank > 0 || (changed <= started.0 && at <= started.1);
                let turn = Turn { at, is_forced, is_takeover };
                let (outbox, retries, log_limiter) =
                    (outbox.clone(), retries.clone(), log_limiter.clone());
                tokio::task::spawn_local(async move {
                    let progress = outbox.process(&key, turn, &log_limiter).await;
                    retries.borrow_mut().ended(key, progress);
                    outbox.due.wake();
                });
            }
            if let Some(at) = outbox.due.next(wall) {
                next = next.min(now + Duration::from_millis(at - wall).min(SLEEP_MAX));
            }
            let _ = timeout(next.saturating_duration_since(now), outbox.due.changed()).await;
        }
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
        if let Some((name, id)) = jobs::names(key) {
            self.offer(key, (name, id), at, log_limiter);
            return DeliveryProgress::Delayed;
        }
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

    /// Offers a job to workers, and an overdue job to all nodes. It stays due until it is claimed.
    fn offer(&self, key: &Key, (name, id): (&str, &str), at: WallMillis, log_limiter: &LogLimiter) {
        if self.clock.now().wall.saturating_sub(at) <= JOB_OVERDUE_AFTER {
            return self.notifier.offer_job(key);
        }
        self.notifier.broadcast(key);
        log_limiter.warn(|| {
            format!("{id}: a job waits: no node has a worker for jobs named \"{name}\", or all workers are busy")
        });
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

impl RetryState {
    /// Marks an entity as busy. Returns whether its last turn has met an unknown message.
    fn begin(&mut self, key: &Key) -> bool {
        self.busy.insert(key.clone());
        self.failed.get(key).is_some_and(|failed| failed.has_unknown)
    }

    fn ended(&mut self, key: Key, progress: DeliveryProgress) {
        self.busy.remove(&key);
        if progress == DeliveryProgress::Made {
            self.failed.remove(&key);
            return;
        }
        let now = Instant::now();
        let first = OutboxBackoff { turns: 0, next_try: now, has_unknown: false };
        let failed = self.failed.entry(key).or_insert(first);
        failed.next_try = now + pause_after(failed.turns);
        failed.turns += 1;
        failed.has_unknown = progress == DeliveryProgress::UnknownMessage;
    }
}
