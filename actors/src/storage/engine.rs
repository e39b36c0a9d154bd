//! The engine: rows of bytes on disk, in order. It is fjall, a log-structured engine.
//!
//! The [commit log](super::commit_log) has made the rows durable before they come here. The engine takes them in large
//! sorted batches, keeps more of them than memory holds, and merges its files beside the node's work.
//!
//! There is one keyspace, because an idle one would keep journals for ever. There are two worker threads, because with
//! one, flushes starve behind compactions.
//!
//! Two of the engine's habits are guarded against. It syncs nothing unless asked: every batch asks. And where a journal
//! breaks, it drops the rest without an error: [`super::journal`] looks for batches that are missing first.

use super::{
    StoreError,
    commit_log::LogStart,
    directory, journal, manifest,
    memtable::RowTable,
    renew,
    row::{self, Damage, LAST_COMMIT},
};
use crate::common::open_files;
use fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, LsmError, OwnedWriteBatch,
    PersistMode, Readable, Snapshot, UserKey, UserValue,
};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use simpledynamo_protocol::node::headroom::{DiskFigures, Headroom};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

/// The one keyspace.
const KEYSPACE: &str = "rows";
/// Threads that flush and compact; with one, flushes starve: 1.5 GB of memory were measured.
const WORKER_THREADS: usize = 2;
/// Memory for new rows before they are flushed to a segment, bytes.
const MEMTABLE_BYTES: u64 = 16 * 1024 * 1024;
/// Memory for blocks read from segments, bytes.
const CACHE_BYTES: u64 = 32 * 1024 * 1024;
/// Journals kept before flushes are forced, bytes: bounds the time of a restart.
const JOURNAL_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// How often it is looked whether the engine rests.
const REST_LOOK_EVERY: Duration = Duration::from_millis(20);
/// Looks in a row at which it does: a merge begins a moment after the flush before it.
const REST_LOOKS: u32 = 10;
/// Looks after which it is left alone: there is much to write, and that gives disk back, too.
const REST_LOOKS_MAX: u32 = 1_500;
/// A start repeats failed background work at once, so a permanent failure shows within this time.
const PROBATION: Duration = Duration::from_secs(60);
/// Row key of the mark that a new store is complete; its value is a number, the layout's version.
const LAYOUT: &[u8] = b"\x00layout";
/// Which tables and row keys there are.
const LAYOUT_VERSION: u64 = 1;

/// Rows on disk.
pub(super) struct Engine {
    // Dropped in this order: the keyspace is part of the database.
    rows: Keyspace,
    database: Database,
    path: PathBuf,
    held: AtomicU64,
    /// Held by whoever writes, so that the numbers in the journals follow each other.
    taking: Mutex<()>,
    /// What [`Engine::weigh`] found last.
    weight: AtomicU64,
    opened: Instant,
}

impl Engine {
    /// Opens the engine's directory `path`, or makes one where there is none.
    ///
    /// A new one is made beside and renamed into place: what exists is complete, wherever the process was killed.
    ///
    /// `log` describes the commit log, if there is one. The engine then need not have its last batch, which a loss of
    /// power may have torn anywhere.
    pub(super) fn open(path: &Path, log: Option<LogStart>) -> Result<Engine, StoreError> {
        if !path.try_exists().map_err(|e| StoreError::io(path, "open", e))? {
            Engine::create(path)?;
        }
        let walk = check_journals(path, log.is_some())?;
        manifest::check(path)?;
        let mut engine = Engine::open_database(path)?;
        match engine.number(LAYOUT)? {
            LAYOUT_VERSION => {
                engine.check_segments(walk.first())?;
                *engine.held.get_mut() = engine.number_of(engine.get(LAST_COMMIT)?)?;
                if !log.is_some_and(|log| log.from_zero) {
                    engine.repair_zeroed_number(&walk)?;
                }
                let held = engine.held();
                if let Some(log) = log.filter(|log| held < log.held) {
                    let what = format!("commits {} to {} are gone", held + 1, log.held);
                    return Err(StoreError::corrupt(path, what));
                }
                Ok(engine)
            }
            0 => Err(StoreError::corrupt(path, "the layout mark is missing")),
            other => {
                let format = u32::try_from(other).unwrap_or(u32::MAX);
                Err(StoreError::TooNew { path: path.into(), format })
            }
        }
    }

    /// Opens a damaged engine with the batches that can be read. Cuts each journal off at its first
    /// damage, so `path` must be a copy. Also returns the number of places where batches are missing.
    pub(super) fn open_damaged(path: &Path) -> Result<(Engine, u64), StoreError> {
        let (mut walk, mut gaps) = (journal::Walk::default(), 0);
        for file in journals(path)? {
            let failed = |e| StoreError::io(&file, "read", e);
            if walk.read(&file, false).map_err(failed)?.is_some() {
                gaps += 1;
                journal::Walk::default().read(&file, true).map_err(failed)?;
            }
        }
        manifest::check(path)?;
        let mut engine = Engine::open_database(path)?;
        // With 0 the whole log is replayed, which is harmless.
        let held = engine.get(LAST_COMMIT).and_then(|row| engine.number_of(row));
        *engine.held.get_mut() = held.unwrap_or(0);
        gaps += u64::from(engine.check_segments(walk.first()).is_err());
        Ok((engine, gaps))
    }

    /// Restores a commit number that an older release overwrote with 0 when it flushed an empty
    /// memtable. The journals prove the true number, because their batches form an unbroken chain
    /// from that number to the 0. Without this proof the number stays 0, and the store counts as
    /// damaged.
    ///
    /// A log that continues from commit 0 needs no repair: that release has opened the store since.
    fn repair_zeroed_number(&self, walk: &journal::Walk) -> Result<(), StoreError> {
        let Some(number) = walk.zeroed().filter(|_| self.held() == 0) else { return Ok(()) };
        log::info!(
            "{}: an older release reset the commit number to 0; it is {number} again",
            self.path.display()
        );
        self.advance(&RowTable::default(), number)
    }

    fn create(path: &Path) -> Result<(), StoreError> {
        let fresh = path.with_extension("new");
        match fs::remove_dir_all(&fresh) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                return Err(StoreError::io(&fresh, "remove", e));
            }
            _ => {}
        }
        let engine = Engine::open_database(&fresh)?;
        let mut batch = engine.database.batch().durability(Some(PersistMode::SyncAll));
        batch.insert(&engine.rows, LAYOUT, row::encode_number(LAYOUT, LAYOUT_VERSION));
        batch.commit().map_err(|e| engine.error("write", e))?;
        drop(engine);
        directory::rename(&fresh, path)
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
        let (held, taking, weight) = Default::default();
        Ok(Engine {
            rows,
            database,
            path: path.into(),
            held,
            taking,
            weight,
            opened: Instant::now(),
        })
    }

    fn error(&self, doing: &'static str, error: fjall::Error) -> StoreError {
        if matches!(error, fjall::Error::Poisoned)
            && is_worth_a_restart(self.opened.elapsed(), &self.disk_figures())
        {
            return StoreError::Background { path: self.path.clone() };
        }
        engine_error(&self.path, doing, error)
    }

    /// The error of whatever comes after a failure.
    pub(super) fn failed(&self) -> StoreError {
        StoreError::Failed { path: self.path.clone() }
    }

    /// What is wrong with a row.
    pub(super) fn damage(&self, row_key: &[u8], damage: Damage) -> StoreError {
        let shown = row_key.get(..40).unwrap_or(row_key);
        StoreError::corrupt(&self.path, format!("row {}: {damage}", shown.escape_ascii()))
    }

    /// The value of a row.
    pub(super) fn get(&self, row_key: &[u8]) -> Result<Option<UserValue>, StoreError> {
        self.rows.get(row_key).map_err(|e| self.error("read", e))
    }

    fn number(&self, row_key: &[u8]) -> Result<u64, StoreError> {
        let number = self.get(row_key)?.map(|value| row::decode_number(row_key, &value));
        let number = number.transpose().map_err(|damage| self.damage(row_key, damage))?;
        Ok(number.unwrap_or_default())
    }

    /// The number in a row of the last commit; zero where there is none.
    fn number_of(&self, value: Option<UserValue>) -> Result<u64, StoreError> {
        let numbers = value.map(|value| row::decode_commit(&value)).transpose();
        let numbers = numbers.map_err(|damage| self.damage(LAST_COMMIT, damage))?;
        Ok(numbers.map_or(0, |(number, _)| number))
    }

    /// The last commit whose rows are here, with those of all commits before it.
    pub(super) fn held(&self) -> u64 {
        self.held.load(Ordering::SeqCst)
    }

    /// Takes the rows of a table, all of them or none, durably. It has then all commits up to the table's last one.
    pub(super) fn take(&self, table: &RowTable) -> Result<(), StoreError> {
        self.advance(table, table.last)
    }

    /// Writes the rows, and raises the commit number to `number`. The number never falls: an empty
    /// memtable has no last commit.
    fn advance(&self, table: &RowTable, number: u64) -> Result<(), StoreError> {
        let _taking = self.taking.lock();
        let number = number.max(self.held());
        self.write(table, number)?;
        self.held.store(number, Ordering::SeqCst);
        Ok(())
    }

    fn write(&self, table: &RowTable, number: u64) -> Result<(), StoreError> {
        let rows = table.sorted();
        let batch = OwnedWriteBatch::with_capacity(self.database.clone(), rows.len() + 1);
        let mut batch = batch.durability(Some(PersistMode::SyncData));
        for row in rows {
            match row.value() {
                Some(value) => batch.insert(&self.rows, row.key(), value),
                None => batch.remove(&self.rows, row.key()),
            }
        }
        batch.insert(&self.rows, LAST_COMMIT, row::encode_commit(number, self.held()));
        batch.commit().map_err(|e| self.error("write", e))
    }

    /// Makes durable what an earlier release wrote without.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.database.persist(PersistMode::SyncData).map_err(|e| self.error("write", e))
    }

    /// Fails if a background flush or compaction has failed. The engine says so only when it is
    /// asked to write, and this write is empty. Waits like [`Engine::weigh`].
    pub(super) fn check(&self) -> Result<(), StoreError> {
        self.database.persist(PersistMode::Buffer).map_err(|e| self.error("write", e))
    }

    /// All rows as they are now.
    pub(super) fn snapshot(&self) -> Snapshot {
        self.database.snapshot()
    }

    /// The rows of a snapshot from the first key on, before the end, in order.
    pub(super) fn range(
        &self,
        snapshot: &Snapshot,
        (first, end): (Vec<u8>, Vec<u8>),
    ) -> impl Iterator<Item = Result<(UserKey, UserValue), StoreError>> {
        let rows = snapshot.range(&self.rows, first..end);
        rows.map(|row| row.into_inner().map_err(|e| self.error("read", e)))
    }

    /// Whether the segments go as far as the journals begin: else a journal is gone whose commits were in
    /// no segment yet.
    fn check_segments(&self, first: Option<journal::First>) -> Result<(), StoreError> {
        let Some(first) = first else { return Ok(()) };
        let tree = &self.rows.tree;
        let flushed = tree.get_highest_persisted_seqno().map_or(0, |newest| newest + 1);
        let row = tree.get(LAST_COMMIT, flushed.max(first.sequence));
        let row = row.map_err(|e| self.error("read", e.into()))?;
        // A stored 0 says nothing (see `repair_zeroed_number`), but flushes are in order.
        let overlaps = row.is_some() && flushed > first.sequence;
        let number = self.number_of(row)?;
        if number >= first.before || number == 0 && overlaps {
            return Ok(());
        }
        let what = format!("a journal is gone, with commits {} to {}", number + 1, first.before);
        Err(StoreError::corrupt(&self.path, what))
    }

    /// Has the engine remove the files that it needs no more, and merges all rows where that gives much back. The engine's
    /// own merges keep what they have merged until the next flush: a merge beside them would need room three times.
    pub(super) fn merge(&self) -> Result<(), StoreError> {
        for _ in 0..2 {
            self.let_go()?;
            if !self.comes_to_rest() {
                return Ok(());
            }
        }
        let figures = self.disk_figures();
        let deleted = figures.files.saturating_sub(self.row_bytes()?);
        if figures.is_merge_worth(Headroom::Low, deleted) && figures.bears_merge(deleted) {
            self.rows.major_compact().map_err(|e| self.error("merge", e))?;
            self.let_go()?;
            let (before, after) = (figures.files >> 20, self.rows.disk_space() >> 20);
            log::info!(
                "deleted data is given back to the disk: the rows took {before} MiB, now {after} MiB"
            );
        }
        Ok(())
    }

    /// Waits until the engine neither flushes nor merges; whether that came.
    fn comes_to_rest(&self) -> bool {
        let mut quiet = 0;
        for _ in 0..REST_LOOKS_MAX {
            thread::sleep(REST_LOOK_EVERY);
            let busy = self.database.active_compactions() + self.database.outstanding_flushes();
            quiet = if busy == 0 { quiet + 1 } else { 0 };
            if quiet == REST_LOOKS {
                return true;
            }
        }
        false
    }

    /// Bytes of all rows, as a merge would leave them.
    fn row_bytes(&self) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for entry in self.database.snapshot().iter(&self.rows) {
            let (row_key, value) = entry.into_inner().map_err(|e| self.error("read", e))?;
            bytes += (row_key.len() + value.len()) as u64;
        }
        Ok(bytes)
    }

    /// The engine removes files that were merged only with the next flush, and flushes only what there is.
    pub(super) fn let_go(&self) -> Result<(), StoreError> {
        self.take(&RowTable::default())?;
        self.rows.rotate_memtable_and_wait().map_err(|e| self.error("flush", e))
    }

    /// Finds out how much of the disk it takes. Waits while fjall writes or syncs its journal, so no commit calls this.
    pub(super) fn weigh(&self) {
        self.weight.store(self.database.disk_space().unwrap_or(0), Ordering::Relaxed);
    }

    /// Bytes of the disk that it took when it was last weighed.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.weight.load(Ordering::Relaxed)
    }

    /// How full the disk is.
    pub(super) fn disk_figures(&self) -> DiskFigures {
        // A directory that is gone is found out by whoever writes there.
        let Ok(disk) = statvfs(&self.path) else { return DiskFigures::default() };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let (size, free) = (bytes(disk.blocks()), bytes(disk.blocks_available()));
        let (files, memory) = (self.rows.disk_space(), self.database.write_buffer_size());
        DiskFigures { size, free, files, memory }
    }
}

#[cfg(test)]
impl Engine {
    /// The error for a background failure in an engine that has run for [`PROBATION`].
    pub(super) fn background_error_after_probation(&mut self) -> StoreError {
        self.opened -= PROBATION;
        self.error("write", fjall::Error::Poisoned)
    }

    /// Starts a background flush.
    pub(super) fn start_flush(&self) {
        assert!(self.rows.rotate_memtable().unwrap());
    }

    /// Writes the commit number 0, as older releases did for an empty memtable.
    pub(super) fn zero_number(&self) {
        self.write(&RowTable::default(), 0).unwrap();
        self.held.store(0, Ordering::SeqCst);
    }
}

/// Whether a full disk may have caused a background failure, of which the engine gives no cause. The
/// disk may have been full for a moment only, so an engine that has worked for a while gets a restart.
pub(super) fn is_worth_a_restart(age: Duration, disk: &DiskFigures) -> bool {
    age >= PROBATION || Headroom::Ample.after(disk).is_short()
}

/// The engine's journals, oldest first.
fn journals(path: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let journals = renew::journals(path).map_err(|e| engine_error(path, "open", e.into()))?;
    // Without one the engine begins to count anew, and no longer sees what it has.
    if journals.is_empty() {
        return Err(StoreError::corrupt(path, "its journal is gone"));
    }
    Ok(journals)
}

/// Looks for commits that the engine would drop without a word.
fn check_journals(path: &Path, logged: bool) -> Result<journal::Walk, StoreError> {
    let journals = journals(path)?;
    let mut walk = journal::Walk::default();
    let last = journals.last().cloned().filter(|_| logged);
    for file in journals {
        let may_break = last.as_ref() == Some(&file);
        let missing = walk.read(&file, may_break).map_err(|e| StoreError::io(&file, "read", e))?;
        if let Some(what) = missing {
            return Err(StoreError::corrupt(&file, what));
        }
    }
    Ok(walk)
}

/// Tells damage from a disk that refuses and from the engine's own refusals.
fn engine_error(path: &Path, doing: &'static str, error: fjall::Error) -> StoreError {
    let reason = format!("{error:?}");
    match error {
        fjall::Error::Io(e) | fjall::Error::Storage(LsmError::Io(e)) => match e.kind() {
            // Files end early or are missing: something took them. Where the file that makes a store
            // of a directory is, the engine tries to make one, and finds the others there.
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            // A place or a length that no file has.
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
        // The engine's list of errors may grow.
        _ => StoreError::Engine { path: path.into(), reason },
    }
}
