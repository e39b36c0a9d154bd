//! The pages that commands read and write in collections of 100,000 elements, with the default
//! sizes. The root is in the record, so it counts as neither. A path below it has three pages, and
//! a write that splits each of them makes six.

use super::{Keyspace, words};
use crate::{
    dispatch::exec,
    frame::Frame,
    types::{
        Collection, Hash, List, Set, SortedSet, Stream, page_if_large,
        stream::{Delivery, EntryId},
        tree::{Paging, tests::TestRng},
    },
};
use bytes::Bytes;
use std::rc::Rc;

const ELEMENTS: usize = 100_000;

fn value() -> Bytes {
    Bytes::from_static(&[b'v'; 100])
}

fn name(number: usize) -> Bytes {
    format!("name:{number}").into()
}

fn keyspace<T: Collection>(collection: T) -> Keyspace {
    let mut keys = Keyspace::new(Some(&Paging::DEFAULT));
    let packed = T::into_content(Rc::new(collection)).store(None);
    keys.keys.insert("k".into(), page_if_large(packed, &Paging::DEFAULT, usize::MAX));
    keys.changed = vec!["k".into()];
    keys.seal();
    keys
}

/// Runs each command `times` times in a row, and checks the most pages that one of the calls reads
/// and writes. `%r` is a random number below [`ELEMENTS`], `%n` the number of the call, and `%v` a
/// value of 100 bytes.
fn check(keys: &mut Keyspace, limits: &[(&str, usize, usize, usize)]) {
    let rng = &mut TestRng(1);
    for &(template, times, reads_max, writes_max) in limits {
        let (mut reads, mut writes) = (0, 0);
        for call in 1..=times {
            let line = template.replace("%v", &"w".repeat(100)).replace("%n", &call.to_string());
            let mut parts = line.split("%r");
            let first = parts.next().unwrap().to_owned();
            let line =
                parts.fold(first, |line, part| format!("{line}{}{part}", rng.below(ELEMENTS)));
            let reply = keys.execute(&words(&line));
            assert!(!matches!(reply, Frame::Error(_) | Frame::Nil | Frame::NilArray), "{line}");
            let pages = keys.seal();
            (reads, writes) = (reads.max(keys.store.cached()), writes.max(pages.len()));
            assert!(pages.iter().all(|page| *page <= 1_100), "{template}: {pages:?}");
        }
        assert!(reads <= reads_max && writes <= writes_max, "{template}: {reads}, {writes}");
    }
}

#[test]
fn list() {
    let mut keys = keyspace(List::from_iter(vec![value(); ELEMENTS]));
    check(
        &mut keys,
        &[
            ("LLEN k", 1, 0, 0),
            ("LINDEX k %r", 100, 3, 0),
            ("LRANGE k 50000 50099", 1, 12, 0),
            ("RPUSH k %v", 100, 3, 3),
            ("LPUSH k %v", 100, 3, 3),
            ("LPOP k", 200, 3, 3),
            ("RPOP k", 100, 3, 3),
            ("LSET k -%n x", 30, 5, 3),
            ("LREM k -1 x", 30, 5, 3),
            ("LTRIM k 4321 -4321", 10, 8, 6),
            ("OBJECT ENCODING k", 1, 0, 0),
            ("MEMORY USAGE k", 1, 0, 0),
            ("DEL k", 1, 0, 0),
        ],
    );
}

#[test]
fn hash() {
    let mut keys = keyspace((0..ELEMENTS).map(|n| (name(n), value())).collect::<Hash>());
    check(
        &mut keys,
        &[
            ("HGET k name:%r", 100, 3, 0),
            ("HRANDFIELD k", 1, 3, 0),
            ("HSCAN k %r00000000000", 30, 6, 0),
            ("HSET k name:%r %v", 100, 3, 3),
            ("HSET k new:%r %v", 100, 3, 6),
            ("HDEL k name:%r", 100, 3, 3),
        ],
    );
    let scans = exec::arguments(&[], &vec![words("HSCAN k 0"); 100]);
    assert!(matches!(keys.execute(&scans), Frame::Array(_)), "the budget counts the whole hash");
    let fields = super::repeated(200, |n| format!("name:{n}"));
    keys.execute(&words(&format!("HMGET k {fields}")));
    assert_eq!(keys.fetches, 3, "one fetch for each level");
}

#[test]
fn hash_whose_fields_expire_at_once() {
    let now = Keyspace::new(None).context.wall;
    let expiry = |n| (n > 0).then_some(now + if n < 4 { 9_000 } else { 1 });
    let fields = (0..ELEMENTS).map(|n| (name(n), value(), expiry(n)));
    let mut keys = keyspace(Hash::with_expiries(fields.collect()).unwrap());
    let stored = |keys: &Keyspace| keys.datum("k").roots()[0].trees[1].count();
    check(
        &mut keys,
        &[("HTTL k FIELDS 1 name:%r", 30, 3, 0), ("HPEXPIRE k 2 FIELDS 1 name:%r", 30, 13, 12)],
    );
    keys.context.wall += 2;
    check(
        &mut keys,
        &[
            ("HLEN k", 1, 16, 12),
            ("HLEN k", 1, 0, 0),
            ("HGETALL k", 1, 14, 0),
            ("DUMP k", 1, 14, 0),
            ("HSCAN k 0", 1, 14, 0),
            ("HRANDFIELD k 2", 9, 11, 0),
            ("HSETEX k EX 5 FIELDS 1 new:%n %v", 100, 18, 18),
        ],
    );
    assert_eq!(keys.execute(&words("HLEN k")), Frame::Int(104));
    assert!(stored(&keys) < ELEMENTS - 800, "writes remove more fields than they add");
    keys.context.wall += 9_000;
    check(&mut keys, &[("HLEN k", 1, 3, 0)]);
    assert_eq!(stored(&keys), 0);
}

#[test]
fn set() {
    let mut keys = keyspace((0..ELEMENTS).map(name).collect::<Set>());
    keys.execute(&words("SADD small name:1 other"));
    check(
        &mut keys,
        &[
            ("SISMEMBER k name:%r", 100, 3, 0),
            ("SADD k new:%r", 100, 3, 6),
            ("SPOP k", 1, 3, 3),
            ("SRANDMEMBER k 3", 1, 9, 0),
            ("SINTER k small", 1, 6, 0),
            ("SDIFF small k", 1, 6, 0),
            ("ZINTER 2 k small", 1, 6, 0),
        ],
    );
}

#[test]
fn sorted_set() {
    // The scores are geohashes that are spread over the earth.
    let members = (0..ELEMENTS).map(|n| (name(n), n as f64 * 45e9));
    check(
        &mut keyspace(members.collect::<SortedSet>()),
        &[
            ("ZSCORE k name:%r", 100, 3, 0),
            ("ZRANK k name:%r", 100, 6, 0),
            ("ZCOUNT k %r0000000000 +inf", 30, 6, 0),
            ("ZRANGE k %r0000000000 +inf BYSCORE LIMIT 5000 10", 30, 10, 0),
            ("GEOSEARCH k FROMLONLAT 13 38 BYRADIUS 50 km", 1, 9, 0),
            ("ZADD k %r0000000000 new:%r", 100, 6, 12),
            ("ZADD k %r0000000000 name:%r", 100, 9, 12),
            ("ZPOPMIN k", 100, 7, 6),
            ("ZREMRANGEBYRANK k 0 9", 10, 13, 12),
        ],
    );
}

#[test]
fn stream() {
    let mut stream = Stream::default();
    let id = |millis: usize| EntryId { millis: millis as u64, number: 0 };
    (1..=ELEMENTS).for_each(|n| stream.append(id(n), vec!["f".into(), value()]).unwrap());
    let group = stream.create_group(&"g".into(), id(ELEMENTS / 2), None).unwrap();
    for n in 1..=ELEMENTS / 2 {
        let delivery = Delivery { consumer: "slow".into(), at: 0, times: 1 };
        stream.set_delivery(group, id(n), delivery).unwrap();
    }
    check(
        &mut keyspace(stream),
        &[
            ("XADD k * f %v", 100, 3, 3),
            ("XRANGE k %r + COUNT 10", 30, 8, 0),
            ("XREADGROUP GROUP g c COUNT 1 STREAMS k >", 100, 7, 3),
            ("XREADGROUP GROUP g idle STREAMS k 0", 1, 0, 0),
            ("XACK k g %n", 100, 3, 3),
            ("XPENDING k g", 1, 6, 0),
            ("XAUTOCLAIM k g c 0 0 COUNT 1", 10, 10, 3),
            ("XINFO GROUPS k", 1, 6, 0),
            ("XADD k MAXLEN 100000 * f %v", 30, 6, 6),
            ("XTRIM k MINID %n321", 30, 5, 3),
            ("XTRIM k MAXLEN 1000", 1, 3, 3),
            ("XGROUP DESTROY k g", 1, 6, 0),
        ],
    );
}
