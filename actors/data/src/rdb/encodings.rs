//! Compact RDB encodings: listpack, ziplist, intset, zipmap and LZF compression.

use super::Source;
use bytes::Bytes;

/// Decompresses LZF. `None` unless the output has exactly the expected length.
pub(super) fn unpack_lzf(packed: &[u8], expanded_bytes: usize) -> Option<Bytes> {
    /// An upper limit of the compression ratio.
    const RATIO: usize = 264;
    if expanded_bytes > packed.len().saturating_mul(RATIO) {
        return None;
    }
    let mut out: Vec<u8> = Vec::with_capacity(expanded_bytes);
    let mut rest = packed.iter();
    while let Some(control) = rest.next() {
        let control = usize::from(*control);
        if control < 32 {
            let literal = rest.as_slice().get(..=control)?;
            out.extend_from_slice(literal);
            rest = rest.as_slice().get(control + 1..)?.iter();
        } else {
            let mut length = control >> 5;
            if length == 7 {
                length += usize::from(*rest.next()?);
            }
            let back = (control & 0x1f) << 8 | usize::from(*rest.next()?);
            let from = out.len().checked_sub(back + 1)?;
            for at in from..from + length + 2 {
                out.push(*out.get(at)?);
            }
        }
        if out.len() > expanded_bytes {
            return None;
        }
    }
    (out.len() == expanded_bytes).then(|| out.into())
}

fn number(number: i64) -> Option<Bytes> {
    Some(number.to_string().into())
}

/// Reads a little-endian signed integer of `N` bytes.
fn little<const N: usize>(from: &mut Source) -> Option<i64> {
    let bytes: [u8; N] = from.array()?;
    let raw = bytes.iter().rev().fold(0_i64, |raw, byte| raw << 8 | i64::from(*byte));
    // Sign extension.
    let unused = 64 - 8 * u32::try_from(N).ok()?;
    Some(raw << unused >> unused)
}

pub(super) fn listpack(from: &mut Source) -> Option<Vec<Bytes>> {
    let _sizes = from.take(6)?;
    let mut elements = Vec::new();
    loop {
        let before = from.len();
        let first = from.byte()?;
        let low = |bits: u8| usize::from(first & ((1 << bits) - 1));
        let element = match first {
            0xff => return Some(elements),
            0x00..=0x7f => number(first.into()),
            0x80..=0xbf => from.take(low(6)),
            0xc0..=0xdf => {
                let raw = i64::try_from(low(5) << 8).ok()? | i64::from(from.byte()?);
                number(if raw >= 1 << 12 { raw - (1 << 13) } else { raw })
            }
            0xe0..=0xef => {
                let length = low(4) << 8 | usize::from(from.byte()?);
                from.take(length)
            }
            0xf0 => {
                let length = u32::from_le_bytes(from.array()?);
                from.take(usize::try_from(length).ok()?)
            }
            0xf1 => number(little::<2>(from)?),
            0xf2 => number(little::<3>(from)?),
            0xf3 => number(little::<4>(from)?),
            0xf4 => number(little::<8>(from)?),
            0xf5..=0xfe => None,
        };
        from.charge(0)?;
        elements.push(element?);
        from.take(back_length(before - from.len()))?;
    }
}

/// The size of the backward length field that follows an entry of this size.
fn back_length(entry: usize) -> usize {
    match entry {
        0..=127 => 1,
        128..=16_382 => 2,
        16_383..=2_097_150 => 3,
        2_097_151..=268_435_454 => 4,
        _ => 5,
    }
}

#[derive(Default)]
pub(super) struct Listpack {
    entries: Vec<u8>,
    count: usize,
}

impl Listpack {
    pub(super) fn number(&mut self, number: u64) {
        let start = self.entries.len();
        let bytes @ [low, high, third, fourth, ..] = number.to_le_bytes();
        // Listpack integers are signed, so each width holds only half of its unsigned range.
        match number {
            0..0x80 => self.entries.push(low),
            0x80..0x1000 => self.entries.extend([0xc0 | high, low]),
            0x1000..0x8000 => self.entries.extend([0xf1, low, high]),
            0x8000..0x8000_0000 => self.entries.extend([0xf3, low, high, third, fourth]),
            _ => self.entries.extend([0xf4].into_iter().chain(bytes)),
        }
        self.close(start);
    }

    pub(super) fn text(&mut self, text: &[u8]) {
        let start = self.entries.len();
        match u8::try_from(text.len()) {
            Ok(short @ 0..0x40) => self.entries.push(0x80 | short),
            _ => {
                self.entries.push(0xf0);
                let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
                self.entries.extend(length.to_le_bytes());
            }
        }
        self.entries.extend_from_slice(text);
        self.close(start);
    }

    /// Appends the entry's backward length: seven bits per byte, most significant first, with the
    /// top bit set in all but the first byte.
    fn close(&mut self, start: usize) {
        let length = self.entries.len() - start;
        let bytes = back_length(length);
        for at in (0..bytes).rev() {
            let bits = u8::try_from(length >> (7 * at) & 0x7f).unwrap_or(0);
            self.entries.push(if at + 1 == bytes { bits } else { bits | 0x80 });
        }
        self.count += 1;
    }

    pub(super) fn bytes(&self) -> usize {
        self.entries.len()
    }

    /// Returns the finished listpack, with `numbers` inserted as its first entries.
    pub(super) fn finish_after(self, numbers: &[u64]) -> Vec<u8> {
        let mut front = Listpack::default();
        numbers.iter().for_each(|number| front.number(*number));
        let entries = [front.entries, self.entries].concat();
        let size = u32::try_from(entries.len() + 7).unwrap_or(u32::MAX);
        let count = u16::try_from(front.count + self.count).unwrap_or(u16::MAX);
        let mut out = Vec::with_capacity(entries.len() + 7);
        out.extend(size.to_le_bytes());
        out.extend(count.to_le_bytes());
        out.extend(entries);
        out.push(0xff);
        out
    }
}

pub(super) fn ziplist(from: &mut Source) -> Option<Vec<Bytes>> {
    let _sizes = from.take(10)?;
    let mut elements = Vec::new();
    loop {
        match from.byte()? {
            0xff => return Some(elements),
            0xfe => {
                from.take(4)?;
            }
            _ => {}
        }
        let first = from.byte()?;
        let low = usize::from(first & 0x3f);
        let element = match first {
            0x00..=0x3f => from.take(low),
            0x40..=0x7f => {
                let length = low << 8 | usize::from(from.byte()?);
                from.take(length)
            }
            0x80..=0xbf => {
                let length = u32::from_be_bytes(from.array()?);
                from.take(usize::try_from(length).ok()?)
            }
            0xc0 => number(little::<2>(from)?),
            0xd0 => number(little::<4>(from)?),
            0xe0 => number(little::<8>(from)?),
            0xf0 => number(little::<3>(from)?),
            0xfe => number(little::<1>(from)?),
            0xf1..=0xfd => number(i64::from(first & 0x0f) - 1),
            _ => None,
        };
        from.charge(0)?;
        elements.push(element?);
    }
}

pub(super) fn intset(from: &mut Source) -> Option<Vec<Bytes>> {
    let width = u32::from_le_bytes(from.array()?);
    let count = u32::from_le_bytes(from.array()?);
    let mut members = Vec::new();
    for _ in 0..count {
        let member = match width {
            2 => little::<2>(from)?,
            4 => little::<4>(from)?,
            8 => little::<8>(from)?,
            _ => return None,
        };
        from.charge(0)?;
        members.extend(number(member));
    }
    Some(members)
}

/// Reads the alternating fields and values of a zipmap, the hash encoding before Redis 2.6.
pub(super) fn zipmap(from: &mut Source) -> Option<Vec<Bytes>> {
    let _count = from.byte()?;
    let mut parts = Vec::new();
    loop {
        let length = match from.byte()? {
            0xff => return Some(parts),
            0xfe => usize::try_from(u32::from_le_bytes(from.array()?)).ok()?,
            short => usize::from(short),
        };
        // A value is preceded by the count of unused bytes that follow it.
        let free = if parts.len() % 2 == 1 { usize::from(from.byte()?) } else { 0 };
        from.charge(0)?;
        parts.push(from.take(length)?);
        from.take(free)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_text_is_unpacked() {
        // "aaaaaaaaaa": one literal byte, then a back reference of length nine and distance one.
        assert_eq!(unpack_lzf(&[0, b'a', 0xe0, 0, 0], 10).as_deref(), Some(&b"aaaaaaaaaa"[..]));
        assert_eq!(unpack_lzf(&[0, b'a', 0xe0, 0, 0], 9), None);
        assert_eq!(unpack_lzf(&[0x20, 5], 3), None, "before the beginning");
        assert_eq!(unpack_lzf(&[0], usize::MAX), None);
    }

    #[test]
    fn a_listpack_reads_as_written() {
        let (mut pack, mut expected) = (Listpack::default(), Vec::new());
        for length in [0, 1, 63, 64, 127, 128, 4_095, 4_096, 32_767, 32_768] {
            pack.text(&vec![b'x'; length]);
            pack.number(length as u64);
            expected.extend([Bytes::from(vec![b'x'; length]), length.to_string().into()]);
        }
        assert_eq!(listpack(&mut Source::new(pack.finish_after(&[]).into())), Some(expected));
    }

    #[test]
    fn a_ziplist_and_an_intset_are_read() {
        let ziplist_bytes = b"\x11\0\0\0\x0d\0\0\0\x03\0\x00\x01a\x03\xf2\x02\xfe\xfb\xff";
        let texts =
            |all: &[&str]| Some(all.iter().map(|one| Bytes::from(one.to_string())).collect());
        assert_eq!(ziplist(&mut Source::new(ziplist_bytes[..].into())), texts(&["a", "1", "-5"]));
        let integers = b"\x02\0\0\0\x02\0\0\0\xff\xff\x07\0";
        assert_eq!(intset(&mut Source::new(integers[..].into())), texts(&["-1", "7"]));
        let map = b"\x01\x01f\x01\x01v?\xff";
        assert_eq!(zipmap(&mut Source::new(map[..].into())), texts(&["f", "v"]));
    }
}
