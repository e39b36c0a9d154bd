//! Hash ring: maps keys to ranges, and ranges to their replicas.
//!
//! This is consistent hashing as in Dynamo (DeCandia et al., SOSP '07, §4.2), with one position per
//! node. A key belongs to the first node at or after the SHA-1 of its bytes, wrapping around. That
//! node and its successors are the key's replicas, the *preference list* (§4.3).
//!
//! The ring is static: `cluster.toml` lists every node.

pub mod availability;
pub mod chain_config;
pub mod quorum;

use serde::{Deserialize, Serialize};
use sha1::{Digest, Sha1};
use simpledynamo_data::value::Key;
use std::{fmt, str::FromStr, sync::Arc};

/// A node's id. Its position on the ring is the SHA-1 of its decimal text.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u32);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(NodeId)
    }
}

/// A point on the ring: a SHA-1 hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub [u8; 20]);

impl Position {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Position {
        Position(Sha1::digest(bytes).into())
    }

    /// The leading 64 bits. Stored rows are sorted by this prefix, and scan cursors refer to it.
    #[must_use]
    pub fn prefix(&self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The id of a range: the positions after one node, up to and including the next node, which is the
/// range's *owner*. An id means the same range in every message and data directory. Only the
/// [`Ring`] knows a range's bounds and replicas.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RangeId(pub u16);

impl fmt::Display for RangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The hash ring. Clones share their tables.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ring {
    /// Sorted by position, and never empty.
    nodes: Arc<[(Position, NodeId)]>,
    /// The ids in ring order, listed twice, so that every preference list is a slice.
    twice: Arc<[NodeId]>,
    replicas: usize,
}

impl Ring {
    /// Creates a ring that stores each key on `replicas` nodes, or on all if there are fewer.
    #[must_use]
    pub fn new(ids: impl IntoIterator<Item = NodeId>, replicas: usize) -> Ring {
        let mut nodes: Vec<_> =
            ids.into_iter().map(|id| (Position::of(id.to_string().as_bytes()), id)).collect();
        nodes.sort();
        nodes.dedup();
        let replicas = replicas.min(nodes.len());
        let twice = nodes.iter().chain(&nodes).map(|(_, id)| *id).collect();
        Ring { nodes: nodes.into(), twice, replicas }
    }

    pub fn nodes(&self) -> impl ExactSizeIterator<Item = NodeId> + Clone + '_ {
        self.nodes.iter().map(|(_, id)| *id)
    }

    /// The number of replicas of each key.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    #[must_use]
    pub fn position(&self, id: NodeId) -> Option<Position> {
        self.nodes.iter().find(|(_, node)| *node == id).map(|(position, _)| *position)
    }

    #[must_use]
    pub fn range_at(&self, position: Position) -> RangeId {
        let at = self.nodes.partition_point(|(node, _)| *node < position);
        RangeId(u16::try_from(at % self.nodes.len().max(1)).unwrap_or(0))
    }

    #[must_use]
    pub fn range_of(&self, key: &[u8]) -> RangeId {
        self.range_at(Position::of(key))
    }

    /// Like [`Ring::range_of`], but uses the key's [cached prefix](Key::cache_prefix) to avoid
    /// hashing.
    #[must_use]
    pub fn range_of_key(&self, key: &Key) -> RangeId {
        let prefix = key.prefix();
        let at = self.nodes.partition_point(|(node, _)| node.prefix() < prefix);
        match self.nodes.get(at) {
            // Equal prefixes: the full hash decides.
            Some((node, _)) if node.prefix() == prefix => self.range_of(key),
            Some(_) => RangeId(u16::try_from(at).unwrap_or(0)),
            None => RangeId(0),
        }
    }

    /// Like [`Ring::replicas_of`], but does not allocate, and uses the key's cached prefix.
    #[must_use]
    pub fn replicas_of_key(&self, key: &Key) -> &[NodeId] {
        let first = usize::from(self.range_of_key(key).0);
        self.twice.get(first..first + self.replicas).unwrap_or_default()
    }

    /// A range's replicas: its owner, which is the default coordinator, and then its successors.
    #[must_use]
    pub fn preference_list(&self, range: RangeId) -> Vec<NodeId> {
        self.nodes().cycle().skip(usize::from(range.0)).take(self.replicas).collect()
    }

    #[must_use]
    pub fn replicas_of(&self, key: &[u8]) -> Vec<NodeId> {
        self.preference_list(self.range_of(key))
    }

    /// Every range, in ring order.
    pub fn ranges(&self) -> impl Iterator<Item = RangeId> + use<> {
        (0..u16::try_from(self.nodes.len()).unwrap_or(u16::MAX)).map(RangeId)
    }

    /// The ranges that `node` replicates, starting with the one it owns.
    #[must_use]
    pub fn ranges_of(&self, node: NodeId) -> Vec<RangeId> {
        let mut ranges: Vec<_> =
            self.ranges().filter(|range| self.preference_list(*range).contains(&node)).collect();
        ranges.sort_by_key(|range| self.preference_list(*range).first() != Some(&node));
        ranges
    }

    /// A range as inclusive intervals of [`Position::prefix`]: one, or two if the range wraps
    /// around. Adjacent ranges share their boundary prefix, so a caller that must separate them
    /// filters by [`Ring::range_of`].
    #[must_use]
    pub fn prefixes(&self, range: RangeId) -> Vec<(u64, u64)> {
        match self.edges(range) {
            (low, high) if range.0 == 0 => vec![(0, high), (low, u64::MAX)],
            (low, high) => vec![(low, high)],
        }
    }

    /// The whole ring as sorted, disjoint, inclusive intervals of prefixes, each with its range.
    #[must_use]
    pub fn segments(&self) -> Vec<(u64, u64, RangeId)> {
        let ends = self.nodes.iter().map(|(node, _)| (node.prefix(), self.range_at(*node)));
        // Positions after the last node belong to the first.
        let last = (u64::MAX, self.range_at(Position([u8::MAX; 20])));
        let mut from = 0;
        let segment = |(to, range): (u64, RangeId)| {
            let begins = std::mem::replace(&mut from, to.saturating_add(1));
            (begins, to, range)
        };
        ends.chain([last]).map(segment).collect()
    }

    /// Returns a range's bounds: the prefixes of its owner's predecessor and owner. Range 0 wraps.
    pub(crate) fn edges(&self, range: RangeId) -> (u64, u64) {
        let at = usize::from(range.0);
        let before = at.checked_sub(1).unwrap_or(self.nodes.len().saturating_sub(1));
        let prefix = |i: usize| self.nodes.get(i).map_or(0, |(position, _)| position.prefix());
        (prefix(before), prefix(at))
    }

    /// The fraction of the ring that `node` owns.
    #[must_use]
    pub fn share(&self, node: NodeId) -> f64 {
        let Some(at) = self.nodes.iter().position(|(_, id)| *id == node) else { return 0.0 };
        let before = if at == 0 { self.nodes.len().saturating_sub(1) } else { at - 1 };
        let prefix = |i: usize| self.nodes.get(i).map_or(0, |(position, _)| position.prefix());
        if self.nodes.len() == 1 {
            return 1.0;
        }
        prefix(at).wrapping_sub(prefix(before)) as f64 / 2f64.powi(64)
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
