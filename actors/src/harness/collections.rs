//! The workload for lists, hashes, sets, sorted sets and streams.
//!
//! A key's first letter gives its type. Written elements are unique, so replies reveal the order of
//! operations. No reply depends on a clock or on randomness, so the checker can verify it.

use super::rng::Rng;
use bytes::Bytes;
use simpledynamo_protocol::{
    command::{Command, TypedCommand},
    record::Key,
};

/// The first letters of the keys of a list, a hash, a set, a sorted set and a stream.
pub const LETTERS: [char; 5] = ['l', 'h', 't', 'z', 'x'];

fn call(parts: &[&str]) -> Command {
    let args: Vec<Bytes> =
        parts.iter().map(|part| Bytes::copy_from_slice(part.as_bytes())).collect();
    Command::Call(TypedCommand::new(&args, 0))
}

/// Returns the command that reads the whole collection, or `None` if `key` is not a collection.
#[must_use]
pub fn whole(key: &Key) -> Option<Command> {
    let name = std::str::from_utf8(key).ok()?;
    Some(match name.chars().next()? {
        'l' => call(&["LRANGE", name, "0", "-1"]),
        'h' => call(&["HVALS", name]),
        't' => call(&["SORT_RO", name, "ALPHA"]),
        'z' => call(&["ZRANGE", name, "0", "-1"]),
        'x' => call(&["XRANGE", name, "-", "+"]),
        _ => return None,
    })
}

/// Draws a command if `key` names a collection. `fresh` is a value that was never written before.
pub(super) fn command(key: &Key, fresh: &str, rng: &mut Rng) -> Option<Command> {
    let all = whole(key)?;
    let name = std::str::from_utf8(key).ok()?;
    // Members and scores come from small ranges, so that clients conflict.
    let (member, score) = (rng.below(4).to_string(), rng.below(9).to_string());
    Some(match (name.chars().next()?, rng.below(8)) {
        (_, 0 | 1) => all,
        (_, 2) if rng.chance(100) => Command::Del,
        ('l', 2 | 3) => call(&["RPUSH", name, fresh]),
        ('l', 4) => call(&["LPUSH", name, fresh]),
        ('l', 5) => call(&["LPOP", name]),
        ('l', 6) => call(&["RPOP", name]),
        ('l', _) => call(&["LLEN", name]),
        ('h', 2 | 3) => call(&["HSET", name, &member, fresh]),
        ('h', 4) => call(&["HINCRBY", name, "n", "3"]),
        ('h', 5) => call(&["HDEL", name, &member]),
        ('h', 6) => call(&["HSETNX", name, &member, fresh]),
        ('h', _) => call(&["HGET", name, &member]),
        ('t', 2 | 3) => call(&["SADD", name, fresh, &member]),
        ('t', 4 | 5) => call(&["SREM", name, &member]),
        ('t', 6) => call(&["SCARD", name]),
        ('t', _) => call(&["SISMEMBER", name, &member]),
        ('z', 2 | 3) => call(&["ZADD", name, &score, fresh, "5", &member]),
        ('z', 4 | 5) => call(&["ZREM", name, &member]),
        ('z', 6) => call(&["ZREMRANGEBYRANK", name, "0", "0"]),
        ('z', _) => call(&["ZRANK", name, &member]),
        (_, 2..=4) => call(&["XADD", name, "1-*", "f", fresh]),
        (_, 5) => call(&["XTRIM", name, "MAXLEN", "3"]),
        (_, 6) => call(&["XDEL", name, &format!("1-{}", 1 + rng.below(9))]),
        (_, _) => call(&["XLEN", name]),
    })
}
