//! Client ids: unique in the cluster, and each names the node of its connection.
//!
//! An id is a sequence number times [`NODE_SLOTS`], plus the node's index in the ring map. The
//! sequence starts at the node's start time in milliseconds, so an id from before a restart names no
//! later connection, unless the node accepted more than 1,000 connections a second on average. Ids
//! stay below 2⁵³, the limit of integers in JavaScript and Lua.

use simpledynamo_protocol::ring::{NodeId, Ring};

/// More than the number of nodes in a cluster.
const NODE_SLOTS: u64 = 1_024;
/// The slot of a node that is not in the ring map yet. No node has this index.
const NO_SLOT: u64 = NODE_SLOTS - 1;

pub(crate) struct ClientIds {
    first: u64,
}

impl ClientIds {
    pub(crate) fn new(wall_millis: u64) -> ClientIds {
        ClientIds { first: wall_millis }
    }

    /// The id of the connection with the given number at the node `me`.
    pub(crate) fn nth(&self, number: u64, ring: &Ring, me: NodeId) -> u64 {
        (self.first + number) * NODE_SLOTS + ring.node(me).map_or(NO_SLOT, |it| it.index.into())
    }

    pub(crate) fn node_of(id: u64, ring: &Ring) -> Option<NodeId> {
        ring.map().nodes.iter().find(|it| u64::from(it.index) == id % NODE_SLOTS).map(|it| it.id)
    }
}
