//! Segment: one file of the commit log.
//!
//! A segment is preallocated with zeros and then reused, because a sync of already allocated blocks
//! needs no update of file system metadata. The first block holds the [`SegmentHeader`]. Each reuse
//! picks a new checksum seed, which invalidates the old frames without erasing them.
//!
//! A synced commit is one direct write, or a write and an `fdatasync`; see [`SyncMethod`].
//!
//! **A block with a synced commit is not rewritten** until the segment is reused. A power cut may
//! destroy the whole block being written, and recovery would mistake that for a torn last write.
//! For the same reason the header is written only while the file has a temporary name, which
//! recovery ignores.
//!
//! **A direct write never extends the file.** Before Linux 6.7, ext4 does not sync the new length
//! after such a write.

use super::{
    disk::{self, SegmentFile},
    frame::{self, ALIGNMENT},
};
use crate::StoreError;
use simpledynamo_base::settings::{Durability, SyncMethod};
use std::{io, path::Path};

/// Alignment of direct writes, in memory and in the file.
pub(super) const BLOCK_BYTES: usize = 4096;
/// The first bytes of the header. The last of them is the format version.
const MAGIC: [u8; 8] = *b"dynlog\0\x01";
/// The extension of a file whose header is being written.
pub(super) const TEMPORARY: &str = "new";
/// Preallocation proceeds in chunks of this size.
const ZEROS_BYTES: usize = 1 << 20;
/// Longer frames use buffered writes, because a direct write needs an aligned copy.
const DIRECT_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Random seed of all frame checksums.
    pub(super) seed: u64,
    /// The engine durably had all commits up to this one when the header was written.
    pub(super) checkpoint: u64,
}

impl SegmentHeader {
    pub(super) fn new(checkpoint: u64) -> Result<SegmentHeader, StoreError> {
        let failed = |e| StoreError::io(Path::new("/dev/urandom"), "read", io::Error::other(e));
        Ok(SegmentHeader { seed: getrandom::u64().map_err(failed)?, checkpoint })
    }

    fn block(self) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        let (seed, checkpoint) = (self.seed.to_le_bytes(), self.checkpoint.to_le_bytes());
        let content = [&MAGIC[..], &seed, &checkpoint].concat();
        let sum = crc32fast::hash(&content).to_le_bytes();
        for (slot, byte) in block.iter_mut().zip(content.into_iter().chain(sum)) {
            *slot = byte;
        }
        block
    }

    /// Reads the seed of a possibly damaged header. With a wrong seed no frame passes its
    /// checksums.
    pub(super) fn unchecked_seed(segment: &[u8]) -> Option<u64> {
        Some(u64::from_le_bytes(*segment.get(MAGIC.len()..)?.first_chunk()?))
    }

    pub(super) fn read(segment: &[u8]) -> Option<SegmentHeader> {
        let (magic, rest) = segment.split_first_chunk::<{ MAGIC.len() }>()?;
        let (seed, rest) = rest.split_first_chunk()?;
        let (seed, checkpoint) =
            (u64::from_le_bytes(*seed), u64::from_le_bytes(*rest.first_chunk()?));
        let header = SegmentHeader { seed, checkpoint };
        (*magic == MAGIC && segment.starts_with(&header.block())).then_some(header)
    }
}

pub(super) struct Segment {
    file: SegmentFile,
    /// The same file, opened for direct writes, if the system supports them.
    direct: Option<SegmentFile>,
    pub(super) header: SegmentHeader,
    /// Offset of the next frame.
    pub(super) end: u64,
    /// The file's length when it was opened.
    pub(super) capacity: u64,
    pub(super) unsynced: bool,
}

impl Segment {
    /// Creates a segment and preallocates `capacity` bytes. `keep_filling` is called before each
    /// chunk. It may block to throttle the writes, and returns false to end the preallocation
    /// early.
    pub(super) fn create(
        path: &Path,
        capacity: u64,
        header: SegmentHeader,
        keep_filling: &dyn Fn() -> bool,
    ) -> Result<Segment, StoreError> {
        let temporary = path.with_extension(TEMPORARY);
        let created = SegmentFile::create(&temporary).and_then(|file| {
            file.write_at(&header.block(), 0)?;
            file.sync()?;
            let zeros = vec![0; ZEROS_BYTES];
            let mut end = BLOCK_BYTES as u64;
            while end < capacity && keep_filling() {
                let length =
                    usize::try_from(capacity - end).unwrap_or(ZEROS_BYTES).min(ZEROS_BYTES);
                file.write_at(zeros.get(..length).unwrap_or_default(), end)?;
                file.sync()?;
                end += length as u64;
            }
            Ok(())
        });
        if let Err(error) = created {
            // A partial segment is useless, and the disk may be nearly full.
            let _ = disk::remove(&temporary);
            return Err(StoreError::io(&temporary, "write", error));
        }
        rename_durably(&temporary, path)?;
        Segment::open(path, header)
    }

    /// Empties a segment for reuse. The engine must have all its commits, because a crash here may
    /// remove the file.
    pub(super) fn reuse(path: &Path, header: SegmentHeader) -> Result<Segment, StoreError> {
        let temporary = path.with_extension(TEMPORARY);
        rename_durably(path, &temporary)?;
        SegmentFile::open(&temporary)
            .and_then(|file| file.write_at(&header.block(), 0).and_then(|()| file.sync()))
            .map_err(|e| StoreError::io(&temporary, "write", e))?;
        rename_durably(&temporary, path)?;
        Segment::open(path, header)
    }

    fn open(path: &Path, header: SegmentHeader) -> Result<Segment, StoreError> {
        let failed = |e| StoreError::io(path, "open", e);
        let file = SegmentFile::open(path).map_err(failed)?;
        let capacity = file.length().map_err(failed)?;
        let (direct, end) = (SegmentFile::open_direct(path), BLOCK_BYTES as u64);
        Ok(Segment { file, direct, header, end, capacity, unsynced: false })
    }

    pub(super) fn path(&self) -> &Path {
        self.file.path()
    }

    pub(super) fn append(
        &mut self,
        frame: &[u8],
        durability: Durability,
        method: SyncMethod,
        blocks: &mut AlignedBuffer,
    ) -> Result<(), StoreError> {
        let at = self.end.next_multiple_of(BLOCK_BYTES as u64);
        if durability == Durability::Sync
            && method == SyncMethod::Direct
            && !self.unsynced
            && frame.len() <= DIRECT_BYTES_MAX
            && at + frame.len().next_multiple_of(BLOCK_BYTES) as u64 <= self.capacity
            && let Some(direct) = &self.direct
        {
            let blocks = blocks.padded(frame);
            match direct.write_at(blocks, at) {
                Ok(()) => {
                    self.end = at + blocks.len() as u64;
                    return Ok(());
                }
                // The file system rejects direct writes. Fall back to buffered ones.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => self.direct = None,
                Err(e) => return Err(self.failed("write", e)),
            }
        }
        self.file.write_at(frame, self.end).map_err(|e| self.failed("write", e))?;
        self.end += frame.len() as u64;
        self.unsynced = true;
        if durability == Durability::Sync { self.sync() } else { Ok(()) }
    }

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

#[derive(Default)]
pub(super) struct AlignedBuffer {
    bytes: Vec<u8>,
}

impl AlignedBuffer {
    /// Copies the frame into the buffer, padded with zeros to whole blocks.
    fn padded(&mut self, frame: &[u8]) -> &[u8] {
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

/// Iterates over a segment's frames, up to the first unreadable one.
pub(super) struct Frames<'a> {
    segment: &'a [u8],
    seed: u64,
    at: usize,
}

impl<'a> Frames<'a> {
    pub(super) fn of(segment: &'a [u8], seed: u64) -> Frames<'a> {
        Frames { segment, seed, at: BLOCK_BYTES }
    }

    /// Skips to the next valid frame header after an unreadable frame. Returns the offset of the
    /// damage, and the number of the commit that precedes the next frame.
    ///
    /// Returns `None` if no frame follows: the log ends there, possibly with a torn write.
    pub(super) fn skip_damage(&mut self) -> Option<(usize, u64)> {
        let (damage_at, torn) = (self.at, self.next_offsets());
        let (next, before) = frame::find_next_header(self.segment, damage_at, torn, self.seed)?;
        self.at = next;
        Some((damage_at, before))
    }

    /// Returns the two offsets at which the next frame may start: directly after the previous frame
    /// or, if that one was synced, at the next block boundary.
    fn next_offsets(&self) -> [usize; 2] {
        [self.at, self.at.next_multiple_of(BLOCK_BYTES)]
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = frame::StoredCommit<'a>;

    fn next(&mut self) -> Option<frame::StoredCommit<'a>> {
        let found = self
            .next_offsets()
            .into_iter()
            .find_map(|at| frame::read(self.segment, at, self.seed))?;
        self.at = found.end;
        Some(found)
    }
}

/// The search for frames after damage must visit every block boundary.
const _: () = assert!(BLOCK_BYTES.is_multiple_of(ALIGNMENT));
