//! Key bytes with a cached hash ring position.
//!
//! The router, the coordinator, the digests and the store all need the position, and one SHA-1
//! costs as much as a hundred clones of the key. The cache is cloned with the key, but is never
//! compared, hashed or serialized.

use super::placement::prefix_of;
use crate::common::short_bytes::ShortBytes;
use std::{
    cmp::Ordering,
    hash::{Hash, Hasher},
    num::NonZeroU64,
    ops::Deref,
};

#[derive(Clone)]
pub(crate) struct KeyBytes {
    bytes: ShortBytes,
    /// The cached ring position, if any. A position of zero cannot be cached, and is recomputed.
    prefix: Option<NonZeroU64>,
}

impl KeyBytes {
    #[inline]
    pub(crate) fn prefix(&self) -> u64 {
        self.prefix.map_or_else(|| prefix_of(self), NonZeroU64::get)
    }

    #[inline]
    pub(crate) fn set_prefix(&mut self, prefix: u64) {
        debug_assert_eq!(prefix, prefix_of(self), "the prefix belongs to another key");
        self.prefix = NonZeroU64::new(prefix);
    }
}

impl<T: Into<ShortBytes>> From<T> for KeyBytes {
    fn from(bytes: T) -> KeyBytes {
        KeyBytes { bytes: bytes.into(), prefix: None }
    }
}

impl Deref for KeyBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl PartialEq for KeyBytes {
    fn eq(&self, other: &KeyBytes) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for KeyBytes {}

impl PartialOrd for KeyBytes {
    fn partial_cmp(&self, other: &KeyBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for KeyBytes {
    fn cmp(&self, other: &KeyBytes) -> Ordering {
        self.bytes.cmp(&other.bytes)
    }
}

impl Hash for KeyBytes {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}
