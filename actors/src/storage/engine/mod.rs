//! Storage engine: an LSM tree without a write-ahead log or a memtable of its own.
//!
//! Rows are already durable in the [commit log](super::commit_log) when they arrive here, and each
//! memtable becomes a table file directly. The directory has the [layout of fjall](database), so
//! that older releases can open it.

mod compactor;
mod database;
mod journal;
mod manifest;
mod tree_writer;

use super::{
    StoreError,
    commit_log::LogStart,
    directory,
    memtable::Memtable,
    row::{self, Damage, LAST_COMMIT},
};
use crate::common::open_files;
use crate::platform::{DiskSpace, disk_space};
use compactor::{Compactor, TABLE_BYTES};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, SeqNo, SequenceNumberCounter, UserKey,
    UserValue, config::PinningPolicy,
};
use parking_lot::Mutex;
use simpledynamo_protocol::node::headroom::{DiskUsage, Headroom};
use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tree_writer::TreeWriter;

/// The smallest block cache. It has up to 256 shards, each of which must hold several blocks.
pub(super) const CACHE_BYTES_MIN: usize = 8 << 20;
/// Reads see the newest rows of a version, and compactions keep only those.
const NEWEST: SeqNo = SeqNo::MAX;

/// Row key of the layout version. The row also shows that the store was created completely.
const LAYOUT: &[u8] = b"\x00layout";
/// Version of the set of tables and row keys.
const LAYOUT_VERSION: u64 = 1;

/// A half-open interval of row keys.
type RowRange = (Vec<u8>, Vec<u8>);
type TreeRows = Box<dyn Iterator<Item = lsm_tree::Result<lsm_tree::InternalValue>>>;

/// The engine's rows at one moment. It keeps the table files of that moment.
///
/// It is a closure because the type of a tree's version cannot be named.
pub(super) struct EngineVersion(Box<dyn Fn(RowRange) -> TreeRows + Send + Sync>);

pub(super) struct Engine {
    compactor: Compactor,
    tree: AnyTree,
    writer: Arc<TreeWriter>,
    path: PathBuf,
    checkpoint: AtomicU64,
    /// Serializes flushes, so that the stored checkpoint never falls.
    write_lock: Mutex<()>,
    /// The size of the table files. Asking the tree could make a commit wait for a compaction's sync.
    size_on_disk: AtomicU64,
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
        // The block cache has four shards per core, and keeps no block that outgrows a shard. So each
        // filter and index is either pinned, or partitioned into small blocks. A flushed table cannot
        // be pinned, and gets the options of level 1. Levels beyond 2 could outgrow the memory.
        let partitioned = || PinningPolicy::new([true, true, false, true]);
        let seqno = SequenceNumberCounter::default();
        let tree = Config::new(folder, seqno.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::new(
                Cache::with_capacity_bytes(cache_bytes.max(CACHE_BYTES_MIN) as u64),
            ))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(open_files::tables()))))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(partitioned())
            .index_block_partitioning_policy(partitioned())
            .data_block_compression_policy(lsm_tree::config::CompressionPolicy::disabled())
            .open()
            .map_err(|e| tree_error(path, "open", e))?;
        seqno.fetch_max(tree.get_highest_persisted_seqno().map_or(1, |highest| highest + 1));
        let writer = Arc::new(TreeWriter::new(tree.clone()));
        Ok(Engine {
            compactor: Compactor::start(path, writer.clone())?,
            writer,
            size_on_disk: AtomicU64::new(tree.disk_space()),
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
        self.tree.get(row_key, NEWEST).map_err(|e| tree_error(&self.path, "read", e))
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
        self.write_table(memtable).map_err(|e| tree_error(&self.path, "write", e))?;
        self.checkpoint.store(memtable.last, Ordering::SeqCst);
        self.measure_size();
        self.compactor.wake();
        Ok(())
    }

    fn write_table(&self, memtable: &Memtable) -> lsm_tree::Result<()> {
        let numbers = row::encode_commit(memtable.last, self.checkpoint());
        let mut rows =
            Vec::from_iter(memtable.sorted().into_iter().map(|it| (it.key(), it.value())));
        rows.insert(
            rows.partition_point(|(key, _)| *key < LAST_COMMIT),
            (LAST_COMMIT, Some(&numbers)),
        );
        self.writer.flush(rows)
    }

    /// Fails if a compaction has failed. Call it periodically: it also updates the size on disk, and
    /// starts a compaction that has waited for disk space.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.measure_size();
        self.compactor.wake();
        self.compactor.take_failure().map_or(Ok(()), Err)
    }

    pub(super) fn version(&self) -> EngineVersion {
        let version = self.tree.get_version_history_lock().latest_version();
        EngineVersion(Box::new(move |(first, end)| {
            let range = first..end;
            Box::new(lsm_tree::Tree::create_internal_range(version.clone(), &range, NEWEST, None))
        }))
    }

    pub(super) fn range(
        &self,
        version: &EngineVersion,
        range: RowRange,
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StoreError>> {
        version.0(range).map(|row| match row {
            Ok(row) => Ok((row.key.user_key, row.value)),
            Err(error) => Err(tree_error(&self.path, "read", error)),
        })
    }

    /// Runs a major compaction if that frees enough space.
    pub(super) fn compact(&self) -> Result<(), StoreError> {
        let live = self.row_bytes()?;
        self.measure_size();
        let stats = self.disk_stats();
        let deleted = stats.files.saturating_sub(live);
        if stats.is_compaction_worthwhile(Headroom::Low, deleted) && stats.fits_compaction(deleted)
        {
            self.compact_fully()?;
            let (before, after) = (stats.files >> 20, self.disk_bytes() >> 20);
            log::info!("compaction reduced the store from {before} MiB to {after} MiB");
        }
        Ok(())
    }

    pub(super) fn compact_fully(&self) -> Result<(), StoreError> {
        let compacted = self.writer.compact(|tree| tree.major_compact(TABLE_BYTES, NEWEST));
        self.measure_size();
        compacted.map_err(|e| tree_error(&self.path, "compact", e))
    }

    /// Returns the size of all live rows, which is what a major compaction would leave.
    fn row_bytes(&self) -> Result<u64, StoreError> {
        let version = self.version();
        let rows = self.range(&version, (vec![0], vec![u8::MAX]));
        rows.map(|row| row.map(|(key, value)| (key.len() + value.len()) as u64)).sum()
    }

    fn measure_size(&self) {
        self.size_on_disk.store(self.tree.disk_space(), Ordering::Relaxed);
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.size_on_disk.load(Ordering::Relaxed)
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
