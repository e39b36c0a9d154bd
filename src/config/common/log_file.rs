//! Log file rotation: `DIR/ID/log`, and its predecessor `DIR/ID/log.old`.
//!
//! `dynamo up` and `dynamo start` redirect a node's standard output and error to this file. The
//! node detects that by comparing inodes. When the file exceeds `BYTES_MAX`, the node renames it to
//! `log.old` and redirects both streams to a new file. The logs thus take about twice that size at
//! most, and they include panic messages.
//!
//! A node inside a user's program leaves both streams alone, and writes to the file directly.
//!
//! The size is checked after each logged line. If rotation fails, for example on a full disk, the
//! node keeps the current file and retries after the next line.

use nix::unistd::{dup2_stderr, dup2_stdout};
use std::{
    fs::{self, File, Metadata, OpenOptions},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

const BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Only the owner may read a log, because it may contain keys.
const MODE: u32 = 0o600;

/// Opens a log for appending, after rotating it if it is too large.
pub fn open(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|log| log.len() > BYTES_MAX) {
        fs::rename(path, path.with_extension("old"))?;
    }
    OpenOptions::new().create(true).append(true).mode(MODE).open(path)
}

#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    rotation: Mutex<()>,
}

impl LogFile {
    /// Returns the log file if this process's standard error is the file at `path`.
    #[must_use]
    pub fn of_process(path: &Path) -> Option<LogFile> {
        let is_it = same(&metadata_of(io::stderr()).ok()?, &fs::metadata(path).ok()?);
        is_it.then(|| LogFile { path: path.to_owned(), rotation: Mutex::default() })
    }

    /// Reopens the file, which a tool such as logrotate may have moved. On error the streams are
    /// unchanged.
    pub fn reopen(&self) -> io::Result<()> {
        let _rotation = self.rotation.lock();
        let old = metadata_of(io::stderr())?;
        let new = open(&self.path)?;
        // Standard output may be redirected elsewhere.
        if metadata_of(io::stdout()).is_ok_and(|out| same(&out, &old)) {
            dup2_stdout(&new)?;
        }
        Ok(dup2_stderr(&new)?)
    }

    fn append(&self, line: &[u8]) -> io::Result<()> {
        io::stderr().write_all(line)?;
        if metadata_of(io::stderr())?.len() > BYTES_MAX {
            self.reopen()?;
        }
        Ok(())
    }
}

impl Write for &'static LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.append(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The log file of a node inside a user's program. The first line opens it.
#[derive(Clone, Debug)]
pub(crate) struct EmbeddedLogFile {
    path: PathBuf,
    file: Arc<Mutex<Option<File>>>,
}

impl EmbeddedLogFile {
    pub(crate) fn new(path: &Path) -> EmbeddedLogFile {
        EmbeddedLogFile { path: path.to_owned(), file: Arc::default() }
    }

    /// Reopens the file. On error the old file stays in use.
    pub(crate) fn reopen(&self) -> io::Result<()> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        *file = Some(open(&self.path)?);
        Ok(())
    }
}

impl Write for EmbeddedLogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let file = match &mut *file {
            Some(file) => file,
            None => {
                self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
                file.insert(open(&self.path)?)
            }
        };
        file.write_all(line)?;
        if file.metadata()?.len() > BYTES_MAX {
            *file = open(&self.path)?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn metadata_of(stream: impl AsFd) -> io::Result<Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

fn same(one: &Metadata, other: &Metadata) -> bool {
    one.ino() == other.ino() && one.dev() == other.dev()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_of_an_embedded_node_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("5554/log");
        let mut log = EmbeddedLogFile::new(&path);
        log.write_all(&vec![b'a'; usize::try_from(BYTES_MAX).unwrap()]).unwrap();
        assert!(!path.with_extension("old").exists());
        log.write_all(b"last\n").unwrap();
        log.write_all(b"first\n").unwrap();
        assert_eq!(fs::metadata(path.with_extension("old")).unwrap().len(), BYTES_MAX + 5);
        assert_eq!(fs::read_to_string(&path).unwrap(), "first\n");
    }
}
