//! Client ids: unique in the cluster, and each names the node of its connection.
//!
//! An id is a sequence number times [`NODE_SLOTS`], plus the node's position in the ring. The
//! sequence starts at the node's start time in milliseconds, so an id from before a restart names no
//! later connection, unless the node accepted more than 1,000 connections a second on average. Ids
//! stay below 2⁵³, the limit of integers in JavaScript and Lua.

use super::wall_millis;
use simpledynamo_protocol::ring::{NodeId, Ring};

/// More than the number of nodes in a cluster.
const NODE_SLOTS: u64 = 1_024;

pub(crate) struct ClientIds {
    nodes: Vec<NodeId>,
    first: u64,
}

impl ClientIds {
    pub(crate) fn new(ring: &Ring, me: NodeId) -> ClientIds {
        let slot = ring.nodes().position(|node| node == me).unwrap_or(0) as u64;
        ClientIds { nodes: ring.nodes().collect(), first: wall_millis() * NODE_SLOTS + slot }
    }

    /// The id of this node's connection with the given number.
    pub(crate) fn nth(&self, number: u64) -> u64 {
        self.first + number * NODE_SLOTS
    }

    pub(crate) fn node_of(&self, id: u64) -> Option<NodeId> {
        self.nodes.get(usize::try_from(id % NODE_SLOTS).ok()?).copied()
    }
}
