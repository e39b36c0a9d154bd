//! Keys, values, and what a key holds.

pub mod database;
pub mod intent;
pub(crate) mod placed_bytes;

use crate::{
    types::entity,
    value::{intent::LockedKey, placed_bytes::PlacedBytes},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{fmt, ops::Deref, sync::Arc};

/// Milliseconds since the Unix epoch.
pub type WallMillis = u64;

/// Immutable bytes: cloning them for three replicas allocates nothing. Formats for people (JSON)
/// have them as text, escaped as in Rust's byte strings; binary formats as they are.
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
        /// Printable ASCII as it is, every other byte escaped; long ones are cut.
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
                        bytes.ok_or_else(|| E::custom("an escape that is none of \\\\ \\' \\\" \\n \\r \\t \\xNN"))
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
    /// A key: 1 to 65,535 bytes of any kind (the front end checks). A short one lies where the key
    /// does: each message names one, and the one that is looked for is compared without a detour.
    Key(PlacedBytes)
}
immutable_bytes! {
    /// A value's bytes, shared by all who have it.
    Value(Arc<[u8]>)
}

impl Key {
    /// The key's place on the ring: the leading 64 bits of its SHA-1.
    #[must_use]
    #[inline]
    pub fn prefix(&self) -> u64 {
        self.0.prefix()
    }

    /// Has this key and its copies remember their [`Key::prefix`].
    #[inline]
    pub fn place(&mut self) {
        self.place_at(self.prefix());
    }

    /// The same without hashing. `prefix` must be the [`Key::prefix`] of an equal key.
    #[inline]
    pub fn place_at(&mut self, prefix: u64) {
        self.0.place_at(prefix);
    }
}

/// The bytes that `escape_ascii` made `text` of; none where it is malformed.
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

/// A key's content, or the mark that it was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Datum {
    /// The key has a value.
    Live {
        /// Its bytes.
        value: Value,
        /// When it ends, milliseconds since the Unix epoch.
        expires_at: Option<WallMillis>,
    },
    /// The key was deleted or has expired.
    Tombstone {
        /// When, by the deleting coordinator's clock; only the grace period of collection uses it.
        at: WallMillis,
    },
    /// The key has a collection: a list, a set, a hash …
    Packed {
        /// Which type.
        kind: CollectionType,
        /// All of it, as [`crate::types`] writes it.
        value: Value,
        /// When it ends, milliseconds since the Unix epoch.
        expires_at: Option<WallMillis>,
    },
    /// Any of these, with what transactions over several keys have left there.
    Held(Arc<LockedKey>),
}

/// The types of collections. Stored: a new one goes to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CollectionType {
    /// Elements in order.
    List,
    /// Members without order.
    Set,
    /// Members in the order of their scores.
    SortedSet,
    /// Values by field.
    Hash,
    /// Entries in the order of their ids, and groups of consumers.
    Stream,
    /// The state of an [entity](crate::entity).
    Entity,
}

impl CollectionType {
    /// The name that TYPE replies.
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
    /// Whether the stamp of expiry has passed at `wall`.
    #[must_use]
    pub fn expired(&self, wall: WallMillis) -> bool {
        self.expires_at().is_some_and(|at| at <= wall)
    }

    /// When it ends; none where it is deleted or stays.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallMillis> {
        match self {
            Datum::Live { expires_at, .. } | Datum::Packed { expires_at, .. } => *expires_at,
            Datum::Tombstone { .. } => None,
            Datum::Held(held) => held.expires_at(),
        }
    }

    /// When it was deleted; none where it is there, or a transaction may still need to know about it.
    #[must_use]
    pub fn deleted_at(&self) -> Option<WallMillis> {
        match self {
            Datum::Tombstone { at } => Some(*at),
            Datum::Held(held) => held.deleted_at(),
            Datum::Live { .. } | Datum::Packed { .. } => None,
        }
    }

    /// When it has something to do by itself: an entity with letters to send, or timers.
    #[must_use]
    pub fn due_at(&self) -> Option<WallMillis> {
        match self {
            Datum::Packed { kind: CollectionType::Entity, value, .. } => entity::due(value),
            Datum::Held(held) => held.datum.due_at(),
            Datum::Live { .. } | Datum::Packed { .. } | Datum::Tombstone { .. } => None,
        }
    }

    /// Whether it is an entity.
    #[must_use]
    pub fn is_entity(&self) -> bool {
        match self {
            Datum::Packed { kind, .. } => *kind == CollectionType::Entity,
            Datum::Held(held) => held.datum.is_entity(),
            Datum::Live { .. } | Datum::Tombstone { .. } => false,
        }
    }

    /// What a listing shows of it: the expiry, and when it was deleted.
    #[must_use]
    pub fn listed(&self) -> (Option<WallMillis>, Option<WallMillis>) {
        match self {
            Datum::Held(held) => (held.listed_expiry(), held.deleted_at()),
            other => (other.expires_at(), other.deleted_at()),
        }
    }

    /// The bytes of the value or of the collection, unless deleted.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        match self {
            Datum::Live { value, .. } | Datum::Packed { value, .. } => Some(value),
            Datum::Tombstone { .. } => None,
            Datum::Held(held) => held.datum.value(),
        }
    }

    /// The name of its type, as TYPE replies it.
    #[must_use]
    pub fn kind_name(&self) -> &'static str {
        match self {
            Datum::Live { .. } => "string",
            Datum::Packed { kind, .. } => kind.name(),
            Datum::Tombstone { .. } => "none",
            Datum::Held(held) => held.datum.kind_name(),
        }
    }
}
