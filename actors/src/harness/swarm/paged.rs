//! The workload of paged cases: collections that grow to several levels and shrink again.
//!
//! Each type has a *pair* of keys, such as `la0` and `la1`, whose first letter gives the type.
//! Transactions, scripts, `RENAME` and `COPY` use both keys of a pair. No reply depends on a clock,
//! on randomness, or on whether a collection is packed or paged.
//!
//! Pages are so small that 30 elements make a tree of several levels. These cases do not cover
//! executions on a dedicated thread, pins, expiry, or the pseudorandom choice of when garbage
//! collection is due.

use crate::harness::{Rng, collections::LETTERS, placement::has_slots};
use bytes::Bytes;
use simpledynamo_data::exec_arguments;
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::{
    command::{Command, TypedCommand},
    record::Key,
};

/// The number of different fields or members of a hash, a set or a sorted set.
const MEMBERS: u64 = 32;

/// A write of this many elements needs a draft.
const DRAFT_ELEMENTS: u64 = 30;

/// A list that is deleted early and reused late, so that its tombstone can be collected in between.
const RESTING: &str = "lr0";

/// Runs two commands. The first argument is the length of the first.
const SCRIPT: &str = "local n = tonumber(ARGV[1]) \
    return {redis.pcall(unpack(ARGV, 2, n + 1)), redis.pcall(unpack(ARGV, n + 2))}";

type Words = Vec<String>;

fn words(parts: &[&str], more: impl IntoIterator<Item = String>) -> Words {
    parts.iter().map(ToString::to_string).chain(more).collect()
}

fn call<T: AsRef<[u8]>>(args: &[T]) -> Command {
    Command::Call(TypedCommand::new(args, 0))
}

fn exec(commands: &[Words]) -> Command {
    let bytes = |words: &Words| words.iter().cloned().map(Bytes::from).collect();
    call(&exec_arguments(&[], &Vec::from_iter(commands.iter().map(bytes))))
}

/// A member that is longer than a separator, so that some comparisons need the leaf.
fn member(number: u64) -> String {
    format!("{:m>28}", number % MEMBERS)
}

fn read_all(key: &str) -> Words {
    match key.chars().next() {
        Some('l') => words(&["LRANGE", key, "0", "-1"], []),
        Some('h') => words(&["HMGET", key], (0..MEMBERS).map(member)),
        Some('t') => words(&["SORT_RO", key, "ALPHA"], []),
        Some('z') => words(&["ZRANGE", key, "0", "-1", "WITHSCORES"], []),
        _ => words(&["XRANGE", key, "-", "+"], []),
    }
}

/// Returns the command that reads the whole collection.
pub(super) fn whole(key: &Key) -> Command {
    call(&read_all(&key.to_string()))
}

fn read_part(key: &str, rng: &mut Rng) -> Words {
    let at = rng.below(MEMBERS);
    match key.chars().next() {
        Some('l') => words(&["LRANGE", key], [at.to_string(), (at + 3).to_string()]),
        Some('h') => words(&["HGET", key], [member(at)]),
        Some('t') => words(&["SMISMEMBER", key], (at..at + 3).map(member)),
        Some('z') => words(&["ZRANK", key], [member(at)]),
        _ => words(&["XREVRANGE", key, "+", "-", "COUNT", "3"], []),
    }
}

/// Adds `count` elements. `fresh` is a value that was never written before.
fn grow(key: &str, count: u64, fresh: &str, rng: &mut Rng) -> Words {
    let first = rng.below(MEMBERS);
    let numbers = first..first + count;
    let element = |number| format!("{fresh:e>24}.{number}");
    match key.chars().next() {
        Some('l') => {
            words(&[if rng.chance(500) { "LPUSH" } else { "RPUSH" }, key], numbers.map(element))
        }
        Some('h') => words(&["HSET", key], numbers.flat_map(|it| [member(it), fresh.to_owned()])),
        Some('t') => words(&["SADD", key], numbers.map(member)),
        Some('z') => {
            words(&["ZADD", key], numbers.flat_map(|it| [rng.below(99).to_string(), member(it)]))
        }
        _ => words(&["XADD", key, "1-*", "f"], [element(first)]),
    }
}

fn shrink(key: &str, rng: &mut Rng) -> Words {
    let (first, count) = (rng.below(MEMBERS), 1 + rng.below(12));
    let (members, length) = ((first..first + count).map(member), count.to_string());
    match (key.chars().next(), rng.below(3)) {
        (Some('l'), 0) => words(&["LTRIM", key], [length, (count + first).to_string()]),
        (Some('l'), 1) => words(&["LPOP", key], [length]),
        (Some('l'), _) => words(&["RPOP", key], [length]),
        (Some('h'), _) => words(&["HDEL", key], members),
        (Some('t'), _) => words(&["SREM", key], members),
        (Some('z'), 0) => words(&["ZREMRANGEBYRANK", key, "1"], [length]),
        (Some('z'), _) => words(&["ZREM", key], members),
        (_, 0) => words(&["XTRIM", key, "MAXLEN"], [length]),
        (_, _) => words(&["XDEL", key], [format!("1-{first}")]),
    }
}

fn write(key: &str, fresh: &str, rng: &mut Rng) -> Words {
    match rng.below(12) {
        0..=3 => shrink(key, rng),
        4 => grow(key, DRAFT_ELEMENTS, fresh, rng),
        _ => grow(key, 1 + rng.below(6), fresh, rng),
    }
}

/// Draws key groups for a third of the cases. A pair is in one group, in two, or half in one.
pub(super) fn groups(rng: &mut Rng) -> KeyGroups {
    let mut patterns = Vec::new();
    if rng.below(3) == 0 {
        for letter in LETTERS {
            let ends =
                rng.pick(&[&[""][..], &[""], &["a0", "a1"], &["a0"]]).copied().unwrap_or_default();
            patterns.extend(ends.iter().map(|end| format!("{letter}{end}")));
        }
    }
    KeyGroups::new(patterns).unwrap_or_default()
}

/// Draws a client's operation. See [`Asking`](crate::harness::Asking).
pub(super) fn next(client: u32, number: u64, rng: &mut Rng) -> (Key, Command) {
    let fresh = format!("{client}.{number}");
    if !(9..=44).contains(&number) && rng.chance(200) {
        let command = match number {
            5..=8 => Command::Del,
            _ => call(&write(RESTING, &fresh, rng)),
        };
        return (RESTING.into(), command);
    }
    let (letter, side) = (rng.pick(&LETTERS).copied().unwrap_or('l'), rng.below(2));
    // With slot placement, the transactions on lists and hashes stay within one hash slot.
    let stem = if matches!(letter, 'l' | 'h') && has_slots() { "{tag}" } else { "a" };
    let key = format!("{letter}{stem}{side}");
    let other = format!("{letter}{stem}{}", 1 - side);
    let command = match rng.below(40) {
        0..=4 => call(&read_all(&key)),
        5..=11 => call(&read_part(&key, rng)),
        12 => Command::Del,
        13 => call(&["RENAME", &key, &other]),
        14 => call(&["COPY", &key, &other, "REPLACE"]),
        15 => exec(&[read_part(&key, rng), read_all(&other)]),
        16 | 17 => exec(&[write(&key, &fresh, rng), write(&other, &fresh, rng)]),
        // The transaction reads and changes a tree whose pages belong to the other key.
        18 => {
            let rename = words(&["RENAME", &key, &other], []);
            exec(&[rename, write(&other, &fresh, rng), read_part(&other, rng)])
        }
        19 | 20 => {
            let second = if rng.chance(500) { &key } else { &other };
            let (first, second) = (write(&key, &fresh, rng), write(second, &fresh, rng));
            let head = ["EVAL", SCRIPT, "1", &key, &first.len().to_string()];
            call(&words(&head, first.iter().cloned().chain(second)))
        }
        _ => call(&write(&key, &fresh, rng)),
    };
    (key.as_str().into(), command)
}
