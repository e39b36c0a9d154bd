//! A node's log as a file: `DIR/ID/log`, and `DIR/ID/log.old` before it.
//!
//! `dynamo up` and `dynamo start` give a node this file as its standard error and standard output. The node sees that
//! by itself: its standard error is the very file of that name. From then on the node keeps the file
//! bounded: when the file exceeds `BYTES_MAX`, it becomes `log.old`, and the streams go to a new one. So a node's
//! logs take twice that bound at most, and everything a process writes is in them, its last words included.
//!
//! Caveat: the size is looked at when a line is logged. Where the file cannot be moved aside (a full disk, say) the
//! node goes on with the old one and tries again at the next line.

use nix::unistd::{dup2_stderr, dup2_stdout};
use std::{
    fs::{self, File, Metadata, OpenOptions},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::Mutex,
};

/// A log above this is moved aside.
const BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Mode of a log: keys may be in it.
const MODE: u32 = 0o600;

/// Opens a log to append to it; one that is too large is moved aside first.
///
/// # Errors
/// The file system's.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|log| log.len() > BYTES_MAX) {
        fs::rename(path, path.with_extension("old"))?;
    }
    OpenOptions::new().create(true).append(true).mode(MODE).open(path)
}

/// The log file of this process.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    /// One thread at a time moves the file and the streams.
    moving: Mutex<()>,
}

impl LogFile {
    /// The file at `path`, if this process's standard error goes there.
    #[must_use]
    pub fn of_process(path: &Path) -> Option<LogFile> {
        let is_it = same(&of(io::stderr()).ok()?, &fs::metadata(path).ok()?);
        is_it.then(|| LogFile { path: path.to_owned(), moving: Mutex::default() })
    }

    /// Opens the file anew: somebody may have moved it away.
    ///
    /// # Errors
    /// The file system's; the streams stay as they were.
    pub fn reopen(&self) -> io::Result<()> {
        let _moving = self.moving.lock();
        let old = of(io::stderr())?;
        let new = open(&self.path)?;
        // Standard output may go elsewhere.
        if of(io::stdout()).is_ok_and(|out| same(&out, &old)) {
            dup2_stdout(&new)?;
        }
        Ok(dup2_stderr(&new)?)
    }

    /// Writes a line, and starts a new file when this one is full.
    fn append(&self, line: &[u8]) -> io::Result<()> {
        io::stderr().write_all(line)?;
        if of(io::stderr())?.len() > BYTES_MAX {
            self.reopen()?;
        }
        Ok(())
    }
}

/// What the logger writes to.
impl Write for &'static LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.append(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The file behind a stream.
fn of(stream: impl AsFd) -> io::Result<Metadata> {
    File::from(stream.as_fd().try_clone_to_owned()?).metadata()
}

fn same(one: &Metadata, other: &Metadata) -> bool {
    one.ino() == other.ino() && one.dev() == other.dev()
}
