//! Storage engine: an LSM tree without a write-ahead log or a memtable of its own.
//!
//! Rows are already durable in the [commit log](super::commit_log) when they arrive here, and each
//! memtable becomes a table file directly. The directory has the [layout of fjall](database),
//! which release 0.7.0 requires.

mod compactor;
mod database;
mod descriptors;
mod manifest;
mod reclaim;
#[cfg(test)]
mod tests;
mod tree;
mod version;

use super::{
    StoreError,
    commit_log::LogStart,
    directory,
    memtable::Memtable,
    row::{self, Damage, LAST_COMMIT},
};
use compactor::Compactor;
use lsm_tree::{TableId, UserKey, UserValue};
use parking_lot::Mutex;
use simpledynamo_base::platform::{DiskSpace, disk_space};
use simpledynamo_protocol::node::headroom::DiskUsage;
use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tree::Tree;
pub(super) use version::Version;

/// The smallest block cache. It has up to 256 shards, each of which must hold several blocks.
pub(super) const CACHE_BYTES_MIN: usize = 8 << 20;

/// Row key of the layout version. The row also shows that the store was created completely.
const LAYOUT: &[u8] = b"\x00layout";
/// Version of the set of tables and row keys.
const LAYOUT_VERSION: u64 = 1;

/// A half-open interval of row keys.
type RowRange = (Vec<u8>, Vec<u8>);

pub(super) struct Engine {
    compactor: Compactor,
    tree: Arc<Tree>,
    path: PathBuf,
    checkpoint: AtomicU64,
    /// Serializes flushes, so that the stored checkpoint never falls.
    write_lock: Mutex<()>,
}

impl Engine {
    /// Opens or creates the engine's directory. `log` describes the commit log, if there is one.
    /// The caller must hold the lock of the data directory.
    pub(super) fn open(
        path: &Path,
        log: Option<LogStart>,
        cache_bytes: usize,
    ) -> Result<Engine, StoreError> {
        database::prepare(path, log)?;
        let mut engine = Engine::open_tree(path, cache_bytes)?;
        let layout = engine.get(LAYOUT)?.map(|value| row::decode_number(LAYOUT, &value));
        match layout.transpose().map_err(|damage| engine.damage(LAYOUT, damage))? {
            Some(LAYOUT_VERSION) => {}
            None | Some(0) => {
                return Err(StoreError::corrupt(path, "the layout version is missing"));
            }
            Some(other) => {
                let format = u32::try_from(other).unwrap_or(u32::MAX);
                return Err(StoreError::TooNew { path: path.into(), format });
            }
        }
        let checkpoint = commit_number(path, engine.get(LAST_COMMIT)?)?;
        if let Some(log) = log.filter(|log| checkpoint < log.checkpoint) {
            let what = format!("commits {} to {} are missing", checkpoint + 1, log.checkpoint);
            return Err(StoreError::corrupt(path, what));
        }
        *engine.checkpoint.get_mut() = checkpoint;
        Ok(engine)
    }

    /// Opens a damaged engine, which must be a copy. Also returns the number of gaps in its journals.
    pub(super) fn open_damaged(path: &Path) -> Result<(Engine, u64), StoreError> {
        let gaps = database::prepare_damaged(path)?;
        let mut engine = Engine::open_tree(path, CACHE_BYTES_MIN)?;
        // If the checkpoint is unreadable, 0 replays the whole log, which is harmless.
        let checkpoint = engine.get(LAST_COMMIT).and_then(|row| commit_number(path, row));
        *engine.checkpoint.get_mut() = checkpoint.unwrap_or(0);
        Ok((engine, gaps))
    }

    fn open_tree(path: &Path, cache_bytes: usize) -> Result<Engine, StoreError> {
        let folder = path.join(database::TREE);
        if !folder.is_dir() {
            return Err(StoreError::corrupt(&folder, "the directory is missing"));
        }
        // A killed process may have left the newest manifest visible, but not yet durable.
        directory::sync(&folder)?;
        let tree = Tree::open(&folder, cache_bytes.max(CACHE_BYTES_MIN) as u64);
        let tree = Arc::new(tree.map_err(|e| tree_error(path, "open", e))?);
        Ok(Engine {
            compactor: Compactor::start(path, Arc::clone(&tree))?,
            tree,
            path: path.into(),
            checkpoint: AtomicU64::default(),
            write_lock: Mutex::default(),
        })
    }

    /// Returns the error that every operation gets after a failure.
    pub(super) fn failed(&self) -> StoreError {
        StoreError::Failed { path: self.path.clone() }
    }

    pub(super) fn damage(&self, row_key: &[u8], damage: Damage) -> StoreError {
        let shown = row_key.get(..40).unwrap_or(row_key);
        StoreError::corrupt(&self.path, format!("row {}: {damage}", shown.escape_ascii()))
    }

    pub(super) fn get(&self, row_key: &[u8]) -> Result<Option<UserValue>, StoreError> {
        let entry = self.version().get(row_key).map_err(|e| tree_error(&self.path, "read", e))?;
        Ok(entry.filter(|entry| !entry.is_tombstone()).map(|entry| entry.value))
    }

    /// Returns the last commit that the engine holds durably.
    pub(super) fn checkpoint(&self) -> u64 {
        self.checkpoint.load(Ordering::SeqCst)
    }

    /// Writes a memtable atomically and durably, and advances the checkpoint to its last commit.
    pub(super) fn flush(&self, memtable: &Memtable) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        // The last commit of an empty memtable is 0.
        if memtable.last <= self.checkpoint() {
            return Ok(());
        }
        self.compactor.await_capacity(&self.tree);
        // At a start, the compactor has not run yet.
        while self.version().level_0_runs() >= u8::MAX.into()
            && compactor::compact(self.disk_stats(), &self.tree)?
        {}
        self.write_table(memtable)?;
        self.checkpoint.store(memtable.last, Ordering::SeqCst);
        self.compactor.wake();
        Ok(())
    }

    fn write_table(&self, memtable: &Memtable) -> Result<(), StoreError> {
        let numbers = row::encode_commit(memtable.last, self.checkpoint());
        let mut rows =
            Vec::from_iter(memtable.sorted().into_iter().map(|it| (it.key(), it.value())));
        rows.insert(
            rows.partition_point(|(key, _)| *key < LAST_COMMIT),
            (LAST_COMMIT, Some(&numbers)),
        );
        self.tree.flush(rows)
    }

    /// Fails if a compaction has failed. Call it periodically: it also starts a compaction that has
    /// waited for disk space, and deletes the tables that the last reader has left.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.tree.release();
        self.compactor.wake();
        self.compactor.take_failure().map_or(Ok(()), Err)
    }

    pub(super) fn version(&self) -> Version {
        self.tree.version()
    }

    pub(super) fn range(
        &self,
        version: &Version,
        (first, end): RowRange,
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StoreError>> {
        version.range(&first, &end).filter_map(|entry| match entry {
            Ok(entry) if entry.is_tombstone() => None,
            Ok(entry) => Some(Ok((entry.key.user_key, entry.value))),
            Err(error) => Some(Err(tree_error(&self.path, "read", error))),
        })
    }

    /// The tables, oldest first.
    pub(super) fn tables(&self) -> Vec<TableId> {
        self.version().tables().rev().map(lsm_tree::Table::id).collect()
    }

    /// See [`Tree::is_pinned`].
    pub(super) fn is_pinned(&self, table: TableId) -> bool {
        self.tree.is_pinned(table)
    }

    /// Rewrites a table without its deleted rows, if that frees enough space and fits on the disk.
    pub(super) fn reclaim(&self, table: TableId) -> Result<(), StoreError> {
        reclaim::rewrite(&self.tree, table, |bytes, garbage| {
            self.disk_stats().is_rewrite_worthwhile(bytes, garbage)
        })
    }

    #[cfg(test)]
    pub(super) fn compact_fully(&self) -> Result<(), StoreError> {
        self.tree.compact_fully()
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.version().bytes()
    }

    pub(super) fn cached_bytes(&self) -> u64 {
        self.tree.cached_bytes()
    }

    pub(super) fn compaction_backlog(&self) -> u64 {
        self.compactor.backlog()
    }

    pub(super) fn disk_stats(&self) -> DiskUsage {
        disk_usage(&self.path, self.disk_bytes())
    }
}

fn disk_usage(path: &Path, files: u64) -> DiskUsage {
    // If the directory is gone, the next write reports that.
    let Ok(DiskSpace { size, free }) = disk_space(path) else { return DiskUsage::default() };
    DiskUsage { size, free, files, ..DiskUsage::default() }
}

/// Decodes the value of the [`LAST_COMMIT`] row. Returns 0 if there is none.
fn commit_number(path: &Path, value: Option<UserValue>) -> Result<u64, StoreError> {
    let numbers = value.map(|value| row::decode_commit(&value)).transpose();
    let damaged = |damage| StoreError::corrupt(path, format!("the commit number: {damage}"));
    Ok(numbers.map_err(damaged)?.map_or(0, |(number, _)| number))
}

fn tree_error(path: &Path, doing: &'static str, error: lsm_tree::Error) -> StoreError {
    use io::ErrorKind::{
        AlreadyExists, InvalidData, InvalidInput, NotADirectory, NotFound, UnexpectedEof,
    };
    // Truncated or missing files, and impossible offsets. fjall reports `AlreadyExists` if its
    // version file is missing.
    let damage = [UnexpectedEof, InvalidData, InvalidInput, NotFound, AlreadyExists, NotADirectory];
    match error {
        lsm_tree::Error::Io(e) if !damage.contains(&e.kind()) => StoreError::io(path, doing, e),
        other => StoreError::corrupt(path, format!("{other:?}")),
    }
}
