//! The reserved keys of the catalog.

use simpledynamo_data::value::{Key, database::reserved_key};
use simpledynamo_protocol::ring::Ring;

/// The key that orders all changes, by compare-and-set.
pub(crate) fn primary() -> Key {
    reserved_key("catalog")
}

pub(crate) fn bucket(number: u8) -> Key {
    reserved_key(&format!("scripts:{number}"))
}

/// A copy of the catalog within one range of the ring.
pub(crate) struct CopyKeys {
    /// Holds only the version, so that a check is cheap. It is written after `contents`.
    pub(crate) version: Key,
    pub(crate) contents: Key,
}

/// One copy for each range, so that a node that can serve any key can also read the catalog.
pub(crate) fn copies(ring: &Ring) -> Vec<CopyKeys> {
    /// A range is left out if none of this many names falls into it.
    const NAMES_MAX: u32 = 1 << 20;
    let key_in = |range, prefix: &str| {
        let mut keys = (0..NAMES_MAX).map(|number| reserved_key(&format!("{prefix}:{number}")));
        keys.find(|key| ring.range_of_key(key) == range)
    };
    let copy = |range| {
        Some(CopyKeys { version: key_in(range, "version")?, contents: key_in(range, "catalog")? })
    };
    ring.ranges().filter_map(copy).collect()
}
