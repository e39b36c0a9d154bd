//! Messages for failure detection, membership, tracing and client notifications.

use super::RpcId;
use crate::{
    record::{Key, Value, dedup::OpId},
    ring::NodeId,
};
use serde::{Deserialize, Serialize};

/// The failure detector's ping of a late or suspected node. It also measures the round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probe {
    /// The RPC id.
    pub rpc: RpcId,
}

/// The response to a [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Alive {
    /// The RPC id of the probe.
    pub rpc: RpcId,
}

/// Tells a node that it may have missed writes, so that it starts anti-entropy. It was suspected, or
/// the sender's queue has dropped accepts for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Missed {}

/// Like [`Missed`], but the sender has dropped no message, so the node's checks stay valid.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Suspected {}

/// Tells a node of the [queueing delay](crate::overload::queue_delay) between the sender and a third
/// node. A write along a chain crosses links that its router does not measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct QueueDelay {
    /// The other end of the link.
    pub peer: NodeId,
    /// The delay in milliseconds.
    pub millis: u32,
}

/// Tells a node that the sender's background work is behind, so that it throttles its writers. All
/// nodes get it once a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Backlog {
    /// Whether the backlog has grown since the last report. If not, the write rate rises slowly.
    pub is_growing: bool,
}

/// A starting node's introduction to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Greet {
    /// The id of the sender's store. An empty data directory gets a new id.
    pub store: u64,
}

/// The response to [`Greet`]: what the peer has stored about the starting node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Welcome {
    /// The store id from the greeting.
    pub store: u64,
    /// The first store id that the peer saw for this node. Equals `store` if the node is new.
    pub known_store: u64,
    /// The largest incarnation of the starting node that the peer has seen.
    pub incarnation: u64,
    /// An upper bound on the Paxos rounds that the peer has promised or used.
    pub ceiling: u64,
}

/// Requests a peer's records of the stores and incarnations of other nodes. In a changed ring, a
/// node asks each peer until that peer has answered once.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AskIncarnations {
    /// The nodes that the sender has not met since its start, or all if its directory is new.
    pub nodes: Vec<NodeId>,
}

/// The response to [`AskIncarnations`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KnownIncarnations {
    /// The requested nodes that the peer remembers.
    pub nodes: Vec<(NodeId, PeerIncarnations)>,
}

/// The stores and incarnations of a peer, as another node has recorded them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerIncarnations {
    /// The first store seen.
    pub store: u64,
    /// The largest incarnation seen, with any store.
    pub incarnation: u64,
    /// The most recently seen store.
    pub latest_store: u64,
    /// The latest incarnation of that store.
    pub latest_incarnation: u64,
    /// Stores that were replaced by others.
    pub former: Vec<u64>,
}

/// Asks a node to save its in-memory trace events for a request that was slow, failed or was
/// retried. Only diagnostics depend on it. The router sends it to the key's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Keep {
    /// The request's key.
    pub key: Key,
    /// The request's operation id.
    pub op: OpId,
    /// Milliseconds since the request began.
    pub ago: u32,
}

/// A notification for the clients of other nodes. It is delivered at most once.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct News {
    /// The kind of notification.
    pub topic: Topic,
    /// The channel or the key.
    pub name: Value,
    /// The published message. For `Awaited`: what the sender's blocked clients wait for, and how
    /// long the oldest has waited; or empty.
    pub body: Value,
}

/// The kind of a [`News`] notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// A message was published on a channel.
    Channel,
    /// A message was published on a shard channel.
    Shard,
    /// A client of the sender is blocked on this key.
    Awaited,
    /// This key, on which a client is blocked, was written. For the catalog's key, the body is a
    /// [`CatalogReport`](crate::node::catalog_lease::CatalogReport).
    Written,
}
