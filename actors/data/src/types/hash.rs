//! The Redis hash type. A small hash keeps its fields in insertion order.

use super::{
    packed::{Packer, Unpacker},
    set::ORDERED_MAX,
};
use bytes::Bytes;
use indexmap::IndexMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hash(IndexMap<Bytes, Bytes>);

impl Hash {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Hash> {
        let (count, capacity) = from.count()?;
        let mut fields = IndexMap::with_capacity(capacity);
        for _ in 0..count {
            if fields.insert(from.bytes()?, from.bytes()?).is_some() {
                return None;
            }
        }
        from.end(Hash(fields))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        to.number(self.0.len() as u64);
        for (field, value) in &self.0 {
            to.bytes(field);
            to.bytes(value);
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
    pub fn get(&self, field: &[u8]) -> Option<&Bytes> {
        self.0.get(field)
    }

    #[must_use]
    pub fn at(&self, at: usize) -> Option<(&Bytes, &Bytes)> {
        self.0.get_index(at)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Bytes)> {
        self.0.iter()
    }

    /// Returns the old value.
    pub fn insert(&mut self, field: Bytes, value: Bytes) -> Option<Bytes> {
        self.0.insert(field, value)
    }

    /// Returns whether the field existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        if self.0.len() > ORDERED_MAX {
            self.0.swap_remove(field).is_some()
        } else {
            self.0.shift_remove(field).is_some()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_encoding_is_stable() {
        let mut hash = Hash::default();
        hash.insert("name".into(), "Ada".into());
        hash.insert("age".into(), "36".into());
        let mut to = Packer::default();
        hash.write_to(&mut to);
        let value = to.into_value();
        assert_eq!(&*value, b"\x02\x04name\x03Ada\x03age\x0236");
        assert_eq!(Hash::read_from(Unpacker::new(&value)), Some(hash));
    }
}
