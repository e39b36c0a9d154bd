//! Pid files: `DIR/ID/pid` for a node, `DIR/up.pid` for `dynamo up`.
//!
//! The owner locks the file, writes its pid, and keeps the file open until it exits. The lock
//! excludes a second process, and the kernel releases it on any exit. A reader trusts the pid only
//! if that process has the file open, so a pid reused after `kill -9` or a reboot never gets a
//! signal.
//!
//! A reader does not see the nodes that other users of the host have started. A pid could still be
//! reused in the microseconds between the check and the signal.

use nix::unistd::Pid;
use simpledynamo_actors::platform::holds_pid_file;
pub use simpledynamo_actors::platform::{gone, paused};
use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Enough for a pid and a newline.
const PID_BYTES_MAX: u64 = 32;

/// A locked pid file. Dropping it removes the file and releases the lock.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _held: File,
}

#[derive(Debug)]
pub enum ClaimError {
    /// Another process holds the lock. Contains its pid, if readable.
    HeldBy(Option<Pid>),
    Io(io::Error),
}

impl PidFile {
    /// Locks `path` and writes this process's pid. The parent directory must exist.
    pub fn claim(path: &Path) -> Result<PidFile, ClaimError> {
        loop {
            let mut open = OpenOptions::new();
            let mut file = open
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)
                .map_err(ClaimError::Io)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Err(ClaimError::HeldBy(read(path))),
                Err(TryLockError::Error(error)) => return Err(ClaimError::Io(error)),
            }
            // The previous holder may have unlinked the file between our open and our lock. Another
            // process could then lock a new file of the same name.
            if !refers_to(path, &file) {
                continue;
            }
            let line = format!("{}\n", std::process::id());
            file.set_len(0)
                .and_then(|()| file.write_all(line.as_bytes()))
                .map_err(ClaimError::Io)?;
            return Ok(PidFile { path: path.to_owned(), _held: file });
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            log::warn!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Returns the running process that has the pid file `path` open, if any.
#[must_use]
pub fn holder(path: &Path) -> Option<Pid> {
    read(path).filter(|pid| holds_pid_file(*pid, path))
}

fn read(path: &Path) -> Option<Pid> {
    let mut text = String::new();
    File::open(path).ok()?.take(PID_BYTES_MAX).read_to_string(&mut text).ok()?;
    let pid = text.trim().parse::<i32>().ok().filter(|pid| *pid > 0)?;
    Some(Pid::from_raw(pid))
}

fn refers_to(path: &Path, file: &File) -> bool {
    let (Ok(named), Ok(held)) = (std::fs::metadata(path), file.metadata()) else { return false };
    named.ino() == held.ino() && named.dev() == held.dev()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_is_found_until_the_file_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        assert_eq!(holder(&path), None);
        let held = PidFile::claim(&path).unwrap();
        assert_eq!(holder(&path), Some(Pid::this()));
        assert!(
            matches!(PidFile::claim(&path), Err(ClaimError::HeldBy(Some(pid))) if pid == Pid::this())
        );
        assert!(!paused(Pid::this()) && !gone(Pid::this()));
        drop(held);
        assert_eq!(holder(&path), None);
        assert!(!path.exists());
    }

    #[test]
    fn stale_file_with_a_reused_pid_can_be_claimed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        // This process is running, but does not have the file open.
        std::fs::write(&path, format!("{}\n", std::process::id())).unwrap();
        assert_eq!(holder(&path), None);
        PidFile::claim(&path).unwrap();
    }

    #[test]
    fn invalid_contents_have_no_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        for garbage in ["", "-1", "0", "1x", "99999999999999999999999999999999999999999"] {
            std::fs::write(&path, garbage).unwrap();
            assert_eq!(holder(&path), None, "{garbage}");
        }
    }
}
