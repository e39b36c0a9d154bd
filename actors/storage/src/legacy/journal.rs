//! Journal check: validates the journals of an older release before fjall opens them.
//!
//! fjall treats any unreadable entry as a torn write and truncates the journal there. After a
//! flipped bit in the middle, that would silently drop acknowledged commits. This module therefore
//! parses each journal by the same rules, and searches the unreadable remainder for the end of a
//! complete batch. A torn write has none. Sequence numbers order the versions of a row but have no
//! checksum, so they are checked to increase.
//!
//! Only the last journal can end in a torn write. Truncation of an earlier one shows as a gap in
//! the commit numbers: each batch holds its own number and that of the previous batch.
//!
//! A torn end is truncated here. If a commit log exists, the last journal is also truncated at any
//! damaged batch, because a power cut can keep any part of a large batch.
//!
//! Format (fjall 3.1.14, pinned), little-endian: batch = start, items, end; start = 1, count u32,
//! sequence u64; item = 2, type u8, compression u8, keyspace u64, key length u16, value length u32,
//! stored length u32, key, value; end = 3, checksum u64, `FJL` 3; clear = 4, keyspace u64.
//!
//! Limits: a wrong sequence number goes unnoticed if it still increases, or is the first in its
//! journal. A client's value in a torn write can look like the end of a batch, which needlessly
//! makes the node a learner.

use crate::row::{self, LAST_COMMIT};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    path::Path,
};
use xxhash_rust::xxh3::Xxh3;

/// The last bytes of each batch.
const TRAILER: [u8; 4] = *b"FJL\x03";
/// Length of an end entry: tag, checksum and trailer.
const END_BYTES: usize = 13;
const VALUE: u8 = 0;
/// The item type of a removal. fjall panics if such an item has a value.
const TOMBSTONE: u8 = 1;
/// Length of the key and value of the [`LAST_COMMIT`] row.
const COMMIT_ITEM_BYTES: usize = LAST_COMMIT.len() + row::COMMIT_BYTES as usize;
const BUFFER_BYTES: usize = 256 * 1024;

struct Batch {
    sequence: u64,
    /// The batch's commit number and the previous one. Older releases did not write them.
    commit: Option<(u64, u64)>,
}

/// The first batch in the journals that has a commit number.
#[derive(Clone, Copy)]
pub(super) struct FirstBatch {
    pub(super) sequence: u64,
    /// The previous commit's number.
    pub(super) before: u64,
}

/// A scan over all journals of a store, oldest first.
#[derive(Default)]
pub(crate) struct JournalScan {
    first: Option<FirstBatch>,
    last: Option<u64>,
    /// The newest commit number other than 0.
    last_nonzero: Option<u64>,
}

impl JournalScan {
    /// Checks the next journal, and returns a message if commits are missing in or before it. With
    /// `may_break`, a damaged journal is truncated instead, because the commit log has the rest.
    pub(super) fn read(&mut self, journal: &Path, may_break: bool) -> io::Result<Option<String>> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, File::open(journal)?);
        let (mut good, mut newest) = (0, None);
        while let Some(Batch { sequence, commit }) = skip_batch(&mut reader)? {
            if newest >= Some(sequence) {
                break;
            }
            if let Some((number, before)) = commit {
                if let Some(last) = self.last.replace(number).filter(|last| *last != before) {
                    return Ok(Some(format!("commit {before} is missing after commit {last}")));
                }
                self.last_nonzero =
                    [number, before].into_iter().find(|it| *it > 0).or(self.last_nonzero);
                self.first.get_or_insert(FirstBatch { sequence, before });
            }
            newest = Some(sequence);
            good = reader.stream_position()?;
        }
        reader.seek(SeekFrom::Start(good))?;
        match rest(&mut reader)? {
            JournalTail::Nothing => Ok(None),
            JournalTail::Commits if !may_break => {
                Ok(Some(format!("unreadable entry at byte {good}, before later commits")))
            }
            JournalTail::Torn | JournalTail::Commits => {
                // Truncate the journal here: fjall would truncate most torn writes itself, but
                // fails on some.
                let file = File::options().write(true).open(journal)?;
                file.set_len(good)?;
                file.sync_all()?;
                Ok(None)
            }
        }
    }

    pub(super) fn first(&self) -> Option<FirstBatch> {
        self.first
    }

    /// Detects that an older release reset the commit number to 0. If the newest batch has the
    /// number 0, returns the last nonzero one.
    pub(super) fn zeroed(&self) -> Option<u64> {
        self.last_nonzero.filter(|_| self.last == Some(0))
    }
}

/// Verifies and skips one batch. Returns `None` if it is incomplete or unreadable.
fn skip_batch(reader: &mut BufReader<File>) -> io::Result<Option<Batch>> {
    let Some(start) = take::<13>(reader)? else { return Ok(None) };
    let [1, a, b, c, d, sequence @ ..] = start else { return Ok(None) };
    let (mut commit, mut sum) = (None, Xxh3::new());
    for _ in 0..u32::from_le_bytes([a, b, c, d]) {
        let Some([tag]) = take::<1>(reader)? else { return Ok(None) };
        sum.update(&[tag]);
        let rest = match tag {
            2 => {
                let Some(head) = take::<20>(reader)? else { return Ok(None) };
                sum.update(&head);
                let [kind, 0, _, _, _, _, _, _, _, _, k0, k1, value @ .., v0, v1, v2, v3] = head
                else {
                    return Ok(None);
                };
                let is_item = kind == VALUE || kind == TOMBSTONE && value == [0; 4];
                // An item holds its value's length twice, before and after compression. Values are
                // not compressed, so the two must be equal.
                if !is_item || value != [v0, v1, v2, v3] {
                    return Ok(None);
                }
                let key = u16::from_le_bytes([k0, k1]);
                let value = u32::from_le_bytes([v0, v1, v2, v3]);
                if (usize::from(key), value) == (LAST_COMMIT.len(), row::COMMIT_BYTES) {
                    let Some(item) = take::<COMMIT_ITEM_BYTES>(reader)? else { return Ok(None) };
                    sum.update(&item);
                    let value = item.strip_prefix(LAST_COMMIT);
                    commit = commit.or(value.and_then(|value| row::decode_commit(value).ok()));
                    0
                } else {
                    u64::from(key) + u64::from(value)
                }
            }
            4 => 8,
            _ => return Ok(None),
        };
        if !add(reader, rest, &mut sum)? {
            return Ok(None);
        }
    }
    let Some([3, stored_sum @ .., t0, t1, t2, t3]) = take::<END_BYTES>(reader)? else {
        return Ok(None);
    };
    let intact = [t0, t1, t2, t3] == TRAILER && stored_sum == sum.digest().to_le_bytes();
    Ok(intact.then(|| Batch { sequence: u64::from_le_bytes(sequence), commit }))
}

/// Hashes the next `rest` bytes. Returns false if the file ends first.
fn add(reader: &mut BufReader<File>, mut rest: u64, sum: &mut Xxh3) -> io::Result<bool> {
    while rest > 0 {
        let block = reader.fill_buf()?;
        let length = block.len().min(usize::try_from(rest).unwrap_or(usize::MAX));
        let Some(bytes) = block.get(..length).filter(|bytes| !bytes.is_empty()) else {
            return Ok(false);
        };
        sum.update(bytes);
        reader.consume(length);
        rest -= length as u64;
    }
    Ok(true)
}

fn take<const N: usize>(reader: &mut impl Read) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match reader.read_exact(&mut bytes) {
        Ok(()) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(e) => Err(e),
    }
}

/// What follows the last readable batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JournalTail {
    /// Zeros, or the end of the file.
    Nothing,
    /// Data without the end of a batch: a torn write.
    Torn,
    /// Data that contains the end of a batch, so the damage is not a torn write.
    Commits,
}

fn rest(reader: &mut BufReader<File>) -> io::Result<JournalTail> {
    let mut rest = JournalTail::Nothing;
    // Carries the last bytes of a block over to the next, because an end entry may span both.
    let mut window_bytes: Vec<u8> = Vec::new();
    let zeros = vec![0; BUFFER_BYTES];
    loop {
        let block = reader.fill_buf()?;
        if block.is_empty() {
            return Ok(rest);
        }
        let length = block.len();
        // Journals are preallocated, so most remaining blocks are all zeros.
        if zeros.get(..length) == Some(block) {
            window_bytes.clear();
        } else {
            rest = JournalTail::Torn;
            window_bytes.extend_from_slice(block);
        }
        let found = window_bytes
            .windows(END_BYTES)
            .any(|window| window.ends_with(&TRAILER) && window.starts_with(&[3]));
        if found {
            return Ok(JournalTail::Commits);
        }
        window_bytes.drain(..window_bytes.len().saturating_sub(END_BYTES - 1));
        reader.consume(length);
    }
}
