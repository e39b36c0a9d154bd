//! Command access: the command, keys and channels of one call, as ACL checks see them.

use super::{category::Categories, names};
use crate::{
    commands::{geo, sort},
    common::args,
    dispatch::table::{CommandSpec, How},
};
use bytes::Bytes;
use std::borrow::Cow;

/// The permissions that a command needs on a key. They follow Redis 7.2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUse {
    /// The command reveals the key's contents.
    pub reads: bool,
    /// The command changes the key.
    pub writes: bool,
}

impl KeyUse {
    /// Reveals only existence, type or size. Any permission on the key is enough.
    pub const ASKS: KeyUse = KeyUse { reads: false, writes: false };
    pub const READS: KeyUse = KeyUse { reads: true, writes: false };
    pub const WRITES: KeyUse = KeyUse { reads: false, writes: true };
    pub const CHANGES: KeyUse = KeyUse { reads: true, writes: true };
}

/// Reads for which any right to the key is enough.
const ASK: &[&str] = &[
    "exists",
    "hexists",
    "hlen",
    "hstrlen",
    "llen",
    "memory",
    "object",
    "scard",
    "sismember",
    "strlen",
    "touch",
    "type",
    "xlen",
    "zcard",
];

/// Writes that tell nothing of what was there.
const WRITE_ONLY: &[&str] = &[
    "append",
    "del",
    "expire",
    "expireat",
    "geoadd",
    "hdel",
    "hmset",
    "hset",
    "hsetnx",
    "linsert",
    "lpush",
    "lpushx",
    "lrem",
    "lset",
    "ltrim",
    "mset",
    "msetnx",
    "persist",
    "pexpire",
    "pexpireat",
    "pfadd",
    "psetex",
    "restore",
    "rpush",
    "rpushx",
    "sadd",
    "setex",
    "setnx",
    "setrange",
    "srem",
    "unlink",
    "xack",
    "xadd",
    "xautoclaim",
    "xclaim",
    "xdel",
    "xgroup",
    "xsetid",
    "xtrim",
    "zadd",
    "zrem",
    "zremrangebylex",
    "zremrangebyrank",
    "zremrangebyscore",
];

/// What a command does to its first key, and to the others.
fn uses(spec: &CommandSpec<How>, args: &[Bytes]) -> (KeyUse, KeyUse) {
    let both = |both| (both, both);
    match spec.name {
        name if ASK.contains(&name) => both(KeyUse::ASKS),
        name if WRITE_ONLY.contains(&name) => both(KeyUse::WRITES),
        "set" => {
            let tells = |arg: &Bytes| args::is(arg, "GET") || args::is(arg, "IFEQ");
            both(KeyUse { reads: args.iter().skip(3).any(tells), writes: true })
        }
        "bitfield" => {
            let (gets, odd) = args.get(2..).unwrap_or_default().as_chunks::<3>();
            let only_reads = odd.is_empty() && gets.iter().all(|[word, ..]| args::is(word, "GET"));
            both(if only_reads { KeyUse::READS } else { KeyUse::CHANGES })
        }
        "bitop" | "geosearchstore" | "sdiffstore" | "sinterstore" | "sunionstore"
        | "zdiffstore" | "zinterstore" | "zrangestore" | "zunionstore" => {
            (KeyUse::WRITES, KeyUse::READS)
        }
        "pfmerge" => (KeyUse::CHANGES, KeyUse::READS),
        "copy" | "sort" | "georadius" | "georadiusbymember" => (KeyUse::READS, KeyUse::WRITES),
        "blmove" | "brpoplpush" | "lmove" | "rename" | "renamenx" | "rpoplpush" | "smove" => {
            (KeyUse::CHANGES, KeyUse::WRITES)
        }
        // It writes to the group, and gives its reader the entries.
        "xreadgroup" => both(KeyUse::READS),
        _ if spec.has("write") => both(KeyUse::CHANGES),
        _ => both(KeyUse::READS),
    }
}

/// The parts of a call that ACL rules apply to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// Lowercase. A subcommand includes its parent: `client|list`.
    pub name: Cow<'static, str>,
    pub categories: Categories,
    /// The first argument after the name.
    pub first: Option<Bytes>,
    pub keys: Vec<(Bytes, KeyUse)>,
    /// Each channel, and whether it is a pattern.
    pub channels: Vec<(Bytes, bool)>,
    /// Set if the call reads keys that its arguments do not name.
    pub reads_any: Option<AnyKey>,
}

/// The reason why a call can read any key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnyKey {
    /// This option of SORT.
    Sort(&'static str),
    /// The command itself.
    Command,
}

impl Touched {
    /// The access that a call needs. `args` start with the command name.
    #[must_use]
    pub fn of(spec: &CommandSpec<How>, args: &[Bytes]) -> Touched {
        let (first_use, other_use) = uses(spec, args);
        let mut keys = spec.keys_of(args);
        let mut reads_any = None;
        match spec.name {
            "sort" | "sort_ro" => {
                let touched = sort::touched(args);
                keys.extend(touched.store);
                reads_any = touched.reads_any.map(AnyKey::Sort);
            }
            "georadius" | "georadiusbymember" => keys.extend(geo::stored(args)),
            _ => {}
        }
        let uses = std::iter::once(first_use).chain(std::iter::repeat(other_use));
        let channels = match args.get(1) {
            Some(channel) if matches!(spec.name, "publish" | "spublish") => {
                vec![(channel.clone(), false)]
            }
            _ => Vec::new(),
        };
        Touched {
            name: full_name(spec.name, args),
            categories: Categories::of(spec.name, spec.flags, spec.group),
            first: args.get(1).cloned(),
            keys: keys.into_iter().zip(uses).collect(),
            channels,
            reads_any,
        }
    }
}

/// Appends the subcommand to the name, if the first argument is one.
fn full_name(name: &'static str, args: &[Bytes]) -> Cow<'static, str> {
    let subcommand = names::subcommands(name).zip(args.get(1));
    match subcommand.and_then(|(mut known, typed)| known.find(|known| args::is(typed, known))) {
        Some(subcommand) => format!("{name}|{subcommand}").into(),
        None => name.into(),
    }
}
