//! Messages for leases, with which the transactions of different nodes queue for contended keys.

use super::RpcId;
use serde::{Deserialize, Serialize};

/// Requests a lease from the lease manager. The sender repeats the request while it waits for the
/// lease or holds it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskLease {
    /// The id of the lease.
    pub rpc: RpcId,
    /// The ring positions of the keys (their 64-bit prefixes).
    pub keys: Vec<u64>,
}

/// The response to an [`AskLease`]. It is also sent as soon as a waiting request is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseState {
    /// The id of the lease.
    pub rpc: RpcId,
    /// False while an earlier request for one of the keys exists.
    pub granted: bool,
}

/// Ends a lease, or withdraws the request for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EndLease {
    /// The id of the lease.
    pub rpc: RpcId,
}
