//! ACL access of a call, derived from the command's specification.

use crate::{
    acl::{AnyKey, Categories, KeyUse, Touched, full_name},
    commands::{
        geo, sort,
        spec::{CommandSpec, How},
    },
    common::args,
};
use bytes::Bytes;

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
