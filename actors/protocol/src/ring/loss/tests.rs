//! Tests of `accept-loss`: single decisions, and every order of events in small clusters.

use super::{OtherReplicas, ReplicaState, classify_others};
use crate::ring::{
    NodeId, RangeId, Ring,
    map::{self, Move, MovePhase},
};
use std::collections::{BTreeMap, BTreeSet};

fn ring(nodes: u32) -> Ring {
    Ring::new((0..nodes).map(|n| NodeId(5554 + 2 * n)), 3)
}

#[test]
fn loss_is_accepted_only_if_every_other_replica_answers() {
    let (ring, me) = (ring(6), NodeId(5558));
    let near = neighbors(&ring, me);
    assert_eq!(near.len(), 4, "one of the six nodes shares no range with this one");
    assert_eq!(
        classify_others(&ring, me, |_| Some(ReplicaState::CaughtUp)),
        OtherReplicas::AllVote
    );
    assert_eq!(classify_others(&ring, me, |_| Some(ReplicaState::Copying)), OtherReplicas::AllVote);
    assert_eq!(
        classify_others(&ring, me, |_| Some(ReplicaState::Learning)),
        OtherReplicas::SafeToAccept
    );
    for other in ring.nodes().filter(|node| *node != me) {
        let except =
            |what| move |node| if node == other { what } else { Some(ReplicaState::CaughtUp) };
        let learns = classify_others(&ring, me, except(Some(ReplicaState::Learning)));
        let silent = classify_others(&ring, me, except(None));
        if near.contains(&other) {
            assert_eq!(learns, OtherReplicas::SafeToAccept, "{other} learns");
            assert_eq!(silent, OtherReplicas::Silent([other].into()));
        } else {
            assert_eq!(
                (learns, silent),
                (OtherReplicas::AllVote, OtherReplicas::AllVote),
                "{other} shares no range"
            );
        }
    }
}

/// A ring of five nodes in which one range is in its joint phase. The other ranges are at node 5.
fn moving(from: &[u32], to: &[u32], is_of_keepers: bool) -> Ring {
    let ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect();
    let still = Ring::new((1..=5).map(NodeId), 1);
    let (keepers, mut map) = (still.range_of_key(&map::key()), still.map().successor());
    map.ranges.iter_mut().for_each(|range| range.replicas = ids(&[5]));
    let range = map.ranges.iter_mut().find(|it| (it.id == keepers) == is_of_keepers).unwrap();
    range.replicas = ids(from);
    range.moving =
        Some(Move { phase: MovePhase::Joint, to: ids(to), began: 1, is_reverting: false });
    Ring::of(map).unwrap()
}

/// Classifies the peers of node 1. All of them have caught up, except node 4.
fn with_node_4(ring: &Ring, state: Option<ReplicaState>) -> OtherReplicas {
    classify_others(
        ring,
        NodeId(1),
        |it| if it.0 == 4 { state } else { Some(ReplicaState::CaughtUp) },
    )
}

#[test]
fn loss_is_accepted_during_a_move_only_if_the_keepers_cannot_cancel_it() {
    let (votes, learns) = (Some(ReplicaState::CaughtUp), Some(ReplicaState::Learning));
    let moves: [(&[u32], &[u32], _); 3] =
        [(&[1], &[1, 2, 3], votes), (&[2], &[1], votes), (&[1, 2, 3], &[1, 2, 4], learns)];
    for (from, to, state) in moves {
        assert_eq!(with_node_4(&moving(from, to, true), state), OtherReplicas::SafeToAccept);
        assert_eq!(with_node_4(&moving(from, to, false), state), OtherReplicas::AllVote);
    }
    assert_eq!(with_node_4(&moving(&[1, 2, 3], &[1, 2, 4], true), votes), OtherReplicas::AllVote);
}

#[test]
fn a_blocked_move_needs_an_answer_from_every_node() {
    let silent = OtherReplicas::Silent([NodeId(4)].into());
    assert_eq!(with_node_4(&moving(&[1], &[1, 2, 4], true), None), silent);
    assert_eq!(with_node_4(&moving(&[1], &[1, 2, 3], true), None), silent);
}

/// Returns the other nodes that share a range with `node`.
fn neighbors(ring: &Ring, node: NodeId) -> BTreeSet<NodeId> {
    let lists = ring.ranges_of(node).into_iter().map(|range| ring.preference_list(range));
    lists.flatten().filter(|other| *other != node).collect()
}

/// A model of a cluster in which some nodes lost all their data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    state_of: BTreeMap<NodeId, ReplicaState>,
    /// The replicas that hold a range's acknowledged writes.
    holds: BTreeSet<(RangeId, NodeId)>,
}

impl State {
    fn new(ring: &Ring, lost: &BTreeSet<NodeId>) -> State {
        let state_of = |node| {
            if lost.contains(&node) { ReplicaState::Learning } else { ReplicaState::CaughtUp }
        };
        let holds = ring.ranges().flat_map(|range| {
            let kept = ring.preference_list(range).into_iter().filter(|node| !lost.contains(node));
            kept.map(move |node| (range, node))
        });
        State {
            state_of: ring.nodes().map(|node| (node, state_of(node))).collect(),
            holds: holds.collect(),
        }
    }

    fn votes(&self, node: NodeId) -> bool {
        self.state_of[&node] != ReplicaState::Learning
    }

    /// The state after `node` has copied from the voters.
    fn copied(&self, ring: &Ring, node: NodeId) -> State {
        let mut next = self.clone();
        next.state_of.insert(node, ReplicaState::CaughtUp);
        for range in ring.ranges_of(node) {
            let holds =
                |other: &NodeId| self.votes(*other) && self.holds.contains(&(range, *other));
            if ring.preference_list(range).iter().any(holds) {
                next.holds.insert((range, node));
            }
        }
        next
    }

    fn next(&self, ring: &Ring) -> Vec<State> {
        let mut next = Vec::new();
        for (node, replica) in &self.state_of {
            let all_vote = neighbors(ring, *node).iter().all(|other| self.votes(*other));
            if *replica == ReplicaState::Copying || *replica == ReplicaState::Learning && all_vote {
                next.push(self.copied(ring, *node));
            }
            let states = |other| self.state_of.get(&other).copied();
            if *replica == ReplicaState::Learning
                && classify_others(ring, *node, states) == OtherReplicas::SafeToAccept
            {
                let mut accepted = self.clone();
                accepted.state_of.insert(*node, ReplicaState::Copying);
                next.push(accepted);
            }
        }
        next
    }

    /// Asserts that two empty voters never outvote an intact replica.
    fn check(&self, ring: &Ring, lost: &BTreeSet<NodeId>) {
        for range in ring.ranges() {
            let list = ring.preference_list(range);
            let empty =
                |node: &&NodeId| self.votes(**node) && !self.holds.contains(&(range, **node));
            let outvoted = list.iter().filter(empty).count() > 1;
            let kept = list.iter().any(|node| !lost.contains(node));
            assert!(
                !(kept && outvoted),
                "lost {lost:?}: {list:?} outvote an intact replica: {self:?}"
            );
        }
    }
}

/// For any set of lost disks and any order of `accept-loss` and copying, an intact replica is never
/// outvoted, and some step is possible until all nodes vote.
#[test]
fn no_order_of_events_loses_data_or_gets_stuck() {
    for ring in [ring(3), ring(4), ring(5)] {
        let nodes: Vec<_> = ring.nodes().collect();
        for mask in 1..1 << nodes.len() {
            let lost: BTreeSet<_> =
                (0..nodes.len()).filter(|n| mask >> n & 1 == 1).map(|n| nodes[n]).collect();
            let (mut seen, mut waiting) = (BTreeSet::new(), vec![State::new(&ring, &lost)]);
            while let Some(state) = waiting.pop() {
                state.check(&ring, &lost);
                let next = state.next(&ring);
                let done = nodes.iter().all(|node| state.state_of[node] == ReplicaState::CaughtUp);
                assert!(
                    done || !next.is_empty(),
                    "lost {lost:?}: no step is possible from {state:?}"
                );
                if seen.insert(state) {
                    waiting.extend(next);
                }
            }
        }
    }
}
