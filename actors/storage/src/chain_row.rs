//! Row format of chain configurations and member states. They are in table 0 with the node's
//! metadata, where no client key can collide with them.
//!
//! The row key is the table byte, a name and the big-endian range number. The value is a format
//! byte, a CRC-32 that also covers the key, and the postcard encoding. Existing data directories
//! depend on these bytes, and a golden test checks them.

use super::row::{Damage, checked, seal};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_protocol::{
    chain::StoredChains,
    record::Record,
    ring::{RangeId, chain_config::MemberState},
};

/// Key prefix of a range's accepted configuration.
pub(super) const CONFIG: &[u8] = b"\x00chain_config";
/// Key prefix of this node's member state in a range.
pub(super) const MEMBER_STATE: &[u8] = b"\x00chain_seat";

/// Format byte; a checksum and the postcard encoding follow.
const FORMAT_CHAIN: u8 = 4;

pub(super) fn row_key(name: &[u8], range: RangeId) -> Vec<u8> {
    [name, &range.0.to_be_bytes()].concat()
}

/// Returns the half-open interval of all row keys with the prefix `name`.
pub(super) fn row_range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    (row_key(name, RangeId(0)), [name, &[0xff; 3]].concat())
}

pub(super) fn encode<T: Serialize>(row_key: &[u8], content: &T) -> Result<Vec<u8>, Damage> {
    let mut value = vec![FORMAT_CHAIN, 0, 0, 0, 0];
    postcard::to_extend(content, &mut value).map_err(|_| "the row cannot be encoded")?;
    Ok(seal(row_key, value))
}

fn decode<T: DeserializeOwned>(row_key: &[u8], value: &[u8]) -> Result<T, Damage> {
    let (FORMAT_CHAIN, body) = checked(row_key, value)? else {
        return Err("wrong format for a chain row");
    };
    let (content, rest) =
        postcard::take_from_bytes(body).map_err(|_| "the row cannot be decoded")?;
    if rest.is_empty() { Ok(content) } else { Err("trailing bytes after the row") }
}

pub(super) fn add(chains: &mut StoredChains, row_key: &[u8], value: &[u8]) -> Result<(), Damage> {
    let range = |name: &[u8]| {
        let digits = row_key.strip_prefix(name)?.try_into().ok()?;
        Some(RangeId(u16::from_be_bytes(digits)))
    };
    if let Some(range) = range(CONFIG) {
        chains.configs.insert(range, decode::<Record>(row_key, value)?);
    } else if let Some(range) = range(MEMBER_STATE) {
        chains.member_states.insert(range, decode::<MemberState>(row_key, value)?);
    } else {
        return Err("the row's name is unknown");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::{NodeId, chain_config::Config};

    #[test]
    fn member_state_encoding_is_stable() {
        let config = Config::first(&[5554, 5556, 5558].map(NodeId)).keeping(|id| id.0 != 5556);
        let state = MemberState { config, in_sync_since: 1, clean: true };
        let key = row_key(MEMBER_STATE, RangeId(3));
        assert_eq!(key, b"\x00chain_seat\x00\x03");
        let value = encode(&key, &state).unwrap();
        let hex: String = value.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "04305c3b5d0202b22b01b62b010101");
        let mut chains = StoredChains::default();
        add(&mut chains, &key, &value).unwrap();
        assert_eq!(chains.member_states.get(&RangeId(3)), Some(&state));
        assert!(
            add(&mut chains, &row_key(MEMBER_STATE, RangeId(4)), &value).is_err(),
            "under another key"
        );
        let (from, to) = row_range(MEMBER_STATE);
        assert!((from..to).contains(&row_key(MEMBER_STATE, RangeId(u16::MAX))));
    }
}
