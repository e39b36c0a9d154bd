//! Redis Cluster's hash slots, and their assignment to nodes.
//!
//! Slots only spread clients over the nodes. They say nothing about where a key is stored.

use simpledynamo_protocol::ring::NodeId;
use std::ops::Range;

pub(crate) const SLOTS: usize = 16_384;

/// Returns the slot of a key: the CRC-16 (XMODEM) of its `{tag}`, or else of the whole key.
pub(crate) fn slot_of(key: &[u8]) -> usize {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = key.get(open + 1..)?;
        rest.get(..rest.iter().position(|byte| *byte == b'}')?)
    });
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    let crc = hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift));
    usize::from(crc) % SLOTS
}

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

    pub(crate) fn slots_of(&self, node: NodeId) -> impl Iterator<Item = &Range<usize>> {
        self.0.iter().filter(move |(_, primary)| *primary == node).map(|(slots, _)| slots)
    }

    /// Returns the slots whose primary differs in `next`, with the old and the new primary.
    pub(crate) fn moves(&self, next: &SlotMap) -> Vec<(Range<usize>, NodeId, NodeId)> {
        let mut moves = Vec::new();
        for (old, from) in &self.0 {
            for (new, to) in &next.0 {
                let common = old.start.max(new.start)..old.end.min(new.end);
                if from != to && !common.is_empty() {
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

    #[test]
    fn slots_are_those_of_redis() {
        assert_eq!(slot_of(b"123456789"), 0x31c3);
        assert_eq!(slot_of(b"foo"), 12_182);
        assert_eq!(slot_of(b"a{foo}{bar}"), 12_182);
        assert_eq!(slot_of(b"}{foo}"), 12_182);
        assert_eq!(slot_of(b"a{{foo}}"), slot_of(b"{foo"));
        assert_ne!(slot_of(b"{}{foo}"), 12_182);
        assert_ne!(slot_of(b"{}a"), slot_of(b"{}b"));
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
