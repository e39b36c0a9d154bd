//! The fjall database around the engine's tree.
//!
//! This module creates the directory, and moves the rows of [older journals](crate::legacy) into
//! table files. That also writes those rows again, which after a failed sync may exist only in the
//! page cache. One empty journal remains, because release 0.7.0 refuses a store without one.

use super::{LAYOUT, LAYOUT_VERSION, commit_number, manifest, tree_error};
use crate::{
    StoreError,
    commit_log::LogStart,
    directory,
    legacy::{self, JournalScan},
    row::{self, LAST_COMMIT},
};
use fjall::{Keyspace, KeyspaceCreateOptions};
use lsm_tree::AbstractTree;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

const KEYSPACE: &str = "rows";
/// The directory of that keyspace.
pub(super) const TREE: &str = "keyspaces/1";
/// fjall stores this option, but the engine does not use it.
const MEMTABLE_BYTES: u64 = 16 << 20;

/// Creates the directory if it is missing, checks it, and leaves all its rows in table files.
pub(super) fn prepare(path: &Path, log: Option<LogStart>) -> Result<(), StoreError> {
    if !path.try_exists().map_err(|e| StoreError::io(path, "open", e))? {
        create(path)?;
    }
    let journals = journals(path)?;
    if let Some(log) = log {
        manifest::fall_back(&path.join(TREE), log.checkpoint)?;
    }
    manifest::check(path)?;
    // fjall reports any other version marker.
    let is_known = fs::read(path.join("version")).is_ok_and(|marker| marker == b"FJL\x03");
    if is_known && journals.iter().all(|file| fs::metadata(file).is_ok_and(|it| it.len() == 0)) {
        return Ok(());
    }
    let scan = legacy::check_journals(&journals, log.is_some())?;
    let database = Database::open(path)?;
    database.check_table_files(&scan)?;
    // If the log continues from commit 0, the older release has reopened the store at that number.
    if !log.is_some_and(|log| log.from_zero) {
        let row = database.rows.get(LAST_COMMIT).map_err(|e| error(path, "read", e))?;
        if let Some(number) = legacy::zeroed_commit_number(path, &scan, commit_number(path, row)?) {
            database.insert(LAST_COMMIT, &row::encode_commit(number, 0));
        }
    }
    database.flush()
}

/// Like [`prepare`], but truncates each journal at its first damage. Returns the number of gaps.
pub(super) fn prepare_damaged(path: &Path) -> Result<u64, StoreError> {
    let has_fallen_back = manifest::fall_back(&path.join(TREE), 0)?;
    manifest::check(path)?;
    let Ok(journals) = journals(path) else { return Ok(1) };
    let (scan, gaps) = legacy::truncate_journals(&journals)?;
    let database = Database::open(path)?;
    let lacks_journal = database.check_table_files(&scan).is_err();
    database.flush()?;
    Ok(gaps + u64::from(has_fallen_back) + u64::from(lacks_journal))
}

/// Uses a temporary directory and a rename, so a crash cannot leave a partial store.
fn create(path: &Path) -> Result<(), StoreError> {
    let temporary = path.with_extension("new");
    match fs::remove_dir_all(&temporary) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            return Err(StoreError::io(&temporary, "remove", e));
        }
        _ => {}
    }
    let database = Database::open(&temporary)?;
    database.insert(LAYOUT, &row::encode_number(LAYOUT, LAYOUT_VERSION));
    database.flush()?;
    directory::rename(&temporary, path)
}

/// Lists the journals, oldest first.
fn journals(path: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries: io::Result<Vec<_>> = fs::read_dir(path).and_then(Iterator::collect);
    let entries = entries.map_err(|e| tree_error(path, "open", e.into()))?;
    let number =
        |file: &PathBuf| file.file_name()?.to_str()?.strip_suffix(".jnl")?.parse::<u64>().ok();
    let mut journals =
        Vec::from_iter(entries.iter().map(fs::DirEntry::path).filter(|it| number(it).is_some()));
    journals.sort_by_key(number);
    if journals.is_empty() {
        return Err(StoreError::corrupt(path, "the journal is missing"));
    }
    Ok(journals)
}

struct Database<'a> {
    // Dropped before the database that contains it.
    rows: Keyspace,
    database: fjall::Database,
    path: &'a Path,
}

impl Database<'_> {
    fn open(path: &Path) -> Result<Database<'_>, StoreError> {
        let builder = fjall::Database::builder(path).worker_threads_unchecked(0);
        let builder =
            builder.max_cached_files(Some(simpledynamo_base::common::open_files::tables()));
        let database = builder.open().map_err(|e| error(path, "open", e))?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(MEMTABLE_BYTES);
        let rows = database.keyspace(KEYSPACE, options).map_err(|e| error(path, "open", e))?;
        Ok(Database { rows, database, path })
    }

    /// Adds a row to the memtable only.
    fn insert(&self, key: &[u8], value: &[u8]) {
        let tree = &self.rows.tree;
        let _sizes =
            tree.insert(key, value, tree.get_highest_seqno().map_or(1, |highest| highest + 1));
    }

    fn check_table_files(&self, scan: &JournalScan) -> Result<(), StoreError> {
        let tree = &self.rows.tree;
        let flushed = tree.get_highest_persisted_seqno().map_or(0, |newest| newest + 1);
        legacy::check_table_files(self.path, scan, flushed, |sequence| {
            let row = tree.get(LAST_COMMIT, sequence);
            let row = row.map_err(|e| tree_error(self.path, "read", e))?;
            row.map(|row| commit_number(self.path, Some(row))).transpose()
        })
    }

    /// Writes the memtables to table files, and then empties the journals, oldest first.
    fn flush(self) -> Result<(), StoreError> {
        let (path, bytes) = (self.path, self.database.write_buffer_size());
        self.rows.tree.flush_active_memtable(0).map_err(|e| {
            match tree_error(path, "write", e) {
                full if full.space_needed().is_some() => {
                    StoreError::NoSpace { path: path.into(), bytes }
                }
                other => other,
            }
        })?;
        drop(self);
        // An interrupted start may have flushed already.
        directory::sync(&path.join(TREE))?;
        let journals = journals(path)?;
        for file in &journals {
            let emptied = if journals.last() == Some(file) {
                File::create(file).and_then(|file| file.sync_all())
            } else {
                fs::remove_file(file)
            };
            emptied.map_err(|e| StoreError::io(file, "write", e))?;
            directory::sync(path)?;
        }
        Ok(())
    }
}

fn error(path: &Path, doing: &'static str, error: fjall::Error) -> StoreError {
    let reason = format!("{error:?}");
    match error {
        fjall::Error::Io(e) => tree_error(path, doing, e.into()),
        fjall::Error::Storage(e) => tree_error(path, doing, e),
        fjall::Error::JournalRecovery(_)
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
