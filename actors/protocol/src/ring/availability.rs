//! Availability: which of a node's ranges lack a quorum of voters.
//!
//! The result is for operators and load balancers only. No request depends on it.

use super::{
    NodeId, RangeId, Ring,
    map::{self, Range},
    quorum::{Quorum, quorum_size},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unserved {
    pub range: RangeId,
    /// The replicas that are not known to vote.
    pub without: Vec<NodeId>,
}

/// Returns the ranges of `node` whose voting replicas are no quorum. For a node without ranges, which
/// only routes, all ranges count. `size` is the quorum that is configured for `replicas` replicas.
#[must_use]
pub fn unserved(
    ring: &Ring,
    node: NodeId,
    (size, replicas): (usize, usize),
    votes: impl Fn(NodeId) -> bool,
) -> Vec<Unserved> {
    let lacks = |id| {
        let range = ring.range(id);
        let size = quorum_size(size, replicas, range.replicas.len());
        let without: Vec<_> = range.voters().filter(|replica| !votes(*replica)).collect();
        let quorum = Quorum::new(&range.replicas, size).joint(range.joint());
        let served = quorum.is_met_without(|node| without.contains(&node));
        (!served).then_some(Unserved { range: id, without })
    };
    let own = Some(ring.ranges_of(node)).filter(|own| !own.is_empty());
    own.unwrap_or_else(|| ring.ranges().collect()).into_iter().filter_map(lacks).collect()
}

/// Whether a move and `learner` wait for each other. The node cannot catch up on a joint range that
/// needs its own vote or has another learner. The driver would cancel that move, but the keepers have
/// no quorum without the learners.
#[must_use]
pub fn is_blocked_by_move(ring: &Ring, learner: NodeId, other_learners: &[NodeId]) -> bool {
    let is_learner = |node| node == learner || other_learners.contains(&node);
    let lacks_quorum = |range: &Range| !range.majority().is_met_without(is_learner);
    let blocks = |range: &Range| {
        !range.joint().is_empty()
            && range.is_voter(learner)
            && (lacks_quorum(range) || range.voters().any(|it| it != learner && is_learner(it)))
    };
    lacks_quorum(ring.locate(&map::key())) && ring.map().ranges.iter().any(blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_served_while_its_quorum_votes() {
        let ring = Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3);
        let me = NodeId(5558);
        let without = |gone: &[u32]| unserved(&ring, me, (2, 3), |node| !gone.contains(&node.0));
        assert_eq!(without(&[]), []);
        for one in [5554, 5556, 5558, 5560, 5562] {
            assert_eq!(without(&[one]), [], "one node may be down");
        }
        // In ring order: 5562, 5556, 5554, 5558, 5560.
        let missing = vec![NodeId(5560), NodeId(5562)];
        assert_eq!(without(&[5560, 5562]), [Unserved { range: RangeId(3), without: missing }]);
        assert_eq!(without(&[5556, 5562]), [], "no range of this node has both");
        assert_eq!(without(&[5554, 5556, 5560, 5562]).len(), 3, "cut off from all");
        assert_eq!(unserved(&ring, NodeId(1), (2, 3), |_| false).len(), 5, "a node without ranges");
        let alone = Ring::new([me], 1);
        assert_eq!(unserved(&alone, me, (1, 1), |_| true), []);
    }
}
