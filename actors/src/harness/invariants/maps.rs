//! Invariants of ring maps: an epoch has one map, and a node that kept its disk never returns to an
//! earlier epoch.
//!
//! The other invariants take their quorums from the maps that are recorded here.

use crate::common::current_ring::CurrentRing;
use simpledynamo_protocol::{
    record::Key,
    ring::{NodeId, Ring, map::Range},
};
use std::collections::BTreeMap;

pub(in crate::harness) struct AdoptedMaps {
    newest: Ring,
    /// Each map that a node has adopted or sent, and the time when it was first seen.
    all: BTreeMap<u64, (u64, Ring)>,
    /// The map of each node's latest incarnation, and its epoch at the last check.
    nodes: BTreeMap<NodeId, (CurrentRing, u64)>,
}

impl AdoptedMaps {
    pub(super) fn new(first: Ring) -> AdoptedMaps {
        let all = BTreeMap::from([(0, (0, first.clone()))]);
        AdoptedMaps { newest: first, all, nodes: BTreeMap::new() }
    }

    pub(in crate::harness) fn newest(&self) -> &Ring {
        &self.newest
    }

    /// The maps that were the newest at some time from `from` to `to`.
    pub(in crate::harness) fn during(&self, from: u64, to: u64) -> impl Iterator<Item = &Ring> {
        let mut is_covered = false;
        let maps = self.all.values().rev().filter(move |(seen, _)| *seen <= to);
        maps.take_while(move |(seen, _)| !std::mem::replace(&mut is_covered, *seen <= from))
            .map(|(_, ring)| ring)
    }

    /// The key's range in the map of `epoch`.
    pub(super) fn range(&self, key: &Key, epoch: u64) -> &Range {
        self.all.range(..=epoch).next_back().map_or(&self.newest, |(_, (_, ring))| ring).locate(key)
    }

    /// The key's range in each map from `epoch` on.
    pub(super) fn ranges_from(&self, key: &Key, epoch: u64) -> impl Iterator<Item = &Range> {
        self.all.range(epoch..).map(|(_, (_, ring))| ring.locate(key))
    }

    pub(super) fn epoch_of(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |(current, _)| current.epoch())
    }

    /// The node's map. `None` before its first start, and after a loss of data.
    pub(in crate::harness) fn of(&self, node: NodeId) -> Option<Ring> {
        self.nodes.get(&node).map(|(current, _)| current.get())
    }

    pub(super) fn started(&mut self, node: NodeId, current: CurrentRing) -> Result<(), String> {
        let (before, now) = (self.nodes.get(&node).map_or(0, |(_, epoch)| *epoch), current.epoch());
        if self.newest.epoch() == 0 && now == 0 {
            // Only a node's own map of epoch 0 has the addresses and the cluster id.
            self.newest = current.get();
        }
        self.nodes.insert(node, (current, before));
        if now >= before {
            return Ok(());
        }
        Err(format!("a ring map is durable before its use: {node} is back at {now} from {before}"))
    }

    pub(super) fn wiped(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Stops following a node that has crashed. Its last tasks store nothing.
    pub(super) fn crashed(&mut self, node: NodeId) {
        if let Some((current, epoch)) = self.nodes.get_mut(&node) {
            let ring = self.all.get(epoch).map_or(&self.newest, |(_, ring)| ring);
            *current = CurrentRing::new(ring.clone());
        }
    }

    /// Returns the maps that nodes have adopted since the last call.
    pub(super) fn take_adopted(&mut self) -> Vec<Ring> {
        let changed = self.nodes.values_mut().filter(|(current, epoch)| current.epoch() > *epoch);
        let take = |(current, epoch): &mut (CurrentRing, u64)| {
            *epoch = current.epoch();
            current.get()
        };
        changed.map(take).collect()
    }

    /// Records a decided map. If it is the newest, returns the one before it.
    pub(super) fn record(&mut self, now: u64, ring: &Ring) -> Result<Option<Ring>, String> {
        let (_, first) = self.all.entry(ring.epoch()).or_insert_with(|| (now, ring.clone()));
        if first != ring {
            return Err(format!("an epoch has only one ring map: {} has two", ring.epoch()));
        }
        let is_newest = ring.epoch() > self.newest.epoch();
        Ok(is_newest.then(|| std::mem::replace(&mut self.newest, ring.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_maps_with_one_epoch_are_a_violation() {
        let first = Ring::new([1, 2, 3].map(NodeId), 3);
        let mut maps = AdoptedMaps::new(first.clone());
        let mut record = |rate| {
            let mut map = first.map().successor();
            map.rate = rate;
            maps.record(0, &Ring::of(map).unwrap()).is_ok()
        };
        assert!(record(1) && record(1) && !record(2));
    }
}
