//! B+tree nodes and pages: the stored format of large collections.
//!
//! A *page* is an immutable node that is stored under a name. A node that a command has made has no
//! name until it is [sealed](super::root). `types::tree` has the algorithms.
//!
//! All numbers are varints, and byte strings are length-prefixed:
//!
//! ```text
//! node    = height, number of entries, entries    (a leaf has height 0)
//! element = key, value                            (an entry of a leaf)
//! link    = count, bytes, separator, child        (an entry of an inner node)
//! child   = 0, round, node, version, number       (a page name)
//!         | 1, node                               (an unsealed node; never within a page)
//! ```
//!
//! A node of height 1 with an [`Overflow`] link has the number 65 in place of its height. Each of
//! its links then has one more field before the child:
//!
//! ```text
//! overflow = 0 | height of the child + 1, bytes of the key, bytes of the value
//! ```

use super::{
    Value,
    packed::{Packer, Unpacker},
};
use crate::common::short_bytes::ShortBytes;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The greatest height of a node. It bounds all recursion.
const HEIGHT_MAX: u8 = 64;
/// The most bytes below a decoded node, so that no sum overflows.
const BYTES_MAX: usize = usize::MAX / 4;
/// The assumed size of a link without its separator. The exact size depends on the child's name.
const LINK_BYTES: usize = 16;
/// The most entries to preallocate for an untrusted count.
const PREALLOCATE_MAX: usize = 128;

/// Replaces the height 1 in a node with overflow links. Versions before data format 8 reject it.
const OVERFLOW_PARENT: u8 = HEIGHT_MAX + 1;

/// The most overflow links on a path: to a tree of a group's member, and to the chunks of its element.
const OVERFLOW_DEPTH_MAX: u8 = 2;

const NAMED: u64 = 0;
const UNSEALED: u64 = 1;

/// The stamp of the record that sealed a page. It has the same order as the stamps of records.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PageStamp {
    /// The round of the record's ballot.
    pub round: u64,
    /// The node of the record's ballot.
    pub node: u32,
    pub version: u64,
}

/// Identifies a page among those of one key. A page's name is greater than those of its children.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PageName {
    pub stamp: PageStamp,
    /// The page's index among the new pages of its record or draft.
    pub number: u64,
}

impl PageName {
    /// The number of a draft's first page. A record seals fewer pages than this.
    pub const FIRST_DRAFT_NUMBER: u64 = 1 << 24;

    /// Whether the page was sent ahead of its root, as part of a *draft*: a change that is too large
    /// for one record.
    #[must_use]
    pub fn is_draft(self) -> bool {
        self.number >= PageName::FIRST_DRAFT_NUMBER
    }
}

/// An entry of a leaf. Keys are ordered bytewise. In a tree that is ordered by position, all keys
/// are empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Element {
    pub key: Bytes,
    pub value: Bytes,
}

impl Element {
    /// The encoded size.
    #[must_use]
    pub fn size(&self) -> usize {
        let prefixed =
            |length: usize| length + if length < 128 { 1 } else { length.ilog2() as usize / 7 + 1 };
        prefixed(self.key.len()) + prefixed(self.value.len())
    }
}

/// An entry of an inner node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ChildLink {
    /// The number of elements below the link. Never 0.
    pub count: usize,
    /// The total size of those elements.
    pub bytes: usize,
    /// A prefix of the key of the first of those elements.
    pub separator: ShortBytes,
    pub child: ChildNode,
    pub overflow: Option<Overflow>,
}

/// Marks a link to one element that is too large for a leaf. The child is then the root of a tree
/// of chunks, which hold the element's key followed by its value. A key group links to the trees of
/// its members in the same way, with both lengths 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Overflow {
    /// The height of the child.
    pub height: u8,
    pub key_bytes: u32,
    pub value_bytes: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ChildNode {
    Page(PageName),
    Unsealed(Arc<TreeNode>),
}

impl ChildLink {
    /// The approximate encoded size, without an unsealed child.
    #[must_use]
    pub fn size(&self) -> usize {
        LINK_BYTES + self.separator.len()
    }

    /// Whether `child` is consistent with this link of a node at `height`.
    #[must_use]
    pub fn matches(&self, height: u8, child: &TreeNode) -> bool {
        match self.overflow {
            Some(overflow) => child.height == overflow.height && child.count > 0,
            None => {
                (child.height + 1, child.count, child.bytes) == (height, self.count, self.bytes)
            }
        }
    }
}

/// An immutable node: a leaf, which has only elements, or an inner node, which has only links. The
/// default is the empty leaf, which occurs only as the root of an empty tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TreeNode {
    height: u8,
    count: usize,
    bytes: usize,
    unsealed_bytes: usize,
    largest_element: usize,
    elements: Vec<Element>,
    links: Vec<ChildLink>,
}

impl TreeNode {
    #[must_use]
    pub fn leaf(elements: Vec<Element>) -> TreeNode {
        let mut node = TreeNode { count: elements.len(), ..TreeNode::default() };
        for size in elements.iter().map(Element::size) {
            node.bytes += size;
            node.largest_element = node.largest_element.max(size);
        }
        TreeNode { unsealed_bytes: node.bytes, elements, ..node }
    }

    /// Creates an inner node, whose children are at `height - 1`.
    #[must_use]
    pub fn inner(height: u8, links: Vec<ChildLink>) -> TreeNode {
        let mut node = TreeNode { height, ..TreeNode::default() };
        for link in &links {
            node.count = node.count.saturating_add(link.count);
            node.bytes = node.bytes.saturating_add(link.bytes);
            node.unsealed_bytes += link.size();
            if let ChildNode::Unsealed(child) = &link.child {
                node.unsealed_bytes += child.unsealed_bytes;
                node.largest_element = node.largest_element.max(child.largest_element);
            }
        }
        TreeNode { links, ..node }
    }

    /// The distance to the leaves.
    #[must_use]
    pub fn height(&self) -> u8 {
        self.height
    }

    #[must_use]
    pub fn is_leaf(&self) -> bool {
        self.height == 0
    }

    /// The number of elements in the subtree.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The total size of the elements in the subtree.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The approximate encoded size of this node and its unsealed descendants.
    #[must_use]
    pub fn unsealed_bytes(&self) -> usize {
        self.unsealed_bytes
    }

    /// The size of the largest element in this node and its unsealed descendants.
    #[must_use]
    pub fn largest_element(&self) -> usize {
        self.largest_element
    }

    #[must_use]
    pub fn elements(&self) -> &[Element] {
        &self.elements
    }

    #[must_use]
    pub fn links(&self) -> &[ChildLink] {
        &self.links
    }

    /// The pages that this node and its unsealed descendants link to, each with its height. A
    /// traversal of all pages need not read those of height 0.
    #[must_use]
    pub fn pages(&self) -> Vec<(PageName, u8)> {
        let mut pages = Vec::new();
        for link in &self.links {
            match &link.child {
                ChildNode::Page(name) => {
                    pages.push((*name, link.overflow.map_or(self.height - 1, |it| it.height)));
                }
                ChildNode::Unsealed(child) => pages.extend(child.pages()),
            }
        }
        pages
    }

    /// The children that a reader most likely needs and lacks: those at the two ends, where queues
    /// change, and those of the latest write.
    #[must_use]
    pub fn hot_pages(&self) -> Vec<PageName> {
        let page = |link: &ChildLink| match link.child {
            ChildNode::Page(name) => Some(name),
            ChildNode::Unsealed(_) => None,
        };
        let pages = || self.links.iter().filter_map(page);
        let (first, last) = (pages().next(), pages().next_back());
        let latest = pages().map(|name| name.stamp).max();
        // The pages of a draft all have one stamp.
        let is_latest = |name: &PageName| Some(name.stamp) == latest && !name.is_draft();
        pages().filter(|name| [first, last].contains(&Some(*name)) || is_latest(name)).collect()
    }

    /// Encodes the node with its unsealed descendants.
    #[must_use]
    pub fn encode(&self) -> Value {
        let mut to = Packer::with_capacity(self.unsealed_bytes + LINK_BYTES);
        self.write(&mut to);
        to.into_value()
    }

    /// Decodes a page. `None` if it is malformed, is empty or has an unsealed child. The memory is
    /// proportional to the input, which the elements share.
    #[must_use]
    pub fn decode_page(page: &Value) -> Option<TreeNode> {
        let mut from = Unpacker::new(page);
        let node = TreeNode::read_root(&mut from)?;
        let is_sealed = node.links.iter().all(|link| matches!(link.child, ChildNode::Page(_)));
        from.end(node).filter(|node| is_sealed && node.count > 0)
    }

    /// Whether an encoded page has links. This is cheaper than decoding it.
    #[must_use]
    pub fn is_inner_page(page: &[u8]) -> bool {
        page.first().is_some_and(|height| *height > 0)
    }

    pub(super) fn has_overflow(&self) -> bool {
        self.height == 1 && self.links.iter().any(|link| link.overflow.is_some())
    }

    pub(super) fn write(&self, to: &mut Packer) {
        let has_overflow = self.has_overflow();
        to.number(if has_overflow { OVERFLOW_PARENT } else { self.height }.into());
        to.number((self.elements.len() + self.links.len()) as u64);
        for Element { key, value } in &self.elements {
            to.bytes(key);
            to.bytes(value);
        }
        for ChildLink { count, bytes, separator, child, overflow } in &self.links {
            to.number(*count as u64);
            to.number(*bytes as u64);
            to.bytes(separator);
            match *overflow {
                Some(Overflow { height, key_bytes, value_bytes }) => {
                    let numbers = [u32::from(height) + 1, key_bytes, value_bytes];
                    numbers.into_iter().for_each(|number| to.number(number.into()));
                }
                None if has_overflow => to.number(0),
                None => {}
            }
            match child {
                ChildNode::Page(PageName { stamp, number }) => {
                    let numbers = [NAMED, stamp.round, stamp.node.into(), stamp.version, *number];
                    numbers.into_iter().for_each(|number| to.number(number));
                }
                ChildNode::Unsealed(child) => {
                    to.number(UNSEALED);
                    child.write(to);
                }
            }
        }
    }

    pub(super) fn read_root(from: &mut Unpacker) -> Option<TreeNode> {
        TreeNode::read(from, HEIGHT_MAX, OVERFLOW_DEPTH_MAX)
    }

    fn read(from: &mut Unpacker, height_max: u8, overflow_depth: u8) -> Option<TreeNode> {
        let first = u8::try_from(from.number()?).ok()?;
        let has_overflow = overflow_depth > 0 && first == OVERFLOW_PARENT;
        let height = Some(if has_overflow { 1 } else { first }).filter(|it| *it <= height_max)?;
        let (entries, capacity) = from.count()?;
        let capacity = capacity.min(PREALLOCATE_MAX);
        if height == 0 {
            let mut elements = Vec::with_capacity(capacity);
            for _ in 0..entries {
                elements.push(Element { key: from.bytes()?, value: from.bytes()? });
            }
            let is_ordered = elements.is_sorted_by(|left, right| left.key < right.key)
                || elements.iter().all(|element| element.key.is_empty());
            return is_ordered.then(|| TreeNode::leaf(elements));
        }
        let mut links = Vec::with_capacity(capacity);
        for _ in 0..entries {
            links.push(read_link(from, height, has_overflow, overflow_depth)?);
        }
        let node = TreeNode::inner(height, links);
        (node.count > 0 && node.bytes <= BYTES_MAX && node.has_overflow() == has_overflow)
            .then_some(node)
    }
}

/// Reads a link of a node at `height`.
fn read_link(
    from: &mut Unpacker,
    height: u8,
    has_overflow: bool,
    overflow_depth: u8,
) -> Option<ChildLink> {
    let count = usize::try_from(from.number()?).ok()?;
    let bytes = usize::try_from(from.number()?).ok()?;
    let separator = from.copied()?;
    let overflow = match if has_overflow { from.number()? } else { 0 } {
        0 => None,
        above => Some(Overflow {
            height: u8::try_from(above - 1).ok().filter(|it| *it <= HEIGHT_MAX && count == 1)?,
            key_bytes: u32::try_from(from.number()?).ok()?,
            value_bytes: u32::try_from(from.number()?).ok()?,
        }),
    };
    let child = match from.number()? {
        NAMED => {
            let (round, node) = (from.number()?, u32::try_from(from.number()?).ok()?);
            let stamp = PageStamp { round, node, version: from.number()? };
            ChildNode::Page(PageName { stamp, number: from.number()? })
        }
        UNSEALED => {
            let height_max = overflow.map_or(height - 1, |overflow| overflow.height);
            let child =
                TreeNode::read(from, height_max, overflow_depth - u8::from(overflow.is_some()))?;
            ChildNode::Unsealed(Arc::new(child))
        }
        _ => return None,
    };
    let link = ChildLink { count, bytes, separator, child, overflow };
    let is_consistent = match &link.child {
        ChildNode::Page(_) => true,
        ChildNode::Unsealed(child) => link.matches(height, child),
    };
    let has_room =
        overflow.is_none_or(|it| it.key_bytes as usize + (it.value_bytes as usize) < bytes);
    (is_consistent && has_room && (1..=bytes).contains(&count)).then_some(link)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAF: &[u8] = b"\0\x02\x01a\x011\x01b\0";
    const INNER: &[u8] = b"\x01\x01\x02\x07\x01a\0\x03\xb2\x2b\x09\x01";

    fn decode(bytes: &[u8]) -> Option<TreeNode> {
        TreeNode::decode_page(&bytes.into())
    }

    #[test]
    fn page_encoding_is_stable() {
        let element = |key, value| Element { key: Bytes::from(key), value: Bytes::from(value) };
        let leaf = TreeNode::leaf(vec![element("a", "1"), element("b", "")]);
        let name = PageName { stamp: PageStamp { round: 3, node: 5554, version: 9 }, number: 1 };
        let (separator, child) = (ShortBytes::from(&b"a"[..]), ChildNode::Page(name));
        let inner = TreeNode::inner(
            1,
            vec![ChildLink { count: 2, bytes: 7, separator, child, overflow: None }],
        );
        assert!(inner.links()[0].matches(1, &leaf));
        for (node, golden) in [(leaf, LEAF), (inner, INNER)] {
            assert_eq!(&*node.encode(), golden);
            assert_eq!(decode(golden), Some(node));
        }
    }

    #[test]
    fn the_size_of_an_element_is_that_of_its_encoding() {
        for length in [0, 1, 127, 128, 16_383, 16_384] {
            let element = Element { key: Bytes::new(), value: vec![0; length].into() };
            assert_eq!(element.size() + 2, TreeNode::leaf(vec![element]).encode().len());
        }
    }

    #[test]
    fn malformed_pages_are_refused() {
        let huge = b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f";
        for (bytes, what) in [
            (&b"\0\0"[..], "an empty leaf"),
            (b"\x01\0", "an empty inner node"),
            (b"\0\x02\x01b\0\x01a\0", "descending keys"),
            (b"\0\x02\x01a\0\x01a\0", "a repeated key"),
            (b"\x41\x01\x02\x07\0\0\x03\x01\x09\x01", "an excessive height"),
            (b"\x01\x02\0\x07\0\0\x03\x01\x09\x01\x02\x07\0\0\x03\x01\x09\x02", "an empty link"),
            (b"\x01\x01\x08\x07\0\0\x03\x01\x09\x01", "more elements than bytes"),
            (b"\x01\x01\x02\x07\0\x02\x03\x01\x09\x01", "an unknown kind of child"),
            (&[b"\x01\x01\x02\x07\x01a\x01", LEAF].concat(), "an unsealed child"),
            (&[b"\x01\x01\x02", &huge[..], b"\0\0\x03\x01\x09\x01"].concat(), "too many bytes"),
            (&[b"\0", &huge[..]].concat(), "a count above the input"),
            (&[LEAF, b"\0"].concat(), "trailing bytes"),
        ] {
            assert_eq!(decode(bytes), None, "{what}");
        }
        for page in [LEAF, INNER] {
            assert!((0..page.len()).all(|length| decode(&page[..length]).is_none()));
        }
    }
}
