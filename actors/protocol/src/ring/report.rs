//! Node reports: what the driver and the planner know about each node.

use super::{
    NodeId, RangeId,
    map::{Range, RingMap},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// A node's durable state under one ring map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeReport {
    /// The epoch of the map by which the node's replica decides.
    pub epoch: u64,
    /// Whether the node votes. If not, it may have lost data, and the other fields prove nothing.
    pub votes: bool,
    /// An upper bound on the rounds that the node has promised or used.
    pub ceiling: u64,
    /// The number of rows in each range that has any, including ranges that the node has left.
    pub rows: BTreeMap<RangeId, u64>,
    /// The moving ranges in whose current phase the node has done its part.
    pub ready: Vec<RangeId>,
    /// The size of the store.
    pub stored_bytes: u64,
    /// The bytes by which the store may grow. 0 if the disk is nearly full.
    pub spare_bytes: u64,
    /// Open client connections.
    pub clients: u64,
    /// The registered entity types.
    pub entity_types: Vec<String>,
    /// The bytes of large collections, by the last ring position of each small interval that has
    /// any. An empty map is left out of the message.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", with = "trailing_map")]
    pub paged_bytes: BTreeMap<u64, u64>,
}

/// The encoding of a map that may be absent at the end of a message: a marker, and the map.
mod trailing_map {
    use serde::{
        Deserializer, Serialize, Serializer,
        de::{Error, SeqAccess, Visitor},
    };
    use std::{collections::BTreeMap, fmt};

    const MARKER: u8 = 1;

    pub(super) fn serialize<S: Serializer>(
        map: &BTreeMap<u64, u64>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        (MARKER, map).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<BTreeMap<u64, u64>, D::Error> {
        input.deserialize_tuple(2, MarkedMap)
    }

    struct MarkedMap;

    impl<'de> Visitor<'de> for MarkedMap {
        type Value = BTreeMap<u64, u64>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a marker and a map")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Self::Value, A::Error> {
            // Reading one byte fails only at the end of the message.
            let Ok(marker) = parts.next_element::<u8>() else { return Ok(BTreeMap::new()) };
            let map = parts.next_element::<Self::Value>()?;
            let map = map.filter(|map| marker == Some(MARKER) && !map.is_empty());
            map.ok_or_else(|| A::Error::custom("invalid trailing map"))
        }
    }
}

/// The result of one poll of all nodes.
#[derive(Clone, Debug, Default)]
pub struct RingReports {
    pub answers: BTreeMap<NodeId, NodeReport>,
    /// For the other nodes, the time since the polling node last heard from them.
    pub silent: BTreeMap<NodeId, Duration>,
}

impl RingReports {
    #[must_use]
    pub fn votes(&self, node: NodeId) -> bool {
        self.answers.get(&node).is_some_and(|report| report.votes)
    }

    /// The report of a voter, if that voter knows the range's current quorums and move.
    pub(super) fn current(&self, node: NodeId, range: &Range) -> Option<&NodeReport> {
        self.answers.get(&node).filter(|it| it.votes && it.epoch >= range.copy_epoch())
    }

    pub(super) fn is_ready(&self, node: NodeId, range: &Range) -> bool {
        self.current(node, range).is_some_and(|report| report.ready.contains(&range.id))
    }

    pub(super) fn silence(&self, node: NodeId) -> Duration {
        self.silent.get(&node).copied().unwrap_or_default()
    }

    /// The most rows that a replica of the range has reported.
    pub(super) fn rows(&self, range: &Range) -> u64 {
        let rows = |node| self.answers.get(node)?.rows.get(&range.id).copied();
        range.replicas.iter().filter_map(rows).max().unwrap_or(0)
    }

    /// The bytes of large collections in each range of `ring`, by the node that has the most.
    pub(super) fn paged_bytes(&self, ring: &RingMap) -> BTreeMap<RangeId, u64> {
        let mut intervals = BTreeMap::<u64, u64>::new();
        for (end, bytes) in self.answers.values().flat_map(|report| &report.paged_bytes) {
            let most = intervals.entry(*end).or_default();
            *most = (*most).max(*bytes);
        }
        let mut sums = BTreeMap::new();
        for (end, bytes) in intervals {
            let at = ring.ranges.partition_point(|range| range.upto.prefix() < end);
            if let Some(range) = ring.ranges.get(at).or(ring.ranges.first()) {
                *sums.entry(range.id).or_default() += bytes;
            }
        }
        sums
    }

    /// The average size of a stored row, without pages.
    pub(super) fn row_bytes(&self) -> f64 {
        let reports = || self.answers.values().filter(|report| !report.rows.is_empty());
        let rows: u64 = reports().flat_map(|report| report.rows.values()).sum();
        let unpaged =
            |it: &NodeReport| it.stored_bytes.saturating_sub(it.paged_bytes.values().sum());
        let bytes: u64 = reports().map(unpaged).sum();
        bytes as f64 / rows.max(1) as f64
    }

    /// Describes why a node does not vote.
    pub(super) fn absence(&self, node: NodeId) -> String {
        if self.answers.contains_key(&node) {
            format!("node {node} does not vote yet")
        } else {
            format!("node {node} has not answered for {} s", self.silence(node).as_secs())
        }
    }
}
