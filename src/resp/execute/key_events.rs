//! Key events: derives the keyspace events of each write command from its arguments and reply.

use bytes::Bytes;
use simpledynamo_data::{common::args, dispatch::table, frame::Frame};
use std::borrow::Cow;

/// A class of events, an event's name and its key.
pub(super) type Event = (u8, Cow<'static, str>, Bytes);

/// A key of a command, and whether it was there before and after.
#[derive(Clone, Debug)]
pub(super) struct Looked {
    pub(super) key: Bytes,
    pub(super) before: bool,
    pub(super) after: bool,
}

/// What a command did to its keys, in order.
pub(super) fn events_of(args: &[Bytes], reply: &Frame, looked: &[Looked]) -> Vec<Event> {
    let Some(spec) = args.first().and_then(|name| table::find(name)) else { return Vec::new() };
    if matches!(reply, Frame::Error(_)) || looked.is_empty() {
        return Vec::new();
    }
    let class = match spec.group {
        "string" | "bitmap" | "hyperloglog" => b'$',
        "list" => b'l',
        "set" => b's',
        "hash" => b'h',
        "sorted-set" | "geo" => b'z',
        "stream" => b't',
        _ => b'g',
    };
    let mut events: Vec<Event> = Vec::new();
    let mut tell_as = |class, event: &'static str, at: usize| {
        let key = args.get(at).cloned().unwrap_or_default();
        events.push((class, event.into(), key));
    };
    // Options follow the key; those of SET follow the value.
    let options = if spec.name == "set" { 3 } else { 2 };
    let has = |word: &str| args.iter().skip(options).any(|arg| args::is(arg, word));
    let expires = || ["EX", "PX", "EXAT", "PXAT"].into_iter().any(has);
    // Most commands reply 0 or nothing where they did nothing.
    let nothing = match reply {
        Frame::Nil | Frame::NilArray => true,
        Frame::Int(count) => *count <= 0,
        Frame::Array(parts) | Frame::Set(parts) => parts.is_empty(),
        Frame::Packed(packed) => matches!(&packed[..], b"*0\r\n" | b"~0\r\n"),
        _ => false,
    };
    let end = |word: &Bytes, left, right| if args::is(word, "LEFT") { left } else { right };
    let is_there = looked.iter().any(|looked| looked.after);
    match spec.name {
        "set" => {
            if set_took_place(args, reply, looked, has) {
                tell_as(class, "set", 1);
                if expires() {
                    tell_as(b'g', "expire", 1);
                }
            }
        }
        "setex" | "psetex" => {
            tell_as(class, "set", 1);
            tell_as(b'g', "expire", 1);
        }
        "getset" => tell_as(class, "set", 1),
        "setnx" if !nothing => tell_as(class, "set", 1),
        "mset" | "msetnx" if !nothing => {
            (1..args.len()).step_by(2).for_each(|at| tell_as(class, "set", at));
        }
        "getex" if !nothing && is_there && expires() => {
            tell_as(b'g', "expire", 1);
        }
        "getex" if !nothing && has("PERSIST") => {
            tell_as(b'g', "persist", 1);
        }
        // What they delete is told below.
        "getex" | "getdel" | "delifeq" | "del" | "unlink" => {}
        "incr" | "decr" | "incrby" | "decrby" => tell_as(class, "incrby", 1),
        "incrbyfloat" | "append" | "setrange" | "setbit" | "hincrby" | "hincrbyfloat"
            if is_there =>
        {
            tell_as(class, spec.name, 1);
        }
        "bitfield" if has("SET") || has("INCRBY") => tell_as(class, "setbit", 1),
        "bitop" if !nothing => tell_as(class, "set", 2),
        "pfadd" | "pfmerge" if !nothing => tell_as(class, "pfadd", 1),
        "hset" | "hmset" => tell_as(class, "hset", 1),
        "hsetnx" if !nothing => tell_as(class, "hset", 1),
        "lpushx" if !nothing => tell_as(class, "lpush", 1),
        "rpushx" if !nothing => tell_as(class, "rpush", 1),
        // A score may have changed although no element is new.
        "zadd" | "geoadd" if !has("NX") || !nothing => tell_as(class, "zadd", 1),
        "zincrby" => tell_as(class, "zincr", 1),
        _ if nothing => {}
        "expire" | "pexpire" | "expireat" | "pexpireat" if is_there => tell_as(class, "expire", 1),
        "rpoplpush" | "brpoplpush" => {
            tell_as(class, "rpop", 1);
            tell_as(class, "lpush", 2);
        }
        "lmove" | "blmove" => {
            if let [_, _, _, from, to, ..] = args {
                tell_as(class, end(from, "lpop", "rpop"), 1);
                tell_as(class, end(to, "lpush", "rpush"), 2);
            }
        }
        "smove" => {
            tell_as(class, "srem", 1);
            tell_as(class, "sadd", 2);
        }
        "move" => {
            tell_as(class, "move_from", 1);
            tell_as(class, "move_to", 1);
            return events;
        }
        "rename" | "renamenx" => {
            tell_as(class, "rename_from", 1);
            tell_as(class, "rename_to", 2);
            return events;
        }
        "copy" => tell_as(class, "copy_to", 2),
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => {
            events.extend(
                popped(reply).map(|key| (class, spec.name.trim_start_matches('b').into(), key)),
            );
        }
        "lmpop" | "blmpop" | "zmpop" | "bzmpop" => {
            let event = match class {
                b'l' if has("LEFT") => "lpop",
                b'l' => "rpop",
                _ if has("MIN") => "zpopmin",
                _ => "zpopmax",
            };
            events.extend(popped(reply).map(|key| (class, event.into(), key)));
        }
        "sort" | "georadius" | "georadiusbymember" => {
            let is_store = |arg: &Bytes| args::is(arg, "STORE") || args::is(arg, "STOREDIST");
            if let Some(at) = args.iter().rposition(is_store) {
                match spec.name {
                    // Its result is a list.
                    "sort" => tell_as(b'l', "sortstore", at + 1),
                    _ => tell_as(class, "georadiusstore", at + 1),
                }
            }
        }
        "xgroup" => {
            let name = args.get(1).map(|name| args::text(name).to_lowercase()).unwrap_or_default();
            let key = args.get(2).cloned().unwrap_or_default();
            events.push((class, format!("xgroup-{name}").into(), key));
        }
        // They change who reads a stream, not what is in it.
        "xreadgroup" | "xack" | "xclaim" | "xautoclaim" => {}
        "bitfield" | "expire" | "pexpire" | "expireat" | "pexpireat" => {}
        name => tell_as(class, name, 1),
    }
    let gone = looked.iter().filter(|looked| looked.before && !looked.after);
    events.extend(gone.map(|looked| (b'g', "del".into(), looked.key.clone())));
    events
}

/// Whether a SET has set anything: with GET its reply is the old value in any case.
fn set_took_place(
    args: &[Bytes],
    reply: &Frame,
    looked: &[Looked],
    has: impl Fn(&str) -> bool,
) -> bool {
    if !has("GET") {
        return *reply == Frame::Ok;
    }
    let before = looked.first().is_some_and(|looked| looked.before);
    let expected =
        args.iter().position(|arg| args::is(arg, "IFEQ")).and_then(|at| args.get(at + 1));
    match expected {
        Some(expected) => matches!(reply, Frame::Bulk(old) if old[..] == expected[..]),
        None => !(has("NX") && before || has("XX") && !before),
    }
}

/// The key that a reply names first.
fn popped(reply: &Frame) -> Option<Bytes> {
    match reply.clone().into_parts()?.into_iter().next()? {
        Frame::Bulk(key) => Some(Bytes::copy_from_slice(&key)),
        Frame::Text(key) => Some(Bytes::copy_from_slice(key.as_bytes())),
        _ => None,
    }
}
