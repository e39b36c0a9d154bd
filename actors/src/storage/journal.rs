//! A second look at the engine's journals, before it opens them.
//!
//! When fjall finds an entry that it cannot read, it takes it for the torn end of the last write and
//! cuts the journal there. That is right after a crash and wrong after a flipped bit in the middle:
//! all commits behind it would be gone without an error, acknowledged ones too. So the journal is
//! walked here by the same rules, and where it stops being readable, what is left is searched for the
//! end of a complete batch. A torn write has none. Sequence numbers, which decide between two states
//! of a row and are under no checksum, must rise.
//!
//! Only the last journal can end in a torn write. One before it that lost its end is found by the numbers
//! of commits: each batch holds its own and that of the batch before it.
//!
//! Format (fjall 3.1.13, pinned), little-endian: batch = start, items, end; start = 1, count u32,
//! sequence u64; item = 2, type u8, compression u8, keyspace u64, key length u16, value length u32,
//! stored length u32, key, value; end = 3, checksum u64, `FJL` 3; clear = 4, keyspace u64.
//!
//! A torn end is cut off here. Where a commit log goes on from the journals, so is a batch that is damaged anywhere: it may
//! have been large, and a loss of power keeps any part of it.
//!
//! Caveats: a sequence number that is wrong but still rises, or stands first in its journal, is not
//! noticed. A client's value in a torn write can look like a batch's end: that node becomes a learner needlessly.

use super::row::{self, LAST_COMMIT};
use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    path::Path,
};
use xxhash_rust::xxh3::Xxh3;

/// How each batch ends.
const TRAILER: [u8; 4] = *b"FJL\x03";
/// Tag, checksum, trailer: an end entry, bytes.
const END_BYTES: usize = 13;
/// The items that a store writes.
const VALUE: u8 = 0;
/// It has no value, and the engine panics where it finds one.
const TOMBSTONE: u8 = 1;
/// Key and value of the row with a commit's number, bytes.
const COMMIT_ITEM_BYTES: usize = LAST_COMMIT.len() + row::COMMIT_BYTES as usize;
/// What is read at once, bytes.
const BUFFER_BYTES: usize = 256 * 1024;

/// What of a batch is looked at.
struct Batch {
    sequence: u64,
    /// The number of its commit and of the one before it; none where an older release wrote it.
    commit: Option<(u64, u64)>,
}

/// The first batch in the journals that has a commit's number.
#[derive(Clone, Copy)]
pub(super) struct First {
    pub(super) sequence: u64,
    /// The number of the commit before it.
    pub(super) before: u64,
}

/// A walk through all journals of a store, eldest first.
#[derive(Default)]
pub(super) struct Walk {
    first: Option<First>,
    /// The last commit's number.
    last: Option<u64>,
    /// The newest commit number other than 0.
    last_nonzero: Option<u64>,
}

impl Walk {
    /// Reads the next journal; says what is missing in it or before it. A journal that `may_break` ends where it breaks:
    /// the commit log has what follows.
    pub(super) fn read(&mut self, journal: &Path, may_break: bool) -> io::Result<Option<String>> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, File::open(journal)?);
        let (mut good, mut newest) = (0, None);
        while let Some(Batch { sequence, commit }) = skip_batch(&mut reader)? {
            if newest >= Some(sequence) {
                break;
            }
            if let Some((number, before)) = commit {
                if let Some(last) = self.last.replace(number).filter(|last| *last != before) {
                    return Ok(Some(format!("commit {before} is missing behind commit {last}")));
                }
                self.last_nonzero =
                    [number, before].into_iter().find(|it| *it > 0).or(self.last_nonzero);
                self.first.get_or_insert(First { sequence, before });
            }
            newest = Some(sequence);
            good = reader.stream_position()?;
        }
        reader.seek(SeekFrom::Start(good))?;
        match rest(&mut reader)? {
            Rest::Nothing => Ok(None),
            Rest::Commits if !may_break => {
                Ok(Some(format!("the journal breaks at byte {good}, and commits follow")))
            }
            Rest::Torn | Rest::Commits => {
                // The engine cuts torn writes off, too, but not all of them are to its liking.
                let file = File::options().write(true).open(journal)?;
                file.set_len(good)?;
                file.sync_all()?;
                Ok(None)
            }
        }
    }

    /// Where the journals begin; none where no batch has a commit's number.
    pub(super) fn first(&self) -> Option<First> {
        self.first
    }

    /// The number of the last commit, if the batches after it have the number 0.
    pub(super) fn zeroed(&self) -> Option<u64> {
        self.last_nonzero.filter(|_| self.last == Some(0))
    }
}

/// Reads over one batch; none where it is not complete or not readable.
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
                // Without compression both lengths are the same.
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
    let Some([3, own @ .., t0, t1, t2, t3]) = take::<END_BYTES>(reader)? else { return Ok(None) };
    let whole = [t0, t1, t2, t3] == TRAILER && own == sum.digest().to_le_bytes();
    Ok(whole.then(|| Batch { sequence: u64::from_le_bytes(sequence), commit }))
}

/// Adds the next so many bytes to the checksum; false where the file ends before.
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

/// The next bytes; none where the file ends before.
fn take<const N: usize>(reader: &mut impl Read) -> io::Result<Option<[u8; N]>> {
    let mut bytes = [0; N];
    match reader.read_exact(&mut bytes) {
        Ok(()) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(e) => Err(e),
    }
}

/// What lies behind the last readable batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// Zeros, or the end of the file.
    Nothing,
    /// Something, but no batch's end: the last write was torn.
    Torn,
    /// A batch's end.
    Commits,
}

fn rest(reader: &mut BufReader<File>) -> io::Result<Rest> {
    let mut rest = Rest::Nothing;
    // The last bytes of one block are looked at again with the next.
    let mut seen: Vec<u8> = Vec::new();
    let zeros = vec![0; BUFFER_BYTES];
    loop {
        let block = reader.fill_buf()?;
        if block.is_empty() {
            return Ok(rest);
        }
        let length = block.len();
        // A journal is allocated ahead, so most of what is left are zeros: one comparison a block.
        if zeros.get(..length) == Some(block) {
            seen.clear();
        } else {
            rest = Rest::Torn;
            seen.extend_from_slice(block);
        }
        let found = seen
            .windows(END_BYTES)
            .any(|window| window.ends_with(&TRAILER) && window.starts_with(&[3]));
        if found {
            return Ok(Rest::Commits);
        }
        seen.drain(..seen.len().saturating_sub(END_BYTES - 1));
        reader.consume(length);
    }
}
