//! Row format: how records are encoded as keys and values of the engine.
//!
//! A row key is a table byte, the big-endian prefix of the ring position, and the client's key. The
//! engine's order is therefore ring order, and a range is one scan. A row value is a format byte, a
//! CRC-32 and the postcard encoding of the record. The checksum also covers the row key, so a value
//! under the wrong key counts as damage.
//!
//! A record's new pages have [rows of their own](super::page_row), and only their names stay in the
//! record.
//!
//! The engine panics on keys above 65,535 bytes, including our nine-byte header. A client key
//! longer than [`WHOLE_KEY_BYTES_MAX`] is stored as its first bytes plus its SHA-256, and the rest
//! of it precedes the record in the value. Only such row keys have the maximum length. Every read
//! compares the full key, so even a SHA-256 collision would be reported.
//!
//! Existing data directories depend on these bytes, and golden tests check them. A change to
//! [`Record`] needs a new format byte.

use super::{ListedRow, StoreError};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use simpledynamo_base::settings::KEY_BYTES_MAX;
use simpledynamo_data::entity::leases::{self, StoredLeases};
use simpledynamo_data::{
    entity::subscriptions,
    value::{entity_due, intent::LockedKey},
};
use simpledynamo_protocol::{
    codec::Encoded,
    message::Row,
    record::{
        CollectionType, Datum, Key, Record, RecordPages, Value, WITH_PAGES, ballot::Stamp,
        dedup::DedupTable,
    },
    register::digest::paged_bytes,
    ring::Position,
    time::WallMillis,
};

/// The engine stores key lengths in 16 bits.
const ENGINE_KEY_BYTES_MAX: usize = 65_535;
/// The length of the table byte and the position prefix.
const HEADER_BYTES: usize = 9;
/// Approximate overhead of an encoded record, to reserve memory only once.
const OVERHEAD_BYTES: usize = 64;
const DIGEST_BYTES: usize = 32;
/// The longest client key that is stored unabridged. It is one byte less than would fit, so that
/// the maximum length identifies long keys.
const WHOLE_KEY_BYTES_MAX: usize = ENGINE_KEY_BYTES_MAX - HEADER_BYTES - 1;
/// How many leading bytes of a long client key are stored in the row key.
const LONG_KEY_HEAD_BYTES: usize = ENGINE_KEY_BYTES_MAX - HEADER_BYTES - DIGEST_BYTES;

/// The table of records. Metadata is in table 0.
pub(super) const DATA_TABLE: u8 = 0x01;
/// The table after the records. It is the exclusive end of a scan over all records.
const END_TABLE: u8 = 0x02;

/// Row key of [`super::Meta::ceiling`], the upper bound on promised or used Paxos rounds.
pub(super) const CEILING: &[u8] = b"\x00ceiling";
/// Row key of [`super::Meta::absent_floor`], the largest Paxos round of a collected tombstone.
pub(super) const ABSENT_FLOOR: &[u8] = b"\x00absent_floor";
/// Row key of [`super::Store::last_commit`].
pub(super) const LAST_COMMIT: &[u8] = b"\x00last_commit";

/// Format byte; a checksum and the record follow.
const FORMAT_RECORD: u8 = 1;
/// Format byte; a checksum, the length of the key's suffix (u8), the suffix and the record follow.
const FORMAT_LONG_KEY: u8 = 2;
/// Format byte; a checksum and a big-endian u64 follow.
const FORMAT_NUMBER: u8 = 3;
/// Format byte; a checksum, the commit number and the previous one (both big-endian) follow.
const FORMAT_COMMIT: u8 = 5;
/// Length of a [`FORMAT_COMMIT`] value.
pub(super) const COMMIT_BYTES: u32 = 21;

/// A description of a row's damage.
pub(super) type Damage = &'static str;

/// Fails with [`StoreError::KeySize`] if the key is empty or longer than [`KEY_BYTES_MAX`].
pub fn check_key(key: &[u8]) -> Result<(), StoreError> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        Ok(())
    } else {
        Err(StoreError::KeySize { bytes: key.len() })
    }
}

/// Returns the row key of a client key that passes [`check_key`].
pub(super) fn row_key(key: &[u8]) -> Vec<u8> {
    row_key_at(Position::of(key).prefix(), key)
}

/// Like [`row_key`]. `prefix` is the prefix of the key's ring position.
pub(super) fn row_key_at(prefix: u64, key: &[u8]) -> Vec<u8> {
    let mut row = Vec::with_capacity(HEADER_BYTES + key.len().min(WHOLE_KEY_BYTES_MAX + 1));
    append_key(&mut row, prefix, key);
    row
}

/// Appends the row key of a client key. `prefix` is the prefix of its ring position.
pub(super) fn append_key(row: &mut Vec<u8>, prefix: u64, key: &[u8]) {
    row.push(DATA_TABLE);
    row.extend_from_slice(&prefix.to_be_bytes());
    match key.get(..LONG_KEY_HEAD_BYTES) {
        Some(head) if key.len() > WHOLE_KEY_BYTES_MAX => {
            row.extend_from_slice(head);
            row.extend_from_slice(&Sha256::digest(key));
        }
        _ => row.extend_from_slice(key),
    }
}

/// Returns the half-open interval of row keys for the position prefixes `from..=to`.
pub(super) fn row_range(from: u64, to: u64) -> (Vec<u8>, Vec<u8>) {
    let row_key_at = |prefix: u64| {
        let mut row_key_at = vec![DATA_TABLE];
        row_key_at.extend(prefix.to_be_bytes());
        row_key_at
    };
    (row_key_at(from), to.checked_add(1).map_or(vec![END_TABLE], row_key_at))
}

pub(super) fn encode(row_key: &[u8], key: &[u8], record: &Record) -> Result<Vec<u8>, Damage> {
    let mut row = row_key.to_vec();
    append_value(&mut row, 0, key, record)?;
    Ok(row.split_off(row_key.len()))
}

/// Appends a row's value to `row`, which must end with the row key at `key_at..`. After an error
/// the content of `row` is unspecified.
pub(super) fn append_value(
    row: &mut Vec<u8>,
    key_at: usize,
    key: &[u8],
    record: &Record,
) -> Result<(), Damage> {
    let value_at = row.len();
    let named;
    let record = match &record.pages {
        Some(pages) if !pages.new.is_empty() => {
            let empty = Value::from("");
            let new = pages.new.iter().map(|(name, _)| (*name, empty.clone())).collect();
            let pages = Some(RecordPages { previous: pages.previous, new }.into());
            named = Record { pages, ..record.clone() };
            &named
        }
        _ => record,
    };
    row.reserve(OVERHEAD_BYTES + record.bytes());
    if value_at - key_at == ENGINE_KEY_BYTES_MAX {
        let rest = key.get(LONG_KEY_HEAD_BYTES..).unwrap_or_default();
        row.extend([FORMAT_LONG_KEY, 0, 0, 0, 0]);
        row.push(u8::try_from(rest.len()).map_err(|_| "key too long")?);
        row.extend_from_slice(rest);
    } else {
        row.extend([FORMAT_RECORD, 0, 0, 0, 0]);
    }
    record.put(row);
    let (row_key, value) = row.split_at_mut(value_at);
    write_checksum(row_key.get(key_at..).unwrap_or_default(), value);
    Ok(())
}

pub(super) fn encode_number(row_key: &[u8], number: u64) -> Vec<u8> {
    let mut value = vec![FORMAT_NUMBER, 0, 0, 0, 0];
    value.extend(number.to_be_bytes());
    seal(row_key, value)
}

/// Decodes a record without its new pages.
pub(super) fn decode(row_key: &[u8], value: &[u8]) -> Result<(Key, Record), Damage> {
    let (key, record) = decode_with_names(row_key, value)?;
    Ok((key, if record.pages.is_some() { record.without_new_pages() } else { record }))
}

/// Decodes a record whose new pages have only their names.
pub(super) fn decode_with_names(row_key: &[u8], value: &[u8]) -> Result<(Key, Record), Damage> {
    let (key, mut rest) = open(row_key, value)?;
    let record = Record::take(&mut rest).ok_or("the record cannot be decoded")?;
    if rest.is_empty() { Ok((key, record)) } else { Err("trailing bytes after the record") }
}

/// Decodes a row for a listing, without copying the value.
pub(super) fn decode_listed(row_key: &[u8], value: &[u8]) -> Result<ListedRow, Damage> {
    let (mut key, body) = open(row_key, value)?;
    key.cache_prefix();
    let decode_whole = |key| -> Result<ListedRow, Damage> {
        let Record { stamp, datum, .. } =
            Record::take(&mut { body }).ok_or("the record cannot be decoded")?;
        let (expires_at, deleted_at) = datum.listed();
        let row = Row { key, stamp, expires_at, deleted_at };
        Ok(ListedRow {
            row,
            due_at: datum.due_at(),
            may_subscribe: subscriptions::may_be_in(&datum),
            has_leases: leases::header_of(&datum).is_some(),
            paged_bytes: paged_bytes(&datum),
        })
    };
    let mut rest = body;
    if Stamp::take(&mut rest).is_some() && rest.first() == Some(&WITH_PAGES) {
        return decode_whole(key);
    }
    let (listed, _rest): (RecordPrefix<'_>, _) =
        postcard::take_from_bytes(body).map_err(|_| "the record cannot be decoded")?;
    let header: &[u8] = match &listed.datum {
        BorrowedDatum::Packed { _kind: CollectionType::Entity, _value, .. } => _value,
        BorrowedDatum::Locked(locked) => locked.datum.entity_header().map_or(&[], |it| it),
        _ => &[],
    };
    let due_at = entity_due(header);
    let may_subscribe = subscriptions::may_be_in_encoded(header);
    let has_leases = StoredLeases::are_in(header);
    let (expires_at, deleted_at) = match listed.datum {
        BorrowedDatum::Live { expires_at, .. } | BorrowedDatum::Packed { expires_at, .. } => {
            (expires_at, None)
        }
        BorrowedDatum::Paged => return decode_whole(key),
        BorrowedDatum::Tombstone { at } => (None, Some(at)),
        BorrowedDatum::Locked(locked) => (locked.listed_expiry(), locked.deleted_at()),
    };
    let row = Row { key, stamp: listed.stamp, expires_at, deleted_at };
    Ok(ListedRow { row, due_at, may_subscribe, has_leases, paged_bytes: 0 })
}

pub(super) fn decode_number(row_key: &[u8], value: &[u8]) -> Result<u64, Damage> {
    match checked(row_key, value)? {
        (FORMAT_NUMBER, body) => {
            body.try_into().map(u64::from_be_bytes).map_err(|_| "not a number")
        }
        _ => Err("wrong format for a number"),
    }
}

/// Encodes the [`LAST_COMMIT`] row, which every engine batch writes. The previous number makes a
/// missing batch detectable.
pub(super) fn encode_commit(number: u64, before: u64) -> Vec<u8> {
    let mut value = vec![FORMAT_COMMIT, 0, 0, 0, 0];
    value.extend(number.to_be_bytes());
    value.extend(before.to_be_bytes());
    seal(LAST_COMMIT, value)
}

/// Returns the commit number and the previous one.
pub(super) fn decode_commit(value: &[u8]) -> Result<(u64, u64), Damage> {
    let (FORMAT_COMMIT, body) = checked(LAST_COMMIT, value)? else {
        return Err("wrong format for a commit number");
    };
    let (number, before) = body.split_first_chunk().ok_or("not two numbers")?;
    let before = before.try_into().map_err(|_| "not two numbers")?;
    Ok((u64::from_be_bytes(*number), u64::from_be_bytes(before)))
}

/// The first fields of a [`Record`], with a borrowed value.
#[derive(Deserialize)]
struct RecordPrefix<'a> {
    stamp: Stamp,
    #[serde(borrow)]
    datum: BorrowedDatum<'a>,
}

/// A borrowed `Datum`. Variants and fields must keep its order: postcard matches them by position.
#[derive(Deserialize)]
enum BorrowedDatum<'a> {
    Live {
        _value: &'a [u8],
        expires_at: Option<WallMillis>,
    },
    Tombstone {
        at: WallMillis,
    },
    Packed {
        _kind: CollectionType,
        _value: &'a [u8],
        expires_at: Option<WallMillis>,
    },
    Locked(Box<LockedKey>),
    /// Its fields are left unread.
    Paged,
}

/// Returns the value with its checksum filled in.
pub(super) fn seal(row_key: &[u8], mut value: Vec<u8>) -> Vec<u8> {
    write_checksum(row_key, &mut value);
    value
}

/// Writes the checksum into the four bytes after the format byte.
fn write_checksum(row_key: &[u8], value: &mut [u8]) {
    let (format, body) = (value.first().copied().unwrap_or(0), value.get(5..).unwrap_or_default());
    let sum = checksum(row_key, format, body).to_be_bytes();
    if let Some(field) = value.get_mut(1..5) {
        field.copy_from_slice(&sum);
    }
}

/// Verifies the checksum, and returns the format byte and the body.
pub(super) fn checked<'a>(row_key: &[u8], value: &'a [u8]) -> Result<(u8, &'a [u8]), Damage> {
    let [format, a, b, c, d, body @ ..] = value else { return Err("the row is too short") };
    if checksum(row_key, *format, body) == u32::from_be_bytes([*a, *b, *c, *d]) {
        Ok((*format, body))
    } else {
        Err("the checksum is wrong")
    }
}

fn checksum(row_key: &[u8], format: u8, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[format]);
    hasher.update(row_key);
    hasher.update(body);
    hasher.finalize()
}

/// Returns a row's client key and its encoded record.
fn open<'a>(row_key: &[u8], value: &'a [u8]) -> Result<(Key, &'a [u8]), Damage> {
    let (format, body) = checked(row_key, value)?;
    let stored = row_key.get(HEADER_BYTES..).ok_or("the row's key is too short")?;
    match (format, row_key.len() == ENGINE_KEY_BYTES_MAX) {
        (FORMAT_RECORD, false) => Ok((Key::from(stored), body)),
        (FORMAT_LONG_KEY, true) => {
            let (length, body) = body.split_first().ok_or("the row is too short")?;
            let (rest, body) =
                body.split_at_checked(usize::from(*length)).ok_or("the row is too short")?;
            let head = stored.get(..LONG_KEY_HEAD_BYTES).unwrap_or_default();
            Ok((Key::from([head, rest].concat()), body))
        }
        _ => Err("the format is unknown"),
    }
}

/// Fuzz target. Decodes arbitrary bytes, as given and with a valid checksum. A decoded record must
/// match its listing and survive a round trip.
pub fn fuzz(row_key: &[u8], value: &[u8]) {
    for value in [value.to_vec(), seal(row_key, value.to_vec())] {
        let listed = decode_listed(row_key, &value);
        // Only checks that decoding does not panic.
        let _ = decode_number(row_key, &value);
        let Ok((key, record)) = decode(row_key, &value) else { continue };
        let stamp = listed.map(|listed| (listed.row.key, listed.row.stamp));
        assert_eq!(stamp, Ok((key.clone(), record.stamp)), "the listing differs");
        if let Ok(again) = encode(row_key, &key, &record) {
            assert_eq!(decode(row_key, &again), Ok((key, record)), "the round trip differs");
        }
    }
}

/// Returns the key and the value of a valid row, as a seed for fuzzing.
#[must_use]
pub fn fuzz_seed() -> (Vec<u8>, Vec<u8>) {
    let datum = Datum::Live { value: Value::from("hello"), expires_at: Some(1_700_000_000_000) };
    let record =
        Record { stamp: Stamp::default(), datum, dedup: DedupTable::default(), pages: None };
    let key = row_key(b"greeting");
    let value = encode(&key, b"greeting", &record).unwrap_or_default();
    (key, value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::{
        entity::{Subscription, Timer},
        types::{KeyData, StoredEntity},
        value::root::PagedRoot,
    };
    use simpledynamo_protocol::{
        command::Reply,
        record::{
            Datum, Value,
            ballot::Ballot,
            dedup::{DedupTable, OpId},
        },
        ring::NodeId,
    };

    fn record(datum: Datum) -> Record {
        let mut dedup = DedupTable::default();
        let op = OpId { router: NodeId(5554), incarnation: 2, seq: 300 };
        dedup.record(op, 299, &Reply::Int(-1));
        let stamp = Stamp { ballot: Ballot { round: 3, node: NodeId(5556) }, version: 7 };
        Record { stamp, datum, dedup, pages: None }
    }

    fn live() -> Record {
        record(Datum::Live { value: Value::from("hello"), expires_at: Some(1_700_000_000_000) })
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn row_encoding_is_stable() {
        let key = row_key(b"greeting");
        assert_eq!(hex(&key), "01a0f7e779f92475666772656574696e67");
        let expected = "013d5897d603b42b07000568656c6c6f0180d095ffbc3101b22b02ab0201ac02010201";
        assert_eq!(hex(&encode(&key, b"greeting", &live()).unwrap()), expected);
        let gone = record(Datum::Tombstone { at: 1_700_000_000_000 });
        let expected = "0126613bb303b42b070180d095ffbc3101b22b02ab0201ac02010201";
        assert_eq!(hex(&encode(&key, b"greeting", &gone).unwrap()), expected);
        let value = Value::from("\u{1}");
        let packed = Datum::Packed { kind: CollectionType::Hash, value, expires_at: None };
        let expected = "01be77eee203b42b07020301010001b22b02ab0201ac02010201";
        assert_eq!(hex(&encode(&key, b"greeting", &record(packed)).unwrap()), expected);
        assert_eq!(hex(&encode_number(CEILING, 4096)), "03f301f79a0000000000001000");
        let commit = encode_commit(4097, 4096);
        assert_eq!(hex(&commit), "05178413ec00000000000010010000000000001000");
        assert_eq!(decode_commit(&commit), Ok((4097, 4096)));
    }

    #[test]
    fn every_flipped_bit_of_a_row_is_detected() {
        let key = row_key(b"greeting");
        let value = encode(&key, b"greeting", &live()).unwrap();
        for bit in 0..value.len() * 8 {
            let mut bad = value.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&key, &bad).is_err(), "bit {bit}");
            assert!(decode_listed(&key, &bad).is_err(), "bit {bit}");
        }
        for cut in 0..value.len() {
            assert!(decode(&key, &value[..cut]).is_err(), "cut at {cut}");
        }
        assert!(decode(&row_key(b"greetinG"), &value).is_err(), "under another key");
    }

    #[test]
    fn listing_agrees_with_the_record() {
        let key = row_key(b"k");
        let kind = CollectionType::Hash;
        let packed = Datum::Packed { kind, value: Value::from("hello"), expires_at: Some(5) };
        // The header of a hash whose only field expires at time 3, before the key.
        let root = PagedRoot {
            header: [&[3][..], &[0; 7], &[3], &[0; 24]].concat().into(),
            trees: vec![Default::default()],
            copied_from: None,
        };
        let paged = Datum::Paged { kind: Some(kind), root: root.into(), expires_at: Some(6) };
        for record in [live(), record(Datum::Tombstone { at: 9 }), record(packed), record(paged)] {
            let ListedRow { row, due_at, .. } =
                decode_listed(&key, &encode(&key, b"k", &record).unwrap()).unwrap();
            assert_eq!(due_at, record.datum.due_at());
            assert_eq!((&*row.key, row.stamp), (&b"k"[..], record.stamp));
            let expected = (record.datum.expires_at(), record.datum.deleted_at());
            assert_eq!((row.expires_at, row.deleted_at), expected);
        }
    }

    #[test]
    fn keys_around_the_engine_limit_round_trip() {
        let mut seen = std::collections::BTreeSet::new();
        for length in (WHOLE_KEY_BYTES_MAX - 2)..=KEY_BYTES_MAX {
            for last in *b"ab" {
                let mut key = vec![b'a'; length];
                *key.last_mut().unwrap() = last;
                check_key(&key).unwrap();
                let row = row_key(&key);
                assert!(row.len() <= ENGINE_KEY_BYTES_MAX);
                let value = encode(&row, &key, &live()).unwrap();
                assert_eq!(&*decode(&row, &value).unwrap().0, &key[..]);
                assert!(seen.insert(row), "two keys share a row key");
            }
        }
        assert!(check_key(&vec![b'a'; KEY_BYTES_MAX + 1]).is_err());
        assert!(check_key(b"").is_err());
    }

    #[test]
    fn rows_sort_in_ring_order() {
        let mut rows: Vec<_> = (0..500u32).map(|i| row_key(&i.to_be_bytes())).collect();
        rows.sort();
        let prefixes: Vec<_> =
            rows.iter().map(|row| Position::of(&row[HEADER_BYTES..]).prefix()).collect();
        assert!(prefixes.is_sorted());
        let (from, to) = row_range(prefixes[3], prefixes[9]);
        assert_eq!(rows.iter().filter(|row| (&from..&to).contains(row)).count(), 7);
        assert_eq!(row_range(0, u64::MAX).1, [END_TABLE]);
        assert!(CEILING < &row_range(0, 0).0[..] && ABSENT_FLOOR < &row_range(0, 0).0[..]);
    }

    #[test]
    fn a_listing_marks_only_subscribers() {
        let key = row_key(b"k");
        let subscription = Subscription { topic: "@topic/t/a".into(), ..Subscription::default() };
        for (subscriptions, expected) in [(vec![subscription], true), (vec![], false)] {
            let timers = vec![Timer::default()];
            let entity = StoredEntity { timers, subscriptions, ..StoredEntity::default() };
            let stored = record(KeyData::Entity(entity.into()).store(None));
            let listed = decode_listed(&key, &encode(&key, b"k", &stored).unwrap()).unwrap();
            assert_eq!(listed.may_subscribe, expected);
        }
    }
}
