//! Compactor: the thread that runs the tree's leveled compactions.

use super::{disk_usage, tree::Tree};
use crate::StoreError;
use parking_lot::{Condvar, Mutex, MutexGuard};
use simpledynamo_base::common::threads::claim_thread;
use simpledynamo_protocol::node::headroom::DiskUsage;
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

/// A flush waits for the compactor at this many runs in level 0, because each read consults them all.
const LEVEL_0_TABLES_MAX: usize = 32;
/// A failure this soon after a start is taken to be permanent: a start immediately repeats the work
/// that failed before.
const PROBATION: Duration = Duration::from_secs(60);

#[derive(Default)]
struct State {
    is_woken: bool,
    is_running: bool,
    is_closed: bool,
    failure: Option<StoreError>,
}

/// Dropping it waits for the running compaction, so no file is touched afterward.
pub(super) struct Compactor {
    shared: Arc<(Mutex<State>, Condvar)>,
    /// The tables in level 0, or 0 while the compactor has nothing to do or no space.
    backlog: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(super) fn start(path: &Path, tree: Arc<Tree>) -> Result<Compactor, StoreError> {
        let shared = Arc::default();
        let (for_thread, own_path) = (Arc::clone(&shared), path.to_owned());
        let backlog = Arc::<AtomicUsize>::default();
        let own_backlog = Arc::clone(&backlog);
        let thread = thread::Builder::new()
            .name("compactor".to_owned())
            .spawn(log::inherit(move || run(&own_path, &tree, &for_thread, &own_backlog)))
            .map_err(|e| StoreError::io(path, "start a thread for", e))?;
        Ok(Compactor { shared, backlog, thread: Some(thread) })
    }

    pub(super) fn wake(&self) {
        self.shared.0.lock().is_woken = true;
        self.shared.1.notify_all();
    }

    /// Waits while level 0 is full and a compaction is running.
    pub(super) fn await_capacity(&self, tree: &Tree) {
        let (state, changed) = &*self.shared;
        changed.wait_while(&mut state.lock(), |it| {
            let tables = if it.is_running { tree.version().level_0_runs() } else { 0 };
            self.backlog.store(tables, Relaxed);
            tables >= LEVEL_0_TABLES_MAX
        });
    }

    pub(super) fn backlog(&self) -> u64 {
        self.backlog.load(Relaxed) as u64
    }

    pub(super) fn take_failure(&self) -> Option<StoreError> {
        self.shared.0.lock().failure.take()
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.shared.0.lock().is_closed = true;
        self.wake();
        // The panic hook has already reported a panic.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn run(
    path: &Path,
    tree: &Tree,
    (state, changed): &(Mutex<State>, Condvar),
    backlog: &AtomicUsize,
) {
    claim_thread();
    let (started, mut state) = (Instant::now(), state.lock());
    while !state.is_closed {
        if !std::mem::take(&mut state.is_woken) {
            backlog.store(0, Relaxed);
            changed.wait(&mut state);
            continue;
        }
        backlog.store(tree.version().level_0_runs(), Relaxed);
        state.is_running = true;
        let result = MutexGuard::unlocked(&mut state, || compact(disk_usage(path, 0), tree));
        state.is_running = false;
        changed.notify_all();
        match result {
            Ok(has_changed) => state.is_woken |= has_changed,
            Err(error) => {
                state.failure = Some(failure(path, error, started.elapsed()));
                return;
            }
        }
    }
}

/// Runs at most one compaction, and returns whether the tree has changed.
pub(super) fn compact(disk: DiskUsage, tree: &Tree) -> Result<bool, StoreError> {
    // A compaction that fills the disk would stop the node, which can still read and delete.
    tree.compact(|files| disk.size == 0 || DiskUsage { files, ..disk }.fits_compaction(0))
}

/// An I/O error after [`PROBATION`] may be transient, and lets the node restart.
fn failure(path: &Path, error: StoreError, uptime: Duration) -> StoreError {
    if error.is_corrupt() || uptime < PROBATION {
        return error;
    }
    log::error!("{error}");
    StoreError::Background { path: path.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind::{self, Other, StorageFull, UnexpectedEof};

    #[test]
    fn a_merge_runs_only_if_its_input_fits_the_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::open(dir.path(), 1 << 20).unwrap();
        for _ in 0..super::super::tree::LEVEL_0_TABLES {
            tree.flush(vec![(b"k", Some(b"v"))]).unwrap();
        }
        let needed = tree.version().bytes() + simpledynamo_protocol::node::headroom::RESERVE_MIN;
        let disk = |free| DiskUsage { size: 1 << 40, free, ..DiskUsage::default() };
        assert_eq!(
            [needed - 1, needed].map(|free| compact(disk(free), &tree).unwrap()),
            [false, true]
        );
    }

    #[test]
    fn a_node_restarts_after_a_full_disk_or_a_late_io_error() {
        let restarts = |(seconds, kind): (u64, ErrorKind)| {
            let error = super::super::tree_error(
                Path::new("store"),
                "compact",
                lsm_tree::Error::Io(kind.into()),
            );
            failure(Path::new("store"), error, Duration::from_secs(seconds))
                .space_needed()
                .is_some()
        };
        assert_eq!([(1, StorageFull), (3_600, Other)].map(restarts), [true; 2]);
        assert_eq!([(1, Other), (3_600, UnexpectedEof)].map(restarts), [false; 2]);
    }
}
