//! Reads a node's identity without opening its data directory, which a running node may hold.

use super::{StoreError, identity_file};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::path::Path;

/// The part of `identity.toml` that tells to which ring a directory belongs.
#[derive(Clone, Debug, Default)]
pub struct IdentitySummary {
    pub node: NodeId,
    /// See [`Identity::cluster_stores`](super::Identity::cluster_stores).
    pub cluster_stores: Vec<u64>,
    /// The cluster id with which the directory was created.
    pub cluster: u64,
    /// The replication and the quorums with which the directory was created.
    pub strategy: String,
    /// Whether the node was admitted, and has lost no data since.
    pub is_voter: bool,
    /// Whether the directory is as good as an empty one.
    pub is_unused: bool,
    pub founding: Option<u64>,
    /// The other nodes that have ever connected.
    pub peers: Vec<NodeId>,
    /// The stored ring map.
    pub ring: Option<Ring>,
}

impl IdentitySummary {
    /// Reads the identity in the node directory `dir`. Returns `None` if there is none.
    ///
    /// # Errors
    /// The file is unreadable, damaged or of a newer format.
    pub fn read(dir: &Path) -> Result<Option<IdentitySummary>, StoreError> {
        let path = dir.join(identity_file::FILE);
        let Some(text) = identity_file::read(&path)? else { return Ok(None) };
        let file = identity_file::parse(&path, &text)?;
        Ok(Some(IdentitySummary {
            cluster_stores: file.cluster_stores(),
            node: NodeId(file.node),
            cluster: file.cluster.0,
            is_voter: file.member && file.learner.is_none(),
            is_unused: file.is_unused(),
            founding: file.founding().id(),
            peers: file.peers.iter().map(|peer| NodeId(peer.node)).collect(),
            ring: file.decode_ring(&path)?,
            strategy: file.strategy,
        }))
    }
}
