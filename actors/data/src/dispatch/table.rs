//! All commands on keys: name, arity, flags and where the keys are.
//!
//! Each family lists its own commands. What stands there once serves the checks, `COMMAND` and its help alike.

use crate::{
    commands::{
        self,
        execution::{Done, Execution},
        keys_of_streams_at,
    },
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context},
    value::{Key, database::Database},
};
use bytes::Bytes;
use std::{collections::BTreeSet, sync::LazyLock};

/// One command. Arity, flags and key positions mean what they mean in `COMMAND INFO`. `R`: what executes it.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec<R: 'static> {
    /// In lower case; a subcommand's with its command's before it: `client|list`.
    pub name: &'static str,
    /// Arguments, the name included; negative: at least so many.
    pub arity: i64,
    /// Its flags.
    pub flags: &'static [&'static str],
    /// First key, last key (negative: from the end), step; zeros for none.
    pub keys: (i64, i64, i64),
    /// The argument that says how many keys follow it; 0 where none does.
    pub counted: usize,
    /// Its group in the documentation.
    pub group: &'static str,
    /// The version of Redis it came with.
    pub since: &'static str,
    /// What it does.
    pub summary: &'static str,
    /// What executes it.
    pub run: R,
    /// What its first argument chooses from; empty for most.
    pub subcommands: &'static [CommandSpec<R>],
}

/// How a command on keys is executed.
#[derive(Clone, Copy, Debug)]
pub enum How {
    /// On one key, the first argument, in a form of its own on the wire.
    Alone(fn(&[Bytes], Context) -> Result<Command, Failure>, Shape),
    /// On any keys.
    Function(fn(&mut Execution, &[Bytes]) -> Done),
}

/// How a client's reply differs from the register's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Not at all.
    Plain,
    /// SETNX: 1 for `OK`, 0 for nil.
    Written,
}

impl Shape {
    /// The client's reply.
    #[must_use]
    pub fn of(self, reply: Frame) -> Frame {
        match (self, reply) {
            (Shape::Written, Frame::Ok) => Frame::Int(1),
            (Shape::Written, Frame::Nil) => Frame::Int(0),
            (Shape::Plain | Shape::Written, reply) => reply,
        }
    }
}

impl<R: Copy> CommandSpec<R> {
    /// A command that reads its first argument's key.
    #[must_use]
    pub const fn read(name: &'static str, arity: i64, run: R) -> CommandSpec<R> {
        let flags = &["readonly", "fast"];
        CommandSpec {
            name,
            arity,
            flags,
            keys: (1, 1, 1),
            counted: 0,
            group: "string",
            since: "",
            summary: "",
            run,
            subcommands: &[],
        }
    }

    /// A command that writes its first argument's key.
    #[must_use]
    pub const fn write(name: &'static str, arity: i64, run: R) -> CommandSpec<R> {
        CommandSpec { flags: &["write", "fast"], ..CommandSpec::read(name, arity, run) }
    }

    /// Where its keys are.
    #[must_use]
    pub const fn keys(self, first: i64, last: i64, step: i64) -> CommandSpec<R> {
        CommandSpec { keys: (first, last, step), ..self }
    }

    /// Which argument says how many keys follow it.
    #[must_use]
    pub const fn counted(self, at: usize) -> CommandSpec<R> {
        CommandSpec { counted: at, ..self }
    }

    /// Its flags.
    #[must_use]
    pub const fn flags(self, flags: &'static [&'static str]) -> CommandSpec<R> {
        CommandSpec { flags, ..self }
    }

    /// Its group, the version it came with and what it does.
    #[must_use]
    pub const fn about(
        self,
        group: &'static str,
        since: &'static str,
        summary: &'static str,
    ) -> CommandSpec<R> {
        CommandSpec { group, since, summary, ..self }
    }

    /// Whether it has this flag.
    #[must_use]
    pub fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether it may leave its keys with more than they had: what a disk that is nearly full does not take.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        let frees = [
            "del",
            "getdel",
            "hdel",
            "lpop",
            "lrem",
            "ltrim",
            "rpop",
            "spop",
            "srem",
            "unlink",
            "xack",
            "xdel",
            "xtrim",
            "zpopmax",
            "zpopmin",
            "zrem",
            "zremrangebylex",
            "zremrangebyrank",
            "zremrangebyscore",
            "blpop",
            "brpop",
            "bzpopmax",
            "bzpopmin",
            "lmpop",
            "zmpop",
            "blmpop",
            "bzmpop",
        ];
        self.has("write") && !frees.contains(&self.name)
    }

    /// Whether it takes so many arguments, the name included.
    #[must_use]
    pub fn takes(&self, arguments: usize) -> bool {
        let arguments = i64::try_from(arguments).unwrap_or(i64::MAX);
        if self.arity < 0 { arguments >= -self.arity } else { arguments == self.arity }
    }

    /// The keys among its arguments, the name first; a count of keys that is none gives none.
    #[must_use]
    pub fn keys_of(&self, args: &[Bytes]) -> Vec<Bytes> {
        let (first, last, step) = self.keys;
        let place = |at: i64| usize::try_from(at).unwrap_or(0);
        let mut keys: Vec<Bytes> = Vec::new();
        if self.name == commands::EXEC {
            return commands::keys_of_exec(args);
        }
        if first > 0 {
            let end = if last < 0 {
                args.len().saturating_sub(place(-last - 1))
            } else {
                place(last) + 1
            };
            let range = args.get(place(first)..end.min(args.len())).unwrap_or_default();
            keys.extend(range.iter().step_by(place(step).max(1)).cloned());
        }
        if self.counted > 0 {
            let count =
                args.get(self.counted).and_then(|count| crate::common::number::integer(count));
            let count = usize::try_from(count.unwrap_or(0)).unwrap_or(0);
            let from = args.get(self.counted + 1..).unwrap_or_default();
            keys.extend_from_slice(from.get(..count).unwrap_or_default());
        }
        if self.has("movablekeys") && self.keys.0 == 0 && self.counted == 0 {
            // XREAD and XREADGROUP: half of what follows STREAMS.
            let after = keys_of_streams_at(args).and_then(|at| args.get(at..)).unwrap_or_default();
            keys.extend_from_slice(after.get(..after.len() / 2).unwrap_or_default());
        }
        keys
    }

    /// The stored keys of a call from this database, each once.
    #[must_use]
    pub fn stored_keys(&self, args: &[Bytes], database: Database) -> BTreeSet<Key> {
        if self.name == commands::EXEC {
            return commands::stored_keys_of_exec(args, database);
        }
        self.keys_of(args).iter().map(|name| database.key(name)).collect()
    }
}

/// All commands on keys, sorted by name.
pub static TABLE: LazyLock<Vec<CommandSpec<How>>> = LazyLock::new(|| {
    let mut table: Vec<_> =
        commands::ALL.iter().flat_map(|family| family.iter().copied()).collect();
    table.sort_by_key(|spec| spec.name);
    table
});

/// A command, and its name in upper case.
struct Labelled {
    spec: &'static CommandSpec<How>,
    label: String,
}

/// Places of commands by length, first and last letter. Each step of an operation on a key asks what its command is: a
/// search in the table took a twentieth of an entity's message.
const PLACES: usize = 512;

static BY_PLACE: LazyLock<Vec<Vec<Labelled>>> = LazyLock::new(|| {
    let mut places: Vec<Vec<Labelled>> = (0..PLACES).map(|_| Vec::new()).collect();
    for spec in TABLE.iter() {
        if let Some(place) = places.get_mut(place_of(spec.name.as_bytes())) {
            place.push(Labelled { spec, label: spec.name.to_ascii_uppercase() });
        }
    }
    places
});

fn place_of(name: &[u8]) -> usize {
    let letter = |byte: Option<&u8>| usize::from(byte.map_or(0, u8::to_ascii_lowercase));
    (name.len() + letter(name.first()) * 7 + letter(name.last()) * 31) % PLACES
}

fn look_up(name: &[u8]) -> Option<&'static Labelled> {
    let place = BY_PLACE.get(place_of(name))?;
    // Letter by letter takes longer, and most names are asked for as they stand here.
    let is_it = |it: &&Labelled| {
        let own = it.spec.name.as_bytes();
        own == name || own.eq_ignore_ascii_case(name)
    };
    place.iter().find(is_it)
}

/// The command of this name, in upper or lower case.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static CommandSpec<How>> {
    look_up(name).map(|found| found.spec)
}

/// Its name in upper case.
#[must_use]
pub fn label(spec: &'static CommandSpec<How>) -> &'static str {
    look_up(spec.name.as_bytes()).map_or(spec.name, |found| &found.label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_there_once_and_can_be_found() {
        for pair in TABLE.windows(2) {
            assert!(pair[0].name < pair[1].name, "{} is there twice", pair[0].name);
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
    fn keys_are_found_where_they_stand() {
        for (typed, keys) in [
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
            let args: Vec<Bytes> = typed.split(' ').map(Bytes::from).collect();
            let found = find(&args[0]).unwrap().keys_of(&args);
            let expected: Vec<Bytes> = keys.split_whitespace().map(Bytes::from).collect();
            assert_eq!(found, expected, "{typed}");
        }
    }
}
