//! Hash ring: maps keys to ranges, and ranges to their replicas.
//!
//! This is consistent hashing as in Dynamo (DeCandia et al., SOSP '07, §4.2). A key belongs to the
//! range that contains its position, and the [ring map](map) lists each range's replicas, the
//! *preference list* (§4.3). In the map of epoch 0, a range ends at the position of a node, and its
//! replicas are that node and its successors.
//!
//! | module | subject |
//! |---|---|
//! | [`map`] | the ring map: nodes, ranges and moves |
//! | [`quorum`] | the quorum predicate, including joint quorums |
//! | [`change`] | an operator's requests, and the reasons to refuse them |
//! | [`planner`] | the placement of ranges, by weights and zones |
//! | [`driver`] | the steps that move a range |
//! | [`report`] | what a node tells the driver |
//! | [`progress`] | the size of a change, and the time left |

pub mod availability;
pub mod chain_config;
pub mod change;
pub mod driver;
mod encoding;
pub mod loss;
pub mod map;
pub mod planner;
mod position;
pub mod progress;
pub mod quorum;
pub mod report;

pub use position::{NodeId, Position, RangeId};

use map::{Range, RingMap, RingNode};
use simpledynamo_data::value::{Key, key_groups::KeyGroups, placement::Placement};
use std::sync::Arc;

/// A valid ring map, indexed for lookups. Clones share their tables.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ring(Arc<IndexedMap>);

#[derive(Debug, PartialEq, Eq, Hash)]
struct IndexedMap {
    map: RingMap,
    /// The prefix of each range's last position, in the order of the map's ranges.
    ends: Vec<u64>,
    /// For each range id, the range's index in the map.
    by_id: Vec<usize>,
}

/// The result of a lookup in a ring without nodes, or of an unknown id. It has no replicas.
static NO_RANGE: Range = Range::new(RangeId(0), Position::MAX, Vec::new());

impl Ring {
    /// Creates the ring of epoch 0, which stores each key on `replicas` nodes, or on all if there
    /// are fewer.
    #[must_use]
    pub fn new(ids: impl IntoIterator<Item = NodeId>, replicas: usize) -> Ring {
        Ring::indexed(RingMap::first(ids, replicas))
    }

    /// Creates the ring of epoch 0 for slot placement: equal slots, shared out by the nodes' weights
    /// and named zones. Every node computes it from its own configuration, so the result for given
    /// nodes must never change.
    #[must_use]
    pub fn of_slots(nodes: &[RingNode], replicas: usize) -> Ring {
        Ring::of_limited_slots(nodes, replicas, map::SLOT_BITS_MAX)
    }

    /// Like [`Ring::of_slots`], with at most 2^`slot_bits` slots, for simulations with few keys.
    #[must_use]
    pub fn of_limited_slots(nodes: &[RingNode], replicas: usize, slot_bits: u32) -> Ring {
        let mut map = RingMap::first(nodes.iter().map(|node| node.id), replicas);
        for node in &mut map.nodes {
            // Addresses may differ between the files, and so must not imply zones.
            if let Some(given) = nodes.iter().find(|given| given.id == node.id) {
                (node.zone, node.weight) = (given.zone.clone(), given.weight);
            }
        }
        map.placement = Placement::Slots;
        map.ranges = vec![Range::new(RangeId(0), Position::MAX, Vec::new())];
        map.split(planner::slot_bits(map.nodes.len()).min(slot_bits));
        let lists = planner::plan(&map, vec![Vec::new(); map.ranges.len()]);
        map.ranges.iter_mut().zip(lists).for_each(|(range, list)| range.replicas = list);
        Ring::indexed(map)
    }

    /// The same ranges, for keys with another placement.
    #[must_use]
    pub fn with_placement(&self, placement: Placement) -> Ring {
        Ring::indexed(RingMap { placement, ..self.map().clone() })
    }

    #[must_use]
    pub fn with_groups(&self, groups: KeyGroups) -> Ring {
        Ring::indexed(RingMap { groups, ..self.map().clone() })
    }

    #[must_use]
    #[inline]
    pub fn groups(&self) -> &KeyGroups {
        &self.0.map.groups
    }

    /// Like [`Ring::locate`], for a key that may be the member of a group.
    #[must_use]
    pub fn locate_client_key(&self, key: &Key) -> &Range {
        self.locate(&self.groups().resolve(key))
    }

    /// Indexes a map. Fails with the reason if the map is not consistent.
    pub fn of(map: RingMap) -> Result<Ring, &'static str> {
        map.validate().map(|()| Ring::indexed(map))
    }

    fn indexed(map: RingMap) -> Ring {
        let ends = map.ranges.iter().map(|range| range.upto.prefix()).collect();
        let mut by_id: Vec<_> = (0..map.ranges.len()).collect();
        by_id.sort_by_key(|at| map.ranges.get(*at).map(|range| range.id));
        Ring(Arc::new(IndexedMap { map, ends, by_id }))
    }

    /// The stored form of the map. Its first bytes are the epoch.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).unwrap_or_default()
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Ring> {
        let (ring, rest) = postcard::take_from_bytes(bytes).ok()?;
        rest.is_empty().then_some(ring)
    }

    /// Reads only the epoch of an [encoded](Ring::encode) map.
    #[must_use]
    pub fn epoch_of(bytes: &[u8]) -> Option<u64> {
        postcard::take_from_bytes(bytes).ok().map(|(epoch, _)| epoch)
    }

    #[must_use]
    #[inline]
    pub fn map(&self) -> &RingMap {
        &self.0.map
    }

    #[must_use]
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.map().epoch
    }

    /// Whether the ring has one node, and has never changed.
    #[must_use]
    pub fn has_sole_founder(&self) -> bool {
        self.epoch() == 0 && self.nodes().len() == 1
    }

    /// Whether the ring has so many nodes that frequent notifications must not go to all of them.
    #[must_use]
    pub fn is_large(&self) -> bool {
        const ALL_TO_ALL_NODES_MAX: usize = 8;
        self.nodes().len() > ALL_TO_ALL_NODES_MAX
    }

    /// All nodes in the order of their positions, including those that store nothing.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        self.map().nodes.iter().map(|node| node.id)
    }

    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&RingNode> {
        self.map().node(id)
    }

    /// The number of replicas of each key, once all ranges have moved.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.map().replicas
    }

    #[must_use]
    pub fn position(&self, id: NodeId) -> Option<Position> {
        self.node(id).map(|node| node.id.position())
    }

    fn index_of(&self, id: RangeId) -> Option<usize> {
        self.0.by_id.get(usize::from(id.0)).copied()
    }

    /// The range at an index of the map. Positions after the last range belong to the first.
    #[inline]
    fn at_index(&self, at: usize) -> &Range {
        let ranges = &self.map().ranges;
        ranges.get(at).or(ranges.first()).unwrap_or(&NO_RANGE)
    }

    /// A range's entry in the map. The entry of an unknown id has no replicas.
    #[must_use]
    pub fn range(&self, id: RangeId) -> &Range {
        self.index_of(id).map_or(&NO_RANGE, |at| self.at_index(at))
    }

    /// The entry of the key's range. Uses the key's [cached prefix](Key::cache_prefix).
    #[must_use]
    #[inline]
    pub fn locate(&self, key: &Key) -> &Range {
        let prefix = key.prefix();
        let at = self.0.ends.partition_point(|end| *end < prefix);
        if self.0.ends.get(at) == Some(&prefix) {
            // Equal prefixes: the full hash decides.
            return self.range(self.range_of(key));
        }
        self.at_index(at)
    }

    #[must_use]
    pub fn range_at(&self, position: Position) -> RangeId {
        self.at_index(self.map().ranges.partition_point(|range| range.upto < position)).id
    }

    #[must_use]
    pub fn range_of(&self, key: &[u8]) -> RangeId {
        self.range_at(Position(self.map().placement.position(key)))
    }

    /// Like [`Ring::range_of`], but uses the key's cached prefix to avoid hashing.
    #[must_use]
    pub fn range_of_key(&self, key: &Key) -> RangeId {
        self.locate(key).id
    }

    /// Like [`Ring::replicas_of`], but does not allocate, and uses the key's cached prefix.
    #[must_use]
    pub fn replicas_of_key(&self, key: &Key) -> &[NodeId] {
        &self.locate(key).replicas
    }

    /// A range's replicas, starting with its default coordinator.
    #[must_use]
    pub fn preference_list(&self, range: RangeId) -> Vec<NodeId> {
        self.range(range).replicas.clone()
    }

    #[must_use]
    pub fn replicas_of(&self, key: &[u8]) -> Vec<NodeId> {
        self.preference_list(self.range_of(&self.groups().resolve(key)))
    }

    /// Every range, in ring order.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> + use<> {
        self.map().ranges.iter().map(|range| range.id).collect::<Vec<_>>().into_iter()
    }

    /// The ranges that `node` replicates, starting with those that it coordinates by default.
    #[must_use]
    pub fn ranges_of(&self, node: NodeId) -> Vec<RangeId> {
        let mut ranges: Vec<_> =
            self.map().ranges.iter().filter(|range| range.replicas.contains(&node)).collect();
        ranges.sort_by_key(|range| range.replicas.first() != Some(&node));
        ranges.into_iter().map(|range| range.id).collect()
    }

    /// The fence: whether `node` may answer a message about `range` that is stamped with `epoch`.
    ///
    /// An older stamp belongs to quorums that no longer count. A newer one may belong to quorums
    /// that this node does not know yet.
    #[must_use]
    #[inline]
    pub fn admits(&self, range: &Range, node: NodeId, epoch: u64) -> bool {
        (range.since..=self.epoch()).contains(&epoch) && range.is_voter(node)
    }

    /// Whether the ranges are cut at slot borders. No range then wraps around.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.map().is_split()
    }

    /// Whether the ids of the nodes alone determine the ring, as in versions without ring maps.
    #[must_use]
    pub fn is_classic(&self) -> bool {
        self.epoch() == 0 && !self.is_split() && self.map().placement == Placement::Sha1
    }

    /// Whether a node is leaving and has handed over all its ranges.
    #[must_use]
    pub fn is_drained(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(RingNode::is_leaving)
            && !self.map().ranges.iter().any(|range| range.is_holder(id))
    }

    /// A range as inclusive intervals of [`Position::prefix`]: one, or two if the range wraps
    /// around. Adjacent ranges share their boundary prefix, so a caller that must separate them
    /// filters by [`Ring::range_of`].
    #[must_use]
    pub fn prefixes(&self, range: RangeId) -> Vec<(u64, u64)> {
        match (self.edges(range), self.index_of(range)) {
            ((_, high), Some(0)) if self.is_split() => vec![(0, high)],
            ((low, high), Some(0)) => vec![(0, high), (low, u64::MAX)],
            ((low, high), _) => vec![(low, high)],
        }
    }

    /// The whole ring as sorted, disjoint, inclusive intervals of prefixes, each with its range.
    #[must_use]
    pub fn segments(&self) -> Vec<(u64, u64, RangeId)> {
        let ends = self.map().ranges.iter().map(|range| (range.upto.prefix(), range.id));
        let wrapped = (!self.is_split()).then(|| (u64::MAX, self.at_index(0).id));
        let mut from = 0;
        let segment = |(to, range): (u64, RangeId)| {
            let begins = std::mem::replace(&mut from, to.saturating_add(1));
            (begins, to, range)
        };
        ends.chain(wrapped).map(segment).collect()
    }

    /// The last prefix of the [segment](Ring::segments) that contains `prefix`.
    #[inline]
    pub(crate) fn segment_end(&self, prefix: u64) -> u64 {
        let at = self.0.ends.partition_point(|end| *end < prefix);
        self.0.ends.get(at).copied().unwrap_or(u64::MAX)
    }

    /// Returns the prefixes at which the previous range and this range end.
    pub(crate) fn edges(&self, range: RangeId) -> (u64, u64) {
        self.map().edges(self.index_of(range).unwrap_or(0))
    }

    /// The fraction of the ring that a range covers.
    #[must_use]
    pub fn width(&self, range: RangeId) -> f64 {
        self.index_of(range).map_or(0.0, |at| self.map().width(at))
    }

    /// The fraction of the ring that `node` coordinates by default.
    #[must_use]
    pub fn share(&self, node: NodeId) -> f64 {
        self.map().share(|range| range.replicas.first() == Some(&node))
    }

    /// The fraction of the ring that `node` replicates.
    #[must_use]
    pub fn stored_share(&self, node: NodeId) -> f64 {
        self.map().share(|range| range.replicas.contains(&node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn default_ring() -> Ring {
        Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3)
    }

    #[test]
    fn default_node_ids_have_the_known_ring_order() {
        let order: Vec<_> = default_ring().nodes().map(|id| id.0).collect();
        assert_eq!(order, [5562, 5556, 5554, 5558, 5560]);
    }

    #[test]
    fn key_belongs_to_first_node_at_or_after_it_and_wraps() {
        let ring = default_ring();
        assert_eq!(ring.range_at(Position([0; 20])), RangeId(0));
        assert_eq!(ring.range_at(Position([0xff; 20])), RangeId(0));
        for (at, id) in ring.nodes().enumerate() {
            let own = ring.position(id).unwrap();
            assert_eq!(ring.range_at(own), RangeId(at as u16), "a node owns its position");
            let mut next = own;
            next.0[19] = next.0[19].wrapping_add(1);
            assert_eq!(ring.range_at(next), RangeId(((at + 1) % 5) as u16));
        }
    }

    /// The test's keys include the node ids, which hash exactly onto the range boundaries.
    #[test]
    fn a_cached_prefix_gives_the_same_range_as_hashing() {
        for ring in [default_ring(), Ring::new([NodeId(5554)], 3)] {
            for number in 5_000..6_000 {
                let bare = Key::from(number.to_string().as_str());
                let mut cached = bare.clone();
                cached.cache_prefix();
                assert_eq!((&cached, cached.prefix()), (&bare, Position::of(&bare).prefix()));
                assert_eq!(ring.range_of_key(&cached), ring.range_of(&bare));
                assert_eq!(ring.replicas_of_key(&cached), ring.replicas_of(&bare));
            }
        }
    }

    #[test]
    fn preference_list_is_the_owner_and_its_successors() {
        let ring = default_ring();
        let list: Vec<_> = ring.preference_list(RangeId(3)).iter().map(|id| id.0).collect();
        assert_eq!(list, [5558, 5560, 5562]);
        for node in ring.nodes() {
            let ranges = ring.ranges_of(node);
            assert_eq!(ranges.len(), 3);
            assert_eq!(ring.preference_list(ranges[0])[0], node);
        }
    }

    #[test]
    fn prefixes_cover_every_key_of_the_range() {
        let ring = default_ring();
        for i in 0..2_000u32 {
            let key = i.to_be_bytes();
            let prefix = Position::of(&key).prefix();
            let range = ring.range_of(&key);
            assert!(
                ring.prefixes(range).iter().any(|(low, high)| (*low..=*high).contains(&prefix))
            );
        }
    }

    #[test]
    fn segments_are_the_whole_ring_in_order() {
        let ring = default_ring();
        let segments = ring.segments();
        assert_eq!((segments[0].0, segments[segments.len() - 1].1), (0, u64::MAX));
        assert!(segments.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0));
        for (from, to, range) in segments {
            assert!(ring.prefixes(range).iter().any(|(low, high)| *low <= from && to <= *high));
        }
    }

    #[test]
    fn shares_add_up_to_the_ring() {
        let ring = default_ring();
        let sum: f64 = ring.nodes().map(|id| ring.share(id)).sum();
        assert!((sum - 1.0).abs() < 1e-9);
        assert!((Ring::new([NodeId(1)], 3).share(NodeId(1)) - 1.0).abs() < 1e-9);
    }
}
