//! A file of the commit log.
//!
//! A segment is filled with zeros once, and used again and again: a write into blocks that the file already has is
//! synced without a change of the file system's own records. Its first block holds the [`Head`] of the present use.
//! Frames of earlier uses have checksums from another seed, so nothing needs to be erased.
//!
//! A synced commit is one write past the page cache, or a write and an `fdatasync`: see [`SyncMethod`].
//!
//! **A block with a synced commit is not written again** during a use. A disk that loses power may destroy the whole block
//! that it writes, and the next start would take that for a torn last write.

use super::frame::{self, ALIGNMENT};
use crate::storage::{Durability, StoreError, SyncMethod, directory};
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

/// A write past the page cache begins at a multiple of it, in memory and in the file.
pub(super) const BLOCK_BYTES: usize = 4096;
/// How the first block begins; the last byte is the format.
const MAGIC: [u8; 8] = *b"dynlog\0\x01";
/// What is filled with zeros at once, bytes.
const ZEROS_BYTES: usize = 1 << 20;
/// The longest frame that is written past the page cache, bytes: it is copied for that.
const DIRECT_BYTES_MAX: usize = 1 << 20;

/// What the first block says of the present use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Head {
    /// Random: all checksums begin with it.
    pub(super) seed: u64,
    /// A commit that the engine had when the use began. It has it durably, and all before it.
    pub(super) held: u64,
}

impl Head {
    /// The head of a new use.
    pub(super) fn new(held: u64) -> Result<Head, StoreError> {
        let failed = |e| StoreError::io(Path::new("/dev/urandom"), "read", io::Error::other(e));
        Ok(Head { seed: getrandom::u64().map_err(failed)?, held })
    }

    fn block(self) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        let (seed, held) = (self.seed.to_le_bytes(), self.held.to_le_bytes());
        let content = [&MAGIC[..], &seed, &held].concat();
        let sum = crc32fast::hash(&content).to_le_bytes();
        for (place, byte) in block.iter_mut().zip(content.into_iter().chain(sum)) {
            *place = byte;
        }
        block
    }

    /// The head of a segment; none where the first block is damaged.
    pub(super) fn read(segment: &[u8]) -> Option<Head> {
        let (magic, rest) = segment.split_first_chunk::<{ MAGIC.len() }>()?;
        let (seed, rest) = rest.split_first_chunk()?;
        let (seed, held) = (u64::from_le_bytes(*seed), u64::from_le_bytes(*rest.first_chunk()?));
        let head = Head { seed, held };
        (*magic == MAGIC && segment.starts_with(&head.block())).then_some(head)
    }
}

/// A segment that is written to.
pub(super) struct Segment {
    path: PathBuf,
    file: File,
    /// The same file, for writes past the page cache; none where the system has no such writes.
    direct: Option<File>,
    pub(super) head: Head,
    /// Where the next frame goes.
    pub(super) end: u64,
    /// Bytes that the file had before its present use.
    pub(super) room: u64,
    /// Something was written and not synced.
    pub(super) unsynced: bool,
}

impl Segment {
    /// Makes a segment with `room` bytes. `goes_on` is asked before each part, and may take its time: other nodes may
    /// wait for the same disk. Once it says no, the segment gets no more room.
    pub(super) fn create(
        path: &Path,
        room: u64,
        head: Head,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Segment, StoreError> {
        let fresh = path.with_extension("new");
        let made = File::create(&fresh).and_then(|file| {
            file.write_all_at(&head.block(), 0)?;
            let zeros = vec![0; ZEROS_BYTES];
            let mut end = BLOCK_BYTES as u64;
            while end < room && goes_on() {
                let length = usize::try_from(room - end).unwrap_or(ZEROS_BYTES).min(ZEROS_BYTES);
                file.write_all_at(zeros.get(..length).unwrap_or_default(), end)?;
                file.sync_data()?;
                end += length as u64;
            }
            file.sync_all()
        });
        if let Err(error) = made {
            // A segment in part is of no use and takes room that may be short.
            let _ = fs::remove_file(&fresh);
            return Err(StoreError::io(&fresh, "write", error));
        }
        directory::rename(&fresh, path)?;
        Segment::open(path, head)
    }

    /// Uses a segment again. What it held is forgotten once this returns.
    pub(super) fn reuse(path: &Path, head: Head) -> Result<Segment, StoreError> {
        let segment = Segment::open(path, head)?;
        segment
            .file
            .write_all_at(&head.block(), 0)
            .and_then(|()| segment.file.sync_data())
            .map_err(|e| StoreError::io(path, "write", e))?;
        Ok(segment)
    }

    fn open(path: &Path, head: Head) -> Result<Segment, StoreError> {
        let failed = |e| StoreError::io(path, "open", e);
        let file = OpenOptions::new().write(true).open(path).map_err(failed)?;
        let room = file.metadata().map_err(failed)?.len();
        let (path, direct, end) = (path.into(), open_direct(path), BLOCK_BYTES as u64);
        Ok(Segment { path, file, direct, head, end, room, unsynced: false })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a frame, and returns once it is as durable as asked.
    pub(super) fn append(
        &mut self,
        frame: &[u8],
        durability: Durability,
        method: SyncMethod,
        blocks: &mut Blocks,
    ) -> Result<(), StoreError> {
        if durability == Durability::Sync
            && method == SyncMethod::Direct
            && !self.unsynced
            && frame.len() <= DIRECT_BYTES_MAX
            && let Some(direct) = &self.direct
        {
            let at = self.end.next_multiple_of(BLOCK_BYTES as u64);
            let blocks = blocks.holding(frame);
            match direct.write_all_at(blocks, at) {
                Ok(()) => {
                    self.end = at + blocks.len() as u64;
                    return Ok(());
                }
                // The file system has no such writes and says so at the first one, which wrote nothing.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput && at == BLOCK_BYTES as u64 => {
                    self.direct = None;
                }
                Err(e) => return Err(self.failed("write", e)),
            }
        }
        self.file.write_all_at(frame, self.end).map_err(|e| self.failed("write", e))?;
        self.end += frame.len() as u64;
        self.unsynced = true;
        if durability == Durability::Sync { self.sync() } else { Ok(()) }
    }

    /// Makes durable what was written without.
    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        if self.unsynced {
            self.file.sync_data().map_err(|e| self.failed("sync", e))?;
            self.unsynced = false;
            self.end = self.end.next_multiple_of(BLOCK_BYTES as u64);
        }
        Ok(())
    }

    fn failed(&self, doing: &'static str, error: io::Error) -> StoreError {
        StoreError::io(&self.path, doing, error)
    }
}

#[cfg(target_os = "linux")]
fn open_direct(path: &Path) -> Option<File> {
    use nix::fcntl::OFlag;
    use std::os::unix::fs::OpenOptionsExt;
    let flags = (OFlag::O_DIRECT | OFlag::O_DSYNC).bits();
    OpenOptions::new().write(true).custom_flags(flags).open(path).ok()
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_: &Path) -> Option<File> {
    None
}

/// Memory for a write past the page cache.
#[derive(Default)]
pub(super) struct Blocks {
    bytes: Vec<u8>,
}

impl Blocks {
    /// The frame in whole blocks, filled up with zeros.
    fn holding(&mut self, frame: &[u8]) -> &[u8] {
        let length = frame.len().next_multiple_of(BLOCK_BYTES);
        if self.bytes.len() < length + BLOCK_BYTES {
            self.bytes = vec![0; (length + BLOCK_BYTES).next_power_of_two()];
        }
        let from = self.bytes.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = self.bytes.get_mut(from..from.saturating_add(length)).unwrap_or_default();
        let (content, rest) = blocks.split_at_mut(frame.len().min(blocks.len()));
        content.copy_from_slice(frame.get(..content.len()).unwrap_or_default());
        rest.fill(0);
        blocks
    }
}

/// The frames of a segment, in order.
pub(super) struct Frames<'a> {
    segment: &'a [u8],
    seed: u64,
    at: usize,
}

impl<'a> Frames<'a> {
    pub(super) fn of(segment: &'a [u8], seed: u64) -> Frames<'a> {
        Frames { segment, seed, at: BLOCK_BYTES }
    }

    /// Where the log could not be read, and the number of the commit before the next frame behind that place. `None`: the
    /// log just ends. The last write may be torn: its frame is there in part, and nobody was told of that commit.
    ///
    /// The frames go on from that next one.
    pub(super) fn skip_damage(&mut self) -> Option<(usize, u64)> {
        let (broken, torn) = (self.at, self.next_places());
        let (next, before) = frame::next_behind(self.segment, broken, torn, self.seed)?;
        self.at = next;
        Some((broken, before))
    }

    /// The first frame after a sync begins with a block. Any other begins where the one before it ends.
    fn next_places(&self) -> [usize; 2] {
        [self.at, self.at.next_multiple_of(BLOCK_BYTES)]
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = frame::StoredCommit<'a>;

    fn next(&mut self) -> Option<frame::StoredCommit<'a>> {
        let found = self
            .next_places()
            .into_iter()
            .find_map(|at| frame::read(self.segment, at, self.seed))?;
        self.at = found.end;
        Some(found)
    }
}

/// Whoever looks for frames behind a damage looks at multiples of the alignment.
const _: () = assert!(BLOCK_BYTES.is_multiple_of(ALIGNMENT));
