//! DUMP payloads: round trips, size limits, and the output of real servers.

use super::*;
use crate::types::{
    entity::OutgoingMessage,
    stream::{Consumer, Delivery, EntryId},
};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

fn bytes(hex: &str) -> Bytes {
    let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(digit).collect()
}

fn dump(content: &mut KeyData) -> Vec<u8> {
    super::dump(content).unwrap()
}

fn restored(hex: &str) -> crate::value::Datum {
    restore(&bytes(hex)).unwrap().store(None)
}

#[test]
fn a_string_is_dumped_as_redis_does() {
    let mut content = KeyData::Text("hello".into());
    let dumped = dump(&mut content);
    assert_eq!(&dumped[..8], b"\x00\x05hello\x0b");
    assert_eq!(restore(&dumped.into()).unwrap().store(None), content.store(None));
}

#[test]
fn every_type_survives_a_round_trip() {
    let mut stream = Stream::default();
    for number in 0..300 {
        let id = EntryId { millis: 5, number };
        stream.append(id, vec!["field".into(), number.to_string().into()]).unwrap();
    }
    let group = stream.create_group(&"g".into(), stream.last_id(), Some(300)).unwrap();
    let times = |consumer: &mut Consumer| (consumer.seen, consumer.active) = (7, Some(8));
    stream.update_consumer(group, &"c".into(), times).unwrap();
    let pending = Delivery { consumer: "c".into(), at: 9, times: 2 };
    stream.set_delivery(group, stream.last_id(), pending).unwrap();
    let list = (0..200).map(|at| Bytes::from(vec![b'x'; at])).collect::<List>();
    let set = ["a", "b"].into_iter().map(Bytes::from).collect::<Set>();
    let sorted = [("a".into(), 1.5), ("b".into(), f64::INFINITY)].into_iter().collect();
    let hash = Hash::from_iter([("f".into(), "v".into())]);
    let outbox = [OutgoingMessage {
        to: "b".into(),
        message: "Add".into(),
        body: "1".into(),
        ..Default::default()
    }]
    .into();
    let entity = StoredEntity { version: 2, state: "s".into(), outbox, ..StoredEntity::default() };
    for mut content in [
        KeyData::Entity(Rc::new(entity)),
        KeyData::List(Rc::new(list)),
        KeyData::Set(Rc::new(set)),
        KeyData::SortedSet(Rc::new(sorted)),
        KeyData::Hash(Rc::new(hash)),
        KeyData::Stream(Rc::new(stream)),
    ] {
        let back = restore(&dump(&mut content).into()).unwrap();
        assert_eq!(back.store(None), content.store(None), "{}", content.store(None).kind_name());
    }
}

#[test]
fn a_damaged_dump_is_refused() {
    let dumped = dump(&mut KeyData::Text("hello".into()));
    for at in 0..dumped.len() {
        let mut bad = dumped.clone();
        bad[at] ^= 1;
        assert!(restore(&bad.into()).is_err(), "byte {at}");
        assert!(restore(&dumped[..at].to_vec().into()).is_err(), "cut at {at}");
    }
}

#[test]
fn packed_forms_of_redis_are_read() {
    let list = |elements: &[&str]| {
        let list: List = elements.iter().map(|one| Bytes::from(one.to_string())).collect();
        KeyData::List(Rc::new(list)).store(None)
    };
    // The footer: version 11 and a checksum of 0, which disables the check.
    let end = "0b000000000000000000";
    let quicklist = "1201020f0f0000000300816102 0101dffb02ff".replace(' ', "");
    assert_eq!(restored(&format!("{quicklist}{end}")), list(&["a", "1", "-5"]));
}

/// Appends this format version and a zero checksum to `body`.
fn payload(body: &[u8], version: u16) -> Bytes {
    [body, &version.to_le_bytes(), &[0; 8]].concat().into()
}

fn stored_bytes(content: &KeyData) -> usize {
    content.store(None).value().unwrap().len()
}

/// Returns the values whose dumps are longest in relation to their stored form.
fn densest() -> Vec<KeyData> {
    let mut stream = Stream::default();
    for millis in 1..5_000 {
        stream.append(EntryId { millis, number: 0 }, vec![Bytes::new(); 2]).unwrap();
    }
    let mut pending = stream.clone();
    let group = pending.create_group(&"g".into(), EntryId::FIRST, None).unwrap();
    let delivery = Delivery { consumer: Bytes::new(), at: 0, times: 1 };
    stream.map_all(|id, _| pending.set_delivery(group, id, delivery.clone()).unwrap()).unwrap();
    vec![
        list(vec![Bytes::new(); 30_000]),
        list(vec![Bytes::from(vec![b'x'; 100]); 300]),
        KeyData::Stream(Rc::new(stream)),
        KeyData::Stream(Rc::new(pending)),
        KeyData::Text((&[b'x'; 30_000][..]).into()),
    ]
}

#[test]
fn a_value_at_the_size_limit_is_restored() {
    for mut content in densest() {
        let limit = stored_bytes(&content);
        let short = dump_within(&mut content, limit).unwrap();
        assert!(short.len() <= limit + DUMP_OVERHEAD, "{} bytes for {limit}", short.len());
        for dumped in [short, dump(&mut content)] {
            let back = restore_within(&dumped.into(), limit).unwrap();
            assert_eq!(back.store(None), content.store(None));
        }
    }
}

#[test]
fn a_stream_with_distant_ids_is_restored() {
    let mut stream = Stream::default();
    for id in [EntryId { millis: 1, number: 1 }, EntryId::LAST] {
        stream.append(id, vec!["f".into(), "v".into()]).unwrap();
    }
    let mut content = KeyData::Stream(Rc::new(stream));
    assert_eq!(restore(&dump(&mut content).into()).unwrap().store(None), content.store(None));
}

#[test]
fn a_payload_that_expands_is_refused_before_it_is_decoded() {
    // LZF: one literal, then back references of 264 bytes each.
    let packed = [&[0, b'a'][..], &[0xe0, 0xff, 0].repeat(1_000)].concat();
    let mut compressed = vec![TEXT, 0xc3];
    put_length(&mut compressed, packed.len() as u64);
    put_length(&mut compressed, 264_001);
    compressed.extend(packed);
    let elements = dump(&mut list(vec![Bytes::new(); 30_000]));
    for dumped in [payload(&compressed, VERSION), elements.into()] {
        assert!(restore(&dumped).is_ok());
        assert_eq!(restore_within(&dumped, 4_096).unwrap_err(), PayloadError::TooLarge);
    }
}

/// A dumped stream with two pending entries of consumer `c`, the first released by `XNACK`.
const NACKED_STREAM: &str = "\
    1b01100000000000000001000000000000000128280000000f000201000101018161020001020100010001816202\
    04010201010100018162020401ff0202010101000002010167020102020000000000000001000000000000000100\
    00000000000000010000000000000002000000000000000168d6e5aea20100000101016368d6e5aea201000068d6\
    e5aea201000001000000000000000200000000000000010100000000000000010000000000000001406440640000\
    00";
/// Redis 8.6: a stream with two entries, one of them from an idempotent producer.
const IDEMPOTENT_STREAM: &str = "1a01100000000000000001000000000000000131310000000f000201000101\
    01816102000102010001000181620204010201f41489e9aea201000009dfff028162020401ff0281000001a2aee9\
    8915000101000002010167000081ffffffffffffffff00004064406401017001016981000001a2aee98915000100";

/// Values as Redis 8.8 and Valkey 9.1 dump them, with the format version.
const UNSUPPORTED: [(&str, u16, &str); 3] = [
    ("1c01010000030178", 14, "arrays"),
    (
        "1c050000030568656c6c6f0101010000000000000002020000000000000c400300c30921016161e0140001\
         616143e803047461696c",
        14,
        "arrays",
    ),
    (
        "0781bde72da2bb1eb40002020201025001020005016505023f7f0206020102800100000002000220020002\
         813f64f92e400f1bbd00",
        14,
        "vectorset",
    ),
];

#[test]
fn streams_of_redis_8_are_read() {
    let stream = |hex: &str, version| {
        let mut content = restore(&payload(&bytes(&hex.replace(' ', "")), version)).unwrap();
        Rc::clone(content.collection::<Stream>().unwrap())
    };
    assert_eq!(stream(IDEMPOTENT_STREAM, 13).len(), 2);
    let nacked = stream(NACKED_STREAM, 14);
    let group = nacked.group(&"g".into()).unwrap().unwrap();
    let owners = nacked.filter_pending(group, EntryId::ALL, 9, |_, it| Some(it.consumer.clone()));
    assert_eq!(owners.unwrap(), ["", "c"]);
}

#[test]
fn an_unsupported_value_is_named_and_the_next_key_is_read() {
    for (hex, version, word) in UNSUPPORTED {
        let body = bytes(hex);
        let error = restore(&payload(&body, version)).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
        let header: &[u8] = if version == 80 { b"VALKEY080" } else { b"REDIS0014" };
        let file = [header, &body[..1], b"\x01u", &body[1..], b"\x00\x01k\x01v\xff", &[0; 8]];
        let mut file = File::open(file.concat().into()).unwrap();
        let first = file.next_item().unwrap();
        assert!(matches!(&first, Some(FileItem::Unsupported(key, _)) if key == "u"), "{first:?}");
        assert_eq!(file.next_entry().unwrap().unwrap().key, "k");
    }
}

#[test]
fn field_expiries_of_redis_and_valkey_are_read() {
    let expected = [("b", "2", None), ("a", "1", Some(4_102_444_800_000))];
    let expected = expected.map(|(field, value, at)| (Bytes::from(field), Bytes::from(value), at));
    for (hex, version) in [
        ("1900d8c32cbb0300001d1d00000006008161020101f400d8c32cbb0300000981620202010001ff", 14),
        ("1800d8c32cbb03000002010161c001000162c002", 14),
        ("16020161c00100d8c32cbb0300000162c002ffffffffffffffff", 80),
    ] {
        let mut content = restore(&payload(&bytes(hex), version)).unwrap();
        assert_eq!(content.collection::<Hash>().unwrap().all_with_expiries().unwrap(), expected);
        let written = bytes("1800d8c32cbb03000002000162013201016101310c00");
        assert!(dump(&mut content).starts_with(&written));
    }
    let overflowing = payload(&bytes("18ffffffffffffff7f01020161c001"), 14);
    assert_eq!(restore(&overflowing).err(), Some(PayloadError::Malformed));
}

#[test]
fn a_hash_whose_fields_no_longer_expire_is_read() {
    let expected = hash(vec!["b".into(), "2".into()]).unwrap().store(None);
    for (hex, version) in
        [("1800000000000000000100 0162c002", 14), ("1601 0162c002 ffffffffffffffff", 80)]
    {
        let dumped = payload(&bytes(&hex.replace(' ', "")), version);
        assert_eq!(restore(&dumped).unwrap().store(None), expected);
    }
}

#[test]
fn files_that_hold_only_a_part_of_the_data_are_recognized() {
    let first_item = |record: &[u8]| {
        let file = [b"REDIS0012", record, b"\xff", &[0; 8]].concat();
        File::open(file.into()).unwrap().next_item().unwrap()
    };
    assert!(matches!(first_item(b"\xfa\x08aof-base\xc0\x01"), Some(FileItem::AppendOnlyBase)));
    assert!(first_item(b"\xfa\x08aof-base\xc0\x00").is_none());
    for slot in [&b"\xf4\x07\x01\x00"[..], b"\xfa\x09slot-info\x057,1,0"] {
        assert!(matches!(first_item(slot), Some(FileItem::ClusterNode)));
    }
}

#[test]
fn an_append_only_file_is_not_called_damaged() {
    let file = b"REDIS0009\xfa\x0caof-preamble\xc0\x01\xff\0\0\0\0\0\0\0\0*1\r\n$5\r\nMULTI\r\n";
    assert!(File::open(file[..].into()).unwrap_err().contains("append-only"));
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(31),
        cases: 2_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn arbitrary_bytes_do_not_panic(
        kind in prop_oneof![0..30_u8, 200..202_u8, 243..=255_u8],
        rest in vec(prop_oneof![0..6_u8, any::<u8>()], 0..60),
    ) {
        let body = [&[kind][..], &rest].concat();
        fuzz(&body);
        for header in [b"REDIS0014", b"VALKEY080"] {
            let mut file = File::open([header, &body[..], &[0; 8]].concat().into()).unwrap();
            while let Ok(Some(_)) = file.next_item() {}
        }
    }
}
