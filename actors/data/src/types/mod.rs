//! Data types: the in-memory form and the stored encoding of each collection.
//!
//! A collection is stored as one value, usually an element count followed by length-prefixed
//! elements (see [`packed`]). Commands use only the methods of each type, so the storage can change
//! without changing them.
//!
//! The encodings are a stored format. The tests of each type pin its bytes.

pub mod entity;
mod hash;
mod list;
mod message_stats;
pub mod packed;
pub(crate) mod registry;
mod set;
mod sorted_set;
pub mod stream;

pub use entity::StoredEntity;
use entity::StoredEntity as Entity;
pub use hash::Hash;
pub use list::{List, ListEnd};
pub use message_stats::MessageStats;
pub use set::Set;
pub use sorted_set::{Bound, SortedSet};
pub use stream::Stream;

use crate::value::{CollectionType, Datum, Value, WallMillis};
use packed::{Packer, Unpacker};
use std::rc::Rc;

/// A data type that is stored as [`Datum::Packed`].
pub trait Collection: Clone + Default {
    const KIND: CollectionType;

    /// Decodes a collection. `None` if the bytes are malformed.
    fn read(from: Unpacker) -> Option<Self>;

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
            KeyData::Text(_) | KeyData::Packed(..) | KeyData::Stream(_) | KeyData::Entity(_) => {
                false
            }
            KeyData::List(list) => list.is_empty(),
            KeyData::Set(set) => set.is_empty(),
            KeyData::SortedSet(set) => set.is_empty(),
            KeyData::Hash(hash) => hash.is_empty(),
        }
    }

    /// Encodes the value for storage.
    #[must_use]
    pub fn store(&self, expires_at: Option<WallMillis>) -> Datum {
        fn packed<T: Collection>(of: &T, expires_at: Option<WallMillis>) -> Datum {
            let mut bytes = Packer::default();
            of.write(&mut bytes);
            Datum::Packed { kind: T::KIND, value: bytes.into_value(), expires_at }
        }
        match self {
            KeyData::Text(value) => Datum::Live { value: value.clone(), expires_at },
            KeyData::Packed(kind, value) => {
                Datum::Packed { kind: *kind, value: value.clone(), expires_at }
            }
            KeyData::List(list) => packed(&**list, expires_at),
            KeyData::Set(set) => packed(&**set, expires_at),
            KeyData::SortedSet(set) => packed(&**set, expires_at),
            KeyData::Hash(hash) => packed(&**hash, expires_at),
            KeyData::Stream(stream) => packed(&**stream, expires_at),
            KeyData::Entity(entity) => packed(&**entity, expires_at),
        }
    }

    /// Returns the collection if it has type `T`, and decodes it on first use.
    pub fn collection<T: Collection>(&mut self) -> Option<&mut Rc<T>> {
        if let KeyData::Packed(kind, value) = self
            && *kind == T::KIND
        {
            *self = T::into_content(Rc::new(T::read(Unpacker::new(value))?));
        }
        T::of(self)
    }
}

/// The value and expiry of an existing key.
#[derive(Clone, Debug)]
pub struct LiveKey {
    pub content: KeyData,
    pub expires_at: Option<WallMillis>,
}

impl LiveKey {
    /// Converts stored contents. `None` for a tombstone.
    #[must_use]
    pub fn of(datum: &Datum) -> Option<LiveKey> {
        let (content, expires_at) = match datum {
            Datum::Live { value, expires_at } => (KeyData::Text(value.clone()), *expires_at),
            Datum::Packed { kind, value, expires_at } => {
                (KeyData::Packed(*kind, value.clone()), *expires_at)
            }
            Datum::Tombstone { .. } => return None,
            // `Locked` is never nested.
            Datum::Locked(locked) => return LiveKey::of(&locked.datum),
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
#[doc(hidden)]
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
