//! File operations of the commit log.
//!
//! Tests record them and replay them on a simulated disk that loses power (`power_cut`), so the log
//! must not write, sync, rename or remove in any other way.

#[cfg(test)]
use super::power_cut::{FileOperation, record};
use crate::{StoreError, directory};
use simpledynamo_base::common::open_files::with_reserve_or_wait;
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

pub(super) struct SegmentFile {
    file: File,
    path: PathBuf,
    /// Whether writes bypass the page cache, and are durable when they return.
    #[cfg(test)]
    direct: bool,
}

impl SegmentFile {
    pub(super) fn create(path: &Path) -> io::Result<SegmentFile> {
        let file = with_reserve_or_wait(|| File::create(path))?;
        #[cfg(test)]
        record(FileOperation::Create(path.into()));
        Ok(SegmentFile::new(file, path))
    }

    pub(super) fn open(path: &Path) -> io::Result<SegmentFile> {
        let file = with_reserve_or_wait(|| OpenOptions::new().write(true).open(path))?;
        Ok(SegmentFile::new(file, path))
    }

    /// Opens the file with `O_DIRECT | O_DSYNC`. Returns `None` if that fails or is unsupported.
    pub(super) fn open_direct(path: &Path) -> Option<SegmentFile> {
        let flags = simpledynamo_base::platform::DIRECT_WRITES?;
        let open = || OpenOptions::new().write(true).custom_flags(flags.bits()).open(path);
        let file = with_reserve_or_wait(open).ok()?;
        Some(SegmentFile {
            file,
            path: path.into(),
            #[cfg(test)]
            direct: flags.contains(nix::fcntl::OFlag::O_DSYNC),
        })
    }

    fn new(file: File, path: &Path) -> SegmentFile {
        SegmentFile {
            file,
            path: path.into(),
            #[cfg(test)]
            direct: false,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    pub(super) fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, at)?;
        #[cfg(test)]
        {
            record(FileOperation::Write(self.path.clone(), at, bytes.to_vec()));
            if self.direct {
                record(FileOperation::SyncLastWrite(self.path.clone()));
            }
        }
        Ok(())
    }

    /// Makes the file's content and length durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()?;
        #[cfg(test)]
        record(FileOperation::Sync(self.path.clone()));
        Ok(())
    }
}

/// Renames a file. The new name is durable after [`sync_directory`].
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), StoreError> {
    fs::rename(from, to).map_err(|e| StoreError::io(to, "write", e))?;
    #[cfg(test)]
    record(FileOperation::Rename(from.into(), to.into()));
    Ok(())
}

/// Removes a file. A power cut can undo this until [`sync_directory`].
pub(super) fn remove(path: &Path) -> Result<(), StoreError> {
    fs::remove_file(path).map_err(|e| StoreError::io(path, "remove", e))?;
    #[cfg(test)]
    record(FileOperation::Remove(path.into()));
    Ok(())
}

/// Makes the directory's entries durable.
pub(super) fn sync_directory(dir: &Path) -> Result<(), StoreError> {
    directory::sync(dir)?;
    #[cfg(test)]
    record(FileOperation::SyncDirectory);
    Ok(())
}
