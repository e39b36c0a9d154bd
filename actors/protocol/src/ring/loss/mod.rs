//! Loss guard: decides whether a learner may vote without the data that it has lost.
//!
//! Two empty voters form a quorum, and outvote a third replica that holds the records. So
//! `accept-loss` requires `--force` if, for any range:
//! - a replica does not answer. It may hold the lost data, and would be outvoted when it returns.
//! - with quorums, both others vote, but one has not finished copying (its loss was just accepted).
//!   That replica and this node would outvote the third.
//!
//! Otherwise one more voter is safe: every quorum includes a replica that holds the records, and a
//! chain restarts only if none of its members is in sync.
//!
//! A learner may also be [blocked by a move](is_blocked_by_move). Every node must then answer,
//! because any of them may have a newer ring map, in which the move has ended.
//!
//! "Finished copying" means `caught_up`, not `level`. While ranges lack a quorum, nodes keep
//! suspecting each other, so none stays in sync for long. A caught-up node may still lack single
//! records until its next anti-entropy pass.

use super::{NodeId, RangeId, Ring, availability::is_blocked_by_move};
use std::collections::BTreeSet;

/// The reported state of a node's replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaState {
    /// Does not vote yet.
    Learning,
    /// Votes, but has not finished copying from the other replicas.
    Copying,
    /// Votes, and has copied what it missed.
    CaughtUp,
}

/// The state of the other replicas of a node's ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OtherReplicas {
    /// All other replicas vote, so the node can copy from them.
    AllVote,
    /// The node cannot catch up, and all nodes that may have its data answer.
    SafeToAccept,
    /// These nodes did not report whether they vote.
    Silent(BTreeSet<NodeId>),
    /// These nodes vote but have not finished copying.
    Copying(BTreeSet<NodeId>),
}

/// The changes that `accept-loss` makes, besides letting the node vote.
#[derive(Clone, Debug, Default)]
pub struct LossAcceptance {
    /// The chains that may restart from the node, each with whether it does so without silent
    /// members.
    pub chains: Vec<(RangeId, bool)>,
    /// The replicas whose rows may be overwritten. Each keeps a copy of its store before that.
    pub at_risk: BTreeSet<NodeId>,
}

impl LossAcceptance {
    /// `state_of` is as for [`classify_others`].
    pub fn plan(
        ring: &Ring,
        id: NodeId,
        is_forced: bool,
        state_of: impl Fn(NodeId) -> Option<ReplicaState>,
    ) -> LossAcceptance {
        let has_chains = ring.map().has_chains;
        let mut plan = LossAcceptance::default();
        for range in ring.map().ranges.iter().filter(|range| range.is_voter(id)) {
            let others = || range.voters().filter(|node| *node != id);
            let count = |state| others().filter(|node| state_of(*node) == Some(state)).count();
            let has_source = count(ReplicaState::CaughtUp) > 0;
            let voters = count(ReplicaState::Copying) + count(ReplicaState::CaughtUp);
            let is_outvoted =
                is_forced && !has_chains && count(ReplicaState::Copying) > 0 && voters > 1;
            plan.at_risk.extend(others().filter(|node| match state_of(*node) {
                None => true,
                Some(ReplicaState::CaughtUp) => is_outvoted,
                Some(ReplicaState::Copying) => is_outvoted || (has_chains && !has_source),
                // A learner drops the rows that the voters lack, once they are a quorum.
                Some(ReplicaState::Learning) => voters > 0,
            }));
            plan.chains.extend(has_chains.then_some((range.id, is_forced && !has_source)));
        }
        plan
    }
}

/// Classifies the other replicas of node `id`. `state_of` returns `None` for an unreachable node.
pub fn classify_others(
    ring: &Ring,
    id: NodeId,
    state_of: impl Fn(NodeId) -> Option<ReplicaState>,
) -> OtherReplicas {
    let (mut all_vote, mut copying) = (true, BTreeSet::new());
    for range in ring.ranges_of(id) {
        let of_range = ring.preference_list(range).into_iter().filter(|node| *node != id);
        let states: Vec<_> = of_range.map(|node| (node, state_of(node))).collect();
        let nodes_in =
            |what| states.iter().filter(move |(_, it)| *it == what).map(|(node, _)| *node);
        if nodes_in(None).chain(nodes_in(Some(ReplicaState::Learning))).next().is_some() {
            all_vote = false;
        } else if ring.map().has_chains {
            // Voters that are not in sync cannot continue a chain.
            all_vote &= nodes_in(Some(ReplicaState::CaughtUp)).next().is_some();
        } else {
            copying.extend(nodes_in(Some(ReplicaState::Copying)));
        }
    }
    let peers_in =
        |state| Vec::from_iter(ring.nodes().filter(|it| *it != id && state_of(*it) == state));
    let is_blocked = is_blocked_by_move(ring, id, &peers_in(Some(ReplicaState::Learning)));
    let shares_range =
        |peer| ring.map().ranges.iter().any(|it| it.is_voter(id) && it.is_voter(peer));
    let silent = BTreeSet::from_iter(
        peers_in(None).into_iter().filter(|peer| is_blocked || shares_range(*peer)),
    );
    let can_copy = all_vote && !is_blocked;
    match (can_copy, silent.is_empty(), copying.is_empty()) {
        (true, _, _) => OtherReplicas::AllVote,
        (false, false, _) => OtherReplicas::Silent(silent),
        (false, true, false) => OtherReplicas::Copying(copying),
        (false, true, true) => OtherReplicas::SafeToAccept,
    }
}

#[cfg(test)]
mod tests;
