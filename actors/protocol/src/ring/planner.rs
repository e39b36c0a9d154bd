//! Planner: chooses the replicas of every range, so that the nodes' shares follow their weights.
//!
//! The planner starts from the present lists, and moves a copy only from a node that has too much
//! to one that has too little. It then reorders the lists, which evens out the coordination and
//! moves no data. Zones take precedence over shares: no zone gets more copies of a range than
//! necessary.

use super::{
    NodeId,
    map::{RingMap, RingNode, SLOT_BITS_MAX},
};
use simpledynamo_data::common::splitmix;
use std::collections::{BTreeMap, BTreeSet};

/// With this many slots per node, one slot is less than 3 % of what a node coordinates.
const SLOTS_PER_NODE: usize = 40;
/// Differences of shares below this are rounding errors.
const EPSILON: f64 = 1e-9;

/// The binary logarithm of the number of slots for a ring of `nodes` nodes.
#[must_use]
pub fn slot_bits(nodes: usize) -> u32 {
    (nodes.max(1) * SLOTS_PER_NODE).next_power_of_two().ilog2().min(SLOT_BITS_MAX)
}

/// The zones of the nodes that take ranges.
pub struct Zones {
    /// For each node, the index of its zone.
    of: BTreeMap<NodeId, usize>,
    pub count: usize,
    /// The most copies of a range that one zone gets.
    pub copies_max: usize,
}

impl Zones {
    /// If all nodes are in one zone, each node counts as a zone of its own.
    #[must_use]
    pub fn of(map: &RingMap) -> Zones {
        let nodes = || map.nodes.iter().filter(|node| node.takes_ranges());
        let names: BTreeSet<_> = nodes().map(RingNode::zone_or_host).collect();
        let zone = |(at, node): (usize, &RingNode)| {
            let named = names.iter().position(|name| *name == node.zone_or_host());
            (node.id, named.filter(|_| names.len() > 1).unwrap_or(at))
        };
        let of: BTreeMap<_, _> = nodes().enumerate().map(zone).collect();
        let count = of.values().max().map_or(0, |last| last + 1);
        let size = |zone| of.values().filter(|other| **other == zone).count();
        let fits =
            |most: &usize| (0..count).map(|it| size(it).min(*most)).sum::<usize>() >= map.replicas;
        Zones { copies_max: (1..map.replicas).find(fits).unwrap_or(map.replicas), of, count }
    }

    /// Whether all nodes of `list` take ranges, and no zone has too many of them.
    #[must_use]
    pub fn allows(&self, list: &[NodeId]) -> bool {
        (0..).zip(list).all(|(at, node)| self.admits(list.iter().copied().take(at), *node))
    }

    /// Whether `node` may be added to the `others` of a list.
    fn admits(&self, others: impl Iterator<Item = NodeId>, node: NodeId) -> bool {
        let zone = self.of.get(&node);
        let mut neighbors = 0;
        for other in others {
            if other == node {
                return false;
            }
            neighbors += usize::from(self.of.get(&other) == zone);
        }
        zone.is_some() && neighbors < self.copies_max
    }
}

/// Returns a list for each range of `map`, given the lists to start from. At least `map.replicas`
/// nodes must take ranges.
#[must_use]
pub fn plan(map: &RingMap, start: Vec<Vec<NodeId>>) -> Vec<Vec<NodeId>> {
    let zones = Zones::of(map);
    let targets = stored_targets(map, &zones);
    let slot = |(at, list): (usize, Vec<_>)| PlannedRange {
        width: map.width(at),
        start: list.clone(),
        list,
    };
    let mut ranges: Vec<_> = start.into_iter().enumerate().map(slot).collect();
    let mut stored = Excess::over(&targets, &ranges, |range| &range.list);
    // A fixed shuffle spreads the moves over the ring, so that they have different sources.
    let mut order: Vec<_> = (0..).zip(&mut ranges).collect();
    order.sort_by_key(|(at, _)| splitmix::nth(targets.len() as u64, *at));
    let mut shuffled: Vec<_> = order.into_iter().map(|(_, range)| range).collect();
    for range in &mut shuffled {
        range.shed(map.replicas, &zones, &mut stored);
    }
    for range in &mut shuffled {
        range.fill(map.replicas, &zones, &mut stored);
    }
    while move_one_copy(&mut shuffled, &zones, &mut stored, map.is_split()) {}
    if map.has_chains {
        return ranges.into_iter().map(|range| range.list).collect();
    }

    let weights = map.nodes.iter().filter(|node| node.takes_ranges());
    let weights = weights.map(|node| {
        (node.id, (f64::from(node.weight), targets.get(&node.id).copied().unwrap_or(0.0)))
    });
    let targets = apportion(1.0, weights.collect());
    let mut led = Excess::over(&targets, &ranges, |range| range.list.get(..1).unwrap_or_default());
    while hand_over_lead(&mut ranges, &mut led) {}
    ranges.into_iter().map(|range| range.list).collect()
}

/// The fraction of the ring that each node should store.
fn stored_targets(map: &RingMap, zones: &Zones) -> BTreeMap<NodeId, f64> {
    let nodes_in = |zone: usize| {
        let nodes = map.nodes.iter().filter(move |node| zones.of.get(&node.id) == Some(&zone));
        nodes.map(|node| (node.id, (f64::from(node.weight), 1.0)))
    };
    let zone = |zone| {
        let weight = nodes_in(zone).map(|(_, (weight, _))| weight).sum();
        (zone, (weight, nodes_in(zone).count().min(zones.copies_max) as f64))
    };
    let by_zone = apportion(map.replicas as f64, (0..zones.count).map(zone).collect());
    by_zone.into_iter().flat_map(|(zone, part)| apportion(part, nodes_in(zone).collect())).collect()
}

/// Divides `total` in proportion to weights, but gives no party more than its limit. `parties` has
/// (weight, limit).
fn apportion<K: Ord + Copy>(mut total: f64, parties: BTreeMap<K, (f64, f64)>) -> BTreeMap<K, f64> {
    let mut parties = Vec::from_iter(parties);
    parties.sort_by(|(_, one), (_, other)| (one.1 / one.0).total_cmp(&(other.1 / other.0)));
    let mut weights: f64 = parties.iter().map(|(_, (weight, _))| weight).sum();
    let part = |(party, (weight, limit)): (K, (f64, f64))| {
        let part = (total * weight / weights).min(limit);
        (total, weights) = (total - part, weights - weight);
        (party, part)
    };
    parties.into_iter().map(part).collect()
}

/// For each node that takes ranges, the fraction of the ring by which it exceeds its target.
struct Excess(BTreeMap<NodeId, f64>);

impl Excess {
    fn over(
        targets: &BTreeMap<NodeId, f64>,
        ranges: &[PlannedRange],
        counted: impl Fn(&PlannedRange) -> &[NodeId],
    ) -> Excess {
        let mut excess = Excess(targets.iter().map(|(node, target)| (*node, -target)).collect());
        for range in ranges {
            counted(range).iter().for_each(|node| excess.add(*node, range.width));
        }
        excess
    }

    fn of(&self, node: NodeId) -> f64 {
        self.0.get(&node).copied().unwrap_or(0.0)
    }

    fn add(&mut self, node: NodeId, width: f64) {
        self.0.entry(node).and_modify(|excess| *excess += width);
    }

    /// The nodes, starting with the one that lacks most.
    fn ascending(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.0.keys().copied().collect();
        nodes.sort_by(|one, other| self.of(*one).total_cmp(&self.of(*other)));
        nodes
    }

    /// Whether handing `width` from one node to another brings the two closer together.
    fn improves(&self, (from, to): (NodeId, NodeId), width: f64) -> bool {
        width + EPSILON < self.of(from) - self.of(to)
    }
}

struct PlannedRange {
    width: f64,
    start: Vec<NodeId>,
    list: Vec<NodeId>,
}

impl PlannedRange {
    /// Drops the replicas that may not stay. The nodes that lack most are kept first.
    fn shed(&mut self, replicas: usize, zones: &Zones, stored: &mut Excess) {
        let mut candidates = self.list.clone();
        candidates.sort_by(|one, other| stored.of(*one).total_cmp(&stored.of(*other)));
        let mut kept = Vec::new();
        for node in candidates {
            if kept.len() < replicas && zones.admits(kept.iter().copied(), node) {
                kept.push(node);
            } else {
                stored.add(node, -self.width);
            }
        }
        self.list.retain(|node| kept.contains(node));
    }

    fn fill(&mut self, replicas: usize, zones: &Zones, stored: &mut Excess) {
        while self.list.len() < replicas {
            let admitted = |node: &NodeId| zones.admits(self.list.iter().copied(), *node);
            let Some(node) = stored.ascending().into_iter().find(admitted) else { return };
            self.list.push(node);
            stored.add(node, self.width);
        }
    }

    /// The copies that the plan would create if `to` replaced `from`, relative to now.
    fn cost(&self, (from, to): (NodeId, NodeId)) -> i8 {
        i8::from(!self.start.contains(&to)) - i8::from(!self.start.contains(&from))
    }
}

/// Moves a copy from a node above its target to one below it. Returns false if no move helps.
fn move_one_copy(
    ranges: &mut [&mut PlannedRange],
    zones: &Zones,
    stored: &mut Excess,
    has_slots: bool,
) -> bool {
    let nodes = stored.ascending();
    let slot = ranges.iter().map(|range| range.width).filter(|_| has_slots).fold(0.0, f64::max);
    for (to, from) in nodes.iter().flat_map(|to| nodes.iter().rev().map(move |from| (*to, *from))) {
        // Nodes within half a slot of their targets are even. Smaller moves would achieve nothing.
        if !stored.improves((from, to), slot) || (stored.of(from) < 0.0 && stored.of(to) < 0.0) {
            continue;
        }
        let movable = ranges.iter_mut().filter(|range| {
            let others = range.list.iter().copied().filter(|node| *node != from);
            range.list.contains(&from)
                && stored.improves((from, to), range.width)
                && zones.admits(others, to)
        });
        // A range that changes one replica needs only one move.
        let effort =
            |range: &&mut &mut PlannedRange| (range.cost((from, to)), range.list != range.start);
        if let Some(range) = movable.min_by_key(effort) {
            range.list.iter_mut().filter(|node| **node == from).for_each(|node| *node = to);
            stored.add(from, -range.width);
            stored.add(to, range.width);
            return true;
        }
    }
    false
}

/// Makes a node that coordinates too little the first replica of one more range. The node that
/// loses the range may in turn get one from a third node. Returns false if no such path helps.
fn hand_over_lead(ranges: &mut [PlannedRange], led: &mut Excess) -> bool {
    let width = ranges.iter().map(|range| range.width).fold(0.0, f64::max);
    for receiver in led.ascending() {
        // For each node found, the range that it would give up, and the node that would get it.
        let mut paths: BTreeMap<NodeId, (usize, NodeId)> = BTreeMap::new();
        let mut donor = None;
        while donor.is_none() {
            let known = paths.clone();
            let is_reached = |node: &NodeId| *node == receiver || known.contains_key(node);
            // Only whole slots are handed over, so the nodes along a path keep their shares.
            let slots = ranges.iter().enumerate().filter(|(_, it)| it.width + EPSILON > width);
            for (at, range) in slots {
                if let [first, others @ ..] = range.list.as_slice()
                    && !is_reached(first)
                    && let Some(taker) = others.iter().find(|node| is_reached(node))
                {
                    paths.entry(*first).or_insert((at, *taker));
                }
            }
            if paths.len() == known.len() {
                break;
            }
            let donors = paths.keys().filter(|node| led.improves((**node, receiver), width));
            donor = donors.max_by(|one, other| led.of(**one).total_cmp(&led.of(**other))).copied();
        }
        let Some(mut node) = donor else { continue };
        led.add(node, -width);
        led.add(receiver, width);
        while let Some((at, taker)) = paths.get(&node).copied() {
            ranges
                .get_mut(at)
                .into_iter()
                .for_each(|it| it.list.sort_by_key(|node| *node != taker));
            node = taker;
        }
        return true;
    }
    false
}
