//! Placement: the function that gives each key its position on the ring.
//!
//! Rows are stored by position, so a cluster keeps its placement for life. Every [`Key`](super::Key)
//! computes its own position, and so the placement is a setting of the whole process.

use super::database::Database;
use crc::{CRC_16_XMODEM, Crc};
use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};
use std::{cell::Cell, marker::PhantomData, sync::OnceLock};

/// The bits of a hash slot of Redis Cluster.
pub const HASH_SLOT_BITS: u32 = 14;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Placement {
    /// A position is the SHA-1 of the stored key.
    #[default]
    Sha1,
    /// The leading bits are the [hash slot](hash_slot) of the client's name for the key instead. Keys
    /// with the same `{tag}` thus have the same replicas.
    Slots,
}

static IN_USE: OnceLock<Placement> = OnceLock::new();

thread_local! {
    /// The number of [`DefaultPlacement`]s on this thread.
    static DEFAULT_GUARDS: Cell<usize> = const { Cell::new(0) };
}

/// Keeps this thread at the default placement until it is dropped. A simulated cluster would
/// otherwise lose its keys when a real node in the same process activates another placement.
pub struct DefaultPlacement(PhantomData<*const ()>);

impl DefaultPlacement {
    #[must_use]
    pub fn pin() -> DefaultPlacement {
        DEFAULT_GUARDS.set(DEFAULT_GUARDS.get() + 1);
        DefaultPlacement(PhantomData)
    }
}

impl Drop for DefaultPlacement {
    fn drop(&mut self) {
        DEFAULT_GUARDS.set(DEFAULT_GUARDS.get() - 1);
    }
}

impl Placement {
    /// The name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Placement::Sha1 => "sha1",
            Placement::Slots => "slots",
        }
    }

    /// The placement of the process, once one is activated. A simulation keeps its own thread at
    /// the placement with which it started.
    #[must_use]
    #[inline]
    pub fn active() -> Option<Placement> {
        match DEFAULT_GUARDS.get() {
            0 => IN_USE.get().copied(),
            _ => Some(Placement::default()),
        }
    }

    /// Makes this the placement of the process. Call it before a store is opened.
    ///
    /// # Errors
    /// The process already uses the other placement.
    pub fn activate(self) -> Result<(), &'static str> {
        match *IN_USE.get_or_init(|| self) == self {
            true => Ok(()),
            false => Err("one process cannot run nodes of clusters with different `placement`"),
        }
    }

    #[must_use]
    #[inline]
    pub fn position(self, stored: &[u8]) -> [u8; 20] {
        let mut position: [u8; 20] = Sha1::digest(stored).into();
        if self == Placement::Slots {
            let [first, second, ..] = &mut position;
            let kept = u16::from(*second) & (u16::MAX >> HASH_SLOT_BITS);
            let slot = hash_slot(Database::of(stored).1) << (u16::BITS - HASH_SLOT_BITS);
            [*first, *second] = (slot | kept).to_be_bytes();
        }
        position
    }
}

/// The position of a stored key, by the placement of this process.
#[must_use]
#[inline]
pub fn position_of(stored: &[u8]) -> [u8; 20] {
    Placement::active().unwrap_or_default().position(stored)
}

/// The leading 64 bits of [`position_of`].
#[must_use]
#[inline]
pub fn prefix_of(stored: &[u8]) -> u64 {
    position_of(stored).first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Redis Cluster's slot of a key: the CRC-16 (XMODEM) of its `{tag}`, or else of the whole key.
#[must_use]
pub fn hash_slot(key: &[u8]) -> u16 {
    static CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = key.get(open + 1..)?;
        rest.get(..rest.iter().position(|byte| *byte == b'}')?)
    });
    CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % (1 << HASH_SLOT_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis() {
        assert_eq!(hash_slot(b"123456789"), 0x31c3);
        assert_eq!(hash_slot(b"foo"), 12_182);
        assert_eq!(hash_slot(b"a{foo}{bar}"), 12_182);
        assert_eq!(hash_slot(b"}{foo}"), 12_182);
        assert_eq!(hash_slot(b"a{{foo}}"), hash_slot(b"{foo"));
        assert_ne!(hash_slot(b"{}{foo}"), 12_182);
        assert_ne!(hash_slot(b"{}a"), hash_slot(b"{}b"));
    }

    /// Stored rows depend on these bytes.
    #[test]
    fn a_position_starts_with_the_slot_of_the_name_in_every_database() {
        assert_eq!(Placement::Sha1.position(b"foo")[..4], [0x0b, 0xee, 0xc7, 0xb5]);
        assert_eq!(Placement::Slots.position(b"foo")[..4], [0xbe, 0x5a, 0xc7, 0xb5]);
        for database in Database::all() {
            let [first, second, ..] = Placement::Slots.position(&database.key(b"foo"));
            assert_eq!(u16::from_be_bytes([first, second]) >> 2, 12_182);
        }
    }
}
