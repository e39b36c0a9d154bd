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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row;
    use proptest::prelude::*;
    use simpledynamo_data::value::{
        page::{ChildLink, ChildNode, Element},
        root::PagedRoot,
    };
    use simpledynamo_protocol::{
        codec::Encoded,
        pages::TreeNode,
        record::{
            CollectionType, Datum, Record, RecordPages,
            ballot::{Ballot, Stamp},
            dedup::DedupTable,
        },
        ring::NodeId,
    };
    use std::sync::Arc;

    const STAMP: Stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5554) }, version: 9 };

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// A list of one element, in one page.
    fn record() -> Record {
        let leaf = TreeNode::leaf(vec![Element { key: "".into(), value: "v".into() }]);
        let (bytes, separator) = (leaf.bytes(), b"".as_slice().into());
        let link = ChildLink {
            count: 1,
            bytes,
            separator,
            child: ChildNode::Unsealed(leaf.into()),
            overflow: None,
        };
        let trees = vec![Arc::new(TreeNode::inner(1, vec![link]))];
        let root = Arc::new(PagedRoot { header: "".into(), trees, copied_from: None });
        let mut datum = Datum::Paged { kind: Some(CollectionType::List), root, expires_at: None };
        let pages =
            RecordPages { previous: Stamp { version: 8, ..STAMP }, new: datum.seal(STAMP.into()) };
        Record { stamp: STAMP, datum, dedup: DedupTable::default(), pages: Some(pages.into()) }
    }

    #[test]
    fn a_paged_record_has_golden_bytes_on_the_wire() {
        let mut bytes = Vec::new();
        record().put(&mut bytes);
        assert_eq!(
            hex(&bytes),
            "03b22b097f03b22b080103b22b090005000100017604000d000101010103000003b22b09000000"
        );
        assert_eq!(postcard::to_vec(&record()).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&bytes), Ok(record()));
        assert_eq!(Record::take(&mut bytes.as_slice()), Some(record()));
    }

    #[test]
    fn the_rows_of_a_paged_key_have_golden_bytes() {
        let (key, record) = (Key::from("k"), record());
        let (address, (name, page)) = (KeyAddress::of(&key), &record.new_pages()[0]);
        let (index_key, page_key) = (address.index_key(), address.page_key(*name));
        let rows = [
            row::encode(&row::row_key(&key), &key, &record).unwrap(),
            encode_index(&index_key, &key),
            index_key,
            encode_page(&page_key, page),
            page_key,
        ];
        assert_eq!(
            rows.map(|bytes| hex(&bytes)),
            [
                "01d53b766203b22b097f03b22b080103b22b09000004000d000101010103000003b22b09000000",
                "067a807e3f6b",
                "0213fbd79c3d390e5d8254c329a92850f6d539dd376f4816ee",
                "079e345df90001000176",
                "0313fbd79c3d390e5d8254c329a92850f6d539dd376f4816ee\
                 0000000000000003000015b200000000000000090000000000000000"
            ]
        );
    }

    proptest! {
        #[test]
        fn arbitrary_rows_never_panic_and_names_survive_a_round_trip(
            row_key in proptest::collection::vec(any::<u8>(), 50..56),
            value: Vec<u8>,
        ) {
            let value = seal(&row_key, value);
            let _ = (decode_index(&row_key, &value), decode_page(&row_key, &value));
            if let Ok((address, name)) = decode_name(&row_key) {
                prop_assert_eq!(&address.page_key(name)[1..], &row_key[1..]);
            }
        }
    }
}
