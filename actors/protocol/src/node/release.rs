//! Release check: a running node mixes only with its own release and the previous one.
//!
//! Releases 0.4 to 0.7 have the same handshake, and differ in the data format of their
//! [status](crate::message::status). A peer with that handshake is accepted if all of these hold:
//!
//! 1. Its running incarnation has reported the format of the [previous release](PREVIOUS_RELEASE).
//! 2. Every node of the ring has reached that format. Otherwise the peer would pass this node's
//!    records on to a node that cannot read them.
//! 3. It reads the format that has begun in the cluster.

use crate::ring::{NodeId, Ring};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

pub struct Release {
    pub name: &'static str,
    /// The data format that its status reports.
    pub data_format: u32,
}

/// The oldest release that may run in one cluster with this one.
pub const PREVIOUS_RELEASE: Release = Release { name: "0.7.0", data_format: 17 };

/// The advice to an operator whose nodes are more than one release apart.
pub struct UpgradeAdvice;

impl fmt::Display for UpgradeAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let previous = PREVIOUS_RELEASE.name;
        write!(
            f,
            "upgrade the cluster to {previous} first, or stop all nodes and start them with the new \
             program"
        )
    }
}

/// Why a peer is refused. The node is either the peer, or another node of the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReleaseRefusal {
    TooOld(NodeId),
    NotSeen(NodeId),
    Downgraded(NodeId),
}

impl fmt::Display for ReleaseRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let previous = PREVIOUS_RELEASE.name;
        match self {
            ReleaseRefusal::TooOld(node) => {
                write!(f, "node {node} runs a release before {previous}; {UpgradeAdvice}")
            }
            ReleaseRefusal::Downgraded(node) => write!(
                f,
                "node {node} runs {previous}, but a newer data format has begun; start that node \
                 with the new program"
            ),
            ReleaseRefusal::NotSeen(node) => write!(
                f,
                "nodes of {previous} are refused until node {node} has been seen with {previous} or \
                 later; start that node, or stop all nodes and start them with the new program"
            ),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseVerdict {
    Accept,
    /// The peer may get only a status poll, and none of its messages may be delivered yet.
    AwaitStatus,
    Refuse(ReleaseRefusal),
}

#[derive(Debug)]
struct PeerRelease {
    incarnation: u64,
    data_format: u32,
    refusal: Option<ReleaseRefusal>,
}

/// The latest known release of each peer, since this node's start.
#[derive(Debug, Default)]
pub struct ReleaseTable(BTreeMap<NodeId, PeerRelease>);

impl ReleaseTable {
    /// Records that an incarnation of `peer` reads this data format.
    pub fn record(&mut self, peer: NodeId, incarnation: u64, data_format: u32) {
        self.0.insert(peer, PeerRelease { incarnation, data_format, refusal: None });
    }

    /// Forgets a node that has left the ring.
    pub fn remove(&mut self, peer: NodeId) {
        self.0.remove(&peer);
    }

    /// Decides on an incarnation of `peer`. `stored_format` is the data format that all nodes have
    /// reached according to this node's directory.
    pub fn judge(
        &mut self,
        peer: NodeId,
        incarnation: u64,
        me: NodeId,
        ring: &Ring,
        stored_format: u32,
    ) -> ReleaseVerdict {
        let Some(known) = self.0.get(&peer).filter(|known| known.incarnation == incarnation) else {
            return ReleaseVerdict::AwaitStatus;
        };
        let begun_format = stored_format.max(ring.map().data_format);
        let is_downgraded = known.data_format < begun_format;
        // The directory only vouches for a node that this node has not seen since its start.
        let is_vouched = begun_format >= PREVIOUS_RELEASE.data_format;
        let nodes = std::iter::once(peer).chain(ring.nodes().filter(|node| *node != me));
        let refusal = nodes
            .filter_map(|node| self.refusal_of(node))
            .find(|refusal| matches!(refusal, ReleaseRefusal::TooOld(_)) || !is_vouched)
            .or(is_downgraded.then_some(ReleaseRefusal::Downgraded(peer)));
        self.0.entry(peer).and_modify(|known| known.refusal = refusal);
        refusal.map_or(ReleaseVerdict::Accept, ReleaseVerdict::Refuse)
    }

    fn refusal_of(&self, node: NodeId) -> Option<ReleaseRefusal> {
        match self.0.get(&node) {
            Some(known) if known.data_format >= PREVIOUS_RELEASE.data_format => None,
            Some(_) => Some(ReleaseRefusal::TooOld(node)),
            None => Some(ReleaseRefusal::NotSeen(node)),
        }
    }

    /// The reasons for which peers were last refused.
    #[must_use]
    pub fn refusals(&self) -> BTreeSet<ReleaseRefusal> {
        self.0.values().filter_map(|known| known.refusal).collect()
    }
}
