//! Outbox: delivers entities' outgoing messages, fires their timers, and offers their jobs to
//! workers.
//!
//! The entity's first replica does this work. Each later replica waits longer, so it acts only if
//! the earlier ones are down or do not know the type. Two nodes acting together duplicate nothing:
//! one transaction removes a message from the sender and applies it to the receiver, and the write
//! that handles a timer also removes it.

use crate::{
    common::{clock::Clock, log_limit::LogLimiter},
    replica::{timer_index::TimerIndex, watchers::WatchNotifier},
    transaction::{AtomicCommand, Transactions},
};
use simpledynamo_data::{
    common::args::Failure,
    entity::{self, EntityTypes, jobs},
    frame::Frame,
    operation::Context,
    value::database::Database,
};
use simpledynamo_protocol::{
    record::Key,
    ring::{NodeId, Ring},
    time::WallMillis,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// How much longer each replica of an entity waits than its predecessor in the preference list.
const STAGGER: Duration = Duration::from_millis(250);
/// The first backoff after a failure. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest sleep between checks, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Milliseconds after which an unclaimed job is logged.
const JOB_WARN_AFTER: WallMillis = 5_000;
/// The most entities that are processed at the same time.
const CONCURRENCY_MAX: usize = 64;

pub(crate) struct Outbox {
    pub(crate) me: NodeId,
    pub(crate) ring: Ring,
    pub(crate) clock: Clock,
    pub(crate) due: TimerIndex,
    pub(crate) transactions: Transactions,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) notifier: WatchNotifier,
}

/// The entities that are being processed or are backing off.
#[derive(Default)]
struct RetryState {
    busy: BTreeSet<Key>,
    /// Consecutive failures, and the time of the next try.
    failed: BTreeMap<Key, (u32, Instant)>,
}

impl Outbox {
    pub(crate) async fn run(self) {
        if self.entities == EntityTypes::NONE {
            return;
        }
        let outbox = Rc::new(self);
        let retries: Rc<RefCell<RetryState>> = Rc::default();
        let log_limiter = Rc::new(LogLimiter::default());
        loop {
            let (now, wall) = (Instant::now(), outbox.clock.now().wall);
            let mut next = now + SLEEP_MAX;
            let due = outbox.due.due(wall);
            {
                let mut retries = retries.borrow_mut();
                let keys: BTreeSet<&Key> = due.iter().map(|(key, ..)| key).collect();
                retries.failed.retain(|key, _| keys.contains(key));
            }
            for (key, at, changed) in due {
                let Some(rank) = outbox.rank(&key) else { continue };
                let begins = {
                    let retries = retries.borrow();
                    if retries.busy.contains(&key) || retries.busy.len() >= CONCURRENCY_MAX {
                        continue;
                    }
                    let turn = changed + STAGGER * rank;
                    retries.failed.get(&key).map_or(turn, |(_, next)| turn.max(*next))
                };
                if begins > now {
                    next = next.min(begins);
                    continue;
                }
                retries.borrow_mut().busy.insert(key.clone());
                let (outbox, retries, log_limiter) =
                    (outbox.clone(), retries.clone(), log_limiter.clone());
                tokio::task::spawn_local(async move {
                    let done = outbox.process(&key, at, &log_limiter).await;
                    retries.borrow_mut().ended(key, done);
                    outbox.due.wake();
                });
            }
            if let Some(at) = outbox.due.next(wall) {
                next = next.min(now + Duration::from_millis(at - wall));
            }
            let _ = timeout(next.saturating_duration_since(now), outbox.due.changed()).await;
        }
    }

    /// This node's position among the entity's replicas, if it is one.
    fn rank(&self, key: &Key) -> Option<u32> {
        let rank = self.ring.replicas_of(key).iter().position(|node| *node == self.me)?;
        u32::try_from(rank).ok()
    }

    /// Delivers all of an entity's outgoing messages, or fires its timers. Returns true on success.
    async fn process(&self, key: &Key, at: WallMillis, log_limiter: &LogLimiter) -> bool {
        if let Some((name, id)) = jobs::names(key) {
            self.offer(key, (name, id), at, log_limiter);
            return false;
        }
        loop {
            let has_messages = at == 0;
            let result = if has_messages { self.deliver(key).await } else { self.wake(key).await };
            match result {
                Ok(Frame::Int(1..)) if has_messages => {}
                Ok(Frame::Int(_)) => return true,
                // The receiver refused the message permanently, so it has left the outbox.
                Ok(refused) => {
                    log_limiter.warn(|| {
                        format!(
                            "entity {key}: an outgoing message was refused and dropped: {refused:?}"
                        )
                    });
                }
                Err(why) => {
                    log_limiter.info(|| {
                        format!("entity {key}: outgoing messages and timers are delayed: {why}")
                    });
                    return false;
                }
            }
        }
    }

    /// Announces a job to all nodes. It stays due until a worker claims it.
    fn offer(&self, key: &Key, (name, id): (&str, &str), at: WallMillis, log_limiter: &LogLimiter) {
        self.notifier.notify(key);
        if self.clock.now().wall.saturating_sub(at) > JOB_WARN_AFTER {
            log_limiter.warn(|| {
                format!("{id}: a job waits: no node has a worker for jobs named \"{name}\", or all workers are busy")
            });
        }
    }

    fn context(&self) -> Context {
        let wall = self.clock.now().wall;
        Context { entities: self.entities, ..Context::new(wall, self.value_bytes_max) }
    }

    async fn deliver(&self, key: &Key) -> Result<Frame, Failure> {
        let command = AtomicCommand {
            args: entity::deliver(key).to_vec(),
            database: Database::ZERO,
            keys: vec![key.clone()],
            context: self.context(),
            keep: false,
        };
        self.transactions.execute(command, |_| {}).await.map(|result| result.reply)
    }

    async fn wake(&self, key: &Key) -> Result<Frame, Failure> {
        let result = self.transactions.execute_on_key(
            key,
            entity::wake(key),
            (self.context(), false),
            |_| {},
        );
        result.await.map(|result| result.reply)
    }
}

impl RetryState {
    fn ended(&mut self, key: Key, done: bool) {
        self.busy.remove(&key);
        if done {
            self.failed.remove(&key);
            return;
        }
        let (count, next) = self.failed.entry(key).or_insert((0, Instant::now()));
        *next = Instant::now() + PAUSE_FIRST.saturating_mul(1 << (*count).min(10)).min(PAUSE_MAX);
        *count += 1;
    }
}
