//! How a commit lies in the commit log: one frame, with the commit's number and its rows.
//!
//! Format, little-endian: a frame is the commit's number u64, the number of the commit before it u64, the
//! length of its rows u32, their CRC-32, the XXH3 of these 24 bytes u64, and the rows. A row is the
//! length of its key u16, the length of its value u32, the key and the value. A removed row has
//! [`REMOVED`] in place of the length. Keys and values are those of [`super::super::row`].
//!
//! Both checksums begin with the seed of the segment. A frame that an earlier use of the segment left behind
//! is therefore no frame, and no client can write a value that looks like one. The second checksum has 64 bits,
//! because a start looks for it at millions of places.

use crate::storage::row::{self, Damage};
use simpledynamo_protocol::record::{Key, Record};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What comes before the rows, bytes.
const HEADER_BYTES: usize = 32;
/// The header's part that its own checksum covers, bytes.
const CHECKED_BYTES: usize = 24;
/// What comes before a row's key, bytes.
const ROW_HEADER_BYTES: usize = 6;
/// The length of a value that is not there.
const REMOVED: u32 = u32::MAX;
/// Memory that is kept for the next commit, bytes.
const KEPT_BYTES: usize = 4 << 20;
/// Frames begin at multiples of it.
pub(super) const ALIGNMENT: usize = 8;

/// A commit on its way to the log.
#[derive(Default)]
pub(in crate::storage) struct Frame {
    bytes: Vec<u8>,
}

impl Frame {
    /// Begins a commit without rows.
    pub(in crate::storage) fn clear(&mut self) {
        if self.bytes.capacity() > KEPT_BYTES {
            self.bytes = Vec::new();
        }
        self.bytes.clear();
        self.bytes.resize(HEADER_BYTES, 0);
    }

    pub(in crate::storage) fn is_empty(&self) -> bool {
        self.bytes.len() <= HEADER_BYTES
    }

    /// Adds the row of a client's key.
    pub(in crate::storage) fn put(&mut self, key: &Key, record: &Record) -> Result<(), Damage> {
        self.add(|bytes| {
            let key_at = bytes.len();
            row::append_key(bytes, key.prefix(), key);
            let value_at = bytes.len();
            row::append_value(bytes, key_at, key, record)?;
            Ok(Some(value_at))
        })
    }

    /// Removes the row of a client's key.
    pub(in crate::storage) fn remove(&mut self, key: &Key) -> Result<(), Damage> {
        self.add(|bytes| {
            row::append_key(bytes, key.prefix(), key);
            Ok(None)
        })
    }

    /// Adds a row of the node's own.
    pub(in crate::storage) fn set(&mut self, row_key: &[u8], value: &[u8]) -> Result<(), Damage> {
        self.add(|bytes| {
            bytes.extend_from_slice(row_key);
            let value_at = bytes.len();
            bytes.extend_from_slice(value);
            Ok(Some(value_at))
        })
    }

    /// Adds a row. `append` writes the key and the value and says where the value begins; `None`: there is none.
    fn add(
        &mut self,
        append: impl FnOnce(&mut Vec<u8>) -> Result<Option<usize>, Damage>,
    ) -> Result<(), Damage> {
        let at = self.bytes.len();
        self.bytes.extend([0; ROW_HEADER_BYTES]);
        let value_at = append(&mut self.bytes)?;
        let end = self.bytes.len();
        let key = value_at.unwrap_or(end) - at - ROW_HEADER_BYTES;
        let key = u16::try_from(key).map_err(|_| "its key is too long")?;
        let value = match value_at.map(|value_at| u32::try_from(end - value_at)) {
            None => REMOVED,
            Some(Ok(length)) if length < REMOVED => length,
            Some(_) => return Err("its value is too long"),
        };
        if let Some(header) = self.bytes.get_mut(at..at + ROW_HEADER_BYTES) {
            let (its_key, its_value) = header.split_at_mut(2);
            its_key.copy_from_slice(&key.to_le_bytes());
            its_value.copy_from_slice(&value.to_le_bytes());
        }
        Ok(())
    }

    /// The frame's bytes under these numbers, for a segment with this seed.
    pub(super) fn seal(&mut self, seed: u64, number: u64, before: u64) -> Result<&[u8], Damage> {
        let length = self.bytes.len().saturating_sub(HEADER_BYTES);
        let length = u32::try_from(length).map_err(|_| "the commit is too long")?;
        // The next frame begins where this one ends.
        self.bytes.resize(self.bytes.len().next_multiple_of(ALIGNMENT), 0);
        let (header, rows) = self.bytes.split_at_mut(HEADER_BYTES);
        let rows = rows.get(..length as usize).unwrap_or_default();
        let mut content = [0; HEADER_BYTES];
        let (checked, rest) = content.split_at_mut(CHECKED_BYTES);
        let fields = [
            &number.to_le_bytes()[..],
            &before.to_le_bytes(),
            &length.to_le_bytes(),
            &checksum(seed, rows).to_le_bytes(),
        ];
        checked.copy_from_slice(&fields.concat());
        rest.copy_from_slice(&xxh3_64_with_seed(checked, seed).to_le_bytes());
        header.copy_from_slice(&content);
        Ok(&self.bytes)
    }

    /// Each row's key and value; no value where the row is removed.
    pub(in crate::storage) fn rows(&self) -> Rows<'_> {
        Rows(self.bytes.get(HEADER_BYTES..).unwrap_or_default())
    }
}

fn checksum(seed: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed as u32);
    hasher.update(bytes);
    hasher.finalize()
}

/// The rows of a frame, in order.
pub(in crate::storage) struct Rows<'a>(&'a [u8]);

impl<'a> Iterator for Rows<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        let ([k0, k1, value @ ..], rest) = self.0.split_first_chunk::<ROW_HEADER_BYTES>()?;
        let key = usize::from(u16::from_le_bytes([*k0, *k1]));
        // Zeros that fill the frame up.
        if key == 0 {
            return None;
        }
        let (key, rest) = rest.split_at_checked(key)?;
        let (value, rest) = match u32::from_le_bytes(*value) {
            REMOVED => (None, rest),
            length => {
                let (value, rest) = rest.split_at_checked(length as usize)?;
                (Some(value), rest)
            }
        };
        self.0 = rest;
        Some((key, value))
    }
}

/// The start of a frame whose own checksum is right.
struct Header {
    number: u64,
    before: u64,
    length: usize,
    sum: u32,
}

impl Header {
    fn read(bytes: &[u8], seed: u64) -> Option<Header> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let (checked, rest) = header.split_first_chunk::<CHECKED_BYTES>()?;
        let (number, after) = checked.split_first_chunk()?;
        let (before, after) = after.split_first_chunk()?;
        let (length, after) = after.split_first_chunk()?;
        let (number, before) = (u64::from_le_bytes(*number), u64::from_le_bytes(*before));
        // Cheap, and true of nearly everything that is no header.
        if number <= before {
            return None;
        }
        let sum = u32::from_le_bytes(*after.first_chunk()?);
        let own = u64::from_le_bytes(*rest.first_chunk()?);
        let length = u32::from_le_bytes(*length) as usize;
        (xxh3_64_with_seed(checked, seed) == own).then_some(Header { number, before, length, sum })
    }
}

/// A commit that was read.
pub(super) struct StoredCommit<'a> {
    pub(super) number: u64,
    /// The number of the commit before it.
    pub(super) before: u64,
    pub(super) rows: Rows<'a>,
    /// Where the frame ends.
    pub(super) end: usize,
}

/// The frame at `at`, where there is a whole one.
pub(super) fn read(segment: &[u8], at: usize, seed: u64) -> Option<StoredCommit<'_>> {
    let frame = segment.get(at..)?;
    let Header { number, before, length, sum } = Header::read(frame, seed)?;
    let rows = frame.get(HEADER_BYTES..HEADER_BYTES.checked_add(length)?)?;
    let end = (at + HEADER_BYTES + length).next_multiple_of(ALIGNMENT);
    (checksum(seed, rows) == sum).then_some(StoredCommit { number, before, rows: Rows(rows), end })
}

/// The numbers of the commit whose frame begins at `at`, and of its predecessor. The frame need not be whole.
pub(super) fn numbers_at(segment: &[u8], at: usize, seed: u64) -> Option<(u64, u64)> {
    Header::read(segment.get(at..)?, seed).map(|header| (header.number, header.before))
}

/// Where the next frame behind `at` begins, but for those places, and the number of the commit before it.
pub(super) fn next_behind(
    segment: &[u8],
    at: usize,
    but: [usize; 2],
    seed: u64,
) -> Option<(usize, u64)> {
    let mut places = (at.next_multiple_of(ALIGNMENT)..segment.len()).step_by(ALIGNMENT);
    places.find_map(|at| {
        let header = Header::read(segment.get(at..)?, seed).filter(|_| !but.contains(&at))?;
        Some((at, header.before))
    })
}
