//! The Redis list type.

use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use std::{collections::VecDeque, ops::Range};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List(VecDeque<Bytes>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListEnd {
    Left,
    Right,
}

impl List {
    pub(super) fn read_from(mut from: Unpacker) -> Option<List> {
        let (count, capacity) = from.count()?;
        let mut elements = VecDeque::with_capacity(capacity);
        for _ in 0..count {
            elements.push_back(from.bytes()?);
        }
        from.end(List(elements))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        to.number(self.0.len() as u64);
        for element in &self.0 {
            to.bytes(element);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn get(&self, at: usize) -> Option<&Bytes> {
        self.0.get(at)
    }

    pub fn get_mut(&mut self, at: usize) -> Option<&mut Bytes> {
        self.0.get_mut(at)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Bytes> + ExactSizeIterator {
        self.0.iter()
    }

    pub fn range(&self, indexes: Range<usize>) -> impl Iterator<Item = &Bytes> {
        self.0.iter().skip(indexes.start).take(indexes.len())
    }

    pub fn push(&mut self, end: ListEnd, element: Bytes) {
        match end {
            ListEnd::Left => self.0.push_front(element),
            ListEnd::Right => self.0.push_back(element),
        }
    }

    pub fn pop(&mut self, end: ListEnd) -> Option<Bytes> {
        match end {
            ListEnd::Left => self.0.pop_front(),
            ListEnd::Right => self.0.pop_back(),
        }
    }

    /// Inserts at index `at`, or at the end if the index is larger.
    pub fn insert(&mut self, at: usize, element: Bytes) {
        self.0.insert(at.min(self.0.len()), element);
    }

    /// Removes all elements outside the range.
    pub fn keep(&mut self, indexes: &Range<usize>) {
        self.0.truncate(indexes.end);
        self.0.drain(..indexes.start.min(self.0.len()));
    }

    /// Removes up to `max` occurrences of `element`, starting at `end`. Returns their number.
    pub fn remove(&mut self, end: ListEnd, max: usize, element: &[u8]) -> usize {
        let mut removed = 0;
        let mut stays = |other: &Bytes| {
            let is_removed = removed < max && *other == *element;
            removed += usize::from(is_removed);
            !is_removed
        };
        match end {
            ListEnd::Left => self.0.retain(&mut stays),
            ListEnd::Right => {
                let mut kept: VecDeque<_> = VecDeque::with_capacity(self.0.len());
                while let Some(other) = self.0.pop_back() {
                    if stays(&other) {
                        kept.push_front(other);
                    }
                }
                self.0 = kept;
            }
        }
        removed
    }
}

impl FromIterator<Bytes> for List {
    fn from_iter<I: IntoIterator<Item = Bytes>>(elements: I) -> List {
        List(elements.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &'static str) -> List {
        text.split(' ').map(Bytes::from).collect()
    }

    #[test]
    fn list_encoding_is_stable() {
        let mut to = Packer::default();
        list("a bc").write_to(&mut to);
        assert_eq!(&*to.into_value(), b"\x02\x01a\x02bc");
    }

    #[test]
    fn remove_starts_at_the_given_end() {
        for (end, max, left, count) in [
            (ListEnd::Left, 1, "b a a", 1),
            (ListEnd::Right, 1, "a b a", 1),
            (ListEnd::Right, 2, "a b", 2),
            (ListEnd::Left, usize::MAX, "b", 3),
        ] {
            let mut some = list("a b a a");
            assert_eq!(some.remove(end, max, b"a"), count);
            assert_eq!(some, list(left), "{end:?} {max}");
        }
    }

    #[test]
    fn keep_removes_elements_outside_the_range() {
        for (indexes, left) in [(0..2, "a b"), (1..4, "b c d"), (3..9, "d")] {
            let mut some = list("a b c d");
            some.keep(&indexes);
            assert_eq!(some, list(left));
        }
    }
}
