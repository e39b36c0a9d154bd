//! Data types: the in-memory form and the stored encoding of each collection.
//!
//! A collection has one of two forms. A *packed* one is stored as one value, usually an element
//! count followed by length-prefixed elements (see [`packed`]), and is decoded in full. A
//! *paged* one consists of [B+trees](tree), and only the pages that a command needs are read.
//!
//! Commands use only the methods of each type, which hide the form. A method that reads elements
//! can fail, because a page may be missing. After a failed change the collection may be changed in
//! part, so the execution must be discarded.
//!
//! The encodings are a stored format. The tests of each type pin its bytes.

pub(crate) mod delivery_kind;
pub mod entity;
mod hash;
pub(crate) mod interner;
pub mod key_group;
mod list;
mod message_stats;
mod name_tree;
mod ordered_map;
pub(crate) mod registry;
mod scan;
mod set;
pub(crate) mod sorted_set;
pub(crate) mod span_id;
pub mod stream;
mod string;
pub mod tables;
pub mod tree;

pub use crate::value::packed;
pub use entity::StoredEntity;
use entity::StoredEntity as Entity;
pub use hash::Hash;
pub use list::{List, ListEnd};
pub use message_stats::MessageStats;
pub use scan::ScanStep;
pub use set::Set;
pub use sorted_set::{Bound, SortedSet};
pub use stream::Stream;
pub use string::{StoredString, chunk_if_large};

use crate::value::{CollectionType, Datum, Value, WallMillis, root::PagedRoot};
use packed::{Packer, Unpacker};
use std::{rc::Rc, sync::Arc};
use tree::{Pager, Paging, Tree, TreeError, TreeResult, try_map};

/// The in-memory form of a collection. A new collection is packed.
#[derive(Clone, Debug)]
enum Form<A, B> {
    Packed(A),
    Paged(B),
}

impl<A: Default, B> Default for Form<A, B> {
    fn default() -> Form<A, B> {
        Form::Packed(A::default())
    }
}

impl<A, B> Form<A, B> {
    fn paged(&self) -> Option<&B> {
        match self {
            Form::Packed(_) => None,
            Form::Paged(paged) => Some(paged),
        }
    }
}

/// The paged form of a data type. The defaults are for a type that has none.
pub trait Pageable: Sized {
    /// Opens a paged collection without reading a page. `None` if the root is malformed.
    fn open(_header: Unpacker, _trees: Vec<Tree>) -> Option<Self> {
        None
    }

    /// The trees in their stored order, or none if the collection is packed.
    fn trees(&self) -> Vec<&Tree> {
        Vec::new()
    }

    /// Builds new trees with the same contents.
    fn to_paged(&self, _pager: &Rc<Pager>) -> TreeResult<Self> {
        Err(TreeError::Corrupt)
    }
}

impl Pageable for Entity {
    fn open(header: Unpacker, trees: Vec<Tree>) -> Option<Entity> {
        let [tree] = trees.try_into().ok()?;
        let (entity, directory) = Entity::read_header(header)?;
        let tables = tables::StoredTables::open(directory?, &entity.idempotency_tables, tree)?;
        Some(Entity { tables: Some(tables), ..entity })
    }

    fn trees(&self) -> Vec<&Tree> {
        self.tables.iter().map(tables::StoredTables::tree).collect()
    }
}

/// A data type that is stored as [`Datum::Packed`] or [`Datum::Paged`].
pub trait Collection: Clone + Default + Pageable {
    const KIND: CollectionType;

    /// Decodes a packed collection. `None` if the bytes are malformed.
    fn read(from: Unpacker) -> Option<Self>;

    /// Encodes all that is in no tree: a packed collection, or the header of a paged one.
    fn write(&self, to: &mut Packer);

    fn is_empty(&self) -> bool;

    fn into_content(this: Rc<Self>) -> KeyData;

    /// The decoded collection in `content`, if it has this type.
    fn of(content: &mut KeyData) -> Option<&mut Rc<Self>>;
}

/// A key's value during an execution.
#[derive(Clone, Debug)]
pub enum KeyData {
    /// A string.
    Text(Value),
    /// A collection that has not been decoded yet.
    Packed(CollectionType, Value),
    /// A paged collection that has not been opened yet, or a paged string.
    Paged(Option<CollectionType>, Arc<PagedRoot>, Rc<Pager>),
    List(Rc<List>),
    Set(Rc<Set>),
    SortedSet(Rc<SortedSet>),
    Hash(Rc<Hash>),
    Stream(Rc<Stream>),
    Entity(Rc<Entity>),
}

impl KeyData {
    /// Returns the collection type, or `None` for a string.
    #[must_use]
    pub fn kind(&self) -> Option<CollectionType> {
        match self {
            KeyData::Text(_) => None,
            KeyData::Packed(kind, _) => Some(*kind),
            KeyData::Paged(kind, ..) => *kind,
            KeyData::List(_) => Some(CollectionType::List),
            KeyData::Set(_) => Some(CollectionType::Set),
            KeyData::SortedSet(_) => Some(CollectionType::SortedSet),
            KeyData::Hash(_) => Some(CollectionType::Hash),
            KeyData::Stream(_) => Some(CollectionType::Stream),
            KeyData::Entity(_) => Some(CollectionType::Entity),
        }
    }

    /// Whether this is an empty list, set, sorted set or hash. Such a key is deleted.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        match self {
            KeyData::Text(_)
            | KeyData::Packed(..)
            | KeyData::Paged(..)
            | KeyData::Stream(_)
            | KeyData::Entity(_) => false,
            KeyData::List(list) => list.is_empty(),
            KeyData::Set(set) => set.is_empty(),
            KeyData::SortedSet(set) => set.is_empty(),
            KeyData::Hash(hash) => hash.is_empty(),
        }
    }

    /// Encodes the value for storage.
    #[must_use]
    pub fn store(&self, expires_at: Option<WallMillis>) -> Datum {
        match self {
            KeyData::Text(value) => Datum::Live { value: value.clone(), expires_at },
            KeyData::Packed(kind, value) => {
                Datum::Packed { kind: *kind, value: value.clone(), expires_at }
            }
            KeyData::Paged(kind, root, _) => {
                Datum::Paged { kind: *kind, root: Arc::clone(root), expires_at }
            }
            KeyData::List(list) => store(&**list, expires_at),
            KeyData::Set(set) => store(&**set, expires_at),
            KeyData::SortedSet(set) => store(&**set, expires_at),
            KeyData::Hash(hash) => store(&**hash, expires_at),
            KeyData::Stream(stream) => store(&**stream, expires_at),
            KeyData::Entity(entity) => store(&**entity, expires_at),
        }
    }

    /// Returns the collection if it has type `T`, and decodes it on first use.
    pub fn collection<T: Collection>(&mut self) -> Option<&mut Rc<T>> {
        let decoded = match self {
            KeyData::Packed(kind, value) if *kind == T::KIND => T::read(Unpacker::new(value))?,
            KeyData::Paged(Some(kind), root, pager) if *kind == T::KIND => {
                T::open(Unpacker::new(&root.header), open_trees(root, pager))?
            }
            _ => return T::of(self),
        };
        *self = T::into_content(Rc::new(decoded));
        T::of(self)
    }

    /// The trees of a paged collection. Any other value has none.
    #[must_use]
    pub fn trees(&self) -> Vec<Tree> {
        let trees = match self {
            KeyData::Text(_) | KeyData::Packed(..) => return Vec::new(),
            KeyData::Entity(entity) => entity.trees(),
            KeyData::Paged(_, root, pager) => return open_trees(root, pager),
            KeyData::List(list) => list.trees(),
            KeyData::Set(set) => set.trees(),
            KeyData::SortedSet(set) => set.trees(),
            KeyData::Hash(hash) => hash.trees(),
            KeyData::Stream(stream) => stream.trees(),
        };
        trees.into_iter().cloned().collect()
    }

    #[must_use]
    pub fn is_paged(&self) -> bool {
        match self {
            KeyData::Text(_) | KeyData::Packed(..) => false,
            KeyData::Entity(entity) => entity.tables.is_some(),
            KeyData::Paged(..) => true,
            KeyData::List(list) => !list.trees().is_empty(),
            KeyData::Set(set) => set.is_paged(),
            KeyData::SortedSet(set) => set.is_paged(),
            KeyData::Hash(hash) => !hash.trees().is_empty(),
            KeyData::Stream(stream) => !stream.trees().is_empty(),
        }
    }

    /// The size of the stored value, with all its pages.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match self.store(None) {
            Datum::Paged { root, .. } => root.bytes(),
            other => other.size(),
        }
    }

    /// Prepares the value for being stored at `key`. A stored tree must never link to a page of
    /// another key, whose garbage collection would remove it. A small tree is therefore copied now,
    /// and a large one [by the commit](PagedRoot::copied_from).
    pub fn move_to(&mut self, key: &[u8]) -> TreeResult<()> {
        let trees = self.trees();
        let moves = |pager: &&Rc<Pager>| pager.is_foreign || *pager.key != *key;
        let Some(old) = trees.first().map(Tree::pager).filter(moves) else { return Ok(()) };
        let Datum::Paged { kind, root, .. } = self.store(None) else { return Ok(()) };
        let mut root = Arc::unwrap_or_clone(root);
        let has_foreign_pages =
            *old.key != *key && root.trees.iter().any(|tree| !tree.pages().is_empty());
        let is_foreign = has_foreign_pages && key_group::defers_copy(key, &root, old)?;
        if has_foreign_pages && !is_foreign {
            root.trees = try_map(&trees, Tree::unsealed_root)?;
        }
        root.copied_from = is_foreign.then(|| old.key.clone());
        let key = root.copied_from.clone().unwrap_or_else(|| key.into());
        let pager = Pager { key, source: old.source.clone(), paging: old.paging, is_foreign };
        *self = KeyData::Paged(kind, Arc::new(root), Rc::new(pager));
        Ok(())
    }
}

fn open_trees(root: &PagedRoot, pager: &Rc<Pager>) -> Vec<Tree> {
    root.trees.iter().map(|tree| Tree::open(tree, pager)).collect()
}

fn store<T: Collection>(collection: &T, expires_at: Option<WallMillis>) -> Datum {
    let mut bytes = Packer::default();
    collection.write(&mut bytes);
    let (kind, value, trees) = (T::KIND, bytes.into_value(), collection.trees());
    let Some(pager) = trees.first().map(|tree| tree.pager()) else {
        return Datum::Packed { kind, value, expires_at };
    };
    let copied_from = pager.is_foreign.then(|| pager.key.clone());
    let trees = trees.into_iter().map(|tree| Arc::clone(tree.root())).collect();
    Datum::Paged {
        kind: Some(kind),
        root: Arc::new(PagedRoot { header: value, trees, copied_from }),
        expires_at,
    }
}

/// Converts a packed collection that exceeds the sizes of `paging`, or the value size limit, to its
/// paged form with unsealed nodes. Returns any other value as it is.
#[must_use]
pub fn page_if_large(datum: Datum, paging: &Paging, value_bytes_max: usize) -> Datum {
    fn convert<T: Collection>(
        value: &Value,
        expires_at: Option<WallMillis>,
        paging: &Paging,
    ) -> Option<Datum> {
        let paged = T::read(Unpacker::new(value))?.to_paged(&Pager::detached(*paging)).ok()?;
        Some(store(&paged, expires_at))
    }
    let Datum::Packed { kind, value, expires_at } = &datum else { return datum };
    let (ordered_count, ordered_bytes) = paging.ordered;
    let keeps_order = || {
        matches!(kind, CollectionType::Set | CollectionType::Hash)
            && value.len() <= ordered_bytes
            && Unpacker::new(value).number().is_some_and(|count| count <= ordered_count as u64)
    };
    if (value.len() <= paging.packed_bytes || keeps_order()) && value.len() <= value_bytes_max {
        return datum;
    }
    let paged = match kind {
        CollectionType::List => convert::<List>(value, *expires_at, paging),
        CollectionType::Set => convert::<Set>(value, *expires_at, paging),
        CollectionType::SortedSet => convert::<SortedSet>(value, *expires_at, paging),
        CollectionType::Hash => convert::<Hash>(value, *expires_at, paging),
        CollectionType::Stream => convert::<Stream>(value, *expires_at, paging),
        CollectionType::Entity => None,
    };
    paged.unwrap_or(datum)
}

/// The value and expiry of an existing key.
#[derive(Clone, Debug)]
pub struct LiveKey {
    pub content: KeyData,
    pub expires_at: Option<WallMillis>,
}

impl LiveKey {
    /// Converts stored contents, without access to their pages. `None` for a tombstone.
    #[must_use]
    pub fn of(datum: &Datum) -> Option<LiveKey> {
        LiveKey::with_pager(datum, || Pager::detached(Paging::DEFAULT))
    }

    /// Like [`LiveKey::of`]. `pager` is called for a paged collection.
    #[must_use]
    pub fn with_pager(datum: &Datum, pager: impl FnOnce() -> Rc<Pager>) -> Option<LiveKey> {
        let (content, expires_at) = match datum {
            Datum::Live { value, expires_at } => (KeyData::Text(value.clone()), *expires_at),
            Datum::Packed { kind, value, expires_at } => {
                (KeyData::Packed(*kind, value.clone()), *expires_at)
            }
            Datum::Paged { kind, root, expires_at } => {
                (KeyData::Paged(*kind, Arc::clone(root), pager()), *expires_at)
            }
            Datum::Tombstone { .. } => return None,
            // `Locked` is never nested.
            Datum::Locked(locked) => return LiveKey::with_pager(&locked.datum, pager),
        };
        Some(LiveKey { content, expires_at })
    }
}

macro_rules! collections {
    ($($name:ident),+) => {
        $(impl Collection for $name {
            const KIND: CollectionType = CollectionType::$name;

            fn read(from: Unpacker) -> Option<$name> {
                $name::read_from(from)
            }

            fn write(&self, to: &mut Packer) {
                self.write_to(to);
            }

            fn is_empty(&self) -> bool {
                self.len() == 0
            }

            fn into_content(this: Rc<$name>) -> KeyData {
                KeyData::$name(this)
            }

            fn of(content: &mut KeyData) -> Option<&mut Rc<$name>> {
                match content {
                    KeyData::$name(this) => Some(this),
                    _ => None,
                }
            }
        })+
    };
}

collections!(List, Set, SortedSet, Hash, Stream, Entity);

/// Fuzz target: any bytes that decode as a collection must survive a round trip.
pub fn fuzz(bytes: &[u8]) {
    fn check<T: Collection>(bytes: &[u8]) {
        let Some(read) = T::read(Unpacker::new(&Value::from(bytes))) else { return };
        let mut written = Packer::default();
        read.write(&mut written);
        let written = written.into_value();
        let again = T::read(Unpacker::new(&written));
        let mut twice = Packer::default();
        if let Some(again) = again {
            again.write(&mut twice);
        }
        assert!(
            twice.into_value() == written,
            "a {} does not survive a round trip",
            T::KIND.name()
        );
    }
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 6 {
        0 => check::<List>(bytes),
        1 => check::<Set>(bytes),
        2 => check::<SortedSet>(bytes),
        3 => check::<Hash>(bytes),
        4 => check::<Stream>(bytes),
        _ => check::<Entity>(bytes),
    }
}
