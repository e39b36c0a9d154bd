//! The Redis set type. A small set keeps its members in insertion order. A paged set is one
//! [`NameTree`] with empty values.

use super::{
    Form, Pageable,
    name_tree::NameTree,
    packed::{Packer, Unpacker},
    scan::ScanStep,
    tree::{Pager, Tree, TreeResult},
};
use bytes::Bytes;
use indexmap::IndexSet;
use std::rc::Rc;

/// The size up to which a removal preserves the order of the other elements.
pub(super) const ORDERED_MAX: usize = 512;

#[derive(Clone, Debug, Default)]
pub struct Set(Form<IndexSet<Bytes>, NameTree>);

impl Pageable for Set {
    fn open(header: Unpacker, trees: Vec<Tree>) -> Option<Set> {
        let [tree] = trees.try_into().ok()?;
        header.end(Set(Form::Paged(NameTree::open(tree))))
    }

    fn trees(&self) -> Vec<&Tree> {
        self.0.paged().map(NameTree::tree).into_iter().collect()
    }

    fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<Set> {
        let members = self.map_all(|member| NameTree::element(member, Bytes::new()))?;
        Ok(Set(Form::Paged(NameTree::load(members, pager)?)))
    }
}

impl Set {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Set> {
        let (count, capacity) = from.count()?;
        let mut members = IndexSet::with_capacity(capacity);
        for _ in 0..count {
            if !members.insert(from.bytes()?) {
                return None;
            }
        }
        from.end(Set(Form::Packed(members)))
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        let Form::Packed(members) = &self.0 else { return };
        to.number(members.len() as u64);
        for member in members {
            to.bytes(member);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        match &self.0 {
            Form::Packed(members) => members.len(),
            Form::Paged(members) => members.len(),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the set is paged. The order of a paged set has no meaning.
    #[must_use]
    pub fn is_paged(&self) -> bool {
        self.0.paged().is_some()
    }

    pub fn contains(&self, member: &[u8]) -> TreeResult<bool> {
        match &self.0 {
            Form::Packed(members) => Ok(members.contains(member)),
            Form::Paged(members) => Ok(members.get(member)?.is_some()),
        }
    }

    /// The member at an index of the set's own order.
    pub fn at(&self, at: usize) -> TreeResult<Option<Bytes>> {
        match &self.0 {
            Form::Packed(members) => Ok(members.get_index(at).cloned()),
            Form::Paged(members) => Ok(members.at(at)?.map(|(member, _)| member)),
        }
    }

    pub fn map_all<T>(&self, mut map: impl FnMut(&Bytes) -> T) -> TreeResult<Vec<T>> {
        match &self.0 {
            Form::Packed(members) => Ok(members.iter().map(map).collect()),
            Form::Paged(members) => members.map_range(0..members.len(), |name, _| Ok(map(name))),
        }
    }

    /// Visits the members of one step of a scan. Returns the next cursor.
    pub fn scan(&self, step: ScanStep, mut visitor: impl FnMut(&Bytes)) -> TreeResult<u64> {
        match &self.0 {
            _ if step.takes_all(self.len()) => self.map_all(visitor).map(|_| 0),
            Form::Packed(members) => Ok(step.select(members.iter(), |member| member, visitor)),
            Form::Paged(members) => members.scan(step, |member, _| {
                visitor(member);
                Ok(())
            }),
        }
    }

    /// Returns whether the member is new.
    pub fn insert(&mut self, member: &Bytes) -> TreeResult<bool> {
        match &mut self.0 {
            Form::Packed(members) => Ok(members.insert(member.clone())),
            Form::Paged(members) => Ok(members.insert(member, Bytes::new())?.is_none()),
        }
    }

    /// Returns whether the member existed.
    pub fn remove(&mut self, member: &[u8]) -> TreeResult<bool> {
        Ok(match &mut self.0 {
            Form::Packed(members) if members.len() > ORDERED_MAX => members.swap_remove(member),
            Form::Packed(members) => members.shift_remove(member),
            Form::Paged(members) => members.remove(member)?.is_some(),
        })
    }

    /// Removes the member at an index. Any other member may take its index.
    pub fn take(&mut self, at: usize) -> TreeResult<Option<Bytes>> {
        match &mut self.0 {
            Form::Packed(members) => Ok(members.swap_remove_index(at)),
            Form::Paged(members) => {
                let taken = members.at(at)?;
                members.remove_range(at..at + 1)?;
                Ok(taken.map(|(member, _)| member))
            }
        }
    }
}

impl FromIterator<Bytes> for Set {
    fn from_iter<I: IntoIterator<Item = Bytes>>(members: I) -> Set {
        Set(Form::Packed(members.into_iter().collect()))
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
        let read = Set::read_from(Unpacker::new(&value)).unwrap();
        assert_eq!(read.map_all(Bytes::clone).unwrap(), ["b", "a"]);
        let twice = b"\x02\x01a\x01a";
        assert!(Set::read_from(Unpacker::new(&twice[..].into())).is_none(), "duplicate member");
    }
}
