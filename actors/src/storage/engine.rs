//! Storage engine: a wrapper around fjall, an LSM tree.
//!
//! Rows are already durable in the [commit log](super::commit_log) when they arrive here, in large
//! sorted batches. fjall has its own write-ahead log (the *journals*), memtable and table files,
//! and compacts in the background.
//!
//! There is only one keyspace, because an idle keyspace would pin journals forever.
//!
//! Two fjall behaviors need care. It syncs only on request, so every batch requests a sync. It also
//! silently drops everything after a damaged journal entry, so [`super::journal`] checks the
//! journals first.

use super::{
    StoreError,
    commit_log::LogStart,
    directory, journal, journal_rewrite, manifest,
    memtable::Memtable,
    row::{self, Damage, LAST_COMMIT},
};
use crate::common::open_files;
use fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, LsmError, OwnedWriteBatch,
    PersistMode, Readable, Snapshot, UserKey, UserValue,
};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use simpledynamo_protocol::node::headroom::{DiskUsage, Headroom};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

const KEYSPACE: &str = "rows";
/// Threads for flushes and compactions. With only one, flushes starve behind compactions, and
/// memory was measured to reach 1.5 GB. The first thread only flushes, and spins for as long as a
/// compaction is requested that no other thread is free to take. With two, that is during every
/// compaction.
const WORKER_THREADS: usize = 3;
/// Size at which fjall flushes its own memtable to a table file.
const MEMTABLE_BYTES: u64 = 16 * 1024 * 1024;
const CACHE_BYTES: u64 = 32 * 1024 * 1024;
/// Total journal size that forces a flush. Limits the recovery time.
const JOURNAL_BYTES_MAX: u64 = 128 * 1024 * 1024;
const IDLE_POLL_EVERY: Duration = Duration::from_millis(20);
/// Consecutive idle polls required, because a compaction starts shortly after a flush.
const IDLE_POLLS: u32 = 10;
/// Polls before the wait times out. An engine that stays busy is already freeing space.
const IDLE_POLLS_MAX: u32 = 1_500;
/// A background failure this soon after a start is taken to be permanent, unless the disk is nearly
/// full: a start immediately repeats the work that failed before.
const PROBATION: Duration = Duration::from_secs(60);
/// Row key of the layout version. The row also shows that the store was created completely.
const LAYOUT: &[u8] = b"\x00layout";
/// Version of the set of tables and row keys.
const LAYOUT_VERSION: u64 = 1;

/// A half-open interval of row keys.
type RowRange = (Vec<u8>, Vec<u8>);
type TreeRows = Box<dyn Iterator<Item = lsm_tree::Result<lsm_tree::InternalValue>>>;

/// The engine's rows at one moment, for a long read. It keeps only the memtables and table files of
/// that moment, whereas a [`Snapshot`] also keeps all later ones, without a limit.
///
/// It is a closure because the type of a tree's version cannot be named.
pub(super) struct EngineVersion(Box<dyn Fn(RowRange) -> TreeRows + Send + Sync>);

pub(super) struct Engine {
    // Dropped before the database that contains it.
    rows: Keyspace,
    database: Database,
    path: PathBuf,
    checkpoint: AtomicU64,
    /// Serializes batch writes, so that each batch in the journals stores the correct commit number
    /// of the batch before it.
    write_lock: Mutex<()>,
    /// The last result of [`Engine::measure_size`].
    size_on_disk: AtomicU64,
    opened: Instant,
}

impl Engine {
    /// Opens or creates the engine's directory. Creation uses a temporary directory and a rename,
    /// so a crash cannot leave a partial store.
    ///
    /// `log` describes the commit log, if there is one. The engine may then lack its last batch,
    /// which a power cut may have torn anywhere.
    pub(super) fn open(path: &Path, log: Option<LogStart>) -> Result<Engine, StoreError> {
        if !path.try_exists().map_err(|e| StoreError::io(path, "open", e))? {
            Engine::create(path)?;
        }
        let scan = check_journals(path, log.is_some())?;
        manifest::check(path)?;
        let mut engine = Engine::open_database(path)?;
        match engine.number(LAYOUT)? {
            LAYOUT_VERSION => {
                engine.check_table_files(scan.first())?;
                *engine.checkpoint.get_mut() = engine.number_of(engine.get(LAST_COMMIT)?)?;
                if !log.is_some_and(|log| log.from_zero) {
                    engine.repair_zeroed_number(&scan)?;
                }
                let checkpoint = engine.checkpoint();
                if let Some(log) = log.filter(|log| checkpoint < log.checkpoint) {
                    let what =
                        format!("commits {} to {} are missing", checkpoint + 1, log.checkpoint);
                    return Err(StoreError::corrupt(path, what));
                }
                Ok(engine)
            }
            0 => Err(StoreError::corrupt(path, "the layout version is missing")),
            other => {
                let format = u32::try_from(other).unwrap_or(u32::MAX);
                Err(StoreError::TooNew { path: path.into(), format })
            }
        }
    }

    /// Opens a damaged engine with its readable batches. Truncates each journal at its first
    /// damage, so `path` must be a copy. Also returns the number of gaps.
    pub(super) fn open_damaged(path: &Path) -> Result<(Engine, u64), StoreError> {
        let (mut scan, mut gaps) = (journal::JournalScan::default(), 0);
        for file in journals(path)? {
            let failed = |e| StoreError::io(&file, "read", e);
            if scan.read(&file, false).map_err(failed)?.is_some() {
                gaps += 1;
                journal::JournalScan::default().read(&file, true).map_err(failed)?;
            }
        }
        manifest::check(path)?;
        let mut engine = Engine::open_database(path)?;
        // If the checkpoint is unreadable, 0 replays the whole log, which is harmless.
        let checkpoint = engine.get(LAST_COMMIT).and_then(|row| engine.number_of(row));
        *engine.checkpoint.get_mut() = checkpoint.unwrap_or(0);
        gaps += u64::from(engine.check_table_files(scan.first()).is_err());
        Ok((engine, gaps))
    }

    /// Restores a commit number that an older release overwrote with 0 when it flushed an empty
    /// memtable. The journals prove the true number, because their batches form an unbroken chain
    /// from that number to the 0. Without this proof the number stays 0, and the store counts as
    /// damaged.
    ///
    /// A log that continues from commit 0 needs no repair: the older release has reopened the
    /// store.
    fn repair_zeroed_number(&self, scan: &journal::JournalScan) -> Result<(), StoreError> {
        let Some(number) = scan.zeroed().filter(|_| self.checkpoint() == 0) else { return Ok(()) };
        log::info!(
            "{}: an older release reset the commit number to 0; restoring it to {number}",
            self.path.display()
        );
        self.advance(&Memtable::default(), number)
    }

    fn create(path: &Path) -> Result<(), StoreError> {
        let temporary = path.with_extension("new");
        match fs::remove_dir_all(&temporary) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(StoreError::io(&temporary, "remove", e));
            }
            _ => {}
        }
        let engine = Engine::open_database(&temporary)?;
        let mut batch = engine.database.batch().durability(Some(PersistMode::SyncAll));
        batch.insert(&engine.rows, LAYOUT, row::encode_number(LAYOUT, LAYOUT_VERSION));
        batch.commit().map_err(|e| engine.error("write", e))?;
        drop(engine);
        directory::rename(&temporary, path)
    }

    fn open_database(path: &Path) -> Result<Engine, StoreError> {
        let database = Database::builder(path)
            .worker_threads(WORKER_THREADS)
            .max_cached_files(Some(open_files::tables()))
            .cache_size(CACHE_BYTES)
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .open()
            .map_err(|e| engine_error(path, "open", e))?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES);
        let rows =
            database.keyspace(KEYSPACE, options).map_err(|e| engine_error(path, "open", e))?;
        let (checkpoint, write_lock, size_on_disk) = Default::default();
        Ok(Engine {
            rows,
            database,
            path: path.into(),
            checkpoint,
            write_lock,
            size_on_disk,
            opened: Instant::now(),
        })
    }

    fn error(&self, doing: &'static str, error: fjall::Error) -> StoreError {
        if matches!(error, fjall::Error::Poisoned)
            && should_restart(self.opened.elapsed(), &self.disk_stats())
        {
            return StoreError::Background { path: self.path.clone() };
        }
        engine_error(&self.path, doing, error)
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
        self.rows.get(row_key).map_err(|e| self.error("read", e))
    }

    fn number(&self, row_key: &[u8]) -> Result<u64, StoreError> {
        let number = self.get(row_key)?.map(|value| row::decode_number(row_key, &value));
        let number = number.transpose().map_err(|damage| self.damage(row_key, damage))?;
        Ok(number.unwrap_or_default())
    }

    /// Decodes the value of the [`LAST_COMMIT`] row. Returns 0 if there is none.
    fn number_of(&self, value: Option<UserValue>) -> Result<u64, StoreError> {
        let numbers = value.map(|value| row::decode_commit(&value)).transpose();
        let numbers = numbers.map_err(|damage| self.damage(LAST_COMMIT, damage))?;
        Ok(numbers.map_or(0, |(number, _)| number))
    }

    /// Returns the last commit that the engine holds durably.
    pub(super) fn checkpoint(&self) -> u64 {
        self.checkpoint.load(Ordering::SeqCst)
    }

    /// Writes a memtable atomically and durably, and advances the checkpoint to its last commit.
    pub(super) fn flush(&self, memtable: &Memtable) -> Result<(), StoreError> {
        self.advance(memtable, memtable.last)
    }

    /// Writes the rows, and raises the checkpoint to `number`. The checkpoint never falls, although
    /// an empty memtable's last commit is 0.
    fn advance(&self, memtable: &Memtable, number: u64) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        let number = number.max(self.checkpoint());
        self.write(memtable, number)?;
        self.checkpoint.store(number, Ordering::SeqCst);
        Ok(())
    }

    fn write(&self, memtable: &Memtable, number: u64) -> Result<(), StoreError> {
        let rows = memtable.sorted();
        let batch = OwnedWriteBatch::with_capacity(self.database.clone(), rows.len() + 1);
        let mut batch = batch.durability(Some(PersistMode::SyncData));
        for row in rows {
            match row.value() {
                Some(value) => batch.insert(&self.rows, row.key(), value),
                None => batch.remove(&self.rows, row.key()),
            }
        }
        batch.insert(&self.rows, LAST_COMMIT, row::encode_commit(number, self.checkpoint()));
        batch.commit().map_err(|e| self.error("write", e))
    }

    /// Syncs the journal, which an older release may have left unsynced.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.database.persist(PersistMode::SyncData).map_err(|e| self.error("write", e))
    }

    /// Fails if a background flush or compaction has failed. fjall reports such failures only to
    /// writes, so this makes an empty write. Blocks like [`Engine::measure_size`].
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.database.persist(PersistMode::Buffer).map_err(|e| self.error("write", e))
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        self.database.snapshot()
    }

    pub(super) fn range(
        &self,
        snapshot: &Snapshot,
        (first, end): (Vec<u8>, Vec<u8>),
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StoreError>> {
        let rows = snapshot.range(&self.rows, first..end);
        rows.map(|row| row.into_inner().map_err(|e| self.error("read", e)))
    }

    pub(super) fn version(&self) -> EngineVersion {
        // The snapshot keeps compactions from dropping its rows until the version is taken.
        let snapshot = self.snapshot();
        let (version, seqno) =
            (self.rows.tree.get_version_history_lock().latest_version(), snapshot.seqno());
        EngineVersion(Box::new(move |(first, end)| {
            let range = first..end;
            Box::new(lsm_tree::Tree::create_internal_range(version.clone(), &range, seqno, None))
        }))
    }

    pub(super) fn range_of(
        &self,
        version: &EngineVersion,
        range: RowRange,
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StoreError>> {
        version.0(range).map(|row| match row {
            Ok(row) => Ok((row.key.user_key, row.value)),
            Err(error) => Err(self.error("read", error.into())),
        })
    }

    /// Checks that the table files hold all commits before the first one in the journals. Otherwise
    /// a journal with unflushed commits is missing.
    fn check_table_files(&self, first: Option<journal::FirstBatch>) -> Result<(), StoreError> {
        let Some(first) = first else { return Ok(()) };
        let tree = &self.rows.tree;
        let flushed = tree.get_highest_persisted_seqno().map_or(0, |newest| newest + 1);
        let row = tree.get(LAST_COMMIT, flushed.max(first.sequence));
        let row = row.map_err(|e| self.error("read", e.into()))?;
        // An older release may have overwritten the commit number with 0 (see
        // `repair_zeroed_number`). In that case an overlap of table files and journals proves that
        // no commit is missing, because fjall flushes in order.
        let overlaps = row.is_some() && flushed > first.sequence;
        let number = self.number_of(row)?;
        if number >= first.before || number == 0 && overlaps {
            return Ok(());
        }
        let what =
            format!("the journal with commits {} to {} is missing", number + 1, first.before);
        Err(StoreError::corrupt(&self.path, what))
    }

    /// Removes obsolete files, then runs a major compaction if that frees enough space. fjall keeps
    /// the inputs of its own compactions until the next flush, so without the first step the data
    /// could need three times its size.
    pub(super) fn compact(&self) -> Result<(), StoreError> {
        for _ in 0..2 {
            self.delete_obsolete_files()?;
            if !self.wait_until_idle() {
                return Ok(());
            }
        }
        let stats = self.disk_stats();
        let deleted = stats.files.saturating_sub(self.row_bytes()?);
        if stats.is_compaction_worthwhile(Headroom::Low, deleted) && stats.fits_compaction(deleted)
        {
            self.rows.major_compact().map_err(|e| self.error("compact", e))?;
            self.delete_obsolete_files()?;
            let (before, after) = (stats.files >> 20, self.rows.disk_space() >> 20);
            log::info!("compaction reduced the store from {before} MiB to {after} MiB");
        }
        Ok(())
    }

    /// Waits until no flush or compaction runs. Returns false on a timeout.
    fn wait_until_idle(&self) -> bool {
        let mut idle_polls = 0;
        for _ in 0..IDLE_POLLS_MAX {
            thread::sleep(IDLE_POLL_EVERY);
            let busy = self.database.active_compactions() + self.database.outstanding_flushes();
            idle_polls = if busy == 0 { idle_polls + 1 } else { 0 };
            if idle_polls == IDLE_POLLS {
                return true;
            }
        }
        false
    }

    /// Returns the size of all live rows, which is what a major compaction would leave.
    fn row_bytes(&self) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for entry in self.database.snapshot().iter(&self.rows) {
            let (row_key, value) = entry.into_inner().map_err(|e| self.error("read", e))?;
            bytes += (row_key.len() + value.len()) as u64;
        }
        Ok(bytes)
    }

    /// Makes fjall delete obsolete table files. It does so only during a flush, and flushes only a
    /// non-empty memtable, so this first rewrites the checkpoint row.
    pub(super) fn delete_obsolete_files(&self) -> Result<(), StoreError> {
        self.flush(&Memtable::default())?;
        self.rows.rotate_memtable_and_wait().map_err(|e| self.error("flush", e))
    }

    /// Measures the size on disk. Blocks while fjall writes or syncs its journal, so commits must
    /// not call this.
    pub(super) fn measure_size(&self) {
        self.size_on_disk.store(self.database.disk_space().unwrap_or(0), Ordering::Relaxed);
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.size_on_disk.load(Ordering::Relaxed)
    }

    pub(super) fn disk_stats(&self) -> DiskUsage {
        // If the directory is gone, the next write reports that.
        let Ok(disk) = statvfs(&self.path) else { return DiskUsage::default() };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let (size, free) = (bytes(disk.blocks()), bytes(disk.blocks_available()));
        let (files, memory) = (self.rows.disk_space(), self.database.write_buffer_size());
        DiskUsage { size, free, files, memory, neighbors: 0 }
    }
}

#[cfg(test)]
impl Engine {
    /// Returns the error of a background failure, as if the engine had run for [`PROBATION`].
    pub(super) fn background_error_after_probation(&mut self) -> StoreError {
        self.opened -= PROBATION;
        self.error("write", fjall::Error::Poisoned)
    }

    pub(super) fn compact_fully(&self) {
        self.delete_obsolete_files().unwrap();
        self.rows.major_compact().unwrap();
        self.delete_obsolete_files().unwrap();
    }

    /// The number of earlier versions of the tree that fjall keeps, each with its memtables.
    pub(super) fn retained_versions(&self) -> usize {
        self.rows.tree.version_free_list_len()
    }

    pub(super) fn start_flush(&self) {
        assert!(self.rows.rotate_memtable().unwrap());
    }

    /// Writes the commit number 0, as older releases did for an empty memtable.
    pub(super) fn zero_number(&self) {
        self.write(&Memtable::default(), 0).unwrap();
        self.checkpoint.store(0, Ordering::SeqCst);
    }
}

/// Whether to restart after a background failure, because a full disk may have caused it; fjall
/// does not report the cause. The disk may have been full only briefly, so an engine older than
/// `PROBATION` always restarts.
pub(super) fn should_restart(age: Duration, disk: &DiskUsage) -> bool {
    age >= PROBATION || Headroom::Ample.after(disk).is_short()
}

/// Lists the engine's journals, oldest first.
fn journals(path: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let journals =
        journal_rewrite::journals(path).map_err(|e| engine_error(path, "open", e.into()))?;
    // Without a journal fjall restarts its sequence numbers, and no longer sees its rows.
    if journals.is_empty() {
        return Err(StoreError::corrupt(path, "the journal is missing"));
    }
    Ok(journals)
}

/// Fails if the journals contain commits that fjall would silently drop.
fn check_journals(path: &Path, logged: bool) -> Result<journal::JournalScan, StoreError> {
    let journals = journals(path)?;
    let mut scan = journal::JournalScan::default();
    let last = journals.last().cloned().filter(|_| logged);
    for file in journals {
        let may_break = last.as_ref() == Some(&file);
        let missing = scan.read(&file, may_break).map_err(|e| StoreError::io(&file, "read", e))?;
        if let Some(what) = missing {
            return Err(StoreError::corrupt(&file, what));
        }
    }
    Ok(scan)
}

fn engine_error(path: &Path, doing: &'static str, error: fjall::Error) -> StoreError {
    let reason = format!("{error:?}");
    match error {
        fjall::Error::Io(e) | fjall::Error::Storage(LsmError::Io(e)) => match e.kind() {
            // Truncated or missing files. `AlreadyExists` means that the version file is missing:
            // fjall then tries to create a database, and finds the other files.
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            // An impossible offset or length.
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::NotFound
            | io::ErrorKind::AlreadyExists
            | io::ErrorKind::NotADirectory => StoreError::corrupt(path, reason),
            _ => StoreError::io(path, doing, e),
        },
        fjall::Error::Storage(_)
        | fjall::Error::JournalRecovery(_)
        | fjall::Error::InvalidVersion(None)
        | fjall::Error::Decompress(_)
        | fjall::Error::InvalidTrailer
        | fjall::Error::InvalidTag(_)
        | fjall::Error::Unrecoverable => StoreError::corrupt(path, reason),
        fjall::Error::Locked => StoreError::InUse { path: path.into(), by: None },
        fjall::Error::Poisoned => StoreError::Failed { path: path.into() },
        // fjall's error type is non-exhaustive.
        _ => StoreError::Engine { path: path.into(), reason },
    }
}
