//! Kept snapshot: presents a kept store to a backup as the cut of a cluster with one node.

use super::reads;
use crate::{
    replica::ReplicaSnapshot,
    storage::{Store, StoreError, open_kept},
};
use simpledynamo_protocol::{
    backup::{Cut, ReplicaRole, SnapshotRead, SnapshotReply},
    message::CutId,
    ring::{NodeId, Ring},
    time::WallMillis,
};
use std::{collections::BTreeMap, path::Path, sync::Arc};

const NODE: NodeId = NodeId(0);

pub struct KeptSnapshot(ReplicaSnapshot);

impl KeptSnapshot {
    /// Opens a store as [`open_kept`] does.
    pub fn open(path: &Path, removed: &[NodeId]) -> Result<Option<KeptSnapshot>, StoreError> {
        let store = open_kept(path, removed)?.and_then(|store| Arc::new(store).snapshot());
        let state = ReplicaRole { node: NODE, votes: true, chains: BTreeMap::new() };
        let ring = Ring::new([NODE], 1);
        Ok(store.map(|store| KeptSnapshot(ReplicaSnapshot { store, state, ring })))
    }

    /// The cut leaves out the keys that have expired by `wall`.
    #[must_use]
    pub fn cut(wall: WallMillis) -> Cut {
        Cut {
            id: CutId { node: NODE, incarnation: 0, number: 0 },
            members: vec![NODE],
            wall,
            nodes: vec![NODE],
            replicas: 1,
            read_quorum: Some(1),
            request_bytes: usize::MAX,
        }
    }

    pub fn read(&self, read: SnapshotRead) -> Result<SnapshotReply, StoreError> {
        reads::answer(&self.0, read)
    }
}
