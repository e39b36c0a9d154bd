//! Row format of pages, and of the index of keys that have pages.
//!
//! A key's *address* is its position prefix and the first 16 bytes of its SHA-256. An index row's
//! key is a table byte and the address, and its value is the client's key. A page's row key is a
//! table byte, the address, and the page's name in big-endian numbers, so a key's pages are adjacent
//! and in order. Values start with a format byte and a CRC-32 that also covers the row key.
//!
//! Existing data directories depend on these bytes, and a golden test checks them.

use super::row::{Damage, checked, seal};
use sha2::{Digest, Sha256};
use simpledynamo_protocol::{
    pages::{PageName, PageStamp},
    record::{Key, Value},
};

pub(super) const INDEX_TABLE: u8 = 0x02;
pub(super) const PAGE_TABLE: u8 = 0x03;

/// Format byte; a checksum and the client's key follow.
const FORMAT_INDEX: u8 = 6;
/// Format byte; a checksum and the page follow.
const FORMAT_PAGE: u8 = 7;

const ADDRESS_BYTES: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyAddress([u8; ADDRESS_BYTES]);

impl KeyAddress {
    pub(super) fn of(key: &Key) -> KeyAddress {
        let mut address = [0; ADDRESS_BYTES];
        let bytes = key.prefix().to_be_bytes().into_iter().chain(Sha256::digest(key));
        address.iter_mut().zip(bytes).for_each(|(slot, byte)| *slot = byte);
        KeyAddress(address)
    }

    pub(super) fn index_key(self) -> Vec<u8> {
        [&[INDEX_TABLE][..], &self.0].concat()
    }

    pub(super) fn page_key(self, PageName { stamp, number }: PageName) -> Vec<u8> {
        let [round, version, number] = [stamp.round, stamp.version, number].map(u64::to_be_bytes);
        [&[PAGE_TABLE][..], &self.0, &round, &stamp.node.to_be_bytes(), &version, &number].concat()
    }

    /// The half-open interval of the row keys of this key's pages from `first` on.
    pub(super) fn page_range(self, first: PageName) -> (Vec<u8>, Vec<u8>) {
        (self.page_key(first), [&[PAGE_TABLE][..], &self.0, &[0xff; 32]].concat())
    }
}

/// The half-open interval of the index rows from the position prefix `from` on.
pub(super) fn index_range(from: u64) -> (Vec<u8>, Vec<u8>) {
    ([&[INDEX_TABLE][..], &from.to_be_bytes()].concat(), vec![PAGE_TABLE])
}

pub(super) fn encode_index(row_key: &[u8], key: &Key) -> Vec<u8> {
    seal(row_key, [&[FORMAT_INDEX, 0, 0, 0, 0][..], key].concat())
}

pub(super) fn encode_page(row_key: &[u8], page: &Value) -> Vec<u8> {
    seal(row_key, [&[FORMAT_PAGE, 0, 0, 0, 0][..], page].concat())
}

pub(super) fn decode_index(row_key: &[u8], value: &[u8]) -> Result<Key, Damage> {
    match checked(row_key, value)? {
        (FORMAT_INDEX, key) => Ok(key.into()),
        _ => Err("wrong format for a key with pages"),
    }
}

pub(super) fn decode_page(row_key: &[u8], value: &[u8]) -> Result<Value, Damage> {
    match checked(row_key, value)? {
        (FORMAT_PAGE, page) => Ok(page.into()),
        _ => Err("wrong format for a page"),
    }
}

pub(super) fn decode_name(row_key: &[u8]) -> Result<(KeyAddress, PageName), Damage> {
    let decode = || {
        let (address, rest) = row_key.get(1..)?.split_first_chunk()?;
        let (round, rest) = rest.split_first_chunk()?;
        let (node, rest) = rest.split_first_chunk()?;
        let (version, number) = rest.split_first_chunk()?;
        let [round, version, number] =
            [*round, *version, number.try_into().ok()?].map(u64::from_be_bytes);
        let stamp = PageStamp { round, node: u32::from_be_bytes(*node), version };
        Some((KeyAddress(*address), PageName { stamp, number }))
    };
    decode().ok_or("not the name of a page")
}
