//! Messages of a cut: the snapshots that the nodes take at one moment, for a backup.

use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The id of a cut and of its snapshots. It is never reused, even after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CutId {
    /// The node that initiated the cut.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: u64,
    /// That node's sequence number.
    pub number: u64,
}

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.node, self.number)
    }
}

/// Asks a node to stop committing for a moment, and to take a snapshot of its store.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HoldCommits {
    /// The cut.
    pub cut: CutId,
}

/// The response to [`HoldCommits`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CommitsHeld {
    /// The cut.
    pub cut: CutId,
    /// Whether the hold has begun. If not, the node has refused it.
    pub has_begun: bool,
}

/// Ends a hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ResumeCommits {
    /// The cut.
    pub cut: CutId,
    /// Whether the node's [`CommitsHeld`] came in time. If not, its snapshot is useless.
    pub keep: bool,
}

/// The response to [`ResumeCommits`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CommitsResumed {
    /// The cut.
    pub cut: CutId,
    /// Whether the hold lasted until the request arrived, and the node keeps its snapshot.
    pub is_kept: bool,
}
