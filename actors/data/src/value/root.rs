//! Roots of paged collections, and sealing.
//!
//! A root is a snapshot of a collection. It links to pages, which are immutable, and owns the nodes
//! that commands have made since it was last sealed. Sealing turns those nodes into pages.

use super::{
    Datum, Key, Value,
    packed::{Packer, Unpacker},
    page::{ChildLink, ChildNode, PageName, PageStamp, TreeNode},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::sync::Arc;

/// The part of a paged collection that is stored in its key's record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PagedRoot {
    /// The state that is in no tree, such as a stream's last id.
    pub header: Value,
    /// The root node of each tree. The data type determines their number and meaning.
    pub trees: Vec<Arc<TreeNode>>,
    /// The key whose pages the trees link to, if that is another key. Such a root exists only in a
    /// transaction's memory: the commit copies the pages.
    pub copied_from: Option<Key>,
}

/// The encoded pages that one record adds.
pub type NewPages = Vec<(PageName, Value)>;

impl PagedRoot {
    /// The size of the whole collection.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.trees.iter().fold(self.header.len(), |sum, tree| sum.saturating_add(tree.bytes()))
    }

    /// The approximate encoded size of the root with its unsealed nodes.
    #[must_use]
    pub fn unsealed_bytes(&self) -> usize {
        self.header.len() + self.trees.iter().map(|tree| tree.unsealed_bytes()).sum::<usize>()
    }

    /// The size of the largest element that is not in a page.
    #[must_use]
    pub fn largest_element(&self) -> usize {
        self.trees.iter().map(|tree| tree.largest_element()).max().unwrap_or(0)
    }

    /// Encodes the header, the number of trees, and each root node with its unsealed descendants.
    #[must_use]
    pub fn encode(&self) -> Value {
        let mut to = Packer::with_capacity(self.unsealed_bytes() + 16);
        to.bytes(&self.header);
        to.number(self.trees.len() as u64);
        self.trees.iter().for_each(|tree| tree.write(&mut to));
        to.into_value()
    }

    /// The inverse of [`PagedRoot::encode`]. `None` if the bytes are malformed.
    #[must_use]
    pub fn decode(bytes: &Value) -> Option<PagedRoot> {
        const TREES_MAX: u64 = 8;
        let mut from = Unpacker::new(bytes);
        let header = Value::from(&from.bytes()?[..]);
        let count = from.number().filter(|count| (1..=TREES_MAX).contains(count))?;
        let trees = (0..count).map(|_| TreeNode::read_root(&mut from).map(Arc::new));
        let trees = trees.collect::<Option<_>>()?;
        from.end(PagedRoot { header, trees, copied_from: None })
    }
}

impl Serialize for PagedRoot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        assert!(self.copied_from.is_none(), "a stored tree must not link to another key's pages");
        self.encode().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PagedRoot {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<PagedRoot, D::Error> {
        let root = PagedRoot::decode(&Value::deserialize(deserializer)?);
        root.ok_or_else(|| de::Error::custom("malformed root of a paged collection"))
    }
}

/// The encoding of a paged value's type: the index of its collection type, or 64 for a string.
pub mod paged_kind {
    use crate::value::CollectionType;
    use serde::{Deserialize, Deserializer, Serializer, de::IntoDeserializer};

    const STRING: u32 = 64;

    pub fn serialize<S: Serializer>(
        kind: &Option<CollectionType>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.serialize_u32(kind.map_or(STRING, |kind| kind as u32))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<CollectionType>, D::Error> {
        match u32::deserialize(from)? {
            STRING => Ok(None),
            index => CollectionType::deserialize(index.into_deserializer()).map(Some),
        }
    }
}

impl Datum {
    /// Whether the committed contents are a paged string.
    #[must_use]
    #[inline]
    pub fn is_paged_string(&self) -> bool {
        matches!(self.committed(), Datum::Paged { kind: None, .. })
    }

    /// Like [`Datum::stored_bytes`], but counts the zeros that a paged string does not store.
    #[must_use]
    pub fn logical_bytes(&self) -> usize {
        let string = self.root().filter(|_| self.is_paged_string());
        let length = string.and_then(|root| Unpacker::new(&root.header).number());
        length.and_then(|it| usize::try_from(it).ok()).unwrap_or_else(|| self.stored_bytes())
    }

    /// Whether the contents or an intent have a paged string, or a root with overflow links.
    #[cfg(test)]
    pub(crate) fn has_chunks(&self) -> bool {
        match self {
            Datum::Paged { kind, root, .. } => {
                kind.is_none() || root.trees.iter().any(|tree| tree.has_overflow())
            }
            Datum::Locked(locked) => {
                let writes = locked.intents.iter().filter_map(|intent| intent.write.as_ref());
                writes.chain([&locked.datum]).any(Datum::has_chunks)
            }
            Datum::Live { .. } | Datum::Packed { .. } | Datum::Tombstone { .. } => false,
        }
    }

    /// The root of the committed contents, if they are paged.
    #[must_use]
    pub fn root(&self) -> Option<&PagedRoot> {
        match self.committed() {
            Datum::Paged { root, .. } => Some(root),
            _ => None,
        }
    }

    /// The roots of the committed contents and of all intents.
    #[must_use]
    pub fn roots(&self) -> Vec<&PagedRoot> {
        match self {
            Datum::Paged { root, .. } => vec![root],
            Datum::Locked(locked) => {
                let writes = locked.intents.iter().filter_map(|intent| intent.write.as_ref());
                writes.chain([&locked.datum]).flat_map(Datum::roots).collect()
            }
            Datum::Live { .. } | Datum::Packed { .. } | Datum::Tombstone { .. } => Vec::new(),
        }
    }

    /// Whether the key has a root, or a reservation, which may have a draft.
    #[must_use]
    pub fn may_have_pages(&self) -> bool {
        !self.roots().is_empty() || self.reservation().is_some()
    }

    /// Turns the unsealed nodes below all [roots](Datum::roots) into pages, and returns them,
    /// children first. A key must never be sealed twice with one stamp.
    #[must_use]
    pub fn seal(&mut self, stamp: PageStamp) -> NewPages {
        let mut pages = Vec::new();
        if !self.roots().is_empty() {
            self.seal_into(stamp, &mut pages);
        }
        pages
    }

    fn seal_into(&mut self, stamp: PageStamp, pages: &mut NewPages) {
        match self {
            Datum::Paged { root, .. } => {
                for tree in &mut Arc::make_mut(root).trees {
                    seal_tree(tree, stamp, pages);
                }
            }
            Datum::Locked(locked) => {
                let locked = Arc::make_mut(locked);
                let writes = locked.intents.iter_mut().filter_map(|intent| intent.write.as_mut());
                writes.chain([&mut locked.datum]).for_each(|datum| datum.seal_into(stamp, pages));
            }
            Datum::Live { .. } | Datum::Packed { .. } | Datum::Tombstone { .. } => {}
        }
    }
}

/// Seals the descendants of a root node, which itself stays in the record.
pub(crate) fn seal_tree(root: &mut Arc<TreeNode>, stamp: PageStamp, pages: &mut NewPages) {
    if !root.is_leaf() {
        if root.links().iter().any(|link| matches!(link.child, ChildNode::Unsealed(_))) {
            *root = Arc::new(seal_children(root, stamp, pages));
        }
    } else if let Some(copy) = TreeNode::decode_page(&root.encode()) {
        // Elements share the memory of the requests that brought them. A record can be cached for
        // long, so it gets a copy.
        *root = Arc::new(copy);
    }
}

fn seal_children(inner: &TreeNode, stamp: PageStamp, pages: &mut NewPages) -> TreeNode {
    let seal = |link: &ChildLink| {
        let page = match &link.child {
            ChildNode::Page(_) => return link.clone(),
            ChildNode::Unsealed(child) if child.is_leaf() => child.encode(),
            ChildNode::Unsealed(child) => seal_children(child, stamp, pages).encode(),
        };
        let name = PageName { stamp, number: pages.len() as u64 };
        pages.push((name, page));
        ChildLink { child: ChildNode::Page(name), separator: link.separator.clone(), ..*link }
    };
    TreeNode::inner(inner.height(), inner.links().iter().map(seal).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{
        CollectionType,
        intent::{Intent, LockedKey, TxnId},
    };

    const STAMP: PageStamp = PageStamp { round: 3, node: 5, version: 9 };
    /// A header, and one tree with an unsealed leaf.
    const UNSEALED: &[u8] = b"\x01h\x01\x01\x01\x01\x04\x01a\x01\0\x01\x01a\x011";

    fn decode(bytes: &[u8]) -> Option<PagedRoot> {
        PagedRoot::decode(&bytes.into())
    }

    fn unsealed() -> Datum {
        let root = Arc::new(decode(UNSEALED).unwrap());
        Datum::Paged { kind: Some(CollectionType::Hash), root, expires_at: None }
    }

    #[test]
    fn root_encoding_is_stable() {
        let mut datum = unsealed();
        assert_eq!(&*datum.roots()[0].encode(), UNSEALED);
        let json = serde_json::to_string(&datum).unwrap();
        assert_eq!(serde_json::from_str::<Datum>(&json).unwrap(), datum);
        let name = PageName { stamp: STAMP, number: 0 };
        assert_eq!(datum.seal(STAMP), [(name, Value::from("\0\x01\x01a\x011"))]);
        assert_eq!(&*datum.roots()[0].encode(), b"\x01h\x01\x01\x01\x01\x04\x01a\0\x03\x05\x09\0");
        assert_eq!(datum.seal(PageStamp { version: 10, ..STAMP }), []);
    }

    #[test]
    fn the_pages_of_an_intent_get_names_of_their_own() {
        let (txn, primary, write) = (TxnId(1, 1), "k".into(), Some(unsealed()));
        let intents = vec![Intent { txn, primary, keys: Vec::new(), write, finished: false }];
        let locked = LockedKey { datum: unsealed(), written: 1, intents, refused: Vec::new() };
        let mut datum = Datum::Locked(Arc::new(locked));
        let names: Vec<_> = datum.seal(STAMP).into_iter().map(|(name, _)| (name, 0)).collect();
        let linked: Vec<_> = datum.roots().iter().flat_map(|root| root.trees[0].pages()).collect();
        assert!(names.len() == 2 && names[0] != names[1]);
        assert_eq!(linked, names);
    }

    #[test]
    fn malformed_roots_are_refused() {
        let mut wrong_count = UNSEALED.to_vec();
        wrong_count[5] = 2;
        assert_eq!(decode(&wrong_count), None);
        assert_eq!(decode(b"\0\0"), None, "no tree");
        assert_eq!(decode(&[UNSEALED, b"\0"].concat()), None);
        let nested = [&b"\0\x01"[..], &b"\x01\x01\x01\x04\0\x01".repeat(100_000)].concat();
        assert_eq!(decode(&nested), None, "the recursion is bounded");
    }
}
