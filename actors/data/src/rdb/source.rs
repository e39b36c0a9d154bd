//! An RDB input cursor with a memory budget.
//!
//! Compression and shared field names let a short payload expand to a huge value. The budget stops
//! decoding before that memory is allocated.

use super::encodings;
use bytes::Bytes;

/// The memory budget charged for one decoded collection element. A decompressed byte costs 1.
const ELEMENT_COST: usize = 16;
/// The decoding budget granted per byte of the value size limit. It covers the worst case, a stream
/// of empty fields, in which five stored bytes decode to seven elements and their text.
pub(crate) const BUDGET_PER_BYTE: usize = 32;
/// The fixed part of the budget, which covers a value's headers.
const BUDGET_BASE: usize = 64 * 1024;

/// The unread input. Each method returns `None` if the input is truncated.
#[derive(Clone, Debug)]
pub(super) struct Source {
    bytes: Bytes,
    /// `None` once the budget is exceeded.
    budget: Option<usize>,
}

/// A length, or the encoding of a string.
enum Length {
    Plain(u64),
    Encoded(u8),
}

impl Source {
    /// Creates a cursor with an unlimited budget.
    pub(super) fn new(bytes: Bytes) -> Source {
        Source::for_value(bytes, usize::MAX)
    }

    /// Creates a cursor with enough budget for any value whose stored size is up to `value_bytes`.
    pub(super) fn for_value(bytes: Bytes, value_bytes: usize) -> Source {
        let budget = value_bytes.saturating_mul(BUDGET_PER_BYTE).saturating_add(BUDGET_BASE);
        Source { bytes, budget: Some(budget) }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.budget.is_none()
    }

    /// Deducts the cost of one element, plus `copied` bytes that are decompressed or duplicated.
    pub(super) fn charge(&mut self, copied: usize) -> Option<()> {
        self.budget = self.budget?.checked_sub(copied.saturating_add(ELEMENT_COST));
        self.budget.map(drop)
    }

    pub(super) fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    pub(super) fn take(&mut self, count: usize) -> Option<Bytes> {
        (count <= self.bytes.len()).then(|| self.bytes.split_to(count))
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.first_chunk().copied()
    }

    fn any_length(&mut self) -> Option<Length> {
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        Some(match first >> 6 {
            0 => Length::Plain(low),
            1 => Length::Plain(low << 8 | u64::from(self.byte()?)),
            2 if first == 0x80 => Length::Plain(u32::from_be_bytes(self.array()?).into()),
            2 if first == 0x81 => Length::Plain(u64::from_be_bytes(self.array()?)),
            2 => return None,
            _ => Length::Encoded(first & 0x3f),
        })
    }

    /// Reads a length or a number.
    pub(super) fn length(&mut self) -> Option<u64> {
        match self.any_length()? {
            Length::Plain(length) => Some(length),
            Length::Encoded(_) => None,
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads a string, which may be compressed or encoded as an integer.
    pub(super) fn text(&mut self) -> Option<Bytes> {
        let number = |number: i64| Some(Bytes::from(number.to_string()));
        match self.any_length()? {
            Length::Plain(length) => self.take(usize::try_from(length).ok()?),
            Length::Encoded(0) => number(i8::from_le_bytes(self.array()?).into()),
            Length::Encoded(1) => number(i16::from_le_bytes(self.array()?).into()),
            Length::Encoded(2) => number(i32::from_le_bytes(self.array()?).into()),
            Length::Encoded(3) => {
                let (packed, expanded_bytes) =
                    (self.length()?, usize::try_from(self.length()?).ok()?);
                let packed = self.take(usize::try_from(packed).ok()?)?;
                self.charge(expanded_bytes)?;
                encodings::unpack_lzf(&packed, expanded_bytes)
            }
            Length::Encoded(_) => None,
        }
    }

    /// Reads a string, and deducts the cost of one collection element.
    pub(super) fn element(&mut self) -> Option<Bytes> {
        self.charge(0)?;
        self.text()
    }

    pub(super) fn texts(&mut self, count: u64) -> Option<Vec<Bytes>> {
        (0..count).map(|_| self.element()).collect()
    }

    /// Reads a Unix time in milliseconds.
    pub(super) fn millis(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a string and decodes its contents with `read`, which shares this cursor's budget.
    pub(super) fn unpack(
        &mut self,
        read: fn(&mut Source) -> Option<Vec<Bytes>>,
    ) -> Option<Vec<Bytes>> {
        let mut inner = Source { bytes: self.text()?, budget: self.budget };
        let elements = read(&mut inner);
        self.budget = inner.budget;
        elements.filter(|_| inner.is_empty())
    }
}
