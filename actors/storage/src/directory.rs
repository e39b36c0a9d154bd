//! Data directory: the process lock, and atomic file replacement.
//!
//! The lock is an advisory `flock`, which the kernel releases when the process exits, so a leftover
//! lock file is harmless. A file is replaced by writing and syncing a temporary file, renaming it,
//! and syncing the directory. A crash leaves either the old or the new content.

use super::StoreError;
use simpledynamo_base::common::open_files::with_reserve_or_wait;
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{Read, Seek, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

const LOCK: &str = "lock";

/// A directory that stays locked until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: Arc<Lock>,
}

#[derive(Debug)]
struct Lock(File);

impl Drop for Lock {
    /// A child that another thread has just forked shares the lock, so closing the file would not
    /// release it.
    fn drop(&mut self) {
        // After an error, the lock ends with the last copy of the file.
        let _ = self.0.unlock();
    }
}

impl DataDir {
    /// Locks the directory, and creates it if necessary.
    ///
    /// # Errors
    /// [`StoreError::InUse`] if another process holds the lock, or an I/O error.
    pub fn open(path: &Path) -> Result<DataDir, StoreError> {
        create(path)?;
        let file = path.join(LOCK);
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&file)
            .map_err(|e| StoreError::io(&file, "open", e))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                let read = lock.read_to_string(&mut holder);
                let by = read.ok().and_then(|_| holder.trim().parse().ok());
                return Err(StoreError::InUse { path: path.into(), by });
            }
            Err(TryLockError::Error(e)) => return Err(StoreError::io(&file, "lock", e)),
        }
        lock.set_len(0)
            .and_then(|()| lock.rewind())
            .and_then(|()| writeln!(lock, "{}", std::process::id()))
            .map_err(|e| StoreError::io(&file, "write", e))?;
        Ok(DataDir { path: path.into(), _lock: Arc::new(Lock(lock)) })
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Durably creates a directory and its parents.
pub(super) fn create(path: &Path) -> Result<(), StoreError> {
    let missing: Vec<_> = path
        .ancestors()
        .take_while(|path| !path.as_os_str().is_empty() && !path.exists())
        .collect();
    fs::create_dir_all(path).map_err(|e| StoreError::io(path, "create", e))?;
    missing.into_iter().try_for_each(sync_parent)
}

fn sync_parent(path: &Path) -> Result<(), StoreError> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync(parent.unwrap_or(Path::new(".")))
}

/// Makes the directory's entries durable.
pub(super) fn sync(directory: &Path) -> Result<(), StoreError> {
    with_reserve_or_wait(|| File::open(directory))
        .and_then(|directory| directory.sync_all())
        .map_err(|e| StoreError::io(directory, "sync", e))
}

/// Atomically and durably replaces the content of `file`.
pub(super) fn replace(file: &Path, text: &[u8]) -> Result<(), StoreError> {
    let temporary = file.with_extension("new");
    let written = with_reserve_or_wait(|| File::create(&temporary)).and_then(|mut to| {
        to.write_all(text)?;
        to.sync_all()
    });
    written.map_err(|e| StoreError::io(&temporary, "write", e))?;
    rename(&temporary, file)
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), StoreError> {
    fs::rename(from, to).map_err(|e| StoreError::io(to, "write", e))?;
    sync_parent(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_directory_is_free_although_a_child_has_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path()).unwrap();
        // A fork copies the descriptor in the same way.
        let _inherited = first._lock.0.try_clone().unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(StoreError::InUse { .. })));
        drop(first);
        DataDir::open(dir.path()).unwrap();
    }
}
