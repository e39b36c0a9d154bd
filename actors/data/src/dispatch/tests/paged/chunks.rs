//! Strings and elements in chunks.

use super::Keyspace;
use crate::{common::splitmix, frame::Frame, types::tree::Paging, value::packed};
use proptest::prelude::*;

fn chunked(paging: &'static Paging) -> Keyspace {
    let mut keys = Keyspace::new(Some(paging));
    keys.context.chunked_bytes_max = 64 << 20;
    keys
}

/// `$` is a value, `@` a name, `#` a byte offset, `%` a bit offset, and `^` a small index.
const COMMANDS: &str = "SET a $|SET b $ GET|APPEND a $|SETRANGE a # $|SETRANGE b # $|GET a|MGET a b l|\
    GETRANGE a # #|GETRANGE a -# -1|STRLEN a|SETBIT a % 1|SETBIT a % 0|GETBIT a %|BITCOUNT a|\
    BITCOUNT a % % BIT|BITPOS a 1 #|BITPOS b 0 % % BIT|BITFIELD a INCRBY u63 % 77 GET i64 %|\
    BITOP XOR b a b|GETEX a EX 99|TTL a|GETDEL b|RENAME b a|COPY a b REPLACE|DUMP a|INCR a|TYPE a|\
    LLEN a|DIGEST a|SET a @|SET a $ IFEQ @|DELEX a IFNE @|LPUSH l @ $|RPUSH l $ @|LPOP l|RPOP l 2|\
    LSET l ^ $|LINSERT l BEFORE @ $|LINSERT l AFTER @ $|LREM l 1 @|LTRIM l ^ -2|LRANGE l 0 -1|\
    COPY l m REPLACE|LMOVE m l LEFT RIGHT|HSET h @ $ @ $|HGET h @|HDEL h @|HGETALL h|HSCAN h 0|\
    HEXPIRE h 99 FIELDS 1 @|SADD s @ @|SREM s @|SMEMBERS s|ZADD z ^ @ ^ @|ZRANK z @|ZPOPMIN z|\
    ZRANGE z 0 -1|XADD x MAXLEN 4 * @ $|XRANGE x - +";

fn draw(rng: &mut u64) -> String {
    let mut below = |end: usize| usize::try_from(splitmix::next(rng) % end as u64).unwrap();
    let templates = Vec::from_iter(COMMANDS.split('|'));
    let template = templates[below(templates.len())];
    let expand = |symbol| match symbol {
        '$' if below(5) == 0 => "\0".repeat(below(4_000)),
        '$' => format!("{},", below(1_000)).repeat([1, 40, 900][below(3)] + below(9)),
        '@' => format!("{}{}", "n".repeat(2_100 * below(2)), "m".repeat(below(4))),
        '#' => below(6_000).to_string(),
        '%' => below(60_000).to_string(),
        '^' => below(3).to_string(),
        other => other.to_string(),
    };
    template.chars().map(expand).collect()
}

#[test]
fn chunks_change_no_reply() {
    let mut chunked_keys = std::collections::BTreeSet::new();
    for seed in 0..8 {
        let (mut keys, mut whole) = (chunked(&Paging::TINY), Keyspace::new(Some(&Paging::TINY)));
        let mut rng = seed;
        for step in 0..600 {
            let line = draw(&mut rng);
            assert!(keys.run(&line) == whole.run(&line), "seed {seed}, step {step}: {line:.60}");
            assert!(!whole.keys.values().any(|datum| datum.has_chunks()));
            chunked_keys
                .extend(keys.keys.iter().filter(|it| it.1.has_chunks()).map(|it| it.0.to_string()));
        }
    }
    assert_eq!(String::from_iter(chunked_keys), "abhlmsxz");
}

#[test]
fn a_command_touches_only_its_pages() {
    let mut keys = chunked(&Paging::DEFAULT);
    let large = "v".repeat(3 << 20);
    for command in ["SET a", "RPUSH l", "HSET h f", "XADD x * f"] {
        keys.execute(&super::words(&format!("{command} {large}")));
        assert!(keys.seal().iter().all(|bytes| *bytes < 5_000), "{command}");
    }
    for line in [
        "SETBIT a 9000000 1",
        "GETBIT a 9000000",
        "GETRANGE a 70000 70100",
        "SETRANGE a 800000 text",
        "APPEND a text",
        "STRLEN a",
        "EXPIRE a 9",
        "BITPOS a 1",
        "SETBIT a 500000000 1",
        "SETBIT new 500000000 1",
        "RPUSH l small",
        "LPUSH l small",
        "HSET h g small",
        "HGET h none",
        "XADD x * f small",
    ] {
        assert!(!matches!(keys.execute(&super::words(line)), Frame::Error(_)), "{line}");
        let read = keys.store.cache.borrow().len();
        let written = keys.seal().len();
        assert!(read <= 3 && written <= 3, "{line}: {read} read, {written} written");
    }
}

#[test]
fn a_write_above_the_limit_names_it_and_changes_nothing() {
    let mut keys = chunked(&Paging::TINY);
    keys.context.chunked_bytes_max = 2 << 20;
    assert_eq!(keys.run("SETRANGE a 2097151 x"), Frame::Int(2 << 20));
    let element = format!("HSET h f {}", "v".repeat(2 << 20));
    for (line, limit) in [
        ("APPEND a x", "proto-max-bulk-len"),
        ("SETBIT a 16777216 1", "2097152"),
        ("BITFIELD a SET u8 0 1 SET u8 16777210 1", "2097152"),
        (&element, "2097152"),
    ] {
        assert!(matches!(keys.run(line), Frame::Error(text) if text.contains(limit)), "{line:.40}");
        assert!(keys.changed.is_empty());
    }
}

#[test]
fn a_transaction_pays_for_each_whole_read_of_a_sparse_string() {
    let mut keys = chunked(&Paging::DEFAULT);
    let count = format!("PFCOUNT{}", " a".repeat(20));
    let commands = ["SETBIT a 500000000 1", &count].map(super::words);
    let reply = keys.execute(&crate::exec_arguments(&[], &commands));
    assert!(matches!(&reply, Frame::Error(text) if text.contains("too much data")), "{reply:?}");
}

#[test]
fn the_stored_encoding_is_stable() {
    let mut keys = chunked(&Paging::TINY);
    keys.run("SETRANGE a 2049 x");
    assert_eq!(
        *keys.datum("a").root().unwrap().encode(),
        *b"\x04\x82\x10\x80\x01\x01\0\x01\x04\0\0\x08\0\x02\0x"
    );
    keys.execute(&super::words(&format!("RPUSH l x{}", "\0".repeat(2_048))));
    assert_eq!(
        *keys.datum("l").root().unwrap().encode(),
        *b"\0\x01\x41\x01\x01\x84\x10\0\x01\0\x81\x10\x01\0\x01\x04\0\0\0\0\x01x"
    );
}

proptest! {
    #[test]
    fn damaged_roots_cause_no_panic(command in "SET k|RPUSH k a|HSET k f", edits in prop::collection::vec(any::<(usize, u8)>(), 1..4)) {
        let mut keys = chunked(&Paging::TINY);
        keys.execute(&super::words(&format!("{command} x{}y", "\0".repeat(2_048))));
        let mut root = keys.datum("k").root().unwrap().encode().to_vec();
        let length = root.len();
        edits.into_iter().for_each(|(at, byte)| root[at % length] = byte);
        crate::fuzz::pages(&packed::pack(&[root]));
    }
}
