//! Quorums: decides whether a set of replicas is large enough for a round, a read or a scan.
//!
//! Callers pass node ids and never compare counts themselves, because a *joint quorum* (Raft, §6)
//! depends on which nodes have answered.

use super::NodeId;
use smallvec::SmallVec;

/// The size of a quorum of `replicas` nodes, given the size that is `configured` for lists of
/// `configured_for` nodes. Lists of another length use a majority. All these quorums intersect.
#[must_use]
#[inline]
pub fn quorum_size(configured: usize, configured_for: usize, replicas: usize) -> usize {
    if replicas == configured_for { configured } else { replicas / 2 + 1 }
}

/// A quorum rule: any `size` of a range's `replicas`, together with a quorum of the `joint` list if
/// there is one.
#[derive(Clone, Copy, Debug)]
pub struct Quorum<'a> {
    replicas: &'a [NodeId],
    size: usize,
    joint: &'a [NodeId],
}

impl<'a> Quorum<'a> {
    #[must_use]
    #[inline]
    pub fn new(replicas: &'a [NodeId], size: usize) -> Quorum<'a> {
        Quorum { replicas, size, joint: &[] }
    }

    #[must_use]
    pub fn majority(replicas: &'a [NodeId]) -> Quorum<'a> {
        Quorum::new(replicas, replicas.len() / 2 + 1)
    }

    /// Also requires a quorum of `joint`, unless that list is empty.
    #[must_use]
    #[inline]
    pub fn joint(self, joint: &'a [NodeId]) -> Quorum<'a> {
        Quorum { joint, ..self }
    }

    pub(crate) fn size(self) -> usize {
        self.size
    }

    /// The nodes of both lists, each once.
    pub fn members(self) -> impl Iterator<Item = NodeId> + Clone + 'a {
        let added = self.joint.iter().filter(move |node| !self.replicas.contains(node));
        self.replicas.iter().chain(added).copied()
    }

    /// Whether `nodes`, which must be distinct, contain a quorum. Other nodes do not count.
    #[inline]
    pub fn is_met_by(self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let (mut old, mut new) = (0, 0);
        for node in nodes {
            old += usize::from(self.replicas.contains(&node));
            new += usize::from(self.joint.contains(&node));
        }
        let joint_size = || quorum_size(self.size, self.replicas.len(), self.joint.len());
        old >= self.size && (self.joint.is_empty() || new >= joint_size())
    }

    /// Whether the members that are not `excluded` contain a quorum.
    pub fn is_met_without(self, excluded: impl Fn(NodeId) -> bool) -> bool {
        self.is_met_by(self.members().filter(|node| !excluded(*node)))
    }

    /// Takes just enough `candidates` from the front to form a quorum, or all if there are too few.
    pub(crate) fn pick(
        self,
        candidates: impl Iterator<Item = NodeId>,
    ) -> impl Iterator<Item = NodeId> {
        let mut picked = SmallVec::<NodeId, 4>::new();
        candidates.take_while(move |node| {
            let is_needed = !self.is_met_by(picked.iter().copied());
            picked.push(*node);
            is_needed
        })
    }
}
