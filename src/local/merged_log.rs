//! Merged message log: follows the log files of local nodes and prints their message lines in time
//! order.
//!
//! It runs on a separate thread, so that a blocked output pipe delays neither the nodes nor the
//! signal handling of `up`.
//!
//! A node keeps two log files. Lines that it rotated away before they were read are reported as
//! skipped.

use crate::common::{logger::is_message_line, out};
use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// Poll interval. Lines are held back for one interval, so that earlier lines of slower nodes can
/// be sorted in.
const INTERVAL: Duration = Duration::from_millis(100);
/// How long `up` waits on exit for the last lines to be printed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints message lines until it is dropped.
pub(crate) struct MergedLog {
    stop: mpsc::Sender<()>,
    ended: mpsc::Receiver<()>,
}

impl MergedLog {
    /// Follows these logs from their current ends. They need not exist yet.
    pub(crate) fn follow(paths: impl IntoIterator<Item = PathBuf>) -> io::Result<MergedLog> {
        let mut tails: Vec<LogTail> = paths.into_iter().map(LogTail::at_end).collect();
        let ((stop, stopped), (end, ended)) = (mpsc::channel(), mpsc::channel());
        thread::Builder::new().name("merged-log".to_owned()).spawn(move || {
            let _end: mpsc::Sender<()> = end;
            let mut held = Vec::new();
            loop {
                let is_last = stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
                let new =
                    tails.iter_mut().flat_map(LogTail::lines).filter(|line| is_message_line(line));
                let mut due = merge(&mut held, new.collect());
                if is_last {
                    due.append(&mut held);
                }
                // If standard output is closed, only this thread ends.
                if (!due.is_empty() && out::line(due.join("\n")).is_err()) || is_last {
                    return;
                }
            }
        })?;
        Ok(MergedLog { stop, ended })
    }
}

impl Drop for MergedLog {
    fn drop(&mut self) {
        // Errors mean that the thread has ended or is blocked on standard output.
        let _ = self.stop.send(());
        let _ = self.ended.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Adds `new` lines to `held`. Removes and returns, in time order, the lines that were held before
/// and the new lines that are not later than those.
fn merge(held: &mut Vec<String>, new: Vec<String>) -> Vec<String> {
    fn time(line: &str) -> &str {
        line.split(' ').next().unwrap_or_default()
    }
    let latest = held.last().map_or("", |line| time(line)).to_owned();
    held.extend(new);
    // The sort is stable, so a node's lines with equal timestamps keep their order.
    held.sort_by(|a, b| time(a).cmp(time(b)));
    let due = held.partition_point(|line| time(line) <= latest.as_str());
    held.drain(..due).collect()
}

/// A reader of one node's log that follows its rotation.
struct LogTail {
    path: PathBuf,
    file: Option<File>,
    /// The start of a line whose end is not written yet.
    partial: Vec<u8>,
}

impl LogTail {
    fn at_end(path: PathBuf) -> LogTail {
        let file = File::open(&path).and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
        LogTail { path, file: file.ok(), partial: Vec::new() }
    }

    /// The complete lines that were written since the last call.
    fn lines(&mut self) -> Vec<String> {
        // Check for rotation before reading, so that the old file is read to its end before the
        // switch.
        let is_current = self.reads(&self.path);
        self.read();
        if !is_current && let Ok(new) = File::open(&self.path) {
            let old = self.path.with_extension("old");
            if self.file.is_some() && old.exists() && !self.reads(&old) {
                out::note(format!("some lines of {} were skipped", self.path.display()));
            }
            self.file = Some(new);
            self.read();
        }
        let end = self.partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete: Vec<u8> = self.partial.drain(..end).collect();
        String::from_utf8_lossy(&complete).lines().map(str::to_owned).collect()
    }

    fn read(&mut self) {
        if let Some(file) = &mut self.file {
            // A read error is ignored: the next call continues at the same file position.
            let _ = file.read_to_end(&mut self.partial);
        }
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
    fn late_line_of_a_slower_node_is_sorted_in() {
        let lines = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let mut held = Vec::new();
        assert_eq!(merge(&mut held, lines("3 z,3 a,1 a")), [""; 0]);
        assert_eq!(merge(&mut held, lines("4 b,2 b")), lines("1 a,2 b,3 z,3 a"));
        assert_eq!(merge(&mut held, Vec::new()), lines("4 b"));
    }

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
        assert_eq!(tail.lines(), ["one"]);
        append("o\n");
        fs::rename(&path, path.with_extension("old")).unwrap();
        append("three\n");
        assert_eq!(tail.lines(), ["two", "three"]);
        assert_eq!(tail.lines(), [""; 0]);
    }
}
