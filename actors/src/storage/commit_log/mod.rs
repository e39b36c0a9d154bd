//! The commit log: what a commit must write before anybody is told of it, and nothing else.
//!
//! The engine behind it takes rows in large sorted batches, on another thread. Until then the log is what makes them
//! durable. A start reads the log, hands its rows to the engine, and begins with an empty log. These bytes may be in
//! memory only, after a sync that failed in an earlier life: the engine writes them once more, and syncs.
//!
//! The log is a directory of [segments](segment). Two are enough: commits go to one, while the rows of the other are
//! handed over.
//!
//! What a start makes of it:
//!
//! | found | means |
//! |---|---|
//! | commits that the engine has, damaged or not | nothing |
//! | a frame in part, and none behind it | the last write was torn: nobody was told of it |
//! | a frame that cannot be read, and others behind it | damage |
//! | a commit whose predecessor is neither in the log nor in the engine | damage |
//! | an engine without the commits that it had when a segment was begun | damage |
//! | an end before the end mark | acknowledged commits are gone: see [`super::end_mark`] |

mod disk;
mod frame;
#[cfg(test)]
pub(super) mod power_cut;
mod segment;
#[cfg(test)]
mod tests;

pub(super) use frame::Frame;

use super::{StoreError, directory};
use crate::settings::{Durability, SyncMethod};
use disk::remove;
use segment::{BLOCK_BYTES, Blocks, Frames, Head, Segment, TEMPORARY};
use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Bytes of a segment that is filled with zeros ahead.
pub(super) const SEGMENT_BYTES: u64 = 64 << 20;
/// A segment that was not filled ahead is left after so many bytes: its writes are slower.
const FIRST_BYTES: u64 = 4 << 20;
/// How the files of segments end.
const EXTENSION: &str = "segment";

/// Takes each row of a log; no value where the row is removed.
pub(super) type VisitRow<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>);

/// The open log.
pub(super) struct CommitLog {
    dir: PathBuf,
    current: Segment,
    /// The number in the name of the next new file.
    next: u64,
    method: SyncMethod,
    blocks: Blocks,
}

/// A segment that gets no more commits.
pub(super) struct Full(Segment);

/// An empty segment that waits for its use.
pub(super) struct Spare(Segment);

/// Where a segment can be made.
pub(super) struct NewSegment(PathBuf);

impl CommitLog {
    /// Begins an empty log in the directory. The engine has all commits up to `held`, so what is there is not needed any
    /// more.
    pub(super) fn begin(
        dir: &Path,
        held: u64,
        method: SyncMethod,
    ) -> Result<(CommitLog, Option<Spare>), StoreError> {
        directory::create(dir)?;
        // What a process that was killed while it made a segment left behind.
        for path in files(dir)?.filter(|path| path.extension() == Some(OsStr::new(TEMPORARY))) {
            remove(&path)?;
        }
        let (mut whole, mut next) = (Vec::new(), 0);
        for (number, path) in segments(dir)? {
            next = number + 1;
            if whole.len() < 2 && is_filled(&path) {
                whole.push(Segment::reuse(&path, Head::new(held)?)?);
            } else {
                remove(&path)?;
            }
        }
        // A file that came back after a loss of power would be read again.
        disk::sync_directory(dir)?;
        let current = match whole.pop() {
            Some(segment) => segment,
            None => Segment::create(&name(dir, next), 0, Head::new(held)?, &|| true)?,
        };
        let blocks = Blocks::default();
        let log = CommitLog { dir: dir.into(), current, next: next + 1, method, blocks };
        Ok((log, whole.pop().map(Spare)))
    }

    /// Writes a commit, and returns once it is as durable as asked. After an error nobody knows what the disk holds.
    pub(super) fn append(
        &mut self,
        frame: &mut Frame,
        (number, before): (u64, u64),
        durability: Durability,
    ) -> Result<(), StoreError> {
        let bytes = frame.seal(self.current.head.seed, number, before);
        let bytes = bytes.map_err(|damage| StoreError::corrupt(self.current.path(), damage))?;
        self.current.append(bytes, durability, self.method, &mut self.blocks)
    }

    /// Makes durable what was written to the current segment without.
    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        self.current.sync()
    }

    /// Forgets all commits: the engine has them, up to `held`.
    pub(super) fn clear(&mut self, held: u64) -> Result<(), StoreError> {
        self.current = Segment::reuse(self.current.path(), Head::new(held)?)?;
        Ok(())
    }

    /// Bytes of commits in the current segment.
    pub(super) fn written(&self) -> u64 {
        self.current.end - BLOCK_BYTES as u64
    }

    /// Whether commits should go on in another segment.
    pub(super) fn is_full(&self) -> bool {
        self.current.end >= self.current.room.max(FIRST_BYTES)
    }

    /// Whether another segment will be needed soon.
    pub(super) fn is_half_full(&self) -> bool {
        self.current.end >= self.current.room.max(FIRST_BYTES) / 2
    }

    /// Where the next segment can be made, on another thread.
    pub(super) fn next_place(&mut self) -> NewSegment {
        self.next += 1;
        NewSegment(name(&self.dir, self.next))
    }

    /// Goes on in another segment. The one that is returned is needed until the engine has its rows.
    pub(super) fn turn(&mut self, Spare(next): Spare) -> Full {
        Full(std::mem::replace(&mut self.current, next))
    }
}

impl NewSegment {
    /// Makes a segment with `room` bytes where the disk has them, as long as it `goes_on`. The engine has all commits up to
    /// `held`.
    pub(super) fn make(
        self,
        room: u64,
        held: u64,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Spare, StoreError> {
        match Segment::create(&self.0, room, Head::new(held)?, goes_on) {
            Err(error) if room > 0 && error.room_needed().is_some() => {
                Segment::create(&self.0, 0, Head::new(held)?, goes_on)
            }
            made => made,
        }
        .map(Spare)
    }
}

impl Full {
    /// Whether it has commits that were not synced.
    pub(super) fn is_unsynced(&self) -> bool {
        self.0.unsynced
    }

    /// The engine has all commits up to `held`, those of this segment too. The segment waits for its next use, or is
    /// removed where its writes would be slow.
    pub(super) fn release(self, held: u64) -> Result<Option<Spare>, StoreError> {
        let path = self.0.path();
        if is_filled(path) {
            return Segment::reuse(path, Head::new(held)?).map(|segment| Some(Spare(segment)));
        }
        remove(path)?;
        Ok(None)
    }
}

/// What the start of a log requires of the engine.
#[derive(Clone, Copy, Default)]
pub(super) struct LogStart {
    /// The last commit that the engine must have.
    pub(super) held: u64,
    /// The log has a commit without a predecessor.
    pub(super) from_zero: bool,
}

/// Reads the start of each segment; none where there is no log.
pub(super) fn start(dir: &Path) -> Result<Option<LogStart>, StoreError> {
    let mut found = None;
    for (_, path) in segments(dir)? {
        let start = start_of(&path)?;
        // A damaged first block is reported when the log is read.
        let Some(head) = Head::read(&start) else { continue };
        let first = frame::numbers_at(&start, BLOCK_BYTES, head.seed);
        let log: &mut LogStart = found.get_or_insert_default();
        log.held = log.held.max(head.held);
        log.from_zero |= first.is_some_and(|(_, before)| before == 0);
    }
    Ok(found)
}

/// Bytes of the disk that the log takes.
pub(super) fn disk_bytes(dir: &Path) -> u64 {
    let bytes = |(_, path)| fs::metadata(path).map_or(0, |it| it.blocks() * 512);
    segments(dir).map_or(0, |segments| segments.into_iter().map(bytes).sum())
}

/// Reads the commits behind `held`, the last one that the engine has; says which is the last in the log. Where `broken`
/// is allowed, a damage only ends the log: so it is for a node that copies everything from its peers anyway.
pub(super) fn read(
    dir: &Path,
    held: u64,
    broken: bool,
    visit: VisitRow<'_>,
) -> Result<u64, StoreError> {
    let mut found = Vec::new();
    for (_, path) in segments(dir)? {
        let start = start_of(&path)?;
        let first =
            Head::read(&start).and_then(|head| frame::numbers_at(&start, BLOCK_BYTES, head.seed));
        found.push((first, path));
    }
    found.sort();
    let mut last = held;
    for (_, path) in found {
        match read_segment(&path, &mut last, visit) {
            Err(error) if broken && error.is_corrupt() => {
                log::warn!("{}: the log ends there, with commit {last}", error.finding());
                break;
            }
            read => read?,
        }
    }
    Ok(last)
}

/// Reads every intact commit after `held`, and skips damage. Returns the number of damaged parts.
pub(super) fn salvage(dir: &Path, held: u64, visit: VisitRow<'_>) -> Result<u64, StoreError> {
    let mut segments = Vec::new();
    for (_, path) in self::segments(dir)? {
        segments.push(fs::read(&path).map_err(|e| StoreError::io(&path, "read", e))?);
    }
    let (mut commits, mut gaps) = (Vec::new(), 0);
    for segment in &segments {
        // An intact header may show that the engine has lost commits.
        gaps += u64::from(Head::read(segment).is_none_or(|head| head.held > held && held > 0));
        let Some(seed) = Head::unchecked_seed(segment) else { continue };
        let mut frames = Frames::of(segment, seed);
        loop {
            commits.extend(frames.by_ref().filter(|frame| frame.number > held));
            if frames.skip_damage().is_none() {
                break;
            }
        }
    }
    commits.sort_by_key(|commit| commit.number);
    let mut last = held;
    for commit in commits {
        // An engine with the number 0 does not say where the log must start.
        gaps += u64::from(commit.before != last && last > 0);
        last = commit.number;
        commit.rows.for_each(|(key, value)| visit(key, value));
    }
    Ok(gaps)
}

fn read_segment(path: &Path, last: &mut u64, visit: VisitRow<'_>) -> Result<(), StoreError> {
    let segment = fs::read(path).map_err(|e| StoreError::io(path, "read", e))?;
    let corrupt = |what: String| StoreError::corrupt(path, what);
    let head = Head::read(&segment).ok_or_else(|| corrupt("its first block".to_owned()))?;
    if head.held > *last {
        return Err(corrupt(format!("commits {} to {} are gone", *last + 1, head.held)));
    }
    let mut frames = Frames::of(&segment, head.seed);
    loop {
        for frame in &mut frames {
            if frame.number <= *last {
                continue;
            }
            if frame.before != *last {
                let what = format!("commit {} is missing behind commit {last}", frame.before);
                return Err(corrupt(what));
            }
            *last = frame.number;
            frame.rows.for_each(|(key, value)| visit(key, value));
        }
        match frames.skip_damage() {
            None => return Ok(()),
            // What is damaged is in the engine.
            Some((_, before)) if before <= *last => {}
            Some((at, _)) => {
                return Err(corrupt(format!("it breaks at byte {at}, and commits follow")));
            }
        }
    }
}

/// The first blocks of a segment. They hold the head and the number of the first commit.
fn start_of(path: &Path) -> Result<Vec<u8>, StoreError> {
    let mut start = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(2 * BLOCK_BYTES as u64).read_to_end(&mut start));
    read.map_err(|e| StoreError::io(path, "read", e))?;
    Ok(start)
}

/// The segments in the directory with their numbers, in the order of these.
fn segments(dir: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let segments = files(dir)?.filter(|path| path.extension() == Some(OsStr::new(EXTENSION)));
    let numbered = |path: PathBuf| Some((path.file_stem()?.to_str()?.parse().ok()?, path));
    let mut segments: Vec<_> = segments.filter_map(numbered).collect();
    segments.sort();
    Ok(segments)
}

/// All files in the directory; none where there is no directory.
fn files(dir: &Path) -> Result<impl Iterator<Item = PathBuf>, StoreError> {
    let failed = |e| StoreError::io(dir, "read", e);
    let entries: Vec<_> = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.and_then(Iterator::collect).map_err(failed)?,
    };
    Ok(entries.into_iter().map(|entry: fs::DirEntry| entry.path()))
}

/// Whether all blocks of the segment have been written before, and not far too many: a long commit makes it longer.
fn is_filled(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| (SEGMENT_BYTES..=2 * SEGMENT_BYTES).contains(&it.len()))
}

fn name(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number}.{EXTENSION}"))
}
