//! Regression tests for results that once differed from those of Redis.

use crate::{
    commands::execution::{Execution, Stop},
    frame::Frame,
    operation::Context,
    value::database::Database,
};
use bytes::Bytes;

/// An execution in which the keys `a` and `b` of two databases are known to be missing.
fn execution() -> Execution {
    let mut exec = Execution::new(Context::new(1_000_000, 1 << 20), 0).in_database(Database::ZERO);
    for database in [Database::ZERO, Database::parse(b"1").unwrap()] {
        for name in [b"a", b"b"] {
            exec.load(database.key(name), None, 0);
        }
    }
    exec
}

/// Runs commands that `; ` separates. Returns the last one's reply, and keeps only its events.
fn run(exec: &mut Execution, commands: &str) -> Frame {
    let mut reply = Frame::Nil;
    for line in commands.split("; ") {
        let args: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
        exec.events = Some(Vec::new());
        reply = match exec.execute(&args) {
            Ok(reply) => reply,
            Err(Stop::Error(text)) => Frame::Error(text),
            Err(stop) => panic!("{line}: {stop:?}"),
        };
    }
    reply
}

/// Checks the start of each reply, in RESP3 with spaces for line ends.
fn check_replies(cases: &[(&str, &str)]) {
    for (commands, expected) in cases {
        let reply = run(&mut execution(), commands).packed();
        let reply = String::from_utf8_lossy(&reply).replace("\r\n", " ");
        assert!(reply.starts_with(expected), "{commands}: {reply}");
    }
}

#[test]
fn edge_cases_have_the_results_of_redis() {
    check_replies(&[
        ("ZINCRBY a 1e17 m", ",100000000000000000 "),
        ("ZINCRBY a 4e18 m", ",4000000000000000000 "),
        ("ZINCRBY a 5e18 m", ",5e+18 "),
        ("GEOADD a 13.361389 38.115556 m; GEOPOS a m", "*1 *2 ,13.361389338970184 ,38.11"),
        ("RPUSH a m; EXPIRE a 9; LMOVE a a LEFT RIGHT; TTL a", ":9 "),
        ("SET a v; SET a w IFNE x IFNE v", "_"),
        ("SET a v; SET a w IFEQ x IFEQ v", "+OK"),
        ("SET a w IFNE x IFEQ v", "-ERR syntax"),
    ]);
}

#[test]
fn arguments_and_keys_are_checked_in_the_order_of_redis() {
    check_replies(&[
        ("LINDEX a 1.0", "_"),
        ("SET a v; ZDIFF 1 a junk", "-WRONGTYPE"),
        ("SET a v; ZINTERCARD 1 a LIMIT -1", "-WRONGTYPE"),
        ("XADD a NOMKSTREAM 0 f v", "-ERR The ID specified in XADD must be greater"),
        ("LMPOP 1 a LEFT COUNT 0 junk", "-ERR count should"),
        ("SINTERCARD 1 a LIMIT -1 junk", "-ERR LIMIT"),
        ("XDEL a junk", ":0"),
        ("SSCAN a 0 junk", "*2 $1 0 *0"),
        ("SET a v; HSCAN a 0 junk", "-WRONGTYPE"),
        ("HSET a f 1 g 2; HSCAN a 0 NOVALUES MATCH f", "*2 $1 0 *1 $1 f"),
        ("SADD a f; SSCAN a 0 NOVALUES", "-ERR NOVALUES option"),
        ("XCLAIM a g c junk 1", "-NOGROUP"),
        ("XGROUP SETID a g 0 MKSTREAM", "-ERR unknown subcommand or wrong number"),
        ("XGROUP CREATE a g 0 MKSTREAM junk", "-ERR unknown subcommand or wrong number"),
        (
            "XADD a 2 f v; XADD a 3 f v; XDEL a 3; XSETID a 1",
            "-ERR The ID specified in XSETID is smaller than current max_deleted",
        ),
    ]);
}

#[cfg(feature = "lua")]
#[test]
fn scripts_have_the_results_of_redis() {
    check_replies(&[
        ("EVAL redis.setresp(3)return{false,true} 0", "*2 #f #t"),
        ("EVAL return{false,true} 0", "*2 _ :1"),
        ("EVAL return(2^63) 0", ":-9223372036854775808"),
        ("EVAL return(redis.pcall('xgroup','junk')) 0", "-ERR Unknown Redis command"),
        ("EVAL_RO return(redis.pcall('xgroup','setid')) 0", "-ERR Wrong number of args"),
    ]);
}

/// Runs `command` for the numbers below `count`, which replace its `#`.
fn filled(command: &str, count: usize) -> Execution {
    let mut exec = execution();
    for number in 0..count {
        run(&mut exec, &command.replace('#', &number.to_string()));
    }
    exec
}

fn scan_step(exec: &mut Execution, command: &str) -> (String, Vec<Frame>) {
    match run(exec, command).into_parts().as_deref() {
        Some([Frame::Text(cursor), Frame::Array(found)]) => (cursor.to_string(), found.clone()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_listpack_or_an_intset_is_scanned_in_one_step() {
    let long = "x".repeat(65);
    for (add, scan, most) in [
        ("SADD a m#", "SSCAN a 0", 128),
        ("SADD a #", "SSCAN a 0", 512),
        ("ZADD a 1 #", "ZSCAN a 0", 128),
        ("HSET a # v", "HSCAN a 0", 512),
        (&format!("HSET a {long}# v"), "HSCAN a 0 COUNT 20", 20),
        (&format!("HSET a f# {long}"), "HSCAN a 0 COUNT 20", 20),
    ] {
        assert_eq!(scan_step(&mut filled(add, most), scan).0, "0", "{add}");
        assert_ne!(scan_step(&mut filled(add, most + 1), scan).0, "0", "{add}");
    }
}

#[test]
fn a_scan_is_complete_if_the_encoding_changes() {
    let mut exec = filled("SADD a m#", 129);
    let (mut cursor, mut found) = scan_step(&mut exec, "SSCAN a 0");
    run(&mut exec, "SREM a m128");
    while cursor != "0" {
        let (next, more) = scan_step(&mut exec, &format!("SSCAN a {cursor}"));
        cursor = next;
        found.extend(more);
    }
    assert!((0..128).all(|number| found.contains(&Frame::bulk(format!("m{number}").as_bytes()))));
}

#[test]
fn commands_have_the_events_of_redis() {
    const GROUP: &str = "XGROUP CREATE a g 0 MKSTREAM";
    for (setup, command, expected) in [
        ("SET a v", "MSET a v b v b w", "set a, new b, set b, set b"),
        ("SET a v", "RENAME a a", ""),
        ("SET a v", "BITFIELD b OVERFLOW FAIL INCRBY u1 0 9", "new b"),
        ("MSET a v b v", "RENAME a b", "new b, rename_from a, rename_to b"),
        ("SET a v", "COPY a b", "new b, copy_to b"),
        ("SET a v", "MOVE a 1", "new a, move_from a, move_to a"),
        ("SADD a m", "SMOVE a a m", ""),
        ("SADD a m", "SMOVE a b m", "srem a, del a, new b, sadd b"),
        ("SADD a m n; SADD b m", "SMOVE a b m", "srem a"),
        ("ZADD a 1 m", "ZPOPMAX a 0", ""),
        ("ZADD a 1 m", "ZADD a INCR 1 m", "zincr a"),
        ("ZADD a 1 m", "ZADD a 1 m", ""),
        ("ZADD a 1 m", "ZADD a 2 m 1 m", "zadd a"),
        ("RPUSH a 1", "LTRIM b 0 1", ""),
        ("RPUSH a 1", "LTRIM a 1 0", "ltrim a, del a"),
        ("RPUSH a 1", "LMOVE a b LEFT RIGHT", "new b, rpush b, lpop a, del a"),
        ("RPUSH a 1", "SORT a STORE b", "new b, sortstore b"),
        ("RPUSH a 1", "SORT b STORE a", "del a"),
        ("XADD a 1 f v", "XADD a MAXLEN 1 2 f v", "xadd a, xtrim a"),
        ("XADD a 1 f v", "XADD a MAXLEN 2 2 f v", "xadd a"),
        (GROUP, "XREADGROUP GROUP g c STREAMS a >", "xgroup-createconsumer a"),
        (GROUP, "XCLAIM a g c 0 1", "xgroup-createconsumer a"),
        (GROUP, "XAUTOCLAIM a g c 0 0", "xgroup-createconsumer a"),
        (GROUP, "XGROUP DELCONSUMER a g c", ""),
        (GROUP, "XCLAIM a g c 0 1; XGROUP DELCONSUMER a g c", "xgroup-delconsumer a"),
    ] {
        let mut exec = execution();
        run(&mut exec, &format!("{setup}; {command}"));
        let events = exec.events.iter().flatten();
        let events: Vec<_> =
            events.map(|it| format!("{} {}", it.name, it.key.escape_ascii())).collect();
        assert_eq!(events.join(", "), expected, "{command}");
    }
}

#[test]
fn a_message_stays_behind_earlier_events() {
    let mut exec = execution().publishing();
    run(&mut exec, "SET a v");
    exec.execute(&["PUBLISH", "news", "m"].map(Bytes::from)).unwrap();
    assert!(exec.published().is_empty());
    let last = exec.events.unwrap().pop().unwrap().publication().unwrap();
    assert_eq!([last.channel, last.message], ["news", "m"]);
}

#[test]
fn entries_read_is_at_most_the_number_of_added_entries() {
    let [exact, excessive] = [1, 10].map(|read| {
        let commands =
            format!("XADD a 5 f v; XGROUP CREATE a g 5 ENTRIESREAD {read}; XINFO GROUPS a");
        run(&mut execution(), &commands)
    });
    assert_eq!(exact, excessive);
}

#[test]
fn the_last_center_and_area_of_a_search_count() {
    let search = |command| format!("GEOADD a 13.36 38.11 near 15.08 37.5 far; {command}");
    let options = "FROMLONLAT 13.4 38.1 BYRADIUS 50 km ASC";
    let twice = format!("GEOSEARCH a {options} {options}");
    let cases = [
        (twice.as_str(), "*1 $4 near"),
        ("GEOSEARCH a FROMLONLAT 13 38 FROMLONLAT 15 37 BYRADIUS 500 km ASC", "*2 $3 far"),
        ("GEOSEARCH a FROMMEMBER near FROMMEMBER far BYBOX 900 900 km BYBOX 1 1 m", "*1 $3 far"),
        ("GEOSEARCHSTORE b a FROMMEMBER far BYRADIUS 1 m BYRADIUS 500 km", ":2"),
        ("GEOSEARCH a FROMMEMBER far FROMLONLAT 13 38 BYRADIUS 1 m", "-ERR syntax error"),
        ("GEOSEARCH a FROMLONLAT 13 38 FROMMEMBER far BYRADIUS 1 m", "-ERR syntax error"),
        ("GEOSEARCH a FROMMEMBER far BYRADIUS 1 m BYBOX 1 1 m", "-ERR syntax error"),
        ("GEOSEARCH a FROMMEMBER far BYBOX 1 1 m BYRADIUS 1 m", "-ERR syntax error"),
    ];
    for (command, expected) in cases {
        check_replies(&[(&search(command), expected)]);
    }
}

#[test]
fn an_option_that_is_named_twice_counts_as_in_redis() {
    check_replies(&[
        ("SET a 5; GETEX a EX x EX 20; TTL a", ":20 "),
        ("SET a 5 EX 9; GETEX a PERSIST PERSIST; TTL a", ":-1 "),
        ("SET a 5; GETEX a EX 20 EX 0", "-ERR invalid expire time in 'getex' command"),
        ("SET a 5; GETEX a EX 20 PX 20", "-ERR syntax error"),
        ("SET a 5; GETEX a EX 20 PERSIST", "-ERR syntax error"),
        ("SET a 5; GETEX a PERSIST EX 20", "-ERR syntax error"),
        ("MEMORY USAGE a SAMPLES 1 SAMPLES 0", "_"),
        ("MEMORY USAGE a SAMPLES -1 SAMPLES 1", "-ERR syntax error"),
        ("ZADD a 1 x 2 y; ZRANGE a 0 1 LIMIT 1 1 LIMIT 1 -1", "*2 $1 x"),
        ("ZADD a 1 x 2 y; ZRANGE a 0 1 LIMIT 0 -1 LIMIT 1 1", "-ERR syntax error, LIMIT is only"),
    ]);
}

#[test]
fn a_stream_option_that_is_named_twice_counts_as_in_redis() {
    let cases = [
        ("XRANGE a - + COUNT 1 COUNT 2", "*2 *2 $3 1-0"),
        ("XREVRANGE a + - COUNT 0 COUNT 1", "*1 *2 $3 3-0"),
        ("XRANGE a - + COUNT 1 COUNT 0", "*-1"),
        ("XTRIM a MAXLEN 1 MAXLEN 2", "-ERR syntax error, MAXLEN and MINID options"),
        ("XTRIM a MAXLEN ~ 9 LIMIT 1 LIMIT 2", ":0"),
        ("XTRIM a LIMIT 1 MAXLEN ~ 9 LIMIT 2", ":0"),
        ("XTRIM a LIMIT 1 MAXLEN 1", "-ERR syntax error, LIMIT cannot be used without the special"),
        ("XTRIM a LIMIT 1 LIMIT 1", "-ERR syntax error, LIMIT cannot be used without specifying"),
        ("XADD a MAXLEN ~ 9 LIMIT 1 NOMKSTREAM LIMIT 2 NOMKSTREAM 4 f v", "$3 4-0"),
    ];
    for (command, expected) in cases {
        let commands = format!("XADD a 1 f v; XADD a 2 f v; XADD a 3 f v; {command}");
        check_replies(&[(&commands, expected)]);
    }
}
