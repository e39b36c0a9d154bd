//! A paged map from names to values, in [scan order](super::scan): the tree of a hash or a set, and
//! the member index of a sorted set.
//!
//! A key is the name's hash as 8 big-endian bytes, followed by the name.

use super::{
    scan::{ScanStep, scan_hash},
    tree::{Element, Pager, Tree, TreeError, TreeResult},
};
use bytes::Bytes;
use std::{ops::Range, rc::Rc};

const HASH_BYTES: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct NameTree(Tree);

fn key(name: &[u8]) -> Vec<u8> {
    [&scan_hash(name).to_be_bytes(), name].concat()
}

/// Splits an element's key into the hash and the name.
fn split_key(element: &Element) -> TreeResult<(u64, Bytes)> {
    let hash = element.key.first_chunk().ok_or(TreeError::Corrupt)?;
    Ok((u64::from_be_bytes(*hash), element.key.slice(HASH_BYTES..)))
}

impl NameTree {
    pub(super) fn open(tree: Tree) -> NameTree {
        NameTree(tree.with_short_separators(HASH_BYTES))
    }

    pub(super) fn element(name: &[u8], value: Bytes) -> Element {
        Element { key: key(name).into(), value }
    }

    /// Builds a tree from [elements](NameTree::element) in any order. `Corrupt` if a name is
    /// repeated.
    pub(super) fn load(mut elements: Vec<Element>, pager: &Rc<Pager>) -> TreeResult<NameTree> {
        elements.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        if !elements.is_sorted_by(|left, right| left.key < right.key) {
            return Err(TreeError::Corrupt);
        }
        let mut names = NameTree::open(Tree::empty(pager));
        names.0.splice(0..0, elements)?;
        Ok(names)
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.0
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, name: &[u8]) -> TreeResult<Option<Bytes>> {
        self.0.get(&key(name))
    }

    /// Returns the old value.
    pub(super) fn insert(&mut self, name: &[u8], value: Bytes) -> TreeResult<Option<Bytes>> {
        self.0.insert(key(name).into(), value)
    }

    /// Returns the removed value.
    pub(super) fn remove(&mut self, name: &[u8]) -> TreeResult<Option<Bytes>> {
        self.0.remove(&key(name))
    }

    pub(super) fn remove_range(&mut self, ranks: Range<usize>) -> TreeResult<()> {
        self.0.remove_range(ranks)
    }

    /// The name and the value at a rank.
    pub(super) fn at(&self, rank: usize) -> TreeResult<Option<(Bytes, Bytes)>> {
        self.0.at(rank)?.map(|element| Ok((split_key(&element)?.1, element.value))).transpose()
    }

    /// Maps the names and values at `ranks`.
    pub(super) fn map_range<T>(
        &self,
        ranks: Range<usize>,
        mut map: impl FnMut(&Bytes, &Bytes) -> TreeResult<T>,
    ) -> TreeResult<Vec<T>> {
        self.0.map_range(ranks, |element| map(&split_key(element)?.1, &element.value))
    }

    /// Visits the names and values of one step of a scan. Returns the next cursor, or 0 at the end.
    pub(super) fn scan(
        &self,
        step: ScanStep,
        visitor: impl FnMut(&Bytes, &Bytes) -> TreeResult<()>,
    ) -> TreeResult<u64> {
        let rank = |hash: u64| self.0.rank(&hash.to_be_bytes());
        let hash_at = |rank| self.0.at(rank)?.map(|element| Ok(split_key(&element)?.0)).transpose();
        let start = rank(step.cursor)?;
        let end = match hash_at(start.saturating_add(step.count - 1))? {
            Some(last) => rank(last.saturating_add(1))?,
            None => self.len(),
        };
        self.map_range(start..end, visitor)?;
        Ok(hash_at(end)?.unwrap_or(0))
    }
}
