//! A seeded property test over the command table: with extreme arguments, each command stays within
//! a limit of allocated bytes and of reply size, or is refused and changes nothing.
//!
//! The keys hold 64 KiB and an argument is repeated 10,000 times, so a command whose cost is the
//! product of the two exceeds the limits several times. All allocations count, including those that
//! are freed again, so the sum also measures work.

use crate::{
    commands::execution::{Execution, Stop},
    common::splitmix,
    dispatch::table::{self, TABLE},
    frame::Protocol,
    operation::Context,
    value::{Datum, Key},
};
use bytes::Bytes;
use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

const LARGE: usize = 64 * 1024;
const REPEATS: usize = 10_000;
const ALLOCATED_MAX: usize = 192 * 1024 * 1024;
const REPLY_MAX: usize = 33 * 1024 * 1024;

thread_local!(static ALLOCATED: Cell<usize> = const { Cell::new(0) });

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[allow(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: each call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.set(ALLOCATED.get().wrapping_add(layout.size()));
        // SAFETY: the caller's guarantees hold for this call too.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` got the pointer from the system's allocator.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Expands a command template. `a,b*` repeats the arguments `a b`, `{n}` is the number of
/// repetitions, `{i}` counts them down, `LARGE` is a long argument, and `GLOB` is a pattern that
/// backtracks.
fn expand(line: &str, repeats: usize) -> Vec<Bytes> {
    let word = |word: &str, i: usize| match word {
        "LARGE" => Bytes::from(vec![b'1'; LARGE]),
        "GLOB" => Bytes::from(format!("*{}x", "1".repeat(LARGE / 2))),
        _ => word.replace("{n}", &repeats.to_string()).replace("{i}", &i.to_string()).into(),
    };
    let mut args = Vec::new();
    for part in line.split(' ') {
        match part.strip_suffix('*').filter(|words| !words.is_empty()) {
            Some(words) if words.contains("{i}") => {
                let each = |i| words.split(',').map(move |one| word(one, i));
                args.extend((1..=repeats).rev().flat_map(each));
            }
            Some(words) => {
                let once: Vec<_> = words.split(',').map(|one| word(one, 0)).collect();
                args.extend(once.iter().cycle().take(once.len() * repeats).cloned());
            }
            None => args.push(word(part, 0)),
        }
    }
    args
}

/// The test keys. `hash` has one large element, `hashes` has many small ones, and so on.
const KEYS: [&str; 14] = [
    "text", "hll", "hash", "hashes", "list", "lists", "set", "sets", "zset", "zsets", "stream",
    "streams", "same", "none",
];

const SETUP: &str = "set text LARGE|pfadd hll {i}*|hset hash f LARGE LARGE v|hset hashes {i},v*|\
    rpush list LARGE|rpush lists {i}*|rpush same t*|sadd set LARGE|sadd sets {i}*|zadd zset 1 LARGE|\
    zadd zsets {i},{i}*|xadd stream 1-1 f LARGE|xgroup CREATE stream g 0|\
    xreadgroup GROUP g c STREAMS stream >|xgroup CREATE streams g 0 MKSTREAM";

type Stored = Vec<(Key, Datum)>;

fn execution_on(stored: &Stored, is_read: bool) -> Execution {
    // Reads get no value size limit, like those that the client's node evaluates itself.
    let value_bytes_max = if is_read { usize::MAX } else { 1024 * 1024 };
    let mut exec = Execution::new(Context::new(1_000_000, value_bytes_max), 7).publishing();
    KEYS.iter().for_each(|key| exec.load(Key::from(*key), None, 0));
    stored.iter().for_each(|(key, datum)| exec.load(key.clone(), Some(datum.clone()), 1));
    exec
}

fn stored() -> Stored {
    let mut exec = execution_on(&Vec::new(), false);
    let entries = std::iter::repeat_n("xadd streams * f v", 4_000);
    for line in SETUP.split('|').chain(entries).chain(["xreadgroup GROUP g c STREAMS streams >"]) {
        exec.execute(&expand(line, 4_000)).unwrap();
    }
    exec.changes().unwrap()
}

/// Executes a command and checks its allocations and reply size. Returns its error, if any.
fn check(stored: &Stored, what: &str, args: &[Bytes]) -> Option<String> {
    let mut exec = execution_on(stored, table::find(&args[0]).unwrap().has("readonly"));
    let before = ALLOCATED.get();
    let (done, changes) = (exec.execute(args), exec.changes());
    let mut reply = Vec::new();
    if let Ok(frame) = &done {
        frame.encode(Protocol::Resp2, &mut reply);
    }
    let allocated = ALLOCATED.get().wrapping_sub(before);
    assert!(allocated <= ALLOCATED_MAX, "{what}: {allocated} bytes allocated");
    assert!(reply.len() <= REPLY_MAX, "{what}: a reply of {} bytes", reply.len());
    let Err(Stop::Error(text)) = done else { return None };
    let is_transaction = args[0] == crate::dispatch::exec::EXEC;
    assert!(is_transaction || changes.is_ok_and(|changes| changes.is_empty()), "{what}: {text}");
    Some(text.into_owned())
}

#[test]
fn a_command_that_multiplies_its_key_is_refused() {
    let stored = stored();
    let lines = "srandmember set -{n}|hrandfield hash -{n}|hrandfield hash -{n} WITHVALUES|\
        zrandmember zset -{n} WITHSCORES|hmget hash f*|hgetex hash FIELDS {n} f*|\
        mget text*|bitop XOR none text*|\
        zunion {n} zsets*|zinterstore none {n} sets*|zintercard {n} zset*|zdiff {n} zsets*|\
        sort list ALPHA GET,#*|sort lists GET,#* STORE none|sort same BY *ext ALPHA|\
        sort same BY nosort GET *ext|sort lists GET LARGE";
    for line in lines.split('|') {
        let error = check(&stored, line, &expand(line, REPEATS)).unwrap_or_default();
        let is_limit =
            ["larger than", "more than", "longer than"].iter().any(|it| error.contains(it));
        assert!(is_limit, "{line}: {error:?}");
    }
}

#[test]
fn a_large_command_with_a_linear_cost_is_executed() {
    let stored = stored();
    let lines = "srandmember sets -{n}|hmget hashes 1*|hmget hash f f f|sunion sets*|sinter set*|\
        sdiff sets sets*|sintercard {n} sets*|pfcount hll*|pfmerge none hll*|zunion 2 zsets zsets|\
        bitop XOR none text text|zadd zsets -{i},{i}*|zrem zsets {i}*|sort lists GET # GET #";
    for line in lines.split('|') {
        assert_eq!(check(&stored, line, &expand(line, REPEATS)), None, "{line}");
    }
}

#[test]
fn each_command_is_bounded_with_extreme_arguments() {
    const SEED: u64 = 31;
    const NUMBERS: [&str; 7] =
        ["0", "-1", "{n}", "-{n}", "4294967295", "9223372036854775807", "-4611686018427387903"];
    const WORDS: [&str; 12] = [
        "f",
        "f*",
        "1*",
        "{i},{i}*",
        "LARGE",
        "GLOB",
        "-",
        "+",
        "COUNT",
        "MATCH",
        "WITHVALUES",
        "g",
    ];
    let stored = stored();
    let mut state = SEED;
    let mut pick = |words: &[&'static str]| {
        words[usize::try_from(splitmix::next(&mut state) % words.len() as u64).unwrap()]
    };
    // Skip the scripting commands, because scripts have their own limits.
    for spec in TABLE.iter().filter(|spec| spec.group != "scripting") {
        let keys: &[&str] = match spec.group {
            "string" | "bitmap" => &["text"],
            "hyperloglog" => &["hll"],
            "hash" => &["hash", "hashes"],
            "list" => &["list", "lists"],
            "set" => &["set", "sets"],
            "sorted-set" | "geo" => &["zset", "zsets"],
            "stream" => &["stream", "streams"],
            _ => &KEYS,
        };
        let min = usize::try_from(spec.arity.unsigned_abs()).unwrap();
        let (name, key) = (spec.name, pick(keys));
        let mut lines = vec![format!("{name} {key} -{{n}}"), format!("{name} {key} f*")];
        if spec.counted > 0 {
            lines.push(format!("{name}{} {{n}} {key}*", " none".repeat(spec.counted - 1)));
        } else if spec.keys.1 < 0 {
            lines.push(format!("{name} {key}*"));
        }
        for more in 0..4 {
            let mut words = vec![name, pick(keys)];
            while words.len() < min + if spec.arity < 0 { more } else { 0 } {
                let (number, word) = (pick(&NUMBERS), pick(&WORDS));
                words.push(pick(&[number, number, word]));
            }
            lines.push(words.join(" "));
        }
        for line in lines {
            check(&stored, &line, &expand(&line, REPEATS));
        }
    }
}

#[test]
fn a_stream_or_a_scan_that_multiplies_its_key_is_refused() {
    let stored = stored();
    let lines = "xread STREAMS stream* 0*|xreadgroup GROUP g c STREAMS stream* 0*|\
        xclaim stream g d 0 1-1*|xautoclaim streams g LARGE 0 0 COUNT {n}|hscan hash 0 MATCH GLOB";
    for line in lines.split('|') {
        let error = check(&stored, line, &expand(line, REPEATS)).unwrap_or_default();
        assert!(error.contains(" than "), "{line}: {error:?}");
    }
}

#[test]
fn a_transaction_that_multiplies_its_keys_is_refused() {
    let stored = stored();
    let transaction = |line: &str, times: usize| {
        let commands: Vec<_> = line.split('|').map(|line| expand(line, 1)).collect();
        let all: Vec<_> = commands.iter().cycle().take(commands.len() * times).cloned().collect();
        crate::exec_arguments(&[], &all)
    };
    for line in ["get text", "lrange list 0 -1", "lcs text text", "sdiffstore none set none"] {
        let error = check(&stored, line, &transaction(line, REPEATS)).unwrap_or_default();
        assert!(error.contains("would"), "{line}: {error:?}");
    }
    let line = "setbit none 8000000 1|del none";
    assert!(check(&stored, line, &transaction(line, 80)).is_some());
    for line in ["lpush lists x|ltrim lists 0 3999", "zadd zsets 1 x|zrange zsets 0 1", "get none"]
    {
        assert_eq!(check(&stored, line, &transaction(line, 1_000)), None, "{line}");
    }
}

#[test]
fn restore_accepts_a_payload_longer_than_the_largest_value() {
    let mut exec = Execution::new(Context::new(0, LARGE), 0);
    exec.load("k".into(), None, 0);
    let mut content = crate::types::KeyData::Text(vec![b'x'; LARGE].into());
    let args =
        ["RESTORE".into(), "k".into(), "0".into(), crate::rdb::dump(&mut content).unwrap().into()];
    assert_eq!(exec.execute(&args), Ok(crate::frame::Frame::Ok));
    assert_eq!(exec.changes(), Ok(vec![("k".into(), content.store(None))]));
}
