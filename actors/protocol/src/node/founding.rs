//! Founding ids: tell apart the clusters that were started from the same `cluster.toml`.
//!
//! A cluster that was restored from a backup has the node ids and the secret of its predecessor.
//! Each *founding*, a first start on empty directories, therefore gets a random id. Both sides of a
//! handshake state theirs in a [`FoundingClaim`], and [`judge`] decides whether they are peers.
//!
//! The node with the lowest id chooses the founding id, once every peer has stated that it has
//! none. A cluster of an earlier release gets its id in the same way, when its upgrade is complete.

use crate::ring::{NodeId, Ring, map::NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The founding to which a data directory belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Founding {
    /// The directory has never been a replica, so it may join any founding.
    #[default]
    Empty,
    /// The directory is from before its cluster had an id, or an earlier release has rewritten it.
    Unknown,
    Id(u64),
}

impl Founding {
    #[must_use]
    pub fn id(self) -> Option<u64> {
        if let Founding::Id(id) = self { Some(id) } else { None }
    }
}

/// A node's statement about its data directory, made to one peer in a handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingClaim {
    pub founding: Founding,
    /// Whether the sender has recorded the peer's store as one of its cluster.
    pub knows_store: bool,
    /// Identifies the last `accept-loss` that may overwrite rows of the peer.
    pub loss_notice: Option<u64>,
    /// The latest notices for other nodes, which may meet the peer first when they return. No more
    /// fit into a packet.
    pub relayed: [Option<(NodeId, u64)>; 6],
}

impl FoundingClaim {
    /// Also vouches for a newcomer whose store the sender's ring map names. A newcomer enters the
    /// map through a client port, so it may vote before its first handshake gives it the id.
    ///
    /// Only the map of a voter counts, because an empty node may have that of another founding.
    #[must_use]
    pub fn with_map(self, ring: &Ring, is_voter: bool, peer: NodeId, store: u64) -> FoundingClaim {
        let newcomer = ring.node(peer).filter(|node| node.state == NodeState::Joined);
        // A map has 0 for an unknown store.
        let is_named = store != 0 && newcomer.is_some_and(|node| node.store == store);
        FoundingClaim { knows_store: self.knows_store || (is_voter && is_named), ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundingVerdict {
    Accept,
    /// The node stores this id, and accepts the peer.
    Adopt(u64),
    Refuse,
}

/// Decides on a peer. Either both sides refuse, or neither does.
#[must_use]
pub fn judge(own: FoundingClaim, theirs: FoundingClaim) -> FoundingVerdict {
    use Founding::{Empty, Id, Unknown};
    match (own.founding, theirs.founding) {
        (Id(one), Id(other)) if one != other => FoundingVerdict::Refuse,
        (Id(_), Unknown) if !own.knows_store => FoundingVerdict::Refuse,
        (Unknown, Id(_)) if !theirs.knows_store => FoundingVerdict::Refuse,
        (Empty | Unknown, Id(id)) => FoundingVerdict::Adopt(id),
        (Id(_), _) | (_, Empty | Unknown) => FoundingVerdict::Accept,
    }
}

/// The result of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerFounding {
    /// Neither side had an id.
    Pending,
    /// Both sides have the same id.
    Same,
    Foreign,
}

/// A node's founding id, and the handshakes of its current incarnation.
#[derive(Debug, Default)]
pub struct FoundingTable {
    pub own: Option<u64>,
    /// Each peer's latest incarnation, with its result.
    peers: BTreeMap<NodeId, (u64, PeerFounding)>,
    has_accepted: bool,
}

impl FoundingTable {
    /// Records a handshake. Returns the previous result of the same incarnation.
    pub fn record(
        &mut self,
        peer: NodeId,
        incarnation: u64,
        result: PeerFounding,
    ) -> Option<PeerFounding> {
        self.has_accepted |= result != PeerFounding::Foreign;
        let before = self.peers.insert(peer, (incarnation, result));
        before.filter(|(known, _)| *known == incarnation).map(|(_, before)| before)
    }

    #[must_use]
    pub fn of(&self, peer: NodeId) -> Option<PeerFounding> {
        self.peers.get(&peer).map(|(_, result)| *result)
    }

    /// Also vouches for a peer whose running incarnation this node has accepted while neither had an
    /// id. A node records a store only when its peer dials, which may be after it has got the id.
    #[must_use]
    pub fn vouch(&self, claim: FoundingClaim, peer: NodeId, incarnation: u64) -> FoundingClaim {
        let is_pending = self.peers.get(&peer) == Some(&(incarnation, PeerFounding::Pending));
        FoundingClaim { knows_store: claim.knows_store || is_pending, ..claim }
    }

    /// The nodes of `ring` whose last handshake had this result.
    #[must_use]
    pub fn with(&self, ring: &Ring, result: PeerFounding) -> Vec<NodeId> {
        ring.nodes().filter(|node| self.of(*node) == Some(result)).collect()
    }

    /// Whether `me` chooses the id now. A leaving node does not, because its successor as the
    /// lowest node would not ask it.
    #[must_use]
    pub fn is_chosen_by(&self, ring: &Ring, me: NodeId) -> bool {
        let lacks_id = |peer| peer > me && self.of(peer) == Some(PeerFounding::Pending);
        self.own.is_none()
            && ring.node(me).is_some_and(|node| !node.is_leaving())
            && ring.nodes().all(|node| node == me || lacks_id(node))
    }

    /// Whether most peers are foreign, at least two, and the node has accepted none since its start.
    #[must_use]
    pub fn is_outnumbered(&self, ring: &Ring) -> bool {
        let foreign = self.with(ring, PeerFounding::Foreign).len();
        !self.has_accepted && foreign > 1 && 2 * foreign >= ring.nodes().count()
    }
}

#[cfg(test)]
mod tests {
    use super::{Founding::*, FoundingVerdict::*, *};

    #[test]
    fn both_sides_of_a_handshake_reach_the_same_result() {
        // The first side's founding and `knows_store`, the other's founding, and both verdicts.
        let cases = [
            (Id(1), true, Id(2), [Refuse, Refuse]),
            (Id(1), false, Id(1), [Accept, Accept]),
            (Id(1), false, Unknown, [Refuse, Refuse]),
            (Id(1), true, Unknown, [Accept, Adopt(1)]),
            (Id(1), false, Empty, [Accept, Adopt(1)]),
            (Unknown, false, Unknown, [Accept, Accept]),
            (Unknown, false, Empty, [Accept, Accept]),
        ];
        for (founding, knows_store, other, expected) in cases {
            let one = FoundingClaim { founding, knows_store, ..FoundingClaim::default() };
            let other =
                FoundingClaim { founding: other, knows_store: true, ..FoundingClaim::default() };
            assert_eq!([judge(one, other), judge(other, one)], expected, "{one:?} {other:?}");
        }
    }

    #[test]
    fn the_map_of_a_voter_vouches_only_for_the_store_of_a_newcomer() {
        use crate::ring::map::RingNode;
        let mut map = Ring::new([NodeId(1)], 1).map().successor();
        map.nodes[0].store = 11;
        let newcomer = RingNode::new(NodeId(2));
        map.nodes.push(RingNode { store: 22, index: 1, state: NodeState::Joined, ..newcomer });
        map.nodes.sort_by_key(|node| node.id.position());
        let ring = Ring::of(map).unwrap();
        let own = FoundingClaim { founding: Id(1), ..FoundingClaim::default() };
        // Whether the sender votes, the peer with its store and founding, and the verdict.
        for case @ (is_voter, peer, store, founding, expected) in [
            (true, 2, 22, Unknown, Accept),
            (false, 2, 22, Unknown, Refuse),
            (true, 2, 22, Id(2), Refuse),
            (true, 2, 23, Unknown, Refuse),
            (true, 3, 22, Unknown, Refuse),
            (true, 1, 11, Unknown, Refuse),
        ] {
            let theirs = FoundingClaim { founding, ..FoundingClaim::default() };
            let verdict = judge(own.with_map(&ring, is_voter, NodeId(peer), store), theirs);
            assert_eq!(verdict, expected, "{case:?}");
        }
    }

    #[test]
    fn a_peer_that_was_dialed_before_the_id_existed_may_dial_afterwards() {
        let mut table = FoundingTable::default();
        table.record(NodeId(2), 7, PeerFounding::Pending);
        table.record(NodeId(3), 7, PeerFounding::Foreign);
        let own = FoundingClaim { founding: Id(1), ..FoundingClaim::default() };
        let theirs = FoundingClaim { founding: Unknown, ..FoundingClaim::default() };
        for (peer, incarnation, expected) in [(2, 7, Accept), (2, 8, Refuse), (3, 7, Refuse)] {
            assert_eq!(judge(table.vouch(own, NodeId(peer), incarnation), theirs), expected);
        }
    }

    #[test]
    fn old_volumes_do_not_stop_a_node_of_the_running_cluster() {
        let stops = |nodes, handshakes: &[(u32, PeerFounding)]| {
            let mut table = FoundingTable::default();
            for (peer, result) in handshakes {
                table.record(NodeId(*peer), 1, *result);
            }
            table.is_outnumbered(&Ring::new((1..=nodes).map(NodeId), 3))
        };
        let [second, third] = [2, 3].map(|peer| (peer, PeerFounding::Foreign));
        assert!(stops(3, &[second, third]));
        assert!(!stops(5, &[second, third]));
        assert!(!stops(3, &[(2, PeerFounding::Same), second, third]));
    }

    #[test]
    fn the_lowest_node_chooses_when_every_peer_lacks_an_id() {
        let ring = Ring::new([1, 2, 3].map(NodeId), 3);
        let mut table = FoundingTable::default();
        table.record(NodeId(2), 1, PeerFounding::Pending);
        assert!(!table.is_chosen_by(&ring, NodeId(1)), "node 3 may have an id");
        table.record(NodeId(3), 2, PeerFounding::Pending);
        assert!(table.is_chosen_by(&ring, NodeId(1)));
        table.record(NodeId(1), 1, PeerFounding::Pending);
        assert!(!table.is_chosen_by(&ring, NodeId(2)));
    }
}
