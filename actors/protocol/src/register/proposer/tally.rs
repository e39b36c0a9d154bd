//! Who has answered a round.

use crate::ring::NodeId;
use smallvec::SmallVec;

/// Who has answered a round, and how.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Tally {
    replicas: usize,
    /// In the order of the nodes, each with whether it votes.
    answers: SmallVec<[(NodeId, bool); 3]>,
}

impl Tally {
    pub(super) fn new(replicas: usize) -> Tally {
        Tally { replicas, answers: SmallVec::new() }
    }

    /// A vote counts after a refusal, too, because the refusal may belong to the first half of the round.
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

    /// Forgets its answer.
    pub(super) fn forget(&mut self, from: NodeId) {
        self.answers.retain(|(node, _)| *node != from);
    }

    /// Whether it has answered.
    pub(super) fn has(&self, from: NodeId) -> bool {
        self.answers.iter().any(|(node, _)| *node == from)
    }

    /// The replicas that have voted.
    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.answers.iter().filter(|(_, votes)| *votes).map(|(node, _)| *node)
    }

    /// Whether `node` has answered without voting.
    pub(super) fn has_refused(&self, node: NodeId) -> bool {
        self.answers.contains(&(node, false))
    }

    /// Whether every replica has answered, except `spared` of them.
    pub(super) fn complete_but(&self, spared: usize) -> bool {
        self.answers.len() + spared >= self.replicas
    }
}
