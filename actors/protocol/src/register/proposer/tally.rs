//! Vote tally: which replicas have responded to a round, and which of them voted.

use crate::ring::NodeId;
use smallvec::SmallVec;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct VoteTally {
    replicas: usize,
    /// (node, whether it voted), sorted by node.
    answers: SmallVec<(NodeId, bool), 3>,
}

impl VoteTally {
    pub(super) fn new(replicas: usize) -> VoteTally {
        VoteTally { replicas, answers: SmallVec::new() }
    }

    /// Counts a vote. It overrides an earlier refusal from that replica, which may have answered
    /// the ballot's prepare rather than its accept.
    pub(super) fn vote(&mut self, from: NodeId) {
        self.answer(from, true);
    }

    pub(super) fn refuse(&mut self, from: NodeId) {
        self.answer(from, false);
    }

    fn answer(&mut self, from: NodeId, votes: bool) {
        let at = self.answers.partition_point(|(node, _)| *node < from);
        match self.answers.get_mut(at) {
            Some((node, has_voted)) if *node == from => *has_voted |= votes,
            _ => self.answers.insert(at, (from, votes)),
        }
    }

    pub(super) fn forget(&mut self, from: NodeId) {
        self.answers.retain(|(node, _)| *node != from);
    }

    pub(super) fn has_responded(&self, from: NodeId) -> bool {
        self.answers.iter().any(|(node, _)| *node == from)
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.answers.iter().filter(|(_, votes)| *votes).map(|(node, _)| *node)
    }

    /// Whether `node` has answered without voting.
    pub(super) fn has_refused(&self, node: NodeId) -> bool {
        self.answers.contains(&(node, false))
    }

    pub(super) fn all_responded_except(&self, unqueried: usize) -> bool {
        self.answers.len() + unqueried >= self.replicas
    }
}
