//! Lock file: an exclusive lock whose file is removed on release.

use std::{
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::MetadataExt,
    path::PathBuf,
};

pub(crate) struct LockFile {
    path: PathBuf,
    _locked: File,
}

impl LockFile {
    /// Returns `None` if another process has the lock.
    pub(crate) fn acquire(path: PathBuf) -> io::Result<Option<LockFile>> {
        loop {
            let file = File::options().append(true).create(true).open(&path)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => return Ok(None),
                // A file system without locks must still take backups.
                Ok(()) | Err(TryLockError::Error(_)) => {}
            }
            // The previous holder may have removed the file since it was opened.
            let inode = file.metadata()?.ino();
            if fs::metadata(&path).is_ok_and(|named| named.ino() == inode) {
                return Ok(Some(LockFile { path, _locked: file }));
            }
        }
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // A file that remains does no harm.
        let _ = fs::remove_file(&self.path);
    }
}
