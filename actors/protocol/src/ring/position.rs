//! Node ids, range ids, and positions on the hash ring.

use serde::{Deserialize, Serialize};
use simpledynamo_data::value::placement::{self, Placement};
use std::{fmt, str::FromStr};

/// A node's id. Its position on the ring is the SHA-1 of its decimal text.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u32);

impl NodeId {
    #[must_use]
    pub fn position(self) -> Position {
        Position::sha1(self.to_string().as_bytes())
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(NodeId)
    }
}

/// A point on the ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position(pub [u8; 20]);

impl Position {
    pub const MAX: Position = Position([u8::MAX; 20]);

    /// The last position that has this [prefix](Position::prefix).
    #[must_use]
    pub fn last_with(prefix: u64) -> Position {
        let mut position = Position::MAX;
        position.0.iter_mut().zip(prefix.to_be_bytes()).for_each(|(byte, new)| *byte = new);
        position
    }

    /// The position of a stored key.
    #[must_use]
    pub fn of(key: &[u8]) -> Position {
        Position(placement::position_of(key))
    }

    #[must_use]
    pub fn sha1(bytes: &[u8]) -> Position {
        Position(Placement::Sha1.position(bytes))
    }

    /// The leading 64 bits. Stored rows are sorted by this prefix, and scan cursors refer to it.
    #[must_use]
    pub fn prefix(&self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The id of a range. An id is never reused, and only the [`Ring`](super::Ring) knows the range's
/// bounds and replicas.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RangeId(pub u16);

impl fmt::Display for RangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
