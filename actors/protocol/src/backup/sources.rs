//! Sources: the snapshots of a cut from which a range may be read.

use super::ReplicaRole;
use crate::ring::{NodeId, map::Range, quorum::Quorum};

#[derive(Debug)]
pub(super) enum RangeSources {
    /// Any `size` of these voters have every chosen record between them.
    Quorum { voters: Vec<NodeId>, size: usize },
    /// Each of these members has every committed record. The tail is first.
    Chain(Vec<NodeId>),
    /// The range has no quorum. The newest record of these nodes may be outdated, or not chosen.
    Remaining(Vec<NodeId>),
}

/// Whether the snapshots show that a joint phase of the range had not ended. A write under a later
/// map would have left that map at a majority of the new list. Without such writes, the old list has
/// every chosen record.
pub(super) fn excludes_later_map(range: &Range, states: &[ReplicaRole]) -> bool {
    let voters = states.iter().filter(|state| state.votes).map(|state| state.node);
    range.joint().is_empty() || Quorum::majority(range.joint()).is_met_by(voters)
}

impl RangeSources {
    /// `read_quorum` is `None` with chain replication.
    pub(super) fn of(
        range: &Range,
        read_quorum: Option<usize>,
        states: &[ReplicaRole],
    ) -> RangeSources {
        // A learner may have forgotten chosen records, and chain configurations.
        let voters = states.iter().filter(|state| state.votes && range.is_voter(state.node));
        if let Some(size) = read_quorum {
            let old = voters.map(|it| it.node).filter(|node| range.replicas.contains(node));
            return RangeSources::Quorum { voters: old.collect(), size };
        }
        let views: Vec<_> =
            voters.filter_map(|it| Some((it.node, it.chains.get(&range.id)?))).collect();
        let configs = views.iter().map(|(_, view)| &view.member.config);
        let Some(config) = configs.max_by_key(|config| config.epoch) else {
            return RangeSources::Chain(Vec::new());
        };
        // As for a read at the tail, a majority must show that no later chain was chosen.
        let confirming = views.iter().filter(|(_, view)| view.accepted_epoch <= config.epoch);
        let is_current = range.majority().is_met_by(confirming.map(|(node, _)| *node));
        let is_in_sync = |member: &NodeId| {
            let view = views.iter().find(|(node, _)| node == member).map(|(_, view)| &view.member);
            view.is_some_and(|view| view.config.epoch == config.epoch && view.is_in_sync(*member))
        };
        let members = config.members.iter().rev().map(|member| member.node);
        RangeSources::Chain(members.filter(|member| is_current && is_in_sync(member)).collect())
    }

    /// The snapshots to compare, and how many of them form a quorum. `None` if too few are left.
    pub(super) fn consult(
        &self,
        is_lost: impl Fn(&NodeId) -> bool,
    ) -> Option<(Vec<NodeId>, usize)> {
        match self {
            RangeSources::Quorum { voters, size } => {
                let left: Vec<_> = voters.iter().copied().filter(|node| !is_lost(node)).collect();
                Quorum::new(voters, *size).is_met_by(left.iter().copied()).then_some((left, *size))
            }
            RangeSources::Remaining(nodes) => {
                (!nodes.iter().any(is_lost)).then(|| (nodes.clone(), nodes.len()))
            }
            RangeSources::Chain(members) => {
                members.iter().find(|node| !is_lost(node)).map(|node| (vec![*node], 1))
            }
        }
    }
}

/// Returns the newest record of the quorum with the oldest records. It is at least as new as every
/// chosen record, and a write that has reached only one of three replicas is left out.
pub(super) fn newest_of_quorum<T, S: Ord>(
    mut records: Vec<T>,
    size: usize,
    stamp: impl Fn(&T) -> S,
) -> Option<T> {
    records.sort_by_key(stamp);
    records.into_iter().nth(size.checked_sub(1)?)
}
