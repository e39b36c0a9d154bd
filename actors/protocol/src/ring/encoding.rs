//! The encoding of a ring: its map, followed by the patterns of its key groups if it has any. A ring
//! without groups thus has the bytes that older versions read.

use super::{Ring, map::RingMap};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, MapAccess, SeqAccess, Visitor, value::MapAccessDeserializer},
};
use simpledynamo_data::value::key_groups::KeyGroups;
use std::fmt;

/// The bit of the encoded `data_format` that announces the patterns.
const HAS_GROUPS: u32 = 1 << 31;

impl Serialize for Ring {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.groups().is_empty() {
            return self.map().serialize(serializer);
        }
        let map =
            RingMap { data_format: self.map().data_format | HAS_GROUPS, ..self.map().clone() };
        (map, self.groups().patterns()).serialize(serializer)
    }
}

struct RingVisitor;

impl<'de> Visitor<'de> for RingVisitor {
    type Value = Ring;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a ring map")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Ring, A::Error> {
        Ring::of(RingMap::deserialize(MapAccessDeserializer::new(fields))?).map_err(Error::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Ring, A::Error> {
        let mut map: RingMap = parts.next_element()?.ok_or_else(|| Error::missing_field("map"))?;
        if map.data_format & HAS_GROUPS != 0 {
            map.data_format &= !HAS_GROUPS;
            let patterns = parts.next_element()?.ok_or_else(|| Error::missing_field("groups"))?;
            map.groups = KeyGroups::new(patterns).map_err(Error::custom)?;
        }
        Ring::of(map).map_err(Error::custom)
    }
}

impl<'de> Deserialize<'de> for Ring {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ring, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_any(RingVisitor)
        } else {
            deserializer.deserialize_tuple(2, RingVisitor)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::NodeId;

    #[test]
    fn only_groups_change_the_encoding() {
        let plain = Ring::new([NodeId(1)], 1);
        assert_eq!(plain.encode(), postcard::to_vec(plain.map()).unwrap());
        let both = (plain.with_groups(KeyGroups::new(vec!["rq:".into()]).unwrap()), plain, 7_u8);
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&both).unwrap()), Ok(both));
    }
}
