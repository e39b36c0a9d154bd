//! Binary codec: the [`Encoded`] trait, and postcard's format for integers, options and byte
//! strings. [`crate::message::encoding`] implements the trait for records and messages.

use simpledynamo_data::value::{Key, Value};

pub trait Sink {
    fn append(&mut self, bytes: &[u8]);

    /// Appends the first `count` bytes. Copying all eight and truncating is faster than a call to
    /// `memcpy` with a variable length.
    fn append_first(&mut self, bytes: [u8; 8], count: usize);
}

impl Sink for Vec<u8> {
    #[inline]
    fn append(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn append_first(&mut self, bytes: [u8; 8], count: usize) {
        let end = self.len() + count;
        self.extend_from_slice(&bytes);
        self.truncate(end);
    }
}

/// A type with a handwritten encoder and decoder for postcard's format.
pub trait Encoded: Sized {
    fn put(&self, out: &mut impl Sink);

    /// Decodes a value from the front of `input`, and advances it. Returns `None` for invalid
    /// bytes, and then leaves `input` at an unspecified position.
    fn take(input: &mut &[u8]) -> Option<Self>;
}

/// The continuation bit of each byte of a varint.
const CONTINUATION: u64 = 0x8080_8080_8080_8080;

impl Encoded for u64 {
    #[inline(always)]
    fn put(&self, out: &mut impl Sink) {
        let [low, high, ..] = self.to_le_bytes();
        match *self {
            ..0x80 => out.append(&[low]),
            0x80..0x4000 => out.append(&[low | 0x80, high << 1 | low >> 7]),
            _ => put_long(*self, out),
        }
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<u64> {
        take_varint::<64>(input)
    }
}

/// Appends a varint of more than two bytes.
#[inline(never)]
fn put_long(number: u64, out: &mut impl Sink) {
    // Spread the low 56 bits over eight bytes: first into halves, then quarters, then bytes.
    let word = number & 0x0fff_ffff | (number & 0x00ff_ffff_f000_0000) << 4;
    let word = word & 0x0000_3fff_0000_3fff | (word & 0x0fff_c000_0fff_c000) << 2;
    let word = word & 0x007f_007f_007f_007f | (word & 0x3f80_3f80_3f80_3f80) << 1;
    let [.., highest] = number.to_le_bytes();
    if highest > 0 {
        out.append(&(word | CONTINUATION).to_le_bytes());
        return out.append_first([highest, 1, 0, 0, 0, 0, 0, 0], 1 + usize::from(highest >> 7));
    }
    let last = (word | 1).ilog2() / 8;
    let more = CONTINUATION & ((1 << (8 * last)) - 1);
    out.append_first((word | more).to_le_bytes(), last as usize + 1);
}

#[inline]
fn take_varint<const BITS: u32>(input: &mut &[u8]) -> Option<u64> {
    let (mut rest, mut number) = (*input, 0);
    for index in 0..BITS.div_ceil(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            *input = rest;
            return (index < BITS / 7 || byte >> (BITS % 7) == 0).then_some(number);
        }
    }
    None
}

impl Encoded for u32 {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        u64::from(*self).put(out);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<u32> {
        take_varint::<32>(input)?.try_into().ok()
    }
}

impl Encoded for bool {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        out.append(&[u8::from(*self)]);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<bool> {
        input.split_off_first().filter(|byte| **byte < 2).map(|byte| *byte == 1)
    }
}

impl<T: Encoded> Encoded for Option<T> {
    #[inline]
    fn put(&self, out: &mut impl Sink) {
        self.is_some().put(out);
        if let Some(some) = self {
            some.put(out);
        }
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Option<T>> {
        if bool::take(input)? { T::take(input).map(Some) } else { Some(None) }
    }
}

impl Encoded for Vec<u64> {
    fn put(&self, out: &mut impl Sink) {
        (self.len() as u64).put(out);
        self.iter().for_each(|number| number.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Vec<u64>> {
        let count = usize::try_from(u64::take(input)?).ok().filter(|it| *it <= input.len())?;
        let mut numbers = Vec::with_capacity(count);
        for _ in 0..count {
            numbers.push(u64::take(input)?);
        }
        Some(numbers)
    }
}

/// Implements [`Encoded`] as a length followed by the bytes.
macro_rules! byte_strings {
    ($($name:ident),+) => {$(
        impl Encoded for $name {
            fn put(&self, out: &mut impl Sink) {
                (self.len() as u64).put(out);
                out.append(self);
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<$name> {
                let length = usize::try_from(u64::take(input)?).ok()?;
                input.split_off(..length).map($name::from)
            }
        }
    )+};
}

byte_strings!(Key, Value);

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::common::splitmix;

    #[test]
    fn varints_of_every_length_match_postcard() {
        let edges = (0..64).flat_map(|bit| [1 << bit, u64::MAX >> bit, (1 << bit) - 1]);
        for number in edges.chain((0..6_400).map(|n| splitmix::nth(7, n) >> (n % 64))) {
            let mut bytes = Vec::new();
            number.put(&mut bytes);
            assert_eq!(bytes, postcard::to_vec(&number).unwrap());
            assert_eq!(u64::take(&mut &bytes[..]), Some(number));
            assert_eq!(u32::take(&mut &bytes[..]), u32::try_from(number).ok());
            assert_eq!(u64::take(&mut &bytes[..bytes.len() - 1]), None);
        }
        assert_eq!(u64::take(&mut &[&[0xff; 9][..], &[2]].concat()[..]), None, "65 bits");
    }
}
