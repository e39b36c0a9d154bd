//! End mark: the high-water mark of acknowledged commits, in the file `store.end`.
//!
//! A truncated log looks like a log with a torn last write, which is safe to drop because it was
//! never acknowledged. The end mark distinguishes the two. The store writes each commit's number to
//! the mark after the log write and before the acknowledgment. A store that ends below its mark has
//! therefore lost acknowledged commits.
//!
//! The mark is one fixed-length line with the number and its CRC-32. A commit overwrites it without
//! a sync, which suffices for a process crash. A background thread syncs it about once per second.
//!
//! After a power cut the mark may be a second old, so a loss of that second's commits goes
//! unnoticed. A read may see a commit a few microseconds before the mark does.

use super::{StoreError, directory};
use std::{
    fs::{self, File, OpenOptions},
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, Thread},
    time::Duration,
};

const FILE: &str = "store.end";
const LINE_BYTES: usize = 49;
const NUMBER: Range<usize> = 12..32;
const CHECK: Range<usize> = 40..48;
const SYNC_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkState {
    Missing,
    Damaged,
    /// The number of the last acknowledged commit.
    At(u64),
}

impl MarkState {
    pub(super) fn read(dir: &Path) -> Result<MarkState, StoreError> {
        let path = dir.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => Ok(parse(&bytes).map_or(MarkState::Damaged, MarkState::At)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(MarkState::Missing),
            Err(e) => Err(StoreError::io(&path, "read", e)),
        }
    }
}

pub(super) struct EndMark {
    path: PathBuf,
    shared: Arc<MarkFile>,
    syncer: Thread,
}

struct MarkFile {
    file: File,
    /// Whether the mark was written since the last sync began.
    dirty: AtomicBool,
    closed: AtomicBool,
}

impl EndMark {
    /// Durably replaces the old mark, and starts the sync thread.
    pub(super) fn begin(dir: &Path, number: u64) -> Result<EndMark, StoreError> {
        let path = dir.join(FILE);
        directory::replace(&path, &line(number))?;
        let file = OpenOptions::new().write(true).open(&path);
        let file = file.map_err(|e| StoreError::io(&path, "open", e))?;
        let (dirty, closed) = Default::default();
        let shared = Arc::new(MarkFile { file, dirty, closed });
        let for_thread = shared.clone();
        let syncer = thread::Builder::new()
            .name("end-mark".to_owned())
            .spawn(log::inherit(move || for_thread.keep_synced()))
            .map_err(|e| StoreError::io(&path, "start a thread for", e))?;
        Ok(EndMark { path, shared, syncer: syncer.thread().clone() })
    }

    pub(super) fn set(&self, number: u64) -> Result<(), StoreError> {
        let written = self.shared.file.write_all_at(&line(number), 0);
        written.map_err(|e| StoreError::io(&self.path, "write", e))?;
        if !self.shared.dirty.swap(true, Ordering::SeqCst) {
            self.syncer.unpark();
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.shared.file.sync_data().map_err(|e| StoreError::io(&self.path, "sync", e))
    }
}

impl Drop for EndMark {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::SeqCst);
        self.syncer.unpark();
    }
}

impl MarkFile {
    fn keep_synced(&self) {
        while !self.closed.load(Ordering::SeqCst) {
            if self.dirty.swap(false, Ordering::SeqCst) {
                // Not fatal: the mark only lags behind, as it does between syncs.
                if let Err(error) = self.file.sync_data() {
                    log::warn!("cannot sync store.end: {error}");
                }
                thread::sleep(SYNC_EVERY);
            } else {
                thread::park();
            }
        }
    }
}

/// Formats the mark. The length is fixed, so that each line overwrites the previous one. This
/// avoids `format!`, which costs as much as the rest of a single-row commit.
fn line(number: u64) -> [u8; LINE_BYTES] {
    let mut line = *b"last commit 00000000000000000000, check 00000000\n";
    let digits = line.get_mut(NUMBER).unwrap_or_default();
    fill(digits, number, 10);
    let check = crc32fast::hash(digits);
    fill(line.get_mut(CHECK).unwrap_or_default(), check.into(), 16);
    line
}

/// Writes `number` into `digits`, right-aligned and zero-padded.
fn fill(digits: &mut [u8], mut number: u64, base: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = *b"0123456789abcdef".get((number % base) as usize).unwrap_or(&b'0');
        number /= base;
    }
}

fn parse(bytes: &[u8]) -> Option<u64> {
    let number = std::str::from_utf8(bytes.get(NUMBER)?).ok()?.parse().ok()?;
    (line(number) == bytes).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_holds_the_last_number_set() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(MarkState::read(dir.path()).unwrap(), MarkState::Missing);
        let mark = EndMark::begin(dir.path(), 7).unwrap();
        assert_eq!(MarkState::read(dir.path()).unwrap(), MarkState::At(7));
        for number in [8, u64::MAX, 9] {
            mark.set(number).unwrap();
            assert_eq!(MarkState::read(dir.path()).unwrap(), MarkState::At(number));
        }
    }

    #[test]
    fn a_mark_with_any_changed_bit_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let good = line(1_234_567);
        for bit in 0..good.len() * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(dir.path().join(FILE), bad).unwrap();
            assert_eq!(MarkState::read(dir.path()).unwrap(), MarkState::Damaged, "bit {bit}");
        }
        for cut in 0..good.len() {
            fs::write(dir.path().join(FILE), &good[..cut]).unwrap();
            assert_eq!(MarkState::read(dir.path()).unwrap(), MarkState::Damaged, "cut at {cut}");
        }
    }
}
