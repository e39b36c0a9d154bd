//! Log tail: reads the new lines of one node's log, across rotations and restarts.
//!
//! A node keeps two log files. Lines that it rotated away before they were read are reported as
//! skipped.

use crate::common::out;
use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The most bytes of one read: twice the size at which a node rotates its log.
const READ_BYTES_MAX: u64 = 8 * 1024 * 1024;

pub(super) struct LogTail {
    path: PathBuf,
    file: Option<File>,
    /// The start of a line whose end is not written yet.
    partial: Vec<u8>,
}

impl LogTail {
    /// Starts at the oldest line, which is in the rotated file if there is one.
    pub(super) fn at_start(path: PathBuf) -> LogTail {
        let file = File::open(path.with_extension("old")).ok();
        LogTail { path, file, partial: Vec::new() }
    }

    pub(super) fn at_end(path: PathBuf) -> LogTail {
        let file = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
        LogTail { path, file: file.ok(), partial: Vec::new() }
    }

    /// The complete lines that were written since the last call. The log need not exist.
    pub(super) fn lines(&mut self) -> io::Result<Vec<String>> {
        // Check for rotation before reading, so that the old file is read to its end before the
        // switch.
        let is_current = self.reads(&self.path);
        self.read()?;
        if !is_current {
            self.reopen()?;
        }
        let end = self.partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete: Vec<u8> = self.partial.drain(..end).collect();
        if self.partial.len() as u64 > READ_BYTES_MAX {
            self.partial.clear();
            self.report_skipped();
        }
        Ok(String::from_utf8_lossy(&complete).lines().map(str::to_owned).collect())
    }

    fn reopen(&mut self) -> io::Result<()> {
        let new = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let old = self.path.with_extension("old");
        if self.file.is_some() && old.exists() && !self.reads(&old) {
            self.report_skipped();
        }
        self.file = Some(new);
        self.read()
    }

    fn read(&mut self) -> io::Result<()> {
        let Some(mut file) = self.file.as_ref() else { return Ok(()) };
        let length = file.metadata()?.len();
        match length.checked_sub(file.stream_position()?) {
            // The file was truncated, as by logrotate's `copytruncate`.
            None => file.rewind()?,
            Some(0..=READ_BYTES_MAX) => {}
            Some(_) => {
                file.seek(SeekFrom::Start(length - READ_BYTES_MAX))?;
                self.report_skipped();
            }
        }
        file.take(READ_BYTES_MAX).read_to_end(&mut self.partial).map(drop)
    }

    fn report_skipped(&self) {
        out::note(format!("some lines of {} were skipped", self.path.display()));
    }

    /// Whether the open file is the one at `path`.
    fn reads(&self, path: &Path) -> bool {
        let open = self.file.as_ref().and_then(|file| file.metadata().ok());
        open.zip(fs::metadata(path).ok()).is_some_and(|(open, named)| open.ino() == named.ino())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn tail_gives_each_new_line_once_across_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let append = |text: &str| {
            let mut file = File::options().create(true).append(true).open(&path).unwrap();
            file.write_all(text.as_bytes()).unwrap();
        };
        append("of an earlier run\n");
        let mut tail = LogTail::at_end(path.clone());
        append("one\ntw");
        assert_eq!(tail.lines().unwrap(), ["one"]);
        append("o\n");
        fs::rename(&path, path.with_extension("old")).unwrap();
        append("three\n");
        assert_eq!(tail.lines().unwrap(), ["two", "three"]);
        assert_eq!(tail.lines().unwrap(), [""; 0]);
    }

    #[test]
    fn only_the_end_of_a_huge_log_is_read_and_a_truncation_is_followed() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.seek(SeekFrom::Start(4 * READ_BYTES_MAX)).unwrap();
        file.write_all(b"\nlast\n").unwrap();
        let mut tail = LogTail::at_start(file.path().to_owned());
        let lines = tail.lines().unwrap();
        assert!(lines[0].len() as u64 <= READ_BYTES_MAX && lines[1] == "last");
        fs::write(&file, "new\n").unwrap();
        assert_eq!(tail.lines().unwrap(), ["new"]);
    }
}
