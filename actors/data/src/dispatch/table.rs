//! The command table: lookup by name, and extraction of a command's keys.

use super::events;
use super::{exec, script};
use crate::{
    acl::{self, Categories, CommandAccess},
    commands::{
        bitmaps, entities, expiry, geo, hash_expiry, hashes, hyperloglog, keyless, keys,
        keys_of_streams_at, lists, sets, sorted_sets,
        spec::{CommandHandler, CommandSpec},
        streams, strings,
    },
    value::{Key, database::Database},
};
use bytes::Bytes;
use std::{collections::BTreeSet, sync::LazyLock};

const ALL: &[&[CommandSpec<CommandHandler>]] = &[
    strings::COMMANDS,
    bitmaps::COMMANDS,
    expiry::COMMANDS,
    keys::COMMANDS,
    hashes::COMMANDS,
    hash_expiry::COMMANDS,
    lists::COMMANDS,
    sets::COMMANDS,
    sorted_sets::COMMANDS,
    geo::COMMANDS,
    hyperloglog::COMMANDS,
    streams::COMMANDS,
    keyless::COMMANDS,
    exec::COMMANDS,
    entities::COMMANDS,
    script::COMMANDS,
    script::listing::COMMANDS,
    events::COMMANDS,
    super::key_group::COMMANDS,
    super::run::COMMANDS,
];

impl<R: Copy> CommandSpec<R> {
    /// Extracts the keys from `args`, which start with the name. An invalid `numkeys` adds none.
    #[must_use]
    pub fn keys_of(&self, args: &[Bytes]) -> Vec<Bytes> {
        let (first, last, step) = self.keys;
        let index = |at: i64| usize::try_from(at).unwrap_or(0);
        let mut keys: Vec<Bytes> = Vec::new();
        if self.name == exec::EXEC {
            return exec::keys(args);
        }
        if let Some((spec, args)) = events::inner(self.name, args) {
            return spec.keys_of(args);
        }
        if first > 0 {
            let end = if last < 0 {
                args.len().saturating_sub(index(-last - 1))
            } else {
                index(last) + 1
            };
            let range = args.get(index(first)..end.min(args.len())).unwrap_or_default();
            keys.extend(range.iter().step_by(index(step).max(1)).cloned());
        }
        if self.counted > 0 {
            let count =
                args.get(self.counted).and_then(|count| crate::common::number::integer(count));
            let count = usize::try_from(count.unwrap_or(0)).unwrap_or(0);
            let from = args.get(self.counted + 1..).unwrap_or_default();
            let step = index(step).max(1);
            let counted = from.get(..count.saturating_mul(step)).unwrap_or_default();
            keys.extend(counted.iter().step_by(step).cloned());
        }
        if self.has("movablekeys") && self.keys.0 == 0 && self.counted == 0 {
            // XREAD and XREADGROUP: the first half of the arguments after STREAMS.
            let after = keys_of_streams_at(args).and_then(|at| args.get(at..)).unwrap_or_default();
            keys.extend_from_slice(after.get(..after.len() / 2).unwrap_or_default());
        }
        keys
    }

    /// The distinct keys of a call as they are stored, with the prefix of `database`.
    #[must_use]
    pub fn stored_keys(&self, args: &[Bytes], database: Database) -> BTreeSet<Key> {
        if self.name == exec::EXEC {
            return exec::stored_keys(args, database);
        }
        if let Some((spec, args)) = events::inner(self.name, args) {
            return spec.stored_keys(args, database);
        }
        self.keys_of(args).iter().map(|name| database.key(name)).collect()
    }
}

impl CommandAccess {
    /// Computes the ACL access that a call needs. `args` start with the command name.
    #[must_use]
    pub fn of(spec: &CommandSpec<CommandHandler>, args: &[Bytes]) -> CommandAccess {
        let (first, others) = spec.key_access;
        let needs = std::iter::once(first).chain(std::iter::repeat(others));
        let mut access = CommandAccess {
            name: acl::full_name(spec.name, args),
            categories: Categories::of(spec.name, spec.flags, spec.group),
            first: args.get(1).cloned(),
            keys: spec.keys_of(args).into_iter().zip(needs).collect(),
            ..CommandAccess::default()
        };
        (spec.adjust_access)(args, &mut access);
        access
    }
}

/// All commands on keys, sorted by name.
pub static TABLE: LazyLock<Vec<CommandSpec<CommandHandler>>> = LazyLock::new(|| {
    let mut table: Vec<_> = ALL.iter().flat_map(|group| group.iter().copied()).collect();
    table.sort_by_key(|spec| spec.name);
    table
});

struct LabeledSpec {
    spec: &'static CommandSpec<CommandHandler>,
    label: String,
}

/// The number of buckets in the hash index of command names. Every stage of a request looks up its
/// command, so a binary search would add about 5 % to the cost of an entity message.
const BUCKETS: usize = 512;

static NAME_INDEX: LazyLock<Vec<Vec<LabeledSpec>>> = LazyLock::new(|| {
    let mut buckets: Vec<Vec<LabeledSpec>> = (0..BUCKETS).map(|_| Vec::new()).collect();
    for spec in TABLE.iter() {
        if let Some(bucket) = buckets.get_mut(bucket_of(spec.name.as_bytes())) {
            bucket.push(LabeledSpec { spec, label: spec.name.to_ascii_uppercase() });
        }
    }
    buckets
});

fn bucket_of(name: &[u8]) -> usize {
    let letter = |byte: Option<&u8>| usize::from(byte.map_or(0, u8::to_ascii_lowercase));
    (name.len() + letter(name.first()) * 7 + letter(name.last()) * 31) % BUCKETS
}

fn lookup(name: &[u8]) -> Option<&'static LabeledSpec> {
    let bucket = NAME_INDEX.get(bucket_of(name))?;
    // The exact comparison is faster, and most lookups use the lowercase name.
    let has_name = |it: &&LabeledSpec| {
        let own = it.spec.name.as_bytes();
        own == name || own.eq_ignore_ascii_case(name)
    };
    bucket.iter().find(has_name)
}

/// Looks up a command, ignoring case.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static CommandSpec<CommandHandler>> {
    lookup(name).map(|found| found.spec)
}

#[must_use]
pub fn label(spec: &'static CommandSpec<CommandHandler>) -> &'static str {
    lookup(spec.name.as_bytes()).map_or(spec.name, |found| &found.label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_names_are_unique_and_indexed() {
        for pair in TABLE.windows(2) {
            assert!(pair[0].name < pair[1].name, "{} is listed twice", pair[0].name);
        }
        for spec in TABLE.iter() {
            assert!(std::ptr::eq(find(spec.name.to_uppercase().as_bytes()).unwrap(), spec));
            assert!(!spec.summary.is_empty() && !spec.since.is_empty(), "{}", spec.name);
            assert_eq!(label(spec), spec.name.to_uppercase());
            assert!(spec.has("write") != spec.has("readonly"), "{}", spec.name);
        }
        assert!(find(b"nosuch").is_none() && find(b"").is_none());
    }

    #[test]
    fn keys_are_extracted_from_arguments() {
        for (input, keys) in [
            ("GET a", "a"),
            ("MSET a 1 b 2", "a b"),
            ("DEL a b c", "a b c"),
            ("ZUNIONSTORE d 2 a b WEIGHTS 1 2", "d a b"),
            ("SINTERCARD 2 a b LIMIT 1", "a b"),
            ("SINTERCARD 9 a b", ""),
            ("BLPOP a b 0", "a b"),
            ("XREAD COUNT 1 STREAMS a b 0 0", "a b"),
            ("XREADGROUP GROUP g c STREAMS a >", "a"),
            ("XREADGROUP GROUP STREAMS b COUNT 1 NOACK STREAMS a >", "a"),
            ("SMOVE a b m", "a b"),
            ("OBJECT ENCODING a", "a"),
        ] {
            let args: Vec<Bytes> = input.split(' ').map(Bytes::from).collect();
            let found = find(&args[0]).unwrap().keys_of(&args);
            let expected: Vec<Bytes> = keys.split_whitespace().map(Bytes::from).collect();
            assert_eq!(found, expected, "{input}");
        }
    }
}
