//! A file of the commit log.
//!
//! A segment is filled with zeros once, and used again and again: a write into blocks that the file already has is
//! synced without a change of the file system's own records. Its first block holds the [`Head`] of the present use.
//! Frames of earlier uses have checksums from another seed, so nothing needs to be erased.
//!
//! A synced commit is one write past the page cache, or a write and an `fdatasync`: see [`SyncMethod`].
//!
//! **A block with a synced commit is not written again** during a use. A disk that loses power may destroy the whole block
//! that it writes, and the next start would take that for a torn last write. For the same reason the first block is
//! only written while the file has a temporary name, which a start ignores.
//!
//! **A direct write never extends the file.** Before Linux 6.7, ext4 does not sync the new length of such a write.

use super::{
    disk::{self, SegmentFile},
    frame::{self, ALIGNMENT},
};
use crate::{
    settings::{Durability, SyncMethod},
    storage::StoreError,
};
use std::{io, path::Path};

/// A write past the page cache begins at a multiple of it, in memory and in the file.
pub(super) const BLOCK_BYTES: usize = 4096;
/// How the first block begins; the last byte is the format.
const MAGIC: [u8; 8] = *b"dynlog\0\x01";
/// The extension of a file whose first block is being written.
pub(super) const TEMPORARY: &str = "new";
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

    /// The seed in a first block that may be damaged. With a wrong seed no frame passes its checksums.
    pub(super) fn unchecked_seed(segment: &[u8]) -> Option<u64> {
        Some(u64::from_le_bytes(*segment.get(MAGIC.len()..)?.first_chunk()?))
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
    file: SegmentFile,
    /// The same file, for writes past the page cache; none where the system has no such writes.
    direct: Option<SegmentFile>,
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
        let fresh = path.with_extension(TEMPORARY);
        let made = SegmentFile::create(&fresh).and_then(|file| {
            file.write_at(&head.block(), 0)?;
            file.sync()?;
            let zeros = vec![0; ZEROS_BYTES];
            let mut end = BLOCK_BYTES as u64;
            while end < room && goes_on() {
                let length = usize::try_from(room - end).unwrap_or(ZEROS_BYTES).min(ZEROS_BYTES);
                file.write_at(zeros.get(..length).unwrap_or_default(), end)?;
                file.sync()?;
                end += length as u64;
            }
            Ok(())
        });
        if let Err(error) = made {
            // A segment in part is of no use and takes room that may be short.
            let _ = disk::remove(&fresh);
            return Err(StoreError::io(&fresh, "write", error));
        }
        rename_durably(&fresh, path)?;
        Segment::open(path, head)
    }

    /// Uses a segment again. The engine must have all its commits: a crash here may remove the file.
    pub(super) fn reuse(path: &Path, head: Head) -> Result<Segment, StoreError> {
        let fresh = path.with_extension(TEMPORARY);
        rename_durably(path, &fresh)?;
        SegmentFile::open(&fresh)
            .and_then(|file| file.write_at(&head.block(), 0).and_then(|()| file.sync()))
            .map_err(|e| StoreError::io(&fresh, "write", e))?;
        rename_durably(&fresh, path)?;
        Segment::open(path, head)
    }

    fn open(path: &Path, head: Head) -> Result<Segment, StoreError> {
        let failed = |e| StoreError::io(path, "open", e);
        let file = SegmentFile::open(path).map_err(failed)?;
        let room = file.length().map_err(failed)?;
        let (direct, end) = (SegmentFile::open_direct(path), BLOCK_BYTES as u64);
        Ok(Segment { file, direct, head, end, room, unsynced: false })
    }

    pub(super) fn path(&self) -> &Path {
        self.file.path()
    }

    /// Writes a frame, and returns once it is as durable as asked.
    pub(super) fn append(
        &mut self,
        frame: &[u8],
        durability: Durability,
        method: SyncMethod,
        blocks: &mut Blocks,
    ) -> Result<(), StoreError> {
        let at = self.end.next_multiple_of(BLOCK_BYTES as u64);
        if durability == Durability::Sync
            && method == SyncMethod::Direct
            && !self.unsynced
            && frame.len() <= DIRECT_BYTES_MAX
            && at + frame.len().next_multiple_of(BLOCK_BYTES) as u64 <= self.room
            && let Some(direct) = &self.direct
        {
            let blocks = blocks.holding(frame);
            match direct.write_at(blocks, at) {
                Ok(()) => {
                    self.end = at + blocks.len() as u64;
                    return Ok(());
                }
                // The file system has no such writes. The other method writes the same place.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => self.direct = None,
                Err(e) => return Err(self.failed("write", e)),
            }
        }
        self.file.write_at(frame, self.end).map_err(|e| self.failed("write", e))?;
        self.end += frame.len() as u64;
        self.unsynced = true;
        if durability == Durability::Sync { self.sync() } else { Ok(()) }
    }

    /// Makes durable what was written without.
    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        if self.unsynced {
            self.file.sync().map_err(|e| self.failed("sync", e))?;
            self.unsynced = false;
            self.end = self.end.next_multiple_of(BLOCK_BYTES as u64);
        }
        Ok(())
    }

    fn failed(&self, doing: &'static str, error: io::Error) -> StoreError {
        StoreError::io(self.path(), doing, error)
    }
}

fn rename_durably(from: &Path, to: &Path) -> Result<(), StoreError> {
    disk::rename(from, to)?;
    disk::sync_directory(to.parent().unwrap_or(Path::new(".")))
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
