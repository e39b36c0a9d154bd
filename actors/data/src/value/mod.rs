//! Keys, values, and the stored contents of a key.

pub mod database;
#[doc(hidden)]
pub mod field_expiry;
#[doc(hidden)]
pub mod group_header;
pub mod intent;
pub(crate) mod key_bytes;
#[doc(hidden)]
pub mod key_groups;
#[doc(hidden)]
pub mod packed;
#[doc(hidden)]
pub mod page;
#[doc(hidden)]
pub mod placement;
#[doc(hidden)]
pub mod root;

use crate::value::{
    intent::{LockedKey, TxnId},
    key_bytes::KeyBytes,
    root::PagedRoot,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{fmt, ops::Deref, sync::Arc};

/// Milliseconds since the Unix epoch.
pub type WallMillis = u64;

/// Defines an immutable byte string that clones without allocating. Human-readable formats (JSON)
/// get text with Rust's byte string escapes, and binary formats get the raw bytes.
macro_rules! immutable_bytes {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($inner);

        impl Deref for $name {
            type Target = [u8];
            fn deref(&self) -> &[u8] {
                &self.0
            }
        }
        impl AsRef<[u8]> for $name {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        impl std::borrow::Borrow<[u8]> for $name {
            fn borrow(&self) -> &[u8] {
                &self.0
            }
        }
        impl From<&[u8]> for $name {
            fn from(bytes: &[u8]) -> Self {
                $name(bytes.into())
            }
        }
        impl From<Vec<u8>> for $name {
            fn from(bytes: Vec<u8>) -> Self {
                $name(bytes.into())
            }
        }
        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                $name(text.as_bytes().into())
            }
        }
        /// Escapes all but printable ASCII, and truncates long strings.
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                const SHOWN: usize = 48;
                write!(f, "{}", self.0.get(..SHOWN).unwrap_or(&self.0).escape_ascii())?;
                if self.0.len() > SHOWN { write!(f, "…({} B)", self.0.len()) } else { Ok(()) }
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "\"{self}\"")
            }
        }
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(&self.0.escape_ascii())
                } else {
                    serializer.serialize_bytes(&self.0)
                }
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Bytes;
                impl<'de> de::Visitor<'de> for Bytes {
                    type Value = $inner;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str("bytes")
                    }
                    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
                        Ok(bytes.into())
                    }
                    fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Self::Value, E> {
                        Ok(bytes.into())
                    }
                    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
                        let bytes = unescape(text.as_bytes()).map(Self::Value::from);
                        bytes.ok_or_else(|| E::custom("invalid escape, expected one of \\\\ \\' \\\" \\n \\r \\t \\xNN"))
                    }
                }
                if deserializer.is_human_readable() {
                    deserializer.deserialize_str(Bytes).map($name)
                } else {
                    deserializer.deserialize_bytes(Bytes).map($name)
                }
            }
        }
    };
}

immutable_bytes! {
    /// A stored key of 1 to 65,535 bytes; the front end checks the length. Short keys are stored
    /// inline, because every message carries and compares one.
    Key(KeyBytes)
}
immutable_bytes! {
    /// A reference-counted byte string.
    Value(Arc<[u8]>)
}

impl Value {
    /// Creates a value of zeros that `fill` changes. Converting a vector would copy it.
    pub(crate) fn filled<E>(
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Value, E> {
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, length).collect();
        fill(Arc::make_mut(&mut bytes))?;
        Ok(Value(bytes))
    }
}

impl Key {
    /// The key's position on the hash ring: the first 64 bits of its SHA-1.
    #[must_use]
    #[inline]
    pub fn prefix(&self) -> u64 {
        self.0.prefix()
    }

    /// Caches [`Key::prefix`] in this key and its future clones.
    #[inline]
    pub fn cache_prefix(&mut self) {
        self.set_prefix(self.prefix());
    }

    /// Caches a known ring position. `prefix` must be the [`Key::prefix`] of an equal key.
    #[inline]
    pub fn set_prefix(&mut self, prefix: u64) {
        self.0.set_prefix(prefix);
    }
}

/// The due time of an entity without outgoing messages or timers.
pub(crate) const NEVER: WallMillis = WallMillis::MAX;

/// Reads when an encoded entity next has a message or timer to process, from its first 8 bytes.
#[must_use]
pub fn entity_due(stored: &[u8]) -> Option<WallMillis> {
    stored.first_chunk().copied().map(WallMillis::from_le_bytes).filter(|at| *at != NEVER)
}

/// The two bytes that follow the due time of an entity, from data format 5 on. They are an invalid
/// varint, and so differ from the version that follows the due time in the first form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntityMarker {
    /// From data format 9 on.
    pub(crate) is_compact: bool,
    /// From data format 12 on.
    pub(crate) has_idempotency_tables: bool,
    /// From data format 13 on, and only in the compact form.
    pub(crate) has_leases: bool,
}

impl EntityMarker {
    pub(crate) fn encode(self) -> [u8; 2] {
        let EntityMarker { is_compact, has_idempotency_tables: has_tables, has_leases } = self;
        [0x80 | u8::from(is_compact) | u8::from(has_tables) << 1 | u8::from(has_leases) << 2, 0]
    }

    /// Returns the marker of an encoded entity, and the bytes behind it.
    #[inline]
    pub(crate) fn split(stored: &[u8]) -> Option<(EntityMarker, &[u8])> {
        let (bytes, rest) = stored.get(size_of::<WallMillis>()..)?.split_first_chunk()?;
        let [flags @ (0x80..=0x83 | 0x85 | 0x87), 0] = *bytes else { return None };
        let marker = EntityMarker {
            is_compact: flags & 1 != 0,
            has_idempotency_tables: flags & 2 != 0,
            has_leases: flags & 4 != 0,
        };
        Some((marker, rest))
    }
}

/// The inverse of `escape_ascii`. `None` if `text` is malformed.
fn unescape(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.iter().copied();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'\\' => match rest.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'x' => {
                    let mut digit = || char::from(rest.next()?).to_digit(16);
                    u8::try_from(digit()? * 16 + digit()?).ok()?
                }
                same @ (b'\\' | b'\'' | b'"') => same,
                _ => return None,
            },
            byte => byte,
        });
    }
    Some(bytes)
}

/// The stored contents of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Datum {
    /// A string.
    Live {
        /// The string's bytes.
        value: Value,
        /// The expiry, if any.
        expires_at: Option<WallMillis>,
    },
    /// The key was deleted or has expired.
    Tombstone {
        /// The time of deletion by the coordinator's clock. The tombstone may be collected after a
        /// grace period from then.
        at: WallMillis,
    },
    /// A collection or an entity.
    Packed {
        /// The data type.
        kind: CollectionType,
        /// The whole encoded collection.
        value: Value,
        /// The expiry, if any.
        expires_at: Option<WallMillis>,
    },
    /// Any other variant, together with transaction state.
    #[serde(rename = "Held")]
    Locked(#[serde(deserialize_with = "intent::deserialize_locked")] Arc<LockedKey>),
    /// A large collection or string, whose elements or chunks are in pages outside the record.
    #[doc(hidden)]
    Paged {
        /// The data type, or `None` for a string.
        #[serde(with = "root::paged_kind")]
        kind: Option<CollectionType>,
        /// The roots of the collection's trees.
        root: Arc<PagedRoot>,
        /// The expiry, if any.
        expires_at: Option<WallMillis>,
    },
}

/// The data types other than strings. The variant index is stored, so add new variants at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CollectionType {
    /// A Redis list.
    List,
    /// A Redis set.
    Set,
    /// A Redis sorted set.
    SortedSet,
    /// A Redis hash.
    Hash,
    /// A Redis stream with its consumer groups.
    Stream,
    /// An entity's state, tables, outbox and timers.
    Entity,
}

impl CollectionType {
    /// The name that `TYPE` returns.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            CollectionType::List => "list",
            CollectionType::Set => "set",
            CollectionType::SortedSet => "zset",
            CollectionType::Hash => "hash",
            CollectionType::Stream => "stream",
            CollectionType::Entity => "entity",
        }
    }
}

impl Datum {
    /// Whether the key has expired at the time `wall`.
    #[must_use]
    pub fn expired(&self, wall: WallMillis) -> bool {
        self.expires_at().is_some_and(|at| at <= wall)
    }

    /// When the key ceases to exist: at its expiry, or with the last field of a hash. `None` for a
    /// tombstone or a persistent key.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMillis> {
        match self {
            Datum::Live { expires_at, .. } | Datum::Packed { expires_at, .. } => *expires_at,
            Datum::Paged { kind, root, expires_at } => {
                field_expiry::paged_expiry(*kind, &root.header, *expires_at)
            }
            Datum::Tombstone { .. } => None,
            Datum::Locked(locked) => locked.expires_at(),
        }
    }

    /// The time of deletion. `None` if the key has a value or transaction state.
    #[must_use]
    pub fn deleted_at(&self) -> Option<WallMillis> {
        match self {
            Datum::Tombstone { at } => Some(*at),
            Datum::Locked(locked) => locked.deleted_at(),
            Datum::Live { .. } | Datum::Packed { .. } | Datum::Paged { .. } => None,
        }
    }

    /// When an entity next has an outgoing message or a timer to process.
    #[must_use]
    pub fn due_at(&self) -> Option<WallMillis> {
        entity_due(self.entity_header()?)
    }

    /// Whether the key holds an entity.
    #[must_use]
    pub fn is_entity(&self) -> bool {
        self.entity_header().is_some()
    }

    /// The encoding of the committed entity, which is all of it but its rows.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn entity_header(&self) -> Option<&Value> {
        match self.committed() {
            Datum::Packed { kind: CollectionType::Entity, value, .. } => Some(value),
            // With several trees, this type stands for a key group.
            Datum::Paged { kind: Some(CollectionType::Entity), root, .. } => {
                (root.trees.len() == 1).then_some(&root.header)
            }
            _ => None,
        }
    }

    /// The expiry and the time of deletion, as a listing reports them.
    #[must_use]
    pub fn listed(&self) -> (Option<WallMillis>, Option<WallMillis>) {
        match self {
            Datum::Locked(locked) => (locked.listed_expiry(), locked.deleted_at()),
            Datum::Paged { kind: group_header::GROUP_KIND, .. } if !self.is_entity() => {
                (self.group_due(), None)
            }
            other => (other.expires_at(), other.deleted_at()),
        }
    }

    /// The string, the encoded collection, or the header of a paged one. `None` for a tombstone.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Datum::Live { value, .. } | Datum::Packed { value, .. } => Some(value),
            Datum::Paged { root, .. } => Some(&root.header),
            Datum::Tombstone { .. } => None,
            Datum::Locked(locked) => locked.datum.value(),
        }
    }

    /// The approximate bytes that the committed contents take in a message. Pages do not count.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Datum::Live { value, .. } | Datum::Packed { value, .. } => value.len(),
            Datum::Paged { root, .. } => root.unsealed_bytes(),
            Datum::Tombstone { .. } => 0,
            Datum::Locked(locked) => locked.datum.size(),
        }
    }

    /// The size of the committed contents with all their pages, in bytes.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.root().map_or_else(|| self.size(), PagedRoot::bytes)
    }

    /// The contents without transaction state.
    #[must_use]
    pub fn committed(&self) -> &Datum {
        match self {
            Datum::Locked(locked) => &locked.datum,
            other => other,
        }
    }

    /// The contents once the write intent, if there is one, has been applied.
    #[doc(hidden)]
    #[must_use]
    pub fn intended(&self) -> &Datum {
        let Datum::Locked(locked) = self else { return self };
        let mut open = locked.intents.iter().filter(|intent| !intent.finished);
        open.find_map(|intent| intent.write.as_ref()).unwrap_or(&locked.datum)
    }

    /// Whether both have the same committed value, whatever their expiries.
    #[must_use]
    pub fn has_same_value(&self, other: &Datum) -> bool {
        self.value() == other.value() && self.root() == other.root()
    }

    /// The transaction attempt's reservation that the key holds, if any.
    #[must_use]
    pub fn reservation(&self) -> Option<TxnId> {
        let Datum::Locked(locked) = self else { return None };
        locked.intents.iter().map(|intent| intent.txn).find(|txn| txn.is_reservation())
    }

    /// The type name that `TYPE` returns.
    #[must_use]
    pub fn kind_name(&self) -> &'static str {
        match self {
            Datum::Live { .. } | Datum::Paged { kind: None, .. } => "string",
            Datum::Paged { kind: group_header::GROUP_KIND, .. } if !self.is_entity() => "group",
            Datum::Packed { kind, .. } | Datum::Paged { kind: Some(kind), .. } => kind.name(),
            Datum::Tombstone { .. } => "none",
            Datum::Locked(locked) => locked.datum.kind_name(),
        }
    }
}
