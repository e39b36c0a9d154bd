//! Redis Cluster's hash slots, and their assignment to nodes.
//!
//! With slot placement, a slot's primary is the coordinator of its keys. With SHA-1 placement, slots
//! only spread clients over the nodes.

use simpledynamo_data::value::placement::HASH_SLOT_BITS;
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{collections::BTreeSet, ops::Range};

pub(crate) const SLOTS: usize = 1 << HASH_SLOT_BITS;

/// Runs of slots in ascending order, each with its primary.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotMap(pub(crate) Vec<(Range<usize>, NodeId)>);

impl SlotMap {
    /// Gives each of `all` nodes an equal share, and divides the share of a node that is not `live`
    /// among the live ones. A live node thus always keeps its own share.
    pub(crate) fn new(all: &[NodeId], live: &[NodeId]) -> SlotMap {
        let mut runs = Vec::new();
        for (share, node) in divide(0..SLOTS, all) {
            if live.contains(&node) {
                runs.push((share, node));
            } else {
                runs.extend(divide(share, live));
            }
        }
        SlotMap(runs)
    }

    /// Gives each slot to the first `live` replica of its keys, or else to any live node.
    pub(crate) fn of_ring(ring: &Ring, live: &[NodeId]) -> SlotMap {
        let mut runs: Vec<(Range<usize>, NodeId)> = Vec::new();
        for (_, last, range) in ring.segments() {
            let start = runs.last().map_or(0, |(slots, _)| slots.end);
            let end = (last >> (u64::BITS - HASH_SLOT_BITS)) as usize + 1;
            let replica = ring.preference_list(range).into_iter().find(|id| live.contains(id));
            let any = || live.iter().cycle().nth(usize::from(range.0)).copied();
            let Some(primary) = replica.or_else(any).filter(|_| start < end) else { continue };
            match runs.last_mut() {
                Some((slots, node)) if *node == primary => slots.end = end,
                _ => runs.push((start..end, primary)),
            }
        }
        SlotMap(runs)
    }

    pub(crate) fn primary_of(&self, slot: u16) -> Option<NodeId> {
        let at = self.0.partition_point(|(slots, _)| slots.end <= usize::from(slot));
        self.0.get(at).map(|(_, primary)| *primary)
    }

    pub(crate) fn primaries(&self) -> BTreeSet<NodeId> {
        self.0.iter().map(|(_, primary)| *primary).collect()
    }

    pub(crate) fn slots_of(&self, node: NodeId) -> impl Iterator<Item = &Range<usize>> {
        self.0.iter().filter(move |(_, primary)| *primary == node).map(|(slots, _)| slots)
    }

    /// Returns the slots whose primary differs in `next`, with the old and the new primary.
    pub(crate) fn moves(&self, next: &SlotMap) -> Vec<(Range<usize>, NodeId, NodeId)> {
        let mut moves = Vec::new();
        for (old, from) in &self.0 {
            let later = next.0.iter().skip(next.0.partition_point(|(new, _)| new.end <= old.start));
            for (new, to) in later.take_while(|(new, _)| new.start < old.end) {
                let common = old.start.max(new.start)..old.end.min(new.end);
                if from != to {
                    moves.push((common, *from, *to));
                }
            }
        }
        moves
    }
}

fn divide(slots: Range<usize>, nodes: &[NodeId]) -> impl Iterator<Item = (Range<usize>, NodeId)> {
    let edge = move |at: usize| slots.start + slots.len() * at / nodes.len();
    let shares = nodes.iter().enumerate().map(move |(at, node)| (edge(at)..edge(at + 1), *node));
    shares.filter(|(share, _)| !share.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::placement::{Placement, hash_slot};
    use simpledynamo_protocol::ring::{Position, map::RingNode};

    #[test]
    fn with_slot_placement_a_primary_is_the_first_live_replica() {
        let all = [1, 2, 3, 4, 5].map(NodeId);
        let ring = Ring::of_slots(&all.map(RingNode::new), 3);
        for live in [&all[..], &all[1..], &all[4..]] {
            let map = SlotMap::of_ring(&ring, live);
            assert!(map.0.iter().flat_map(|(slots, _)| slots.clone()).eq(0..SLOTS));
            for key in (0..1_000).map(|number| format!("key {number}")) {
                let slot = usize::from(hash_slot(key.as_bytes()));
                let (_, primary) = map.0.iter().find(|(slots, _)| slots.contains(&slot)).unwrap();
                let position = Position(Placement::Slots.position(key.as_bytes()));
                let replicas = ring.preference_list(ring.range_at(position));
                let first = replicas.iter().find(|id| live.contains(id));
                assert!(live.contains(primary) && first.is_none_or(|id| id == primary), "{key}");
            }
        }
    }

    #[test]
    fn every_slot_has_one_live_primary_and_only_those_of_dead_nodes_move() {
        let all = [1, 2, 3, 4, 5].map(NodeId);
        let healthy = SlotMap::new(&all, &all);
        for alive in 1..32 {
            let live: Vec<_> = all.into_iter().filter(|id| alive >> (id.0 - 1) & 1 == 1).collect();
            let map = SlotMap::new(&all, &live);
            assert!(map.0.iter().flat_map(|(slots, _)| slots.clone()).eq(0..SLOTS));
            for node in &live {
                let count: usize = map.slots_of(*node).map(Range::len).sum();
                assert!(count.abs_diff(SLOTS / live.len()) <= all.len(), "{live:?}: {count}");
            }
            let moves = healthy.moves(&map);
            assert!(moves.iter().all(|(_, from, to)| !live.contains(from) && live.contains(to)));
            assert_eq!(moves.is_empty(), live.len() == all.len());
        }
    }
}
