//! The keeper of a store: the thread that hands rows over to the engine, and makes segments ready for the commit log.
//!
//! Commits wait for the keeper only where it has fallen far behind: then memory and log would grow without a bound.
//!
//! The keeper also watches the engine. After a failure of either, the store still serves reads and
//! refuses commits. The keeper reports the failure as soon as the disk has space for a restart.

use super::{
    FailureListener, START_BYTES, StoreError,
    commit_log::{CommitLog, Full, NewSegment, SEGMENT_BYTES, Spare},
    engine::Engine,
    memtable::{RowTable, RowTables},
};
use crate::common::threads::claim_thread;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// Rows in memory that are handed over together, bytes.
const TABLE_BYTES: usize = 32 << 20;
/// A segment is filled with zeros ahead where the disk has room for so many.
const SPARE_PART: u64 = 16;
/// Between two parts of a segment that is filled. Without pauses, five nodes that fill segments on one disk halve each
/// other's rate of writes.
const PAUSE: Duration = Duration::from_millis(20);
/// How often the engine is weighed and checked: its merges change its size, or fail, by themselves.
const WEIGH_EVERY: Duration = Duration::from_secs(1);

/// What commits and the keeper share.
pub(super) struct Shared {
    pub(super) engine: Engine,
    pub(super) tables: RwLock<RowTables>,
    work: Mutex<FlushWork>,
    changed: Condvar,
    /// Something went wrong: rows may be missing in the engine, and only the next start reads the log.
    failed: AtomicBool,
}

/// What the keeper has to do, and what it has done.
#[derive(Default)]
struct FlushWork {
    /// Rows for the engine, and the segment that holds them until then.
    full: Option<(Arc<RowTable>, Full)>,
    /// Rows are on their way to the engine.
    handing: bool,
    /// A segment to make.
    wanted: Option<NewSegment>,
    /// A segment is being made.
    making: bool,
    /// A segment that is ready.
    spare: Option<Spare>,
    /// Commits wait for a segment.
    awaited: bool,
    /// What went wrong.
    failure: Option<StoreError>,
    listener: Option<FailureListener>,
    closed: bool,
}

impl FlushWork {
    /// Whether rows are on their way to the engine.
    fn is_behind(&self) -> bool {
        self.handing || self.full.is_some()
    }
}

/// The running keeper. It ends when this is dropped, and touches no file afterwards.
pub(super) struct Flusher {
    pub(super) shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    /// Begins to keep the engine's rows.
    pub(super) fn start(
        path: &Path,
        engine: Engine,
        spare: Option<Spare>,
    ) -> Result<Flusher, StoreError> {
        engine.weigh();
        let work = Mutex::new(FlushWork { spare, ..FlushWork::default() });
        let (tables, changed, failed) = Default::default();
        let shared = Arc::new(Shared { engine, tables, work, changed, failed });
        let its = shared.clone();
        let thread = thread::Builder::new()
            .name("keeper".to_owned())
            .spawn(move || its.keep())
            .map_err(|e| StoreError::io(path, "start a thread for", e))?;
        Ok(Flusher { shared, thread: Some(thread) })
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.shared.work.lock().closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // Err: it panicked, which the panic hook has told.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn keep(&self) {
        claim_thread();
        let mut work = self.work.lock();
        let mut weigh_at = Instant::now() + WEIGH_EVERY;
        while !work.closed {
            if self.has_failed() {
                self.report_failure(&mut work);
                continue;
            }
            let done = if let Some((table, full)) = work.full.take() {
                work.handing = true;
                let released = MutexGuard::unlocked(&mut work, || {
                    self.hand_over(&table).and_then(|()| full.release(self.engine.held()))
                });
                work.handing = false;
                released.map(|spare| work.spare = work.spare.take().or(spare))
            } else if let Some(place) = work.wanted.take() {
                let made = MutexGuard::unlocked(&mut work, || {
                    let free = self.engine.disk_figures().free;
                    let room = if free / SPARE_PART >= SEGMENT_BYTES { SEGMENT_BYTES } else { 0 };
                    place.make(room, self.engine.held(), &|| self.pause())
                });
                work.making = false;
                made.map(|spare| work.spare = Some(spare))
            } else if self.changed.wait_until(&mut work, weigh_at).timed_out() {
                weigh_at = Instant::now() + WEIGH_EVERY;
                MutexGuard::unlocked(&mut work, || {
                    self.engine.weigh();
                    self.engine.check()
                })
            } else {
                continue;
            };
            if let Err(error) = done {
                work.failure = Some(error);
                self.failed.store(true, Ordering::SeqCst);
            }
            self.changed.notify_all();
        }
    }

    /// Calls the listener if the disk has space for a restart, then waits.
    fn report_failure(&self, work: &mut MutexGuard<'_, FlushWork>) {
        let disk = MutexGuard::unlocked(work, || self.engine.disk_figures());
        let has_space = disk.size == 0 || disk.free >= START_BYTES;
        if has_space
            && let FlushWork { failure: Some(failure), listener, .. } = &mut **work
            && let Some(listener) = listener.take()
        {
            listener(failure);
        }
        if !work.closed {
            self.changed.wait_for(work, WEIGH_EVERY);
        }
    }

    /// Sets the listener for a failure on the keeper's thread or in the engine.
    pub(super) fn on_failure(&self, listener: FailureListener) {
        self.work.lock().listener = Some(listener);
    }

    /// Leaves the disk to others for a moment. Returns whether there is time to fill more: not where the store closes, and
    /// not where commits wait for the segment, which is of use as it is.
    fn pause(&self) -> bool {
        let mut work = self.work.lock();
        let is_urgent = |work: &FlushWork| work.closed || work.awaited;
        if !is_urgent(&work) {
            self.changed.wait_for(&mut work, PAUSE);
        }
        !is_urgent(&work)
    }

    /// Has the engine take the rows of a sealed table.
    fn hand_over(&self, table: &RowTable) -> Result<(), StoreError> {
        self.engine.take(table)?;
        // Readers look here first and then into the engine, which has the rows now.
        self.tables.write().sealed = None;
        Ok(())
    }

    fn has_failed(&self) -> bool {
        self.failed.load(Ordering::SeqCst)
    }

    /// Reports what went wrong on the keeper's thread. The failure stays for the listener, because
    /// a compaction only logs its errors.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        if !self.has_failed() {
            return Ok(());
        }
        let work = self.work.lock();
        let failure = work.failure.as_ref().and_then(StoreError::duplicate);
        Err(failure.unwrap_or_else(|| self.engine.failed()))
    }

    /// Has commits go on in another segment and another table once the present ones are full. `bytes` are those of the
    /// present table. Returns whether the segment that is left has commits that were not synced.
    pub(super) fn make_room(&self, log: &mut CommitLog, bytes: usize) -> Result<bool, StoreError> {
        if !log.is_half_full() && bytes < TABLE_BYTES / 2 {
            return Ok(false);
        }
        let mut work = self.work.lock();
        let spare = loop {
            self.want_spare(&mut work, log);
            if !log.is_full() && bytes < TABLE_BYTES {
                return Ok(false);
            }
            if !work.is_behind()
                && let Some(spare) = work.spare.take()
            {
                break spare;
            }
            // Soon enough, unless there is twice as much as there should be.
            if log.written() < 2 * SEGMENT_BYTES && bytes < 2 * TABLE_BYTES {
                return Ok(false);
            }
            if self.has_failed() {
                drop(work);
                return self.check().map(|()| false);
            }
            work.awaited = true;
            self.changed.notify_all();
            self.changed.wait(&mut work);
            work.awaited = false;
        };
        let full = log.turn(spare);
        let unsynced = full.is_unsynced();
        let table = self.tables.write().seal();
        work.full = Some((table, full));
        self.changed.notify_all();
        Ok(unsynced)
    }

    /// Has a segment made where none will be free soon.
    fn want_spare(&self, work: &mut FlushWork, log: &mut CommitLog) {
        if work.spare.is_none() && !work.making && !work.is_behind() {
            work.making = true;
            work.wanted = Some(log.next_place());
            self.changed.notify_all();
        }
    }

    /// Waits until the engine has the rows of all segments before the present one.
    pub(super) fn catch_up(&self) -> Result<(), StoreError> {
        let mut work = self.work.lock();
        while work.is_behind() && !self.has_failed() {
            self.changed.wait(&mut work);
        }
        drop(work);
        self.check()
    }

    /// Hands over everything. No commit may come meanwhile.
    pub(super) fn hand_over_all(&self) -> Result<(), StoreError> {
        self.catch_up()?;
        let table = self.tables.write().seal();
        let handed = if table.last > self.engine.held() {
            self.hand_over(&table)
        } else {
            self.tables.write().sealed = None;
            self.engine.sync()
        };
        self.failed.fetch_or(handed.is_err(), Ordering::SeqCst);
        handed
    }
}
