//! Command access: the command, keys and channels of one call, as ACL checks see them.

use super::{category::Categories, names};
use crate::common::args;
use bytes::Bytes;
use std::borrow::Cow;

/// The permissions that a command needs on a key. They follow Redis 7.2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyAccess {
    /// The command reveals the key's contents.
    pub reads: bool,
    /// The command changes the key.
    pub writes: bool,
}

impl KeyAccess {
    /// Reveals only existence, type or size. Any permission on the key is enough.
    pub const METADATA: KeyAccess = KeyAccess { reads: false, writes: false };
    pub const READ: KeyAccess = KeyAccess { reads: true, writes: false };
    pub const WRITE: KeyAccess = KeyAccess { reads: false, writes: true };
    pub const READ_WRITE: KeyAccess = KeyAccess { reads: true, writes: true };
}

/// The parts of a call that ACL rules apply to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandAccess {
    /// Lowercase. A subcommand includes its parent: `client|list`.
    pub name: Cow<'static, str>,
    pub categories: Categories,
    /// The first argument after the command name.
    pub first: Option<Bytes>,
    pub keys: Vec<(Bytes, KeyAccess)>,
    /// Each channel, with `true` if it is a pattern.
    pub channels: Vec<(Bytes, bool)>,
    /// Set if the call reads keys that its arguments do not name.
    pub reads_any: Option<WildcardRead>,
}

/// The reason why a call can read any key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WildcardRead {
    /// The `BY` or `GET` option of `SORT`.
    Sort(&'static str),
    /// The command reads arbitrary keys regardless of its options.
    Command,
}

/// Returns `name|subcommand` if the first argument is a known subcommand, otherwise `name`.
pub(crate) fn full_name(name: &'static str, args: &[Bytes]) -> Cow<'static, str> {
    let subcommand = names::subcommands(name).zip(args.get(1));
    match subcommand.and_then(|(mut known, input)| known.find(|known| args::is(input, known))) {
        Some(subcommand) => format!("{name}|{subcommand}").into(),
        None => name.into(),
    }
}
