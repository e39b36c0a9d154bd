//! Messages that spread the ring map, and collect the nodes' reports for a ring change.

use super::RpcId;
use crate::ring::{Ring, report::NodeReport};
use serde::{Deserialize, Serialize};

/// The epoch of the sender's ring map, sent with the status exchange and after a refused epoch
/// stamp. Of two nodes with different epochs, the one that is ahead sends its map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingEpoch {
    /// The epoch.
    pub epoch: u64,
}

/// A ring map that has been decided.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NewRing {
    /// The map.
    pub ring: Ring,
}

/// Requests a node's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskRingReport {
    /// The RPC id.
    pub rpc: RpcId,
}

/// The response to [`AskRingReport`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RingReport {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The node's rows, progress and disk space.
    pub report: Box<NodeReport>,
}
