//! What entities do by themselves: their letters are delivered, their timers handled, and their jobs offered to those who do
//! them.
//!
//! The first of an entity's nodes sees to it. Each further one waits longer before it does, so it acts only where those
//! before it are dead or do not know the type. If two act at once, nothing happens twice: a letter is taken from its sender
//! and handled by its receiver in one transaction, and a timer is removed by the write that handles it.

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

/// How much longer than the node before it each of an entity's nodes waits.
const STAGGER: Duration = Duration::from_millis(250);
/// The shortest pause after a failed try. It doubles with each, up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(50);
/// The longest pause after a failed try.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest sleep: a wall clock may be set.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// After so long the log says that nobody does a job, milliseconds.
const JOB_WAITS: WallMillis = 5_000;
/// Entities that are seen to at the same time.
const AT_ONCE: usize = 64;

/// What sees to the letters and timers of one node's entities.
pub(crate) struct Outbox {
    pub(crate) me: NodeId,
    pub(crate) ring: Ring,
    pub(crate) clock: Clock,
    pub(crate) due: TimerIndex,
    pub(crate) transactions: Transactions,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) teller: WatchNotifier,
}

/// Entities that could not be seen to, or are just now.
#[derive(Default)]
struct Tries {
    busy: BTreeSet<Key>,
    /// Failed tries in a row, and when the next one may begin.
    failed: BTreeMap<Key, (u32, Instant)>,
}

impl Outbox {
    /// Sees to them for as long as the node lives.
    pub(crate) async fn run(self) {
        if self.entities == EntityTypes::NONE {
            return;
        }
        let letters = Rc::new(self);
        let tries: Rc<RefCell<Tries>> = Rc::default();
        let lines = Rc::new(LogLimiter::default());
        loop {
            let (now, wall) = (Instant::now(), letters.clock.now().wall);
            let mut next = now + SLEEP_MAX;
            let due = letters.due.due(wall);
            {
                let mut tries = tries.borrow_mut();
                let keys: BTreeSet<&Key> = due.iter().map(|(key, ..)| key).collect();
                tries.failed.retain(|key, _| keys.contains(key));
            }
            for (key, at, changed) in due {
                let Some(place) = letters.place(&key) else { continue };
                let begins = {
                    let tries = tries.borrow();
                    if tries.busy.contains(&key) || tries.busy.len() >= AT_ONCE {
                        continue;
                    }
                    let turn = changed + STAGGER * place;
                    tries.failed.get(&key).map_or(turn, |(_, next)| turn.max(*next))
                };
                if begins > now {
                    next = next.min(begins);
                    continue;
                }
                tries.borrow_mut().busy.insert(key.clone());
                let (letters, tries, lines) = (letters.clone(), tries.clone(), lines.clone());
                tokio::task::spawn_local(async move {
                    let done = letters.see_to(&key, at, &lines).await;
                    tries.borrow_mut().ended(key, done);
                    letters.due.wake();
                });
            }
            if let Some(at) = letters.due.next(wall) {
                next = next.min(now + Duration::from_millis(at - wall));
            }
            // Err: the time has come.
            let _ = timeout(next.saturating_duration_since(now), letters.due.changed()).await;
        }
    }

    /// Which of the entity's nodes this one is; none where it only stores a copy for others.
    fn place(&self, key: &Key) -> Option<u32> {
        let place = self.ring.replicas_of(key).iter().position(|node| *node == self.me)?;
        u32::try_from(place).ok()
    }

    /// Delivers all letters of an entity, or has its timers handled. Whether that succeeded.
    async fn see_to(&self, key: &Key, at: WallMillis, lines: &LogLimiter) -> bool {
        if let Some((name, id)) = jobs::names(key) {
            self.offer(key, (name, id), at, lines);
            return false;
        }
        loop {
            let has_letters = at == 0;
            let told = if has_letters { self.deliver(key).await } else { self.wake(key).await };
            match told {
                Ok(Frame::Int(1..)) if has_letters => {}
                Ok(Frame::Int(_)) => return true,
                // It was refused for good, so its sender is rid of it.
                Ok(refused) => {
                    lines.warn(|| {
                        format!("entity {key}: a message for which nobody waits: {refused:?}")
                    });
                }
                Err(why) => {
                    lines.info(|| format!("entity {key}: its letters and timers wait: {why}"));
                    return false;
                }
            }
        }
    }

    /// Tells all nodes of a job. It stays due until one of them has put it off.
    fn offer(&self, key: &Key, (name, id): (&str, &str), at: WallMillis, lines: &LogLimiter) {
        self.teller.tell(key);
        if self.clock.now().wall.saturating_sub(at) > JOB_WAITS {
            lines.warn(|| {
                format!("{id}: a job waits, since no node does jobs named \"{name}\", or all that do are busy")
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
        self.transactions.execute(command, |_| {}).await.map(|whole| whole.reply)
    }

    async fn wake(&self, key: &Key) -> Result<Frame, Failure> {
        let whole = self.transactions.ask(key, entity::wake(key), (self.context(), false), |_| {});
        whole.await.map(|whole| whole.reply)
    }
}

impl Tries {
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
