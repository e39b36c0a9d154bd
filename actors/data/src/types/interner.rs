//! Interning: numbers the distinct byte strings of an outbox, so that each is stored once.
//!
//! Different messages of one type end with the same schema, so a new string also omits the suffix
//! that it shares with the previous one.

use crate::value::packed::{Packer, Unpacker};
use bytes::Bytes;
use std::collections::BTreeMap;

/// These bound the memory that a crafted entity can expand to.
const SUFFIX_BYTES_MAX: usize = 1_024;
pub(super) const STRINGS_MAX: usize = 32 * 1024;
/// Up to this many strings, a search is faster than building the indexes.
const UNINDEXED_MAX: usize = 8;

#[derive(Debug, Default)]
pub struct Interner {
    strings: Vec<Bytes>,
    by_content: BTreeMap<Bytes, usize>,
    /// The address and length of each of `strings`. A clone is thus found without a comparison.
    by_address: BTreeMap<(usize, usize), usize>,
}

impl Interner {
    /// Returns the number of an equal earlier string. If there is none, adds this one.
    fn find_or_add(&mut self, string: &Bytes) -> Option<usize> {
        let address = |it: &Bytes| (it.as_ptr().addr(), it.len());
        let found = if self.strings.len() <= UNINDEXED_MAX {
            self.strings.iter().position(|it| address(it) == address(string) || it == string)
        } else {
            for (at, it) in self.strings.iter().enumerate().skip(self.by_content.len()) {
                self.by_address.insert(address(it), at);
                self.by_content.insert(it.clone(), at);
            }
            self.by_address.get(&address(string)).or_else(|| self.by_content.get(string)).copied()
        };
        if found.is_none() {
            self.strings.push(string.clone());
        }
        found
    }

    /// Returns a string that shares its memory with all equal ones.
    pub fn share(&mut self, string: Bytes) -> Bytes {
        self.find_or_add(&string).and_then(|at| self.strings.get(at).cloned()).unwrap_or(string)
    }

    /// The length of the suffix that the last two strings share.
    fn shared_suffix(&self) -> usize {
        let [.., previous, last] = &self.strings[..] else { return 0 };
        let pairs = previous.iter().rev().zip(last.iter().rev());
        pairs.take(SUFFIX_BYTES_MAX).take_while(|(one, other)| one == other).count()
    }

    /// Writes twice the number of an earlier string plus 1, or twice the length of a new string's
    /// shared suffix and then its other bytes.
    pub(super) fn write(&mut self, to: &mut Packer, string: &Bytes) {
        if let Some(at) = self.find_or_add(string) {
            return to.number(2 * at as u64 + 1);
        }
        let suffix = self.shared_suffix();
        to.number(2 * suffix as u64);
        to.bytes(string.split_at(string.len() - suffix).0);
    }

    pub(super) fn read(&mut self, from: &mut Unpacker) -> Option<Bytes> {
        let number = usize::try_from(from.number()?).ok()?;
        if number % 2 == 1 {
            return self.strings.get(number / 2).cloned();
        }
        let previous = self.strings.last().map_or(&[][..], |it| it);
        let suffix = previous.get(previous.len().checked_sub(number / 2)?..)?;
        let prefix = from.bytes()?;
        let string = if suffix.is_empty() { prefix } else { [&prefix, suffix].concat().into() };
        let is_canonical =
            self.find_or_add(&string).is_none() && self.shared_suffix() == number / 2;
        (is_canonical && self.strings.len() <= STRINGS_MAX).then_some(string)
    }
}
