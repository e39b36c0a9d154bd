//! The binary encoding of collections and command arguments.
//!
//! Numbers are LEB128 varints, and byte strings are length-prefixed. Decoded strings share the
//! input's memory.

use super::Value;
use bytes::{Buf, Bytes};

/// The most elements to preallocate for an untrusted count.
const PREALLOCATE_MAX: u64 = 1 << 16;

/// Decodes the output of a [`Packer`]. Each method returns `None` if the input is truncated.
#[derive(Clone, Debug)]
pub struct Unpacker(Bytes);

impl From<Bytes> for Unpacker {
    fn from(bytes: Bytes) -> Unpacker {
        Unpacker(bytes)
    }
}

impl Unpacker {
    #[must_use]
    pub fn new(value: &Value) -> Unpacker {
        Unpacker(Bytes::from_owner(value.clone()))
    }

    /// Reads a varint.
    #[inline]
    pub fn number(&mut self) -> Option<u64> {
        let Some(&byte @ ..0x80) = self.0.first() else { return self.long_number() };
        self.0.advance(1);
        Some(byte.into())
    }

    fn long_number(&mut self) -> Option<u64> {
        let mut number = 0;
        for (at, byte) in self.0.iter().take(10).enumerate() {
            let bits = u64::from(byte & 0x7f);
            let shift = 7 * u32::try_from(at).ok()?;
            if bits.checked_shl(shift)? >> shift != bits {
                return None;
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                // Only the shortest encoding is valid.
                if at > 0 && *byte == 0 {
                    return None;
                }
                self.0.advance(at + 1);
                return Some(number);
            }
        }
        None
    }

    /// Reads a length-prefixed string.
    pub fn bytes(&mut self) -> Option<Bytes> {
        let length = usize::try_from(self.number()?).ok()?;
        (length <= self.0.len()).then(|| self.0.split_to(length))
    }

    /// Like [`Unpacker::bytes`], but converts the string instead of sharing its memory.
    pub(crate) fn copied<T: for<'a> From<&'a [u8]>>(&mut self) -> Option<T> {
        let length = usize::try_from(self.number()?).ok()?;
        let copy = T::from(self.0.get(..length)?);
        self.0.advance(length);
        Some(copy)
    }

    /// Reads a little-endian `u64`.
    pub fn fixed64(&mut self) -> Option<u64> {
        let fixed64 = self.0.first_chunk().copied().map(u64::from_le_bytes)?;
        self.0.advance(8);
        Some(fixed64)
    }

    /// Reads an element count. Also returns a capped capacity that is safe to preallocate.
    pub fn count(&mut self) -> Option<(u64, usize)> {
        let count = self.number()?;
        Some((count, usize::try_from(count.min(PREALLOCATE_MAX)).ok()?))
    }

    /// Consumes `marker` if the input continues with it.
    pub fn skip(&mut self, marker: &[u8]) -> bool {
        let is_next = self.0.starts_with(marker);
        if is_next {
            self.0.advance(marker.len());
        }
        is_next
    }

    pub(crate) fn unread(&self) -> &[u8] {
        &self.0
    }

    /// Returns the unread input.
    #[must_use]
    pub fn rest(self) -> Bytes {
        self.0
    }

    /// Returns `value` if all input has been consumed.
    #[must_use]
    pub fn end<T>(&self, value: T) -> Option<T> {
        self.0.is_empty().then_some(value)
    }
}

#[derive(Debug, Default)]
pub struct Packer(Vec<u8>);

impl Packer {
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Packer {
        Packer(Vec::with_capacity(bytes))
    }

    #[inline]
    pub fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.0.push(number.to_le_bytes()[0]);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }

    /// Appends bytes without their length.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Appends a little-endian `u64`.
    pub fn fixed64(&mut self, fixed64: u64) {
        self.0.extend_from_slice(&fixed64.to_le_bytes());
    }

    #[must_use]
    pub fn into_value(self) -> Value {
        self.0.into()
    }

    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.0.into()
    }
}

/// Encodes a list of byte strings.
#[must_use]
pub fn pack<T: AsRef<[u8]>>(all: &[T]) -> Value {
    let bytes: usize = all.iter().map(|one| one.as_ref().len() + 4).sum();
    let mut to = Packer::with_capacity(bytes + 4);
    to.number(all.len() as u64);
    for one in all {
        to.bytes(one.as_ref());
    }
    to.into_value()
}

/// The inverse of [`pack`].
#[must_use]
pub fn unpack(value: &Value) -> Option<Vec<Bytes>> {
    unpack_shared(Bytes::from_owner(value.clone()))
}

/// Like [`unpack`], for bytes that are no [`Value`].
pub(crate) fn unpack_shared(bytes: Bytes) -> Option<Vec<Bytes>> {
    let length = bytes.len();
    let mut from = Unpacker(bytes);
    let (count, capacity) = from.count()?;
    let mut all = Vec::with_capacity(capacity.min(length));
    for _ in 0..count {
        all.push(from.bytes()?);
    }
    from.end(all)
}

/// Returns one string of a packed list without decoding the others.
#[must_use]
pub fn nth(value: &Value, index: usize) -> Option<&[u8]> {
    /// Splits off a varint.
    fn number(bytes: &[u8]) -> Option<(usize, &[u8])> {
        let end = bytes.iter().take(9).position(|byte| byte & 0x80 == 0)?;
        let (number, rest) = bytes.split_at_checked(end + 1)?;
        let add = |sum: usize, byte: &u8| (sum << 7) | usize::from(byte & 0x7f);
        Some((number.iter().rev().fold(0, add), rest))
    }
    let (_count, mut rest) = number(value)?;
    for _ in 0..index {
        let (length, after) = number(rest)?;
        rest = after.get(length..)?;
    }
    let (length, after) = number(rest)?;
    after.get(..length)
}

/// Returns the first string of a packed list, the command name. Faster than [`nth`].
#[must_use]
pub fn first(value: &Value) -> Option<&[u8]> {
    // A command name is shorter than 128 bytes, so its length takes one byte.
    let end_of_count = value.iter().position(|byte| byte & 0x80 == 0)?;
    let (length, rest) = value.get(end_of_count + 1..)?.split_first()?;
    rest.get(..usize::from(*length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_the_shortest_varint_is_valid() {
        let read = |bytes: &[u8]| {
            let mut reader = Unpacker::new(&Value::from(bytes));
            reader.number().and_then(|number| reader.end(number))
        };
        assert_eq!(read(&[0]), Some(0));
        assert_eq!(read(&[0x80, 1]), Some(128));
        assert_eq!(read(&[0x80, 0]), None, "a longer form of 0");
        assert_eq!(read(&[0x80]), None, "truncated");
        assert_eq!(read(&[0xff; 11]), None);
        let max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(read(&max), Some(u64::MAX));
        let more = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 3];
        assert_eq!(read(&more), None, "more than 64 bits");
    }

    proptest! {
        #[test]
        fn packing_survives_a_round_trip(numbers: Vec<u64>, all: Vec<Vec<u8>>) {
            let mut to = Packer::default();
            for number in &numbers {
                to.number(*number);
                to.fixed64(*number);
            }
            let value = to.into_value();
            let mut from = Unpacker::new(&value);
            for number in numbers {
                prop_assert_eq!(from.number(), Some(number));
                prop_assert_eq!(from.fixed64(), Some(number));
            }
            prop_assert_eq!(from.end(()), Some(()));
            let packed = pack(&all);
            for (index, one) in all.iter().enumerate() {
                prop_assert_eq!(nth(&packed, index), Some(&one[..]));
            }
            prop_assert_eq!(nth(&packed, all.len()), None);
            let unpacked = unpack(&packed).unwrap();
            prop_assert_eq!(unpacked.iter().map(|one| one.to_vec()).collect::<Vec<_>>(), all);
        }
    }
}
