//! Ballots and stamps, which order the states of a register.
//!
//! A ballot belongs to one node, and is used for only one prepare (CASPaxos, Rystsov 2018, §2.2).
//! That node may then write any number of versions under it.

use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A Paxos ballot, ordered by round and then by node. Displays as `3.5554`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// The round number. A node never uses a round twice, even across restarts.
    pub round: u64,
    /// The node that prepared the ballot. Only that node may write under it.
    pub node: NodeId,
}

impl Ballot {
    /// Lower than every ballot in use.
    pub const ZERO: Ballot = Ballot { round: 0, node: NodeId(0) };

    /// The largest ballot of a round. A replica that promises it refuses the whole round.
    #[must_use]
    pub fn last_of(round: u64) -> Ballot {
        Ballot { round, node: NodeId(u32::MAX) }
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.node.0 == u32::MAX {
            write!(f, "{}.max", self.round)
        } else {
            write!(f, "{}.{}", self.round, self.node)
        }
    }
}

/// Identifies and orders the records of a key: by ballot, then by version. Displays as `v7@3.5554`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    /// The ballot under which the record was written.
    pub ballot: Ballot,
    /// The number of writes to the key, including this one.
    pub version: u64,
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}@{}", self.version, self.ballot)
    }
}
