//! Snapshot requests: what a backup asks of a node, through `DYNAMO SNAPSHOT`.
//!
//! The encoding is postcard, and the two sides may run different versions. A variant therefore
//! never changes, and new ones go at the end.

use crate::{
    chain::StoredChains,
    message::CutId,
    pages::PageName,
    record::{Datum, Key, Value, ballot::Stamp},
    register::acceptor::VoterState,
    ring::{
        NodeId, RangeId, Ring,
        chain_config::{Config, MemberState},
    },
    time::WallMillis,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An id that no node has. In [`Cut::nodes`] it says that the backup must read the nodes' ring maps.
/// Nodes of release 0.7.0 also demand it in [`SnapshotRequest::Take`].
pub const RING_MAPS: NodeId = NodeId(u32::MAX);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Makes one attempt at a cut of these nodes. With no nodes, it only tests for support.
    Take(Vec<NodeId>),
    Read(CutId, SnapshotRead),
    Release(CutId),
}

/// The longest request. A decoded key takes many times the memory of its encoding.
const REQUEST_BYTES_MAX: usize = 256 * 1024;

impl SnapshotRequest {
    /// Returns `None` if the request is malformed or too long.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<SnapshotRequest> {
        let bytes = Some(bytes).filter(|bytes| bytes.len() <= REQUEST_BYTES_MAX)?;
        let (request, rest) = postcard::take_from_bytes(bytes).ok()?;
        rest.is_empty().then_some(request)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotRead {
    State,
    /// The first rows between two ring positions, inclusive.
    Rows {
        from: u64,
        to: u64,
        detail: RowDetail,
    },
    /// The records of some keys. The reply may cover only the first ones.
    Records(Vec<Key>),
    /// Pages of large collections. The reply may cover only the first ones.
    Pages(Vec<(Key, PageName)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowDetail {
    Stamps,
    Contents,
    /// Only the stamps of the keys that are [in doubt](super::is_in_doubt).
    InDoubt,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotReply {
    Taken(Cut),
    /// The node does not have the snapshot, or no longer has it.
    Released,
    State(ReplicaRole),
    /// `next` is the position at which the interval continues.
    Rows {
        rows: Vec<SnapshotRow>,
        next: Option<u64>,
    },
    Records(Vec<Option<(Stamp, Datum)>>),
    Pages(Vec<Option<Value>>),
    /// Replaces `State` if the node's ring map does not follow from the ids of the nodes.
    MappedState(ReplicaRole, Ring),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRow {
    pub key: Key,
    pub stamp: Stamp,
    /// Set for [`RowDetail::Contents`].
    pub datum: Option<Datum>,
}

/// The result of an attempt at a cut. It describes the ring too, so that a backup with an outdated
/// `cluster.toml` cannot look for keys at the wrong nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    pub id: CutId,
    /// The nodes whose snapshots show one moment.
    pub members: Vec<NodeId>,
    /// The initiator's wall clock before that moment. Keys that had expired by then are left out.
    pub wall: WallMillis,
    /// The nodes of the ring, unless a snapshot has a ring map.
    pub nodes: Vec<NodeId>,
    /// The number of replicas for which `read_quorum` is configured.
    pub replicas: usize,
    /// `None` with chain replication.
    pub read_quorum: Option<usize>,
    /// A request of this size is within the initiator's limit on commands.
    pub request_bytes: usize,
}

/// A replica's role at the moment of its snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRole {
    pub node: NodeId,
    pub votes: bool,
    pub chains: BTreeMap<RangeId, ChainView>,
}

/// A replica's knowledge of one chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainView {
    pub member: MemberState,
    /// The epoch of the configuration that the replica has accepted, chosen or not; 0 if none.
    pub accepted_epoch: u64,
}

impl ReplicaRole {
    #[must_use]
    pub fn new(node: NodeId, voter_state: VoterState, stored: StoredChains) -> ReplicaRole {
        let StoredChains { configs, member_states } = stored;
        let view = |(range, member)| {
            let accepted = configs.get(&range).and_then(|it| Config::parse(it.datum.value()?));
            (range, ChainView { member, accepted_epoch: accepted.map_or(0, |it| it.epoch) })
        };
        let chains = member_states.into_iter().map(view).collect();
        ReplicaRole { node, votes: voter_state == VoterState::Voter, chains }
    }
}
