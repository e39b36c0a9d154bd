//! The expiry of hash fields: replies, a model with skewed clocks, and the safety rules.

use super::{Keyspace, repeated, words};
use crate::{
    commands::notifications::KeyPresence,
    dispatch::{apply, exec, table},
    frame::Frame,
    operation::{Command, Context, Reply, TtlUnit, TypedCommand},
    types::tree::{Paging, tests::TestRng},
    value::{CollectionType, Datum, WallMillis, field_expiry::Expiration},
};
use bytes::Bytes;
use std::collections::BTreeMap;

const NOW: WallMillis = 1_000_000;

/// A reply as words.
fn text(reply: &Frame) -> String {
    match reply {
        Frame::Int(number) => number.to_string(),
        Frame::Bulk(bytes) => bytes.escape_ascii().to_string(),
        Frame::Text(text) | Frame::Error(text) => text.to_string(),
        Frame::Nil | Frame::NilArray => "nil".into(),
        Frame::Array(parts) => parts.iter().map(text).collect::<Vec<_>>().join(" "),
        other => other.packed().escape_ascii().to_string(),
    }
}

fn run_at(keys: &mut Keyspace, wall: WallMillis, line: &str) -> String {
    keys.context.wall = wall;
    text(&keys.run(line))
}

/// The hash `h`, whose field `a` is persistent and whose field `b` expires in 1.4 s.
fn with_hash() -> Keyspace {
    let mut keys = Keyspace::new(Some(&Paging::DEFAULT));
    for line in ["SET s 1", "HSET h a 1 b 2", "HPEXPIRE h 1400 FIELDS 1 b"] {
        keys.run(line);
    }
    keys
}

/// Commands, the reply of the last one, and its keyspace events.
const REPLIES: &str = "\
    HEXPIRE h 9 FIELDS 3 a b z => 1 1 -2 => hexpire
    HEXPIRE h 9 FIELDS 2 a b NX => 1 0 => hexpire
    HEXPIRE h 9 XX FIELDS 2 a b => 0 1 => hexpire
    HEXPIRE h 9 GT FIELDS 2 a b => 0 1 => hexpire
    HEXPIRE h 9 LT FIELDS 2 a b => 1 0 => hexpire
    HEXPIRE h 0 GT FIELDS 2 a b => 0 0
    HEXPIRE h 0 FIELDS 2 a a => 2 -2 => hdel
    HEXPIREAT h 1000 FIELDS 2 a b => 2 2 => hdel del
    HEXPIRE none 9 FIELDS 1 a => -2
    HEXPIRE h -1 FIELDS 1 a => ERR invalid expire time, must be >= 0
    HPEXPIREAT h 70368744177664 FIELDS 1 a => ERR invalid expire time in 'hpexpireat' command
    HEXPIRE h 9 NX XX FIELDS 1 a => ERR Multiple condition flags specified
    HEXPIRE h 9 FIELDS 0 a => ERR Parameter `numFields` should be greater than 0
    HEXPIRE h 9 FIELDS 2 a => ERR wrong number of arguments
    HEXPIRE h 9 FIELDS 1 a b => ERR unknown argument: b
    HTTL h FIELDS 3 a b z => -1 2 -2
    HPTTL h FIELDS 1 b => 1400
    HEXPIRETIME h FIELDS 1 b => 1002
    HTTL h FIELDS 2 a => ERR The `numfields` parameter must match the number of arguments
    HPERSIST h FIELDS 4 a b b z => -1 1 -1 -2 => hpersist
    HGETDEL h FIELDS 3 b b z => 2 nil nil => hdel
    HGETEX h FIELDS 2 b z => 2 nil
    HGETEX h PERSIST FIELDS 1 b => 2 => hpersist
    HGETEX h PXAT 1 FIELDS 2 a a => 1 nil => hdel
    HGETEX h EX 9 FIELDS 1 a => 1 => hexpire
    HGETEX h EX 9 FIELDS 1 a; HTTL h FIELDS 1 a => 9
    HGETEX h KEEPTTL FIELDS 1 a => ERR unknown argument: KEEPTTL
    HSETEX h FXX EX 9 FIELDS 2 a 3 b 4 => 1 => hset hexpire
    HSETEX h FXX FIELDS 2 a 3 z 4 => 0
    HSETEX h FNX FIELDS 2 a 3 z 4 => 0
    HSETEX none EX 0 FIELDS 1 a 3 => 1 => hset hdel del
    HSETEX h FNX FXX FIELDS 1 a 3 => ERR Only one of FXX or FNX arguments can be specified
    HSETEX h KEEPTTL FIELDS 1 b 3; HTTL h FIELDS 1 b => 2
    HSETEX h FIELDS 1 b 3; HTTL h FIELDS 1 b => -1
    HINCRBYFLOAT h b 0.5; HTTL h FIELDS 1 b => 2
    COPY h c; RENAME c d; HTTL d FIELDS 2 a b => -1 2
    HDEL h a; TTL h => -1";

#[test]
fn replies_and_events_are_those_of_redis() {
    for case in REPLIES.lines() {
        let parts: Vec<_> = case.trim().split(" => ").collect();
        let (mut keys, mut lines) = (with_hash(), parts[0].split(';').map(str::trim));
        let args = words(lines.next_back().unwrap());
        lines.for_each(|line| drop(keys.run(line)));
        let exists = ["EXISTS".into(), args[1].clone()];
        let [before, reply, after] = [&exists[..], &args, &exists].map(|args| keys.execute(args));
        assert_eq!(text(&reply), parts[1], "{case}");
        let spec = table::find(&args[0]).unwrap();
        if spec.has("write") {
            let [before, after] = [before, after].map(|reply| reply == Frame::Int(1));
            let key = KeyPresence { key: args[1].clone(), before, after };
            let events = spec.events(&args, &reply, &[key], NOW);
            let names: Vec<_> = events.iter().map(|event| &*event.name).collect();
            assert_eq!(names.join(" "), *parts.get(2).unwrap_or(&""), "{case}");
        }
    }
}

fn scan(keys: &mut Keyspace) -> Vec<String> {
    let (mut cursor, mut found) = (0_u64, Vec::new());
    loop {
        let reply = text(&keys.run(&format!("HSCAN h {cursor} COUNT 40")));
        let mut reply = reply.split_whitespace().map(str::to_owned);
        cursor = reply.next().unwrap().parse().unwrap();
        found.extend(reply.step_by(2));
        if cursor == 0 {
            return found;
        }
    }
}

#[test]
fn a_scan_returns_each_live_field_once() {
    let mut keys = Keyspace::new(Some(&Paging::DEFAULT));
    for (command, prefix, count) in
        [("", "live", 200), ("PX 9", "live-until", 600), ("PX 1", "expired", 300)]
    {
        let pairs = repeated(count, |n| format!("{prefix}{n} v"));
        keys.run(&format!("HSETEX h {command} FIELDS {count} {pairs}").replace("  ", " "));
    }
    keys.context.wall += 1;
    let mut found = scan(&mut keys);
    assert!(found.len() == 800 && found.iter().all(|field| field.starts_with("live")));
    found.sort();
    found.dedup();
    assert_eq!(found.len(), 800);
}

/// A value and its expiry.
type ModelField = (i64, Option<WallMillis>);

/// Each command has a clock that is up to 30 ms behind. The model forgets a field at the first
/// command that finds it expired, so a field that reappears is a difference.
#[test]
fn random_commands_with_skewed_clocks_agree_with_a_model() {
    for (seed, names, most) in [(1, 4, 2), (2, 30, 10), (3, 120, 40)] {
        let (rng, mut keys) = (&mut TestRng(seed), Keyspace::new(Some(&Paging::TINY)));
        let mut model: BTreeMap<String, ModelField> = BTreeMap::new();
        for now in (NOW..).step_by(3).take(400) {
            let wall = now - rng.below(30) as u64;
            model.retain(|_, (_, at)| at.is_none_or(|at| at > wall));
            let at = now + 1 + rng.pick(&[0, 5, 20, 90, 400]);
            let count = 1 + rng.below(most);
            let fields: Vec<_> = (0..count).map(|_| format!("f{}", rng.below(names))).collect();
            let list = format!("FIELDS {count} {}", fields.join(" "));
            let pairs = fields.join(" 7 ") + " 7";
            let mut each = |step: &dyn Fn(&mut ModelField) -> String, absent: &str| {
                let reply = |field| model.get_mut(field).map_or(absent.into(), step);
                fields.iter().map(reply).collect::<Vec<_>>().join(" ")
            };
            let (line, expected) = match rng.below(10) {
                0 => {
                    let set = |field: &&String| model.insert((*field).clone(), (7, None)).is_none();
                    (format!("HSET h {pairs}"), fields.iter().filter(set).count().to_string())
                }
                1 | 2 => {
                    model.extend(fields.iter().map(|field| (field.clone(), (7, Some(at)))));
                    (format!("HSETEX h PXAT {at} FIELDS {count} {pairs}"), "1".into())
                }
                3 => {
                    let expire = |field: &mut (_, _)| {
                        field.1 = Some(at);
                        "1".into()
                    };
                    (format!("HPEXPIREAT h {at} {list}"), each(&expire, "-2"))
                }
                4 => {
                    let reply = each(&|field| field.1.take().map_or("-1", |_| "1").into(), "-2");
                    (format!("HPERSIST h {list}"), reply)
                }
                5 => {
                    let deleted = fields.iter().filter_map(|field| model.remove(field)).count();
                    (format!("HDEL h {}", fields.join(" ")), deleted.to_string())
                }
                6 => {
                    let (value, _) = model.entry(fields[0].clone()).or_default();
                    *value += 1;
                    (format!("HINCRBY h {} 1", fields[0]), value.to_string())
                }
                7 => {
                    let reply = each(&|(_, at)| at.map_or("-1".into(), |at| at.to_string()), "-2");
                    (format!("HPEXPIRETIME h {list}"), reply)
                }
                8 => (format!("HGETEX h {list}"), each(&|field| field.0.to_string(), "nil")),
                _ => ("HLEN h".into(), model.len().to_string()),
            };
            assert_eq!(run_at(&mut keys, wall, &line), expected, "{line} at {wall}");
            let end = model.values().map(|(_, at)| at.unwrap_or(u64::MAX)).max();
            let stored = keys.keys.get(&b"h"[..]).filter(|datum| datum.value().is_some());
            assert_eq!(stored.map(|datum| datum.expires_at().unwrap_or(u64::MAX)), end);
            if rng.below(20) == 0 {
                let mut lists = vec![scan(&mut keys)];
                for line in ["HKEYS h", "HRANDFIELD h 9999"] {
                    lists.push(text(&keys.run(line)).split_whitespace().map(Into::into).collect());
                }
                for mut list in lists {
                    list.sort();
                    assert!(list.iter().eq(model.keys()), "{list:?} at {wall}");
                }
            }
        }
    }
}

#[test]
fn each_read_that_finds_an_expired_field_writes_once() {
    let reads = "HGET h b|HMGET h b|HLEN h|HSTRLEN h b|HEXISTS h b|HKEYS h|HVALS h|HGETALL h|\
        HRANDFIELD h|HRANDFIELD h 9|HSCAN h 0|HTTL h FIELDS 1 b|HGETEX h FIELDS 1 b|DUMP h|\
        HSETNX h a 1|HSETEX h FNX FIELDS 1 a 1|SORT_RO l BY nosort GET *->b";
    for line in reads.split('|') {
        let mut keys = with_hash();
        keys.run("RPUSH l h");
        for (wall, writes) in [(NOW + 1_399, false), (NOW + 1_400, true), (NOW + 1_401, false)] {
            run_at(&mut keys, wall, line);
            assert_eq!(!keys.changed.is_empty(), writes, "{line} at {wall}");
        }
        assert_eq!(run_at(&mut keys, NOW, "HGET h b"), "nil", "{line}");
    }
    // The client's node evaluates a read without paging, and hands it over if it writes.
    let read = Command::Call(TypedCommand::new(&words("HGET h b"), 0));
    let applied = apply(&read, Some(with_hash().datum("h")), Context::new(NOW + 1_400, usize::MAX));
    assert!(applied.reply == Reply::Nil && applied.next.is_some());
}

#[test]
fn a_slower_clock_neither_shows_a_hidden_field_nor_hides_a_new_one() {
    let mut keys = with_hash();
    let pairs = repeated(100, |n| format!("{n} v"));
    keys.run(&format!("HSETEX h PX 900 FIELDS 100 {pairs}"));
    assert_eq!(run_at(&mut keys, NOW + 900, "HLEN h"), "2");
    assert!(keys.datum("h").roots()[0].trees[1].count() > 90, "most fields are only hidden");
    for (line, reply) in [
        ("HLEN h", "2"),
        (
            &format!("HMGET h {}", repeated(100, |n| n.to_string())),
            &*repeated(100, |_| "nil".into()),
        ),
        ("HSETEX h PX 50 FIELDS 1 new v", "1"),
        ("HPTTL h FIELDS 1 new", "50"),
        ("HLEN h", "3"),
    ] {
        assert_eq!(run_at(&mut keys, NOW, line), reply, "{line}");
    }
}

#[test]
fn a_hash_ends_with_its_last_field() {
    let mut keys = with_hash();
    assert_eq!(keys.datum("h").listed(), (None, None));
    keys.run("HDEL h a");
    let (datum, end) = (keys.datum("h").clone(), NOW + 1_400);
    assert_eq!(datum.listed(), (Some(end), None));
    let root = datum.root().unwrap();
    for (own, listed) in [(None, end), (Some(end + 1), end), (Some(end - 1), end - 1)] {
        let kind = Some(CollectionType::Hash);
        let hash = Datum::Paged { kind, root: root.clone().into(), expires_at: own };
        assert_eq!(hash.listed().0, Some(listed));
    }
    let at = |wall, command| apply(&command, Some(&datum), Context { wall, ..keys.context });
    assert_eq!(at(end - 1, Command::Ttl(TtlUnit::Millis)).reply, Reply::Int(-1));
    assert_eq!(at(end - 1, Command::Rewrite).next.as_ref(), Some(&datum));
    let gone = at(end, Command::Exists);
    assert_eq!((gone.reply, gone.next), (Reply::Int(0), Some(Datum::Tombstone { at: end })));
    assert_eq!(run_at(&mut keys, end, "SETNX h v"), "1");
}

#[test]
fn the_expiry_of_a_field_changes_a_watched_key() {
    let mut keys = with_hash();
    let watched = [exec::WatchedKey { database: None, key: "h".into(), version: 1 }];
    let transaction = exec::arguments(&watched, &[words("GET s")]);
    assert_eq!(text(&keys.execute(&transaction)), "1");
    keys.context.wall += 1_400;
    assert_eq!(keys.execute(&transaction), Frame::NilArray);
    assert_eq!(run_at(&mut keys, NOW, "HGET h b"), "nil");
}

#[test]
fn a_write_reveals_what_has_expired() {
    let between = |lines: &str, wall| {
        let mut keys = with_hash();
        let (first, last) = lines.split_once('|').unwrap();
        keys.run(first);
        let old = keys.datum("h").clone();
        run_at(&mut keys, wall, last);
        let expiration = Expiration::at(wall, &old, keys.datum("h"));
        assert_eq!(Expiration::between(&old, keys.datum("h")), expiration);
        expiration
    };
    assert_eq!(between("HLEN h|HLEN h", NOW + 1_400), Some(Expiration::Fields));
    assert_eq!(between("HDEL h a|HLEN h", NOW + 1_400), Some(Expiration::LastFields));
    assert_eq!(between("EXPIRE h 1|HLEN h", NOW + 1_400), Some(Expiration::Key));
    assert_eq!(between("HLEN h|HDEL h b", NOW), None);
    assert_eq!(between("HDEL h a|DEL h", NOW), None);
}

fn restore(keys: &mut Keyspace, dumped: &Frame) -> String {
    let Frame::Bulk(dumped) = dumped else { panic!("{dumped:?}") };
    text(&keys.execute(&[words("RESTORE r 0"), vec![Bytes::from(dumped.to_vec())]].concat()))
}

#[test]
fn a_dump_carries_the_expiries_and_restore_drops_expired_fields() {
    let dumped = with_hash().run("DUMP h");
    for (wall, expected) in [(NOW, "-1 1001400"), (NOW + 1_400, "-1 -2")] {
        let mut keys = with_hash();
        keys.context.wall = wall;
        restore(&mut keys, &dumped);
        assert_eq!(run_at(&mut keys, NOW, "HPEXPIRETIME r FIELDS 2 a b"), expected);
    }
}

/// Data directories contain these bytes: the header, and the trees of persistent fields, of
/// expiring fields and of expiries.
#[test]
fn the_layout_is_stable() {
    let mut keys = Keyspace::new(Some(&Paging::DEFAULT));
    run_at(&mut keys, 7, "HSETEX k PXAT 258 FIELDS 1 a v");
    let golden =
        b"\x21\x02\x01\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\
        \0\0\
        \0\x01\x09\0\x15\xec\x7b\x89\x85\x2c\x46a\x03\x82\x02v\
        \0\x01\x11\0\0\0\0\0\0\x01\x02\0\x15\xec\x7b\x89\x85\x2c\x46a\0";
    assert_eq!(&*keys.datum("k").roots()[0].encode(), golden);
}
