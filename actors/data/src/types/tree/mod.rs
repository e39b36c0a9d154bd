//! A counted copy-on-write B+tree: the structure of all large collections.
//!
//! The tree is a sequence of [`Element`]s. Each link has the number of elements below it, so an
//! element is found by its *rank*, its index in the sequence. If the keys ascend, the separators
//! of the links also find it by key. The tree knows no data types: they encode their orders in the
//! bytes of the keys.
//!
//! Nodes are immutable. A change copies the path to its elements and shares all other nodes, so a
//! clone is a snapshot. Any access may need a page that the source lacks. It then fails with
//! [`TreeError::Missing`] and leaves the tree unchanged.
//!
//! | file | contents |
//! |---|---|
//! | this one | lookups, ranges and scans |
//! | `splice.rs` | the one algorithm that changes a tree, with splits and merges |
//! | `chunks.rs`, `overflow.rs` | large strings and large elements |
//! | `pager.rs` | the page source and the errors |
//! | `value/page.rs`, `value/root.rs` | nodes, their encoding, and sealing |

mod chunks;
mod overflow;
mod pager;
mod splice;
#[cfg(test)]
pub(crate) mod tests;

pub use crate::value::page::Element;
pub use chunks::Chunks;
pub use overflow::spill;
pub use pager::{
    MemoryBudget, PageSource, Pager, Paging, TreeError, TreeResult, try_count, try_each, try_map,
};

use crate::value::page::{ChildLink, ChildNode, TreeNode};
use bytes::Bytes;
use std::{
    ops::{ControlFlow, Range},
    rc::Rc,
    sync::Arc,
};

/// The number of elements that a scan reads first, and the most that it reads at once.
const SCAN_WINDOW: (usize, usize) = (8, 1 << 10);

/// The estimated memory of an element that a command has read, beyond its bytes.
const ELEMENT_OVERHEAD: usize = 96;

#[derive(Clone, Debug)]
pub struct Tree {
    root: Arc<TreeNode>,
    pager: Rc<Pager>,
    separator_bytes: usize,
    /// A tree of chunks has no overflow links, which bounds the recursion.
    has_chunks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanOrder {
    Ascending,
    Descending,
}

impl ScanOrder {
    /// The first `count` of `ranks` in this order, or all of them if they are fewer.
    #[must_use]
    pub fn first(self, ranks: &Range<usize>, count: usize) -> Range<usize> {
        let count = count.min(ranks.len());
        match self {
            ScanOrder::Ascending => ranks.start..ranks.start + count,
            ScanOrder::Descending => ranks.end - count..ranks.end,
        }
    }

    /// The ranks that remain after the [first](ScanOrder::first) `count`.
    #[must_use]
    pub fn skip(self, ranks: &Range<usize>, count: usize) -> Range<usize> {
        let skipped = self.first(ranks, count);
        match self {
            ScanOrder::Ascending => skipped.end..ranks.end,
            ScanOrder::Descending => ranks.start..skipped.start,
        }
    }

    /// Puts items that are ascending into this order.
    #[must_use]
    pub fn arrange<T>(self, mut items: Vec<T>) -> Vec<T> {
        if self == ScanOrder::Descending {
            items.reverse();
        }
        items
    }
}

impl Tree {
    #[must_use]
    pub fn open(root: &Arc<TreeNode>, pager: &Rc<Pager>) -> Tree {
        let separator_bytes = pager.paging.separator_bytes;
        Tree { root: Arc::clone(root), pager: Rc::clone(pager), separator_bytes, has_chunks: false }
    }

    #[must_use]
    pub fn empty(pager: &Rc<Pager>) -> Tree {
        Tree::open(&Arc::default(), pager)
    }

    /// Cuts new separators at `bytes`. If keys rarely share so long a prefix, this increases the
    /// fanout at no cost.
    #[must_use]
    pub fn with_short_separators(self, bytes: usize) -> Tree {
        Tree { separator_bytes: self.separator_bytes.min(bytes), ..self }
    }

    #[must_use]
    pub fn root(&self) -> &Arc<TreeNode> {
        &self.root
    }

    #[must_use]
    pub fn pager(&self) -> &Rc<Pager> {
        &self.pager
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.root.count()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of smaller keys, and the key's value if the key exists.
    pub fn search(&self, key: &[u8]) -> TreeResult<(usize, Option<Bytes>)> {
        let (mut node, mut rank) = (Arc::clone(&self.root), 0);
        while !node.is_leaf() {
            // A binary search for the last link that does not start after the key. The first link
            // also takes the keys before it.
            let mut links = node.links();
            while let (before, rest @ [middle, ..]) = links.split_at(links.len() / 2)
                && !before.is_empty()
            {
                if self.starts_after(node.height(), middle, key)? {
                    links = before;
                } else {
                    rank += before.iter().map(|link| link.count).sum::<usize>();
                    links = rest;
                }
            }
            let link = links.first().ok_or(TreeError::Corrupt)?;
            if let Some(overflow) = link.overflow {
                let order = self.compare_overflow(link, overflow, key)?;
                self.pager.charge(if order.is_eq() { link.bytes } else { 0 })?;
                let found =
                    order.is_eq().then(|| self.read_overflow(link, overflow)).transpose()?;
                return Ok((rank + usize::from(order.is_lt()), found.map(|element| element.value)));
            }
            node = self.pager.child(node.height(), link)?;
        }
        let index = node.elements().partition_point(|element| *element.key < *key);
        let found = node.elements().get(index).filter(|element| element.key == key);
        Ok((rank + index, found.map(|element| element.value.clone())))
    }

    /// Whether the first key below a link of a node at `height` is greater than `key`.
    fn starts_after(&self, height: u8, link: &ChildLink, key: &[u8]) -> TreeResult<bool> {
        let order = link.separator[..].cmp(key.get(..link.separator.len()).unwrap_or(key));
        if order.is_ne() {
            return Ok(order.is_gt());
        }
        // The separator may be cut, so the first element decides.
        if let Some(overflow) = link.overflow {
            return Ok(self.compare_overflow(link, overflow, key)?.is_gt());
        }
        let node = self.pager.child(height, link)?;
        match node.links().first() {
            Some(first) => self.starts_after(node.height(), first, key),
            None => Ok(node.elements().first().is_some_and(|first| *first.key > *key)),
        }
    }

    /// The number of keys that are smaller than `key`.
    pub fn rank(&self, key: &[u8]) -> TreeResult<usize> {
        Ok(self.search(key)?.0)
    }

    pub fn get(&self, key: &[u8]) -> TreeResult<Option<Bytes>> {
        Ok(self.search(key)?.1)
    }

    pub fn at(&self, rank: usize) -> TreeResult<Option<Element>> {
        Ok(self.map_range(rank..rank.saturating_add(1), |element| Ok(element.clone()))?.pop())
    }

    /// Maps the elements at those of `ranks` that exist. An error names all missing pages of the
    /// range that are not below another missing page.
    pub fn map_range<T>(
        &self,
        ranks: Range<usize>,
        mut map: impl FnMut(&Element) -> TreeResult<T>,
    ) -> TreeResult<Vec<T>> {
        let (ranks, mut mapped) = (within(&ranks, 0..self.len()), Vec::new());
        self.visit(&self.root, ranks, &mut |element| {
            self.pager.charge(ELEMENT_OVERHEAD + element.key.len() + element.value.len())?;
            map(element).map(|one| mapped.push(one))
        })?;
        Ok(mapped)
    }

    fn visit(
        &self,
        node: &TreeNode,
        ranks: Range<usize>,
        visitor: &mut dyn FnMut(&Element) -> TreeResult<()>,
    ) -> TreeResult<()> {
        if node.is_leaf() {
            return node.elements().get(ranks).unwrap_or_default().iter().try_for_each(visitor);
        }
        let parts = spans(node).map(|(link, span)| (link, within(&ranks, span)));
        try_each(parts.filter(|(_, ranks)| !ranks.is_empty()), |(link, ranks)| {
            match link.overflow {
                Some(overflow) => visitor(&self.read_overflow(link, overflow)?),
                None => self.visit(&*self.pager.child(node.height(), link)?, ranks, visitor),
            }
        })
    }

    /// Visits the elements at `ranks`, with their ranks, until the visitor breaks. The scan reads
    /// ahead in windows that double, so it reads about twice the visited elements at most.
    pub fn scan(
        &self,
        ranks: Range<usize>,
        order: ScanOrder,
        mut visitor: impl FnMut(usize, &Element) -> TreeResult<ControlFlow<()>>,
    ) -> TreeResult<()> {
        let (mut rest, (mut length, length_max)) = (within(&ranks, 0..self.len()), SCAN_WINDOW);
        while !rest.is_empty() {
            let window = order.first(&rest, length);
            let read = || self.map_range(window.clone(), |element| Ok(element.clone()));
            let elements = self.pager.refunding(read)?;
            for (rank, element) in order.arrange(window.zip(&elements).collect()) {
                if visitor(rank, element)?.is_break() {
                    return Ok(());
                }
            }
            rest = order.skip(&rest, length);
            length = length_max.min(2 * length);
        }
        Ok(())
    }

    /// Sets a key's value. Returns the old value.
    pub fn insert(&mut self, key: Bytes, value: Bytes) -> TreeResult<Option<Bytes>> {
        let (rank, old) = self.search(&key)?;
        self.splice(rank..rank + usize::from(old.is_some()), vec![Element { key, value }])?;
        Ok(old)
    }

    /// Removes a key. Returns its value.
    pub fn remove(&mut self, key: &[u8]) -> TreeResult<Option<Bytes>> {
        let (rank, old) = self.search(key)?;
        self.remove_range(rank..rank + usize::from(old.is_some()))?;
        Ok(old)
    }

    /// Removes the elements at `ranks`. Subtrees within the range are dropped unread.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> TreeResult<()> {
        self.splice(ranks, Vec::new())
    }

    /// Returns a root with the same elements that links to no page. It reads the whole tree.
    pub fn unsealed_root(&self) -> TreeResult<Arc<TreeNode>> {
        self.unseal(Arc::clone(&self.root))
    }

    fn unseal(&self, node: Arc<TreeNode>) -> TreeResult<Arc<TreeNode>> {
        if node.is_leaf() {
            return Ok(node);
        }
        let links = try_map(node.links(), |link| {
            let child = ChildNode::Unsealed(self.unseal(self.pager.child(node.height(), link)?)?);
            Ok(ChildLink { child, separator: link.separator.clone(), ..*link })
        })?;
        Ok(Arc::new(TreeNode::inner(node.height(), links)))
    }
}

/// The links of a node, each with the ranks of its elements within the node.
fn spans(node: &TreeNode) -> impl Iterator<Item = (&ChildLink, Range<usize>)> {
    node.links().iter().scan(0, |end, link| {
        *end += link.count;
        Some((link, *end - link.count..*end))
    })
}

/// The part of `ranks` that is in `span`, counted from the start of `span`.
fn within(ranks: &Range<usize>, span: Range<usize>) -> Range<usize> {
    let relative = |rank: usize| rank.clamp(span.start, span.end) - span.start;
    relative(ranks.start)..relative(ranks.end.max(ranks.start))
}
