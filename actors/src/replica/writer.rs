//! The writer thread stores what this node keeps: the acceptor decides each request, and one commit
//! makes many of them durable.
//!
//! The writer takes what has gathered in its queue, at most [`BATCH_OPERATIONS`] or
//! [`BATCH_BYTES`]. The acceptor decides each request in order, over the store and an overlay of
//! the batch's own writes. Then the writer commits once, and only after that lets every answer out,
//! refusals included. There is no timer: while one sync runs, the next batch gathers. A failed
//! commit is never tried again, and nothing after it is acknowledged: the node stops.
//!
//! Listings and digests are answered here, too, after the commit of what came before them.

use super::{
    Committed, Out, Replica, listing,
    overlay::{BatchRows, Overlay},
    protocol::ReplicaProtocol,
    queue::{Queue, QueueReceiver, Shared, Work},
    startup_scan, waited,
};
use crate::{
    common::{clock::Clock, log_limit::LogLimiter, metrics::Metrics, threads::claim_thread},
    flow::{Cause, Origin},
    replica::{timer_index::TimerIndex, watchers::WatchedKeys},
    settings::Durability,
    storage::{CachedStore, Store, StoreError, fatal::Fatal, space::Space},
};
use actix::Addr;
use simpledynamo_protocol::{
    effect::{Effect, Effects, Write},
    message::Message,
    record::{Datum, Key, Record},
    register::{acceptor::VoterState, digest::Digests},
    ring::{NodeId, Ring},
    time::{Now, WallMillis},
};
use std::{
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};
use tokio::{
    sync::{broadcast, oneshot},
    time::Instant,
};

/// Operations in one commit.
pub(super) const BATCH_OPERATIONS: usize = 1_024;
/// Bytes of records in one commit.
pub(super) const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// How often the store is asked how much of the disk it takes.
const WEIGH_EVERY: Duration = Duration::from_secs(1);
/// So many changes of chains in a row are logged one by one. That is more than a start or a death
/// brings.
const CHANGES_TOLD: u32 = 32;

/// What a writer reports about itself.
pub struct Watch {
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// What flow records count their time from; none where nothing is taken down.
    pub time_from: Option<Instant>,
    /// Room on the disk.
    pub space: Arc<Space>,
    /// Entities that have something to do.
    pub due: TimerIndex,
    /// Takes keys that were deleted because they had expired.
    pub expired: broadcast::Sender<Key>,
    /// Entities that somebody watches.
    pub(crate) awaited: WatchedKeys,
}

/// The writer before its thread runs.
pub struct Writer {
    voice: Box<dyn ReplicaProtocol>,
    store: Arc<CachedStore<Arc<dyn Store>>>,
    durability: Durability,
    ring: Ring,
    digests: Digests,
    shared: Arc<Shared>,
    intake: QueueReceiver,
    clock: Clock,
    /// With chains: when the present work was handed in.
    now: Now,
    fatal: Fatal,
    batch: Batch,
    metrics: Arc<Metrics>,
    weighed: Option<Instant>,
    changes: LogLimiter,
    /// What flow records count their time from; none where nothing is taken down.
    time_from: Option<Instant>,
    space: Arc<Space>,
    due: TimerIndex,
    expired: broadcast::Sender<Key>,
    awaited: WatchedKeys,
}

/// What one commit gathers.
#[derive(Default)]
struct Batch {
    overlay: Overlay,
    effects: Effects,
    out: Vec<Out>,
    /// Questions that are answered after the commit.
    reads: Vec<(NodeId, Message, Origin)>,
    operations: u64,
    /// The origin of the latest work that a recorded request caused. What chains pass on together
    /// names it.
    latest: Origin,
    /// Told once something is forgotten or durable.
    settled: Vec<oneshot::Sender<()>>,
    /// When the batch was gathered, on the clock of flow records.
    gathered: u64,
}

impl Writer {
    /// A writer over `store` and the queue to it. Reads the whole store once, for the digests.
    ///
    /// # Errors
    /// The store's.
    pub fn new(
        voice: Box<dyn ReplicaProtocol>,
        store: Arc<CachedStore<Arc<dyn Store>>>,
        durability: Durability,
        ring: Ring,
        clock: Clock,
        fatal: Fatal,
        watch: Watch,
    ) -> Result<(Writer, Queue, Arc<Shared>), StoreError> {
        let digests = startup_scan::read(&*store, ring.clone(), &watch.due)?;
        let (queue, shared, intake) = Queue::new(voice.needs_time().then(|| clock.clone()));
        let batch = Batch::default();
        let mut writer = Writer {
            voice,
            store,
            durability,
            ring,
            digests,
            shared: shared.clone(),
            intake,
            clock,
            now: Now::default(),
            fatal,
            batch,
            metrics: watch.metrics,
            weighed: None,
            changes: LogLimiter::of(CHANGES_TOLD),
            time_from: watch.time_from,
            space: watch.space,
            due: watch.due,
            expired: watch.expired,
            awaited: watch.awaited,
        };
        writer.publish();
        writer.publish_standing();
        Ok((writer, queue, shared))
    }

    /// Runs until every [`Queue`] is dropped, or until a commit fails.
    ///
    /// # Errors
    /// The operating system's, where it gives no thread.
    pub fn spawn(mut self, replica: Addr<Replica>) -> std::io::Result<JoinHandle<()>> {
        std::thread::Builder::new().name("writer".to_owned()).spawn(move || {
            claim_thread();
            while futures::executor::block_on(self.intake.wait()) {
                // Other threads that wait for this processor may have more for the batch. On busy
                // cores this saved a quarter of the syncs, on idle ones it costs nothing.
                std::thread::yield_now();
                let turned = self.gather().and_then(|()| self.settle(&replica));
                if let Err(error) = turned {
                    return self.fatal.store(&error);
                }
            }
        })
    }

    /// The same as a task of a simulated node. `sync` takes the time of a commit, and sees what the
    /// commit will write.
    #[cfg(feature = "harness")]
    pub(crate) async fn run(mut self, replica: Addr<Replica>, mut sync: impl AsyncFnMut(&[Write])) {
        while self.intake.wait().await {
            if let Err(error) = self.gather() {
                return self.fatal.store(&error);
            }
            if !self.batch.overlay.writes().is_empty() {
                sync(self.batch.overlay.writes()).await;
            }
            if let Err(error) = self.settle(&replica) {
                return self.fatal.store(&error);
            }
        }
    }

    /// Takes one batch out of the queue, and has it decided.
    fn gather(&mut self) -> Result<(), StoreError> {
        self.voice.set_headroom(self.space.look().headroom);
        let (mut operations, mut bytes) = (0, 0);
        self.batch.gathered = self.time();
        self.batch.latest = Origin::from(Cause::NONE);
        while operations < BATCH_OPERATIONS
            && bytes < BATCH_BYTES
            && !self.batch.overlay.is_full()
            && let Some(queued) = self.intake.pop()
        {
            // Time never goes back here: a thread may have been stopped between reading its clock
            // and handing in its work.
            self.now.mono = self.now.mono.max(queued.now.mono);
            self.now.steady = self.now.steady.max(queued.now.steady);
            self.now.wall = queued.now.wall;
            (operations, bytes) = (operations + 1, bytes + queued.bytes);
            self.step(queued.work)?;
        }
        self.intake.release(operations, bytes);
        self.decide(self.batch.latest, |voice, now, rows, out| voice.flush(now, rows, out))?;
        self.batch.operations = operations as u64;
        Ok(())
    }

    /// Commits the batch and lets its answers out.
    fn settle(&mut self, replica: &Addr<Replica>) -> Result<(), StoreError> {
        self.commit()?;
        self.batch.overlay.clear();
        let reads = std::mem::take(&mut self.batch.reads);
        for (to, message, origin) in reads {
            if let Some(message) = self.read(message)? {
                self.batch.out.push(Out { to, message, origin });
            }
        }
        // The batch keeps its memory, so that it need not grow step by step again.
        let mut out = Vec::with_capacity(self.batch.out.len());
        out.append(&mut self.batch.out);
        if self.time_from.is_some() {
            let handling = waited(self.batch.gathered, self.time());
            out.iter_mut().for_each(|out| out.origin.handling = handling);
        }
        self.publish_standing();
        replica.do_send(Committed { out, level: self.voice.is_level() });
        for done in std::mem::take(&mut self.batch.settled) {
            // Best effort: the receiver may be gone.
            let _ = done.send(());
        }
        Ok(())
    }

    /// Microseconds on the clock of flow records; 0 where nothing is taken down.
    fn time(&self) -> u64 {
        let micros = self.time_from.map_or(0, |from| from.elapsed().as_micros());
        u64::try_from(micros).unwrap_or(u64::MAX)
    }

    /// Has one thing decided. Its writes go to the batch and its overlay.
    fn step(&mut self, work: Work) -> Result<(), StoreError> {
        let cause = work.cause();
        let origin = Origin { cause, queue: waited(cause.at, self.batch.gathered), handling: 0 };
        if cause != Cause::NONE {
            self.batch.latest = origin;
        }
        let mut settled = None;
        self.decide(origin, |voice, now, rows, out| match work {
            Work::Message { from, message, .. } => voice.message(now, from, message, rows, out),
            Work::Begin { key, above, .. } => voice.begin(&key, above, rows, out),
            Work::Install { key, record } => voice.install(key, record, rows, out),
            Work::Part { part, done } => {
                settled = Some(done);
                voice.part(now, part, out);
            }
            Work::Tick => voice.tick(now, rows, out),
            Work::Repeat(node) => voice.repeat(now, node, rows, out),
            Work::Forget { node, done } => {
                settled = Some(done);
                voice.forget(node);
            }
        })?;
        self.batch.settled.extend(settled);
        Ok(())
    }

    /// Lets the state machine take a step, and carries its effects out.
    fn decide(
        &mut self,
        origin: Origin,
        step: impl FnOnce(&mut dyn ReplicaProtocol, Now, &mut BatchRows<'_>, &mut Effects),
    ) -> Result<(), StoreError> {
        let mut effects = std::mem::take(&mut self.batch.effects);
        let mut rows =
            BatchRows { overlay: &mut self.batch.overlay, store: &self.store, failed: None };
        step(&mut *self.voice, self.now, &mut rows, &mut effects);
        if let Some(error) = rows.failed {
            return Err(error);
        }
        for effect in effects.drain(..) {
            match effect {
                Effect::Persist(write) => self.persist(write)?,
                Effect::Send { to, message } => self.batch.out.push(Out { to, message, origin }),
                Effect::List { to, question } => self.batch.reads.push((to, question, origin)),
                // Only coordinators begin ballots and note decisions.
                Effect::Begin { .. } | Effect::Note(_) => {}
            }
        }
        self.batch.effects = effects;
        Ok(())
    }

    /// Adds a write to the batch.
    fn persist(&mut self, write: Write) -> Result<(), StoreError> {
        if let Write::MemberState(range, seat) = &write {
            self.changes.info(|| format!("range {range}: the chain is {}", seat.config));
        }
        self.batch.overlay.add(write, &self.store)
    }

    /// Makes the batch durable, and updates digests and counters.
    fn commit(&mut self) -> Result<(), StoreError> {
        if self.batch.overlay.writes().is_empty() {
            return Ok(());
        }
        let mut deleted = 0;
        let tells = self.expired.receiver_count() > 0;
        for (key, old, new) in self.batch.overlay.changes() {
            if tells && ends_expired(old, new) {
                // Best effort: nobody may listen any more.
                let _ = self.expired.send(key.clone());
            }
            self.digests.change(key, old, new);
            self.due.change(key, due_at(old), due_at(new));
            self.awaited.written(key, old, new);
            deleted += bytes_of(old).saturating_sub(bytes_of(new));
        }
        let began = Instant::now();
        self.store.commit(self.batch.overlay.writes(), self.durability)?;
        self.metrics.commit_time.record_time(began.elapsed());
        self.metrics.commit_operations.record(self.batch.operations);
        self.space.note_deleted(deleted);
        self.shared.commits.fetch_add(1, Ordering::Relaxed);
        self.shared.committed.fetch_add(self.batch.operations, Ordering::Relaxed);
        self.publish();
        Ok(())
    }

    fn publish_standing(&self) {
        let votes = self.voice.standing() == VoterState::Voter;
        self.shared.votes.store(votes, Ordering::SeqCst);
    }

    fn publish(&mut self) {
        let (rows, live) = self.digests.totals();
        self.shared.ceiling.store(self.voice.ceiling(), Ordering::SeqCst);
        self.shared.last_commit.store(self.store.last_commit(), Ordering::SeqCst);
        self.shared.rows.store(rows, Ordering::Relaxed);
        self.shared.live.store(live, Ordering::Relaxed);
        if self.weighed.is_none_or(|weighed| weighed.elapsed() >= WEIGH_EVERY) {
            self.weighed = Some(Instant::now());
            self.shared.disk_bytes.store(self.store.disk_bytes(), Ordering::Relaxed);
        }
    }

    fn read(&self, message: Message) -> Result<Option<Message>, StoreError> {
        match message {
            Message::AskDigests(ask) => {
                let votes = self.voice.votes(ask.range, ask.ask);
                Ok(listing::digests(&self.digests, &ask, votes, self.clock.now().wall))
            }
            Message::AskList(ask) => {
                let votes = self.voice.votes(ask.range, ask.ask);
                let floor = self.voice.absent_floor();
                listing::list(&self.store, &self.ring, &ask, votes, floor).map(Some)
            }
            Message::Fetch(ask) => listing::fetch(&self.store, &ask).map(Some),
            other => {
                log::debug!("not for a replica: {other}");
                Ok(None)
            }
        }
    }
}

/// Whether a value is deleted that had expired when its coordinator deleted it.
fn ends_expired(old: Option<&Record>, new: Option<&Record>) -> bool {
    let expired_at = old.and_then(|record| record.datum.expires_at());
    matches!((expired_at, new.map(|record| &record.datum)), (Some(end), Some(Datum::Tombstone { at })) if end <= *at)
}

/// Bytes of the value.
fn bytes_of(record: Option<&Record>) -> u64 {
    let value = record.and_then(|record| record.datum.value());
    value.map_or(0, |value| value.len() as u64)
}

/// When the entity has something to do by itself.
fn due_at(record: Option<&Record>) -> Option<WallMillis> {
    record.and_then(|record| record.datum.due_at())
}
