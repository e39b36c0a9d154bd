//! Quorums: decides whether a set of replicas is large enough for a round, a read or a scan.
//!
//! Callers pass node ids and never compare counts themselves, so a rule that depends on which
//! nodes answered, such as a joint quorum, is a change to this file.

use super::NodeId;

/// A quorum rule: any `size` of a range's `replicas` form a quorum.
#[derive(Clone, Copy, Debug)]
pub struct Quorum<'a> {
    replicas: &'a [NodeId],
    size: usize,
}

impl<'a> Quorum<'a> {
    #[must_use]
    #[inline]
    pub fn new(replicas: &'a [NodeId], size: usize) -> Quorum<'a> {
        Quorum { replicas, size }
    }

    pub(crate) fn majority(replicas: &'a [NodeId]) -> Quorum<'a> {
        Quorum::new(replicas, replicas.len() / 2 + 1)
    }

    pub(crate) fn size(self) -> usize {
        self.size
    }

    /// Whether `nodes`, which must be distinct replicas, contain a quorum.
    #[inline]
    pub fn is_met_by(self, nodes: impl Iterator<Item = NodeId>) -> bool {
        nodes.count() >= self.size
    }

    /// Whether the replicas that are not `excluded` contain a quorum.
    pub fn is_met_without(self, excluded: impl Fn(NodeId) -> bool) -> bool {
        self.is_met_by(self.replicas.iter().copied().filter(|node| !excluded(*node)))
    }

    /// Takes just enough `candidates` from the front to form a quorum, or all if there are too few.
    pub(crate) fn pick<I: Iterator<Item = NodeId>>(self, candidates: I) -> std::iter::Take<I> {
        candidates.take(self.size)
    }
}
