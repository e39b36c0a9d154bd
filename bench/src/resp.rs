//! Minimal RESP encoder and parser. `GET` and replies need no allocation.

use crate::plan::{Dataset, Operation, Workload, key};
use bytes::{BufMut, BytesMut};
use std::io::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// `+…`
    Simple,
    /// `:…`
    Integer(i64),
    /// `$…`
    Bulk(&'a [u8]),
    Nil,
    /// `-…`
    Error(&'a [u8]),
    /// A type that none of the generator's commands returns.
    Unexpected,
}

/// Parses the first reply, and returns it with its length. `None` if it is incomplete.
pub fn reply(bytes: &[u8]) -> Option<(Reply<'_>, usize)> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let size = end + 1;
    let line = bytes.get(1..end.saturating_sub(1)).unwrap_or_default();
    let found = match bytes.first()? {
        b'+' => Reply::Simple,
        b'-' => Reply::Error(line),
        b':' => number(line).map_or(Reply::Unexpected, Reply::Integer),
        b'_' => Reply::Nil,
        b'$' => match number(line) {
            Some(-1) => Reply::Nil,
            Some(length) => {
                let length = usize::try_from(length).unwrap_or(0);
                let bulk = bytes.get(size..size + length)?;
                bytes.get(size + length + 1)?;
                return Some((Reply::Bulk(bulk), size + length + 2));
            }
            None => Reply::Unexpected,
        },
        _ => Reply::Unexpected,
    };
    Some((found, size))
}

fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

pub fn command(out: &mut BytesMut, dataset: &Dataset, op: &Operation) {
    if op.write {
        write(out, dataset, op);
    } else {
        out.put_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
        out.put_slice(&key(op.key));
        out.put_slice(b"\r\n");
    }
}

/// A Lua script that sets all its keys to one value.
const SCRIPT: &str = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end return 1";

/// Appends a write of the run's workload. Each data type has its own key prefix.
fn write(out: &mut BytesMut, dataset: &Dataset, op: &Operation) {
    let mut value = BytesMut::with_capacity(dataset.value_bytes);
    dataset.put_value(&mut value, op.key, op.offset);
    let named = |kind: &[u8; 3], number: u64| {
        let mut name = key(number % dataset.keys);
        name[..3].copy_from_slice(kind);
        name
    };
    match dataset.workload {
        Workload::List => array(out, &[b"RPUSH", &named(b"lst", op.key), &value]),
        Workload::Hash => array(out, &[b"HSET", &named(b"hsh", op.key), b"field", &value]),
        Workload::Set => array(out, &[b"SADD", &named(b"set", op.key), &value]),
        Workload::SortedSet => array(out, &[b"ZADD", &named(b"zst", op.key), b"1", &value]),
        many @ (Workload::Script | Workload::Two | Workload::Ten) => {
            // Spread the keys, so that clients rarely conflict.
            let number = |at| op.key + at * (dataset.keys / 10).max(1);
            let keys: Vec<_> = (0..many.keys()).map(|at| named(b"key", number(at))).collect();
            let count = many.keys().to_string();
            let mut all: Vec<&[u8]> = vec![b"EVAL", SCRIPT.as_bytes(), count.as_bytes()];
            all.extend(keys.iter().map(|key| &key[..]));
            all.push(&value);
            array(out, &all);
        }
        Workload::Write | Workload::Read | Workload::Mixed | Workload::Zipf | Workload::NewKeys => {
            set(out, dataset, op.key, op.offset);
        }
    }
}

fn array(out: &mut BytesMut, args: &[&[u8]]) {
    // Writing to memory cannot fail.
    let _ = write!(out.writer(), "*{}\r\n", args.len());
    for word in args {
        let _ = write!(out.writer(), "${}\r\n", word.len());
        out.put_slice(word);
        out.put_slice(b"\r\n");
    }
}

/// Appends a `SET` of key `number`, whose value is taken from the random block at `offset`.
pub fn set(out: &mut BytesMut, dataset: &Dataset, number: u64, offset: usize) {
    out.put_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
    out.put_slice(&key(number));
    // Writing to memory cannot fail.
    let _ = write!(out.writer(), "\r\n${}\r\n", dataset.value_bytes);
    dataset.put_value(out, number, offset);
    out.put_slice(b"\r\n");
}

/// Appends a WAIT without a timeout.
pub fn wait(out: &mut BytesMut, replicas: u32) {
    let _ = write!(out.writer(), "*3\r\n$4\r\nWAIT\r\n$1\r\n{}\r\n$1\r\n0\r\n", replicas.min(9));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_whole_or_not_at_all() {
        let all: [(&[u8], Reply<'_>); 6] = [
            (b"+OK\r\n", Reply::Simple),
            (b"-READONLY no\r\n", Reply::Error(b"READONLY no")),
            (b":-3\r\n", Reply::Integer(-3)),
            (b"$-1\r\n", Reply::Nil),
            (b"$3\r\na\nb\r\n", Reply::Bulk(b"a\nb")),
            (b"$0\r\n\r\n", Reply::Bulk(b"")),
        ];
        for (bytes, expected) in all {
            assert_eq!(reply(bytes), Some((expected, bytes.len())));
            for cut in 0..bytes.len() {
                assert_eq!(reply(&bytes[..cut]), None, "{:?} cut at {cut}", bytes);
            }
        }
    }

    #[test]
    fn a_transaction_has_distinct_keys() {
        let dataset = Dataset::new(100, 10, Workload::Ten).unwrap();
        let mut out = BytesMut::new();
        command(&mut out, &dataset, &Operation { write: true, key: 95, offset: 0 });
        let text = String::from_utf8_lossy(&out);
        assert!(text.starts_with("*14\r\n$4\r\nEVAL\r\n"), "{text}");
        let keys: std::collections::BTreeSet<_> =
            text.lines().filter(|line| line.starts_with("key:")).collect();
        assert_eq!(keys.len(), 10, "{text}");
    }

    #[test]
    fn commands_are_what_redis_expects() {
        let mut out = BytesMut::new();
        set(&mut out, &Dataset::new(9, 10, Workload::Write).unwrap(), 7, 2);
        wait(&mut out, 1);
        let expected = "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000007\r\n$10\r\n\
                        \x07\0\0\0\0\0\0\0\x02\0\r\n\
                        *3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
        assert_eq!(out, expected.as_bytes());
    }
}
