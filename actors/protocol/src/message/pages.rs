//! Messages for the pages of large collections.

use super::RpcId;
use crate::record::Key;
use serde::{Deserialize, Serialize};
use simpledynamo_data::value::{page::PageName, root::NewPages};

/// Requests pages from a replica. Pages are immutable, so any replica that has them may answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskPages {
    /// The RPC id.
    pub rpc: RpcId,
    /// The key.
    pub key: Key,
    /// The pages. If not all fit into one answer, the caller asks again for the rest.
    pub names: Vec<PageName>,
    /// Whether the replica should add the descendants that a command probably needs next.
    pub prefetch: bool,
}

/// The response to [`AskPages`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pages {
    /// The RPC id of the request.
    pub rpc: RpcId,
    /// The pages that were found.
    pub pages: NewPages,
    /// The requested pages that the replica lacks.
    pub absent: Vec<PageName>,
}

/// Asks a replica to keep the pages of an old root for a while, because a long read still uses it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PinPages {
    /// The key.
    pub key: Key,
    /// How long ago the root was read, in milliseconds.
    pub age: u64,
}
