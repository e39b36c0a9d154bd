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
    pub fn open(path: &Path) -> Result<KeptSnapshot, StoreError> {
        let store = Arc::new(open_kept(path)?).snapshot();
        Ok(KeptSnapshot(ReplicaSnapshot {
            store: store.ok_or_else(|| StoreError::Failed { path: path.into() })?,
            state: ReplicaRole { node: NODE, votes: true, chains: BTreeMap::new() },
            ring: Ring::new([NODE], 1),
        }))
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
