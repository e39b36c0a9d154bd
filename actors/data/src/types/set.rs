//! The Redis set type. A small set keeps its members in insertion order.

use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use indexmap::IndexSet;

/// The size up to which a removal preserves the order of the other elements.
pub(super) const ORDERED_MAX: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set(IndexSet<Bytes>);

impl Set {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Set> {
        let (count, capacity) = from.count()?;
        let mut members = IndexSet::with_capacity(capacity);
        for _ in 0..count {
            if !members.insert(from.bytes()?) {
                return None;
            }
        }
        from.end(Set(members))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        to.number(self.0.len() as u64);
        for member in &self.0 {
            to.bytes(member);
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
    pub fn contains(&self, member: &[u8]) -> bool {
        self.0.contains(member)
    }

    #[must_use]
    pub fn get(&self, at: usize) -> Option<&Bytes> {
        self.0.get_index(at)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.0.iter()
    }

    /// Returns whether the member is new.
    pub fn insert(&mut self, member: Bytes) -> bool {
        self.0.insert(member)
    }

    /// Returns whether the member existed.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        if self.0.len() > ORDERED_MAX {
            self.0.swap_remove(member)
        } else {
            self.0.shift_remove(member)
        }
    }

    /// Removes the member at an index and moves the last member there.
    pub fn take(&mut self, at: usize) -> Option<Bytes> {
        self.0.swap_remove_index(at)
    }

    pub fn retain(&mut self, stay: impl FnMut(&Bytes) -> bool) {
        self.0.retain(stay);
    }
}

impl FromIterator<Bytes> for Set {
    fn from_iter<I: IntoIterator<Item = Bytes>>(members: I) -> Set {
        Set(members.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_encoding_is_stable() {
        let set: Set = ["b", "a", "b"].into_iter().map(Bytes::from).collect();
        let mut to = Packer::default();
        set.write_to(&mut to);
        let value = to.into_value();
        assert_eq!(&*value, b"\x02\x01b\x01a");
        assert_eq!(Set::read_from(Unpacker::new(&value)), Some(set));
        let twice = b"\x02\x01a\x01a";
        assert_eq!(Set::read_from(Unpacker::new(&twice[..].into())), None, "duplicate member");
    }
}
