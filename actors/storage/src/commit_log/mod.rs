//! Commit log (write-ahead log): the only synced write that a commit needs before it is
//! acknowledged.
//!
//! The engine receives rows later, in large sorted batches. The last commit that it holds durably
//! is the *checkpoint*. Recovery replays the log into the engine and starts an empty log. The
//! engine writes and syncs these rows again, because after a failed sync they may exist only in the
//! page cache.
//!
//! The log is a directory of [segments](segment). Two suffice: one takes commits while the rows of
//! the other are flushed.
//!
//! | Recovery finds | Meaning |
//! |---|---|
//! | commits up to the checkpoint, damaged or not | ignored |
//! | a partial frame at the end | a torn write, never acknowledged |
//! | an unreadable frame before other frames | damage |
//! | a commit whose predecessor is in neither the log nor the engine | damage |
//! | a checkpoint below the one in a segment's header | damage |
//! | a log that ends before the [end mark](super::end_mark) | acknowledged commits were lost |

mod disk;
mod frame;
#[cfg(test)]
pub(super) mod power_cut;
mod segment;
#[cfg(test)]
mod tests;

pub(super) use frame::Frame;

use super::{StoreError, directory};
use disk::remove;
use segment::{AlignedBuffer, BLOCK_BYTES, Frames, Segment, SegmentHeader, TEMPORARY};
use simpledynamo_base::common::open_files::with_reserve_or_wait;
use simpledynamo_base::settings::{Durability, SyncMethod};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Size of a preallocated (zero-filled) segment.
pub(super) const SEGMENT_BYTES: u64 = 64 << 20;
/// A segment without preallocation is slower to write, so it is rotated at this size.
const UNFILLED_BYTES: u64 = 4 << 20;
const EXTENSION: &str = "segment";

/// Receives each row's key and value. A removed row has no value.
pub(super) type VisitRow<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>);

pub(super) struct CommitLog {
    dir: PathBuf,
    current: Segment,
    /// Counter for the names of new segment files.
    next: u64,
    method: SyncMethod,
    blocks: AlignedBuffer,
}

/// A segment that takes no more commits and awaits its flush.
pub(super) struct ClosedSegment(Segment);

/// An empty segment, ready for the next rotation.
pub(super) struct SpareSegment(Segment);

/// The path of a segment that is yet to be created.
pub(super) struct SegmentPath(PathBuf);

impl CommitLog {
    /// Starts an empty log, and discards the old one. The engine must have all commits that are
    /// still needed.
    pub(super) fn begin(
        dir: &Path,
        checkpoint: u64,
        method: SyncMethod,
    ) -> Result<(CommitLog, Option<SpareSegment>), StoreError> {
        directory::create(dir)?;
        // Remove the temporary files that a crash left while a segment was created or reused.
        for path in files(dir)?.filter(|path| path.extension() == Some(OsStr::new(TEMPORARY))) {
            remove(&path)?;
        }
        let (mut reusable, mut next) = (Vec::new(), 0);
        for (number, path) in segments(dir)? {
            next = number + 1;
            if reusable.len() < 2 && is_preallocated(&path) {
                reusable.push(Segment::reuse(&path, SegmentHeader::new(checkpoint)?)?);
            } else {
                remove(&path)?;
            }
        }
        // A removed segment must not reappear after a power cut: it would be replayed.
        disk::sync_directory(dir)?;
        let current = match reusable.pop() {
            Some(segment) => segment,
            None => {
                Segment::create(&name(dir, next), 0, SegmentHeader::new(checkpoint)?, &|| true)?
            }
        };
        let blocks = AlignedBuffer::default();
        let log = CommitLog { dir: dir.into(), current, next: next + 1, method, blocks };
        Ok((log, reusable.pop().map(SpareSegment)))
    }

    /// Appends a commit with the requested durability. After an error the state of the disk is
    /// unknown.
    pub(super) fn append(
        &mut self,
        frame: &mut Frame,
        (number, before): (u64, u64),
        durability: Durability,
    ) -> Result<(), StoreError> {
        let bytes = frame.seal(self.current.header.seed, number, before);
        let bytes = bytes.map_err(|damage| StoreError::corrupt(self.current.path(), damage))?;
        self.current.append(bytes, durability, self.method, &mut self.blocks)
    }

    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        self.current.sync()
    }

    /// Discards the current segment's commits, which the engine must have.
    pub(super) fn clear(&mut self, checkpoint: u64) -> Result<(), StoreError> {
        self.current = Segment::reuse(self.current.path(), SegmentHeader::new(checkpoint)?)?;
        Ok(())
    }

    /// Returns the total size of the commits in the current segment, in bytes.
    pub(super) fn written(&self) -> u64 {
        self.current.end - BLOCK_BYTES as u64
    }

    pub(super) fn is_full(&self) -> bool {
        self.current.end >= self.current.capacity.max(UNFILLED_BYTES)
    }

    /// Whether it is time to prepare the next segment.
    pub(super) fn is_half_full(&self) -> bool {
        self.current.end >= self.current.capacity.max(UNFILLED_BYTES) / 2
    }

    /// Reserves a name for the next segment, which another thread creates.
    pub(super) fn next_path(&mut self) -> SegmentPath {
        self.next += 1;
        SegmentPath(name(&self.dir, self.next))
    }

    /// Switches to the spare segment. The returned one must be kept until its rows are flushed.
    pub(super) fn rotate(&mut self, SpareSegment(next): SpareSegment) -> ClosedSegment {
        ClosedSegment(std::mem::replace(&mut self.current, next))
    }
}

impl SegmentPath {
    /// Creates the segment, without preallocation if the disk is full.
    pub(super) fn create(
        self,
        capacity: u64,
        checkpoint: u64,
        keep_filling: &dyn Fn() -> bool,
    ) -> Result<SpareSegment, StoreError> {
        match Segment::create(&self.0, capacity, SegmentHeader::new(checkpoint)?, keep_filling) {
            Err(error) if capacity > 0 && error.space_needed().is_some() => {
                Segment::create(&self.0, 0, SegmentHeader::new(checkpoint)?, keep_filling)
            }
            created => created,
        }
        .map(SpareSegment)
    }
}

impl ClosedSegment {
    pub(super) fn is_unsynced(&self) -> bool {
        self.0.unsynced
    }

    /// Recycles the segment after its flush, or removes it if it was not preallocated.
    pub(super) fn release(self, checkpoint: u64) -> Result<Option<SpareSegment>, StoreError> {
        let path = self.0.path();
        if is_preallocated(path) {
            return Segment::reuse(path, SegmentHeader::new(checkpoint)?)
                .map(|segment| Some(SpareSegment(segment)));
        }
        remove(path)?;
        Ok(None)
    }
}

/// What the segments' first blocks show about the log.
#[derive(Clone, Copy, Default)]
pub(super) struct LogStart {
    /// The engine's checkpoint must be at least this; otherwise it has lost commits.
    pub(super) checkpoint: u64,
    /// Whether the log continues from commit number 0. If so, a 0 in the engine needs no repair.
    pub(super) from_zero: bool,
}

/// Reads the start of each segment. Returns `None` if no segment has a valid header.
pub(super) fn start(dir: &Path) -> Result<Option<LogStart>, StoreError> {
    let mut found = None;
    for (_, path) in segments(dir)? {
        let start = start_of(&path)?;
        // A damaged header is reported later, by the replay.
        let Some(header) = SegmentHeader::read(&start) else { continue };
        let first = frame::numbers_at(&start, BLOCK_BYTES, header.seed);
        let log: &mut LogStart = found.get_or_insert_default();
        log.checkpoint = log.checkpoint.max(header.checkpoint);
        log.from_zero |= first.is_some_and(|(_, before)| before == 0);
    }
    Ok(found)
}

pub(super) fn disk_bytes(dir: &Path) -> u64 {
    let bytes = |(_, path)| fs::metadata(path).map_or(0, |it| it.blocks() * 512);
    segments(dir).map_or(0, |segments| segments.into_iter().map(bytes).sum())
}

/// Replays the commits after `checkpoint`, and returns the last commit number. With `lenient`,
/// damage ends the log instead of being an error; this is for a learner that copies everything from
/// its peers anyway.
pub(super) fn read(
    dir: &Path,
    checkpoint: u64,
    lenient: bool,
    visit: VisitRow<'_>,
) -> Result<u64, StoreError> {
    let mut found = Vec::new();
    for (_, path) in segments(dir)? {
        let start = start_of(&path)?;
        let first = SegmentHeader::read(&start)
            .and_then(|header| frame::numbers_at(&start, BLOCK_BYTES, header.seed));
        found.push((first, path));
    }
    found.sort();
    let mut last = checkpoint;
    for (_, path) in found {
        match read_segment(&path, &mut last, visit) {
            Err(error) if lenient && error.is_corrupt() => {
                log::warn!("{}: replay stops after commit {last}", error.finding());
                break;
            }
            read => read?,
        }
    }
    Ok(last)
}

/// Reads every intact commit after `checkpoint`, and skips damage. Returns the number of damaged
/// parts.
pub(super) fn salvage(dir: &Path, checkpoint: u64, visit: VisitRow<'_>) -> Result<u64, StoreError> {
    let mut segments = Vec::new();
    for (_, path) in self::segments(dir)? {
        segments.push(fs::read(&path).map_err(|e| StoreError::io(&path, "read", e))?);
    }
    let (mut commits, mut gaps) = (Vec::new(), 0);
    for segment in &segments {
        // Count a damaged header, or one that shows that the engine has lost commits.
        gaps += u64::from(
            SegmentHeader::read(segment)
                .is_none_or(|header| header.checkpoint > checkpoint && checkpoint > 0),
        );
        let Some(seed) = SegmentHeader::unchecked_seed(segment) else { continue };
        let mut frames = Frames::of(segment, seed);
        loop {
            commits.extend(frames.by_ref().filter(|frame| frame.number > checkpoint));
            if frames.skip_damage().is_none() {
                break;
            }
        }
    }
    commits.sort_by_key(|commit| commit.number);
    let mut last = checkpoint;
    for commit in commits {
        // A missing predecessor counts as a gap, except after a checkpoint of 0, which does not
        // show at which commit the log must start.
        gaps += u64::from(commit.before != last && last > 0);
        last = commit.number;
        commit.rows.for_each(|(key, value)| visit(key, value));
    }
    Ok(gaps)
}

fn read_segment(path: &Path, last: &mut u64, visit: VisitRow<'_>) -> Result<(), StoreError> {
    let segment = fs::read(path).map_err(|e| StoreError::io(path, "read", e))?;
    let corrupt = |what: String| StoreError::corrupt(path, what);
    let header = SegmentHeader::read(&segment)
        .ok_or_else(|| corrupt("invalid segment header".to_owned()))?;
    if header.checkpoint > *last {
        return Err(corrupt(format!("commits {} to {} are missing", *last + 1, header.checkpoint)));
    }
    let mut frames = Frames::of(&segment, header.seed);
    loop {
        for frame in &mut frames {
            if frame.number <= *last {
                continue;
            }
            if frame.before != *last {
                let what = format!("commit {} is missing after commit {last}", frame.before);
                return Err(corrupt(what));
            }
            *last = frame.number;
            frame.rows.for_each(|(key, value)| visit(key, value));
        }
        match frames.skip_damage() {
            None => return Ok(()),
            // The engine already has the damaged commits.
            Some((_, before)) if before <= *last => {}
            Some((at, _)) => {
                return Err(corrupt(format!(
                    "unreadable frame at byte {at}, before later commits"
                )));
            }
        }
    }
}

/// Reads the first two blocks of a segment: its header and the start of its first frame.
fn start_of(path: &Path) -> Result<Vec<u8>, StoreError> {
    let mut start = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(2 * BLOCK_BYTES as u64).read_to_end(&mut start));
    read.map_err(|e| StoreError::io(path, "read", e))?;
    Ok(start)
}

/// Lists the segments, sorted by the number in their names.
fn segments(dir: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let segments = files(dir)?.filter(|path| path.extension() == Some(OsStr::new(EXTENSION)));
    let numbered = |path: PathBuf| Some((path.file_stem()?.to_str()?.parse().ok()?, path));
    let mut segments: Vec<_> = segments.filter_map(numbered).collect();
    segments.sort();
    Ok(segments)
}

/// Lists the directory. A missing directory counts as empty.
fn files(dir: &Path) -> Result<impl Iterator<Item = PathBuf>, StoreError> {
    let failed = |e| StoreError::io(dir, "read", e);
    let entries: Vec<_> = match with_reserve_or_wait(|| fs::read_dir(dir)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.and_then(Iterator::collect).map_err(failed)?,
    };
    Ok(entries.into_iter().map(|entry: fs::DirEntry| entry.path()))
}

/// Whether the segment has its full size, and a huge commit has not grown it beyond twice that.
fn is_preallocated(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| (SEGMENT_BYTES..=2 * SEGMENT_BYTES).contains(&it.len()))
}

fn name(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.{EXTENSION}"))
}
