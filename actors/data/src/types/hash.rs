//! The Redis hash type. A small hash keeps its fields in insertion order.
//!
//! A paged hash is one [`NameTree`]. Its values start with a varint that is reserved for the
//! field's expiry. This version writes 0, "no expiry", and refuses any other number.

use super::{
    Form, Pageable,
    name_tree::NameTree,
    packed::{Packer, Unpacker},
    scan::ScanStep,
    set::ORDERED_MAX,
    tree::{Pager, Tree, TreeError, TreeResult},
};
use bytes::Bytes;
use indexmap::IndexMap;
use std::rc::Rc;

const NO_EXPIRY: u8 = 0;

#[derive(Clone, Debug, Default)]
pub struct Hash(Form<IndexMap<Bytes, Bytes>, NameTree>);

fn encode_value(value: &[u8]) -> Bytes {
    [&[NO_EXPIRY], value].concat().into()
}

fn decode_value(stored: &Bytes) -> TreeResult<Bytes> {
    if stored.first() == Some(&NO_EXPIRY) { Ok(stored.slice(1..)) } else { Err(TreeError::Corrupt) }
}

impl Pageable for Hash {
    fn open(header: Unpacker, trees: Vec<Tree>) -> Option<Hash> {
        let [tree] = trees.try_into().ok()?;
        header.end(Hash(Form::Paged(NameTree::open(tree))))
    }

    fn trees(&self) -> Vec<&Tree> {
        self.0.paged().map(NameTree::tree).into_iter().collect()
    }

    fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<Hash> {
        let fields = self.map_all(|field, value| NameTree::element(field, encode_value(value)))?;
        Ok(Hash(Form::Paged(NameTree::load(fields, pager)?)))
    }
}

impl Hash {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Hash> {
        let (count, capacity) = from.count()?;
        let mut fields = IndexMap::with_capacity(capacity);
        for _ in 0..count {
            if fields.insert(from.bytes()?, from.bytes()?).is_some() {
                return None;
            }
        }
        from.end(Hash(Form::Packed(fields)))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        let Form::Packed(fields) = &self.0 else { return };
        to.number(fields.len() as u64);
        for (field, value) in fields {
            to.bytes(field);
            to.bytes(value);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(fields) => fields.len(),
            Form::Paged(fields) => fields.len(),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, field: &[u8]) -> TreeResult<Option<Bytes>> {
        match &self.0 {
            Form::Packed(fields) => Ok(fields.get(field).cloned()),
            Form::Paged(fields) => fields.get(field)?.as_ref().map(decode_value).transpose(),
        }
    }

    /// The field and the value at an index of the hash's own order.
    pub fn at(&self, at: usize) -> TreeResult<Option<(Bytes, Bytes)>> {
        match &self.0 {
            Form::Packed(fields) => {
                Ok(fields.get_index(at).map(|(field, value)| (field.clone(), value.clone())))
            }
            Form::Paged(fields) => {
                fields.at(at)?.map(|(field, value)| Ok((field, decode_value(&value)?))).transpose()
            }
        }
    }

    /// Maps all fields and their values.
    pub fn map_all<T>(&self, mut map: impl FnMut(&Bytes, &Bytes) -> T) -> TreeResult<Vec<T>> {
        match &self.0 {
            Form::Packed(fields) => {
                Ok(fields.iter().map(|(field, value)| map(field, value)).collect())
            }
            Form::Paged(fields) => fields
                .map_range(0..fields.len(), |field, value| Ok(map(field, &decode_value(value)?))),
        }
    }

    /// Visits the fields and values of one step of a scan. Returns the next cursor.
    pub fn scan(&self, step: ScanStep, mut visitor: impl FnMut(&Bytes, &Bytes)) -> TreeResult<u64> {
        match &self.0 {
            _ if step.takes_all(self.len()) => self.map_all(visitor).map(|_| 0),
            Form::Packed(fields) => {
                Ok(step.select(fields.iter(), |(field, _)| field, |(f, value)| visitor(f, value)))
            }
            Form::Paged(fields) => fields
                .scan(step, |field, value| decode_value(value).map(|value| visitor(field, &value))),
        }
    }

    /// Returns whether the field is new.
    pub fn insert(&mut self, field: &Bytes, value: &Bytes) -> TreeResult<bool> {
        match &mut self.0 {
            Form::Packed(fields) => Ok(fields.insert(field.clone(), value.clone()).is_none()),
            Form::Paged(fields) => Ok(fields.insert(field, encode_value(value))?.is_none()),
        }
    }

    /// Returns whether the field existed.
    pub fn remove(&mut self, field: &[u8]) -> TreeResult<bool> {
        let removed = match &mut self.0 {
            Form::Packed(fields) if fields.len() > ORDERED_MAX => fields.swap_remove(field),
            Form::Packed(fields) => fields.shift_remove(field),
            Form::Paged(fields) => fields.remove(field)?,
        };
        Ok(removed.is_some())
    }
}

/// A repeated field gets its last value.
impl FromIterator<(Bytes, Bytes)> for Hash {
    fn from_iter<I: IntoIterator<Item = (Bytes, Bytes)>>(fields: I) -> Hash {
        // `collect` would reserve room for repeated fields, too.
        let mut distinct = IndexMap::default();
        for (field, value) in fields {
            distinct.insert(field, value);
        }
        Hash(Form::Packed(distinct))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_encoding_is_stable() {
        let fields = [("name".into(), "Ada".into()), ("age".into(), "36".into())];
        let mut to = Packer::default();
        Hash::from_iter(fields.clone()).write_to(&mut to);
        let value = to.into_value();
        assert_eq!(&*value, b"\x02\x04name\x03Ada\x03age\x0236");
        let read = Hash::read_from(Unpacker::new(&value)).unwrap();
        assert_eq!(read.map_all(|field, value| (field.clone(), value.clone())).unwrap(), fields);
    }

    #[test]
    fn a_field_with_an_expiry_is_refused() {
        assert_eq!(decode_value(&encode_value(b"v")), Ok("v".into()));
        assert_eq!(decode_value(&"\x07v".into()), Err(TreeError::Corrupt));
    }
}
