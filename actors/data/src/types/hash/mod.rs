//! The Redis hash type. A small hash keeps its fields in insertion order.
//!
//! A paged hash has a [`NameTree`] of its *persistent* fields, those without an expiry. Its values
//! start with the varint 0. With its first field expiry, a hash becomes paged and gains the two
//! trees of [`ExpiringFields`] and a [header](FieldExpiries). It keeps them until it is empty.
//!
//! No method reads a clock: a field is live until [`Hash::expire`] marks it as expired.

mod expiring;

use super::{
    Form, Pageable,
    name_tree::NameTree,
    packed::{Packer, Unpacker},
    scan::{ScanStep, scan_hash},
    set::ORDERED_MAX,
    tree::{Pager, Paging, Tree, TreeError, TreeResult},
};
use crate::value::{WallMillis, field_expiry::FieldExpiries};
use bytes::Bytes;
use expiring::ExpiringFields;
use indexmap::IndexMap;
use std::rc::Rc;

const NO_EXPIRY: u8 = 0;

/// A field's name, value and expiry.
type FieldWithExpiry = (Bytes, Bytes, Option<WallMillis>);

#[derive(Clone, Debug, Default)]
pub struct Hash {
    persistent: Form<IndexMap<Bytes, Bytes>, NameTree>,
    /// Only a paged hash has these. No field is in both parts.
    expiring: Option<ExpiringFields>,
}

fn encode_value(value: &[u8]) -> Bytes {
    [&[NO_EXPIRY], value].concat().into()
}

fn decode_value(stored: &Bytes) -> TreeResult<Bytes> {
    if stored.first() == Some(&NO_EXPIRY) { Ok(stored.slice(1..)) } else { Err(TreeError::Corrupt) }
}

impl Pageable for Hash {
    fn open(header: Unpacker, trees: Vec<Tree>) -> Option<Hash> {
        let (header, mut trees) = (header.rest(), trees.into_iter());
        let persistent = Form::Paged(NameTree::open(trees.next()?));
        let expiring = match FieldExpiries::decode(&header) {
            Some(summary) => Some(ExpiringFields::open(summary, trees.next()?, trees.next()?)?),
            None if header.is_empty() => None,
            None => return None,
        };
        trees.next().is_none().then_some(Hash { persistent, expiring })
    }

    fn trees(&self) -> Vec<&Tree> {
        let expiring = self.expiring.iter().flat_map(ExpiringFields::trees);
        self.persistent.paged().map(NameTree::tree).into_iter().chain(expiring).collect()
    }

    fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<Hash> {
        let Form::Packed(fields) = &self.persistent else { return Ok(self.clone()) };
        let fields =
            fields.iter().map(|(field, value)| NameTree::element(field, encode_value(value)));
        let persistent = Form::Paged(NameTree::load(fields.collect(), pager)?);
        Ok(Hash { persistent, expiring: None })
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
        from.end(Hash { persistent: Form::Packed(fields), expiring: None })
    }

    /// Builds a hash, which is paged if a field has an expiry. A repeated field gets its last value.
    pub fn with_expiries(fields: Vec<FieldWithExpiry>) -> TreeResult<Hash> {
        let distinct: IndexMap<_, _> =
            fields.into_iter().map(|(field, value, at)| (field, (value, at))).collect();
        let (mut persistent, mut expiring) = (Vec::new(), Vec::new());
        for (field, (value, at)) in distinct {
            match at {
                None => persistent.push((field, value)),
                Some(at) => expiring.push((field, value, at)),
            }
        }
        let hash = Hash::from_iter(persistent);
        if expiring.is_empty() {
            return Ok(hash);
        }
        let pager = Pager::detached(Paging::DEFAULT);
        let expiring = Some(ExpiringFields::load(&expiring, &pager)?);
        Ok(Hash { expiring, ..hash.to_paged(&pager)? })
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        if let Some(expiring) = &self.expiring {
            let has_persistent = self.persistent_len() > 0;
            FieldExpiries { has_persistent, ..expiring.summary() }.write_to(to);
        }
        let Form::Packed(fields) = &self.persistent else { return };
        to.number(fields.len() as u64);
        for (field, value) in fields {
            to.bytes(field);
            to.bytes(value);
        }
    }

    fn persistent_len(&self) -> usize {
        match &self.persistent {
            Form::Packed(fields) => fields.len(),
            Form::Paged(fields) => fields.len(),
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.persistent_len() + self.expiring.as_ref().map_or(0, ExpiringFields::len)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether a live field has an expiry.
    #[must_use]
    pub fn has_expiries(&self) -> bool {
        self.len() > self.persistent_len()
    }

    pub fn get(&self, field: &[u8]) -> TreeResult<Option<Bytes>> {
        Ok(self.get_with_expiry(field)?.map(|(value, _)| value))
    }

    pub fn get_with_expiry(&self, field: &[u8]) -> TreeResult<Option<(Bytes, Option<WallMillis>)>> {
        let persistent = match &self.persistent {
            Form::Packed(fields) => fields.get(field).cloned(),
            Form::Paged(fields) => fields.get(field)?.as_ref().map(decode_value).transpose()?,
        };
        Ok(match (persistent, &self.expiring) {
            (None, Some(expiring)) => expiring.get(field)?.map(|(value, at)| (value, Some(at))),
            (value, _) => value.map(|value| (value, None)),
        })
    }

    /// The field and the value at an index below the length. Each field has one index.
    pub fn at(&self, at: usize) -> TreeResult<Option<(Bytes, Bytes)>> {
        if let Some((expiring, at)) =
            self.expiring.as_ref().zip(at.checked_sub(self.persistent_len()))
        {
            return Ok(expiring.at(at)?.map(|(field, value, _)| (field, value)));
        }
        match &self.persistent {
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
        self.map_with_expiries(|field, value, _| map(field, value))
    }

    pub fn all_with_expiries(&self) -> TreeResult<Vec<FieldWithExpiry>> {
        self.map_with_expiries(|field, value, at| (field.clone(), value.clone(), at))
    }

    fn map_with_expiries<T>(
        &self,
        mut map: impl FnMut(&Bytes, &Bytes, Option<WallMillis>) -> T,
    ) -> TreeResult<Vec<T>> {
        let mut all = match &self.persistent {
            Form::Packed(fields) => {
                fields.iter().map(|(field, value)| map(field, value, None)).collect()
            }
            Form::Paged(fields) => fields.map_range(0..fields.len(), |field, value| {
                Ok(map(field, &decode_value(value)?, None))
            })?,
        };
        if let Some(expiring) = &self.expiring {
            all.extend(
                expiring.all()?.iter().map(|(field, value, at)| map(field, value, Some(*at))),
            );
        }
        Ok(all)
    }

    /// Visits the fields and values of one step of a scan. Returns the next cursor.
    pub fn scan(&self, step: ScanStep, mut visitor: impl FnMut(&Bytes, &Bytes)) -> TreeResult<u64> {
        if step.takes_all(self.len()) {
            return self.map_all(visitor).map(|_| 0);
        }
        let Some(expiring) = &self.expiring else { return self.scan_persistent(step, visitor) };
        let mut found = Vec::new();
        let mut collect = |field: &Bytes, value: &Bytes| found.push((field.clone(), value.clone()));
        let cursors = [self.scan_persistent(step, &mut collect)?, expiring.scan(step, collect)?];
        // The step ends where the first of the two trees has stopped.
        let next = cursors.into_iter().filter(|cursor| *cursor != 0).min();
        found.retain(|(field, _)| next.is_none_or(|next| scan_hash(field) < next));
        found.iter().for_each(|(field, value)| visitor(field, value));
        Ok(next.unwrap_or(0))
    }

    fn scan_persistent(
        &self,
        step: ScanStep,
        mut visitor: impl FnMut(&Bytes, &Bytes),
    ) -> TreeResult<u64> {
        match &self.persistent {
            Form::Packed(fields) => {
                Ok(step.select(fields.iter(), |(field, _)| field, |(f, value)| visitor(f, value)))
            }
            Form::Paged(fields) => fields
                .scan(step, |field, value| decode_value(value).map(|value| visitor(field, &value))),
        }
    }

    /// Sets a field without an expiry. Returns whether the field is new.
    pub fn insert(&mut self, field: &Bytes, value: &Bytes) -> TreeResult<bool> {
        let had_expiry = self.remove_expiring(field)?;
        let old = match &mut self.persistent {
            Form::Packed(fields) => fields.insert(field.clone(), value.clone()),
            Form::Paged(fields) => fields.insert(field, encode_value(value))?,
        };
        Ok(old.is_none() && !had_expiry)
    }

    /// Sets a field and keeps its expiry.
    pub fn update(&mut self, field: &Bytes, value: &Bytes) -> TreeResult<()> {
        if let Some(expiring) = &mut self.expiring
            && let Some((_, at)) = expiring.get(field)?
        {
            return expiring.insert(field, value, at).map(drop);
        }
        self.insert(field, value).map(drop)
    }

    /// Sets a field with an expiry, which must be after the hash's [time](Hash::time). A packed
    /// hash is converted with `paging`.
    pub fn insert_expiring(
        &mut self,
        field: &Bytes,
        value: &Bytes,
        at: WallMillis,
        paging: &Paging,
    ) -> TreeResult<()> {
        self.remove_persistent(field)?;
        let Form::Paged(persistent) = &self.persistent else {
            *self = self.to_paged(&Pager::detached(*paging))?;
            return self.insert_expiring(field, value, at, paging);
        };
        let expiring = match &mut self.expiring {
            Some(expiring) => expiring,
            none => none.insert(ExpiringFields::load(&[], persistent.tree().pager())?),
        };
        expiring.insert(field, value, at).map(drop)
    }

    /// Returns whether the field existed.
    pub fn remove(&mut self, field: &[u8]) -> TreeResult<bool> {
        Ok(self.remove_persistent(field)? || self.remove_expiring(field)?)
    }

    fn remove_persistent(&mut self, field: &[u8]) -> TreeResult<bool> {
        let removed = match &mut self.persistent {
            Form::Packed(fields) if fields.len() > ORDERED_MAX => fields.swap_remove(field),
            Form::Packed(fields) => fields.shift_remove(field),
            Form::Paged(fields) => fields.remove(field)?,
        };
        Ok(removed.is_some())
    }

    fn remove_expiring(&mut self, field: &[u8]) -> TreeResult<bool> {
        self.expiring.as_mut().map_or(Ok(false), |expiring| expiring.remove(field))
    }

    /// The current time for this hash: `wall`, unless a faster clock has hidden later expiries.
    #[must_use]
    pub fn time(&self, wall: WallMillis) -> WallMillis {
        wall.max(self.expiring.as_ref().map_or(0, ExpiringFields::hidden_until))
    }

    /// Whether a live field has expired at `wall`.
    #[must_use]
    pub fn has_due_fields(&self, wall: WallMillis) -> bool {
        self.expiring.as_ref().is_some_and(|expiring| expiring.summary().earliest <= wall)
    }

    /// Hides all fields that have expired at `wall`, and removes up to `purge_max` hidden fields.
    pub fn expire(&mut self, wall: WallMillis, purge_max: usize) -> TreeResult<()> {
        let Some(expiring) = &mut self.expiring else { return Ok(()) };
        expiring.expire(wall)?;
        expiring.purge(purge_max)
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
        Hash { persistent: Form::Packed(distinct), expiring: None }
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
    fn a_persistent_field_with_an_expiry_is_corrupt() {
        assert_eq!(decode_value(&encode_value(b"v")), Ok("v".into()));
        assert_eq!(decode_value(&"\x07v".into()), Err(TreeError::Corrupt));
    }
}
