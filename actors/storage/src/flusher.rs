//! Flusher: the thread that writes sealed memtables to the engine, and prepares commit log
//! segments.
//!
//! Commits stall only if the flusher is far behind, which limits the growth of memory and log.
//!
//! The flusher also monitors the engine. After a failure of either, the store still serves reads
//! but refuses commits. The flusher reports the failure as soon as the disk has space for a
//! restart.

use super::{
    FailureListener, START_BYTES, StoreError,
    commit_log::{ClosedSegment, CommitLog, SEGMENT_BYTES, SegmentPath, SpareSegment},
    engine::Engine,
    memtable::{Memtable, Memtables},
};
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use simpledynamo_base::common::threads::claim_thread;
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// A segment is preallocated only if the free space could hold this many segments.
const FREE_SEGMENTS_MIN: u64 = 16;
/// Pause between chunks of preallocation. Without it, five nodes that preallocate on one disk halve
/// each other's write rate.
const PAUSE: Duration = Duration::from_millis(20);
/// How often the engine's size and health are checked; background compactions affect both.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// State shared between commits and the flusher thread.
pub(super) struct FlushState {
    pub(super) engine: Engine,
    pub(super) memtables: RwLock<Memtables>,
    /// The size at which the active memtable is sealed. Both memtables can reach twice that.
    seal_bytes: usize,
    work: Mutex<FlushWork>,
    changed: Condvar,
    /// Whether the flusher has failed. The engine may then lack rows until the next start.
    failed: AtomicBool,
}

#[derive(Default)]
struct FlushWork {
    /// A sealed memtable, and the segment that keeps it durable until its flush.
    closed_segment: Option<(Arc<Memtable>, ClosedSegment)>,
    flushing: bool,
    requested: Option<SegmentPath>,
    /// Whether a segment has been requested and is not ready yet.
    creating: bool,
    spare: Option<SpareSegment>,
    /// Whether a commit is stalled until the log can rotate.
    stalled: bool,
    failure: Option<StoreError>,
    listener: Option<FailureListener>,
    closed: bool,
}

impl FlushWork {
    /// Whether a flush is pending or running.
    fn is_behind(&self) -> bool {
        self.flushing || self.closed_segment.is_some()
    }
}

/// The flusher thread. Dropping it joins the thread, so no file is touched afterward.
pub(super) struct Flusher {
    pub(super) shared: Arc<FlushState>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(super) fn start(
        path: &Path,
        engine: Engine,
        spare: Option<SpareSegment>,
        memtable_bytes: usize,
    ) -> Result<Flusher, StoreError> {
        let work = Mutex::new(FlushWork { spare, ..FlushWork::default() });
        let (memtables, changed, failed) = Default::default();
        let seal_bytes = memtable_bytes / 4;
        let shared = Arc::new(FlushState { engine, memtables, seal_bytes, work, changed, failed });
        let state = shared.clone();
        let thread = thread::Builder::new()
            .name("flusher".to_owned())
            .spawn(log::inherit(move || state.run()))
            .map_err(|e| StoreError::io(path, "start a thread for", e))?;
        Ok(Flusher { shared, thread: Some(thread) })
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.shared.work.lock().closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported a panic.
            let _ = thread.join();
        }
    }
}

impl FlushState {
    fn run(&self) {
        claim_thread();
        let mut work = self.work.lock();
        let mut check_at = Instant::now() + CHECK_EVERY;
        while !work.closed {
            if self.has_failed() {
                self.report_failure(&mut work);
                continue;
            }
            let done = if let Some((memtable, closed_segment)) = work.closed_segment.take() {
                work.flushing = true;
                let released = MutexGuard::unlocked(&mut work, || {
                    self.flush(&memtable)
                        .and_then(|()| closed_segment.release(self.engine.checkpoint()))
                });
                work.flushing = false;
                released.map(|spare| work.spare = work.spare.take().or(spare))
            } else if let Some(path) = work.requested.take() {
                let created = MutexGuard::unlocked(&mut work, || {
                    let free = self.engine.disk_stats().free;
                    let capacity =
                        if free / FREE_SEGMENTS_MIN >= SEGMENT_BYTES { SEGMENT_BYTES } else { 0 };
                    path.create(capacity, self.engine.checkpoint(), &|| self.pause())
                });
                work.creating = false;
                created.map(|spare| work.spare = Some(spare))
            } else if self.changed.wait_until(&mut work, check_at).timed_out() {
                check_at = Instant::now() + CHECK_EVERY;
                MutexGuard::unlocked(&mut work, || self.engine.check())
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

    /// Reports the flusher's failure to the listener, provided that the disk has space for a
    /// restart. Then waits until the next check.
    fn report_failure(&self, work: &mut MutexGuard<'_, FlushWork>) {
        let disk = MutexGuard::unlocked(work, || self.engine.disk_stats());
        let has_space = disk.size == 0 || disk.free >= START_BYTES;
        if has_space
            && let FlushWork { failure: Some(failure), listener, .. } = &mut **work
            && let Some(listener) = listener.take()
        {
            listener(failure);
        }
        if !work.closed {
            self.changed.wait_for(work, CHECK_EVERY);
        }
    }

    pub(super) fn on_failure(&self, listener: FailureListener) {
        self.work.lock().listener = Some(listener);
    }

    /// Throttles preallocation. Returns false if preallocation should end early, because the store
    /// is closing or a commit is waiting for the segment.
    fn pause(&self) -> bool {
        let mut work = self.work.lock();
        let is_urgent = |work: &FlushWork| work.closed || work.stalled;
        if !is_urgent(&work) {
            self.changed.wait_for(&mut work, PAUSE);
        }
        !is_urgent(&work)
    }

    fn flush(&self, memtable: &Memtable) -> Result<(), StoreError> {
        self.engine.flush(memtable)?;
        // Readers now find these rows in the engine.
        self.memtables.write().sealed = None;
        Ok(())
    }

    fn has_failed(&self) -> bool {
        self.failed.load(Ordering::SeqCst)
    }

    /// Returns a copy of the flusher's failure, if any. The original stays for the failure
    /// listener, because the caller may be a compaction, which only logs its errors.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        if !self.has_failed() {
            return Ok(());
        }
        let work = self.work.lock();
        let failure = work.failure.as_ref().and_then(StoreError::duplicate);
        Err(failure.unwrap_or_else(|| self.engine.failed()))
    }

    /// Rotates the segment and the memtable if either is full. `bytes` is the active memtable's
    /// size. Returns whether a segment with unsynced commits was closed.
    pub(super) fn rotate_if_full(
        &self,
        log: &mut CommitLog,
        bytes: usize,
    ) -> Result<bool, StoreError> {
        if !log.is_half_full() && bytes < self.seal_bytes / 2 {
            return Ok(false);
        }
        let mut work = self.work.lock();
        let spare = loop {
            self.request_spare(&mut work, log);
            if !log.is_full() && bytes < self.seal_bytes {
                return Ok(false);
            }
            if !work.is_behind()
                && let Some(spare) = work.spare.take()
            {
                break spare;
            }
            // A commit stalls only once the segment or the memtable has twice its size limit.
            if log.written() < 2 * SEGMENT_BYTES && bytes < 2 * self.seal_bytes {
                return Ok(false);
            }
            if self.has_failed() {
                drop(work);
                return self.check().map(|()| false);
            }
            work.stalled = true;
            self.changed.notify_all();
            self.changed.wait(&mut work);
            work.stalled = false;
        };
        let closed_segment = log.rotate(spare);
        let unsynced = closed_segment.is_unsynced();
        let memtable = self.memtables.write().seal();
        work.closed_segment = Some((memtable, closed_segment));
        self.changed.notify_all();
        Ok(unsynced)
    }

    /// Requests a new segment, unless one is ready or a flush may recycle one.
    fn request_spare(&self, work: &mut FlushWork, log: &mut CommitLog) {
        if work.spare.is_none() && !work.creating && !work.is_behind() {
            work.creating = true;
            work.requested = Some(log.next_path());
            self.changed.notify_all();
        }
    }

    /// Waits until the rows of all closed segments are in the engine.
    pub(super) fn wait_for_flush(&self) -> Result<(), StoreError> {
        let mut work = self.work.lock();
        while work.is_behind() && !self.has_failed() {
            self.changed.wait(&mut work);
        }
        drop(work);
        self.check()
    }

    /// Flushes all memtables on the calling thread. The caller must block commits.
    pub(super) fn flush_all(&self) -> Result<(), StoreError> {
        self.wait_for_flush()?;
        let memtable = self.memtables.write().seal();
        let flushed = self.flush(&memtable);
        self.failed.fetch_or(flushed.is_err(), Ordering::SeqCst);
        flushed
    }
}
