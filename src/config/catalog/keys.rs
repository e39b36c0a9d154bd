//! The reserved keys of the catalog.

use simpledynamo_data::value::{Key, database::reserved_key};
use simpledynamo_protocol::ring::{Position, Ring};

/// The key that orders all changes, by compare-and-set.
pub fn primary() -> Key {
    reserved_key("catalog")
}

pub fn bucket(number: u8) -> Key {
    reserved_key(&format!("scripts:{number}"))
}

/// A copy of the catalog.
#[derive(Debug, PartialEq, Eq)]
pub struct CopyKeys {
    /// Holds only the version, so that a check is cheap. It is written after `contents`.
    pub version: Key,
    pub contents: Key,
}

/// The number of copies in a ring that was split into slots from the start.
const FIXED_COPIES: u8 = 5;

/// Returns the copies, which are the same under every map of a cluster.
///
/// A ring that began with one range for each node has one copy in each of these first ranges. Ranges
/// are split but never merged, so the first ones end where a range ends between two slot borders.
pub fn copies(ring: &Ring) -> Vec<CopyKeys> {
    /// A range is left out if none of this many names falls into it.
    const NAMES_MAX: u32 = 1 << 20;
    let ends = ring.map().ranges.iter().map(|range| range.upto);
    let ends: Vec<_> = ends.filter(|end| *end != Position::last_with(end.prefix())).collect();
    if ends.is_empty() {
        // The hash tag puts both keys of a copy into one slot.
        let key = |prefix, number| reserved_key(&format!("{prefix}:{{{number}}}"));
        let copy =
            |number| CopyKeys { version: key("version", number), contents: key("catalog", number) };
        return (0..FIXED_COPIES).map(copy).collect();
    }
    let first_range_of = |key: &Key| {
        let upto = ring.locate(key).upto;
        ends.partition_point(|end| *end < upto) % ends.len()
    };
    let key_in = |range, prefix: &str| {
        let mut keys = (0..NAMES_MAX).map(|number| reserved_key(&format!("{prefix}:{number}")));
        keys.find(|key| first_range_of(key) == range)
    };
    let copy = |range| {
        Some(CopyKeys { version: key_in(range, "version")?, contents: key_in(range, "catalog")? })
    };
    (0..ends.len()).filter_map(copy).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::{NodeId, map::RingNode};

    #[test]
    fn every_map_of_a_cluster_has_the_copies_of_its_first_ranges() {
        for founders in [1, 2, 5] {
            let first = Ring::new((0..founders).map(|number| NodeId(5554 + 2 * number)), 3);
            let expected = copies(&first);
            let ranges = expected
                .iter()
                .map(|it| [&it.version, &it.contents].map(|key| first.range_of_key(key)));
            assert!(ranges.eq(first.ranges().map(|range| [range; 2])));
            let mut map = first.map().successor();
            map.nodes.push(RingNode::new(NodeId(9)));
            for bits in [7, 12] {
                map.split(bits);
                assert_eq!(copies(&Ring::of(map.clone()).unwrap()), expected);
            }
        }
    }
}
