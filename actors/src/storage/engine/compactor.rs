//! Compactor: the thread that runs the tree's leveled compactions.

use super::{NEWEST, TreeWriter, disk_usage, tree_error};
use crate::{common::threads::claim_thread, storage::StoreError};
use lsm_tree::{
    AbstractTree, AnyTree,
    compaction::{Choice, CompactionStrategy, Leveled},
};
use parking_lot::{Condvar, Mutex, MutexGuard};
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

pub(super) const TABLE_BYTES: u64 = 64 << 20;
/// Level 0 is compacted at this many tables. Each compaction of it rewrites all of level 1.
const LEVEL_0_TABLES: u8 = 8;
/// A flush waits for the compactor at this many, because each read consults all of them.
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
    pub(super) fn start(path: &Path, writer: Arc<TreeWriter>) -> Result<Compactor, StoreError> {
        let shared = Arc::default();
        let (for_thread, own_path) = (Arc::clone(&shared), path.to_owned());
        let backlog = Arc::<AtomicUsize>::default();
        let own_backlog = Arc::clone(&backlog);
        let thread = thread::Builder::new()
            .name("compactor".to_owned())
            .spawn(log::inherit(move || run(&own_path, &writer, &for_thread, &own_backlog)))
            .map_err(|e| StoreError::io(path, "start a thread for", e))?;
        Ok(Compactor { shared, backlog, thread: Some(thread) })
    }

    pub(super) fn wake(&self) {
        self.shared.0.lock().is_woken = true;
        self.shared.1.notify_all();
    }

    /// Waits while level 0 is full and a compaction is running.
    pub(super) fn await_capacity(&self, tree: &AnyTree) {
        let (state, changed) = &*self.shared;
        changed.wait_while(&mut state.lock(), |it| {
            let tables = if it.is_running { tree.l0_run_count() } else { 0 };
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
    writer: &TreeWriter,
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
        backlog.store(writer.tree.l0_run_count(), Relaxed);
        state.is_running = true;
        let result = MutexGuard::unlocked(&mut state, || compact(disk_usage(path, 0), writer));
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
#[expect(clippy::default_trait_access, reason = "the type of the compaction state is private")]
fn compact(disk: DiskUsage, writer: &TreeWriter) -> lsm_tree::Result<bool> {
    let strategy =
        Leveled::default().with_l0_threshold(LEVEL_0_TABLES).with_table_target_size(TABLE_BYTES);
    let version = writer.tree.current_version();
    match strategy.choose(&version, writer.tree.tree_config(), &Default::default()) {
        Choice::DoNothing => return Ok(false),
        // A compaction that fills the disk would stop the node, which can still read and delete.
        Choice::Merge(input) if disk.size > 0 => {
            let tables =
                version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
            let files = tables.map(|table| table.metadata.file_size).sum();
            if !(DiskUsage { files, ..disk }).fits_compaction(0) {
                return Ok(false);
            }
        }
        _ => {}
    }
    let before = version.id();
    // A version keeps its files.
    drop(version);
    writer.compact(|tree| tree.compact(Arc::new(strategy), NEWEST))?;
    Ok(writer.tree.current_version().id() != before)
}

/// An I/O error after [`PROBATION`] may be transient, and lets the node restart.
fn failure(path: &Path, error: lsm_tree::Error, uptime: Duration) -> StoreError {
    let error = tree_error(path, "compact", error);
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
        let (dir, counter) =
            (tempfile::tempdir().unwrap(), lsm_tree::SequenceNumberCounter::default);
        let writer = TreeWriter::new(
            lsm_tree::Config::new(dir.path(), counter(), counter()).open().unwrap(),
        );
        for _ in 0..LEVEL_0_TABLES {
            writer.flush(vec![(b"k", Some(b"v"))]).unwrap();
        }
        let needed = writer.tree.disk_space() + simpledynamo_protocol::node::headroom::RESERVE_MIN;
        let disk = |free| DiskUsage { size: 1 << 40, free, ..DiskUsage::default() };
        assert_eq!(
            [needed - 1, needed].map(|free| compact(disk(free), &writer).unwrap()),
            [false, true]
        );
    }

    #[test]
    fn a_node_restarts_after_a_full_disk_or_a_late_io_error() {
        let restarts = |(seconds, kind): (u64, ErrorKind)| {
            let error = lsm_tree::Error::Io(kind.into());
            failure(Path::new("store"), error, Duration::from_secs(seconds))
                .space_needed()
                .is_some()
        };
        assert_eq!([(1, StorageFull), (3_600, Other)].map(restarts), [true; 2]);
        assert_eq!([(1, Other), (3_600, UnexpectedEof)].map(restarts), [false; 2]);
    }
}
