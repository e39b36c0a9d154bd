//! Subcommand arities of the commands on keys. Redis checks them before it queues or runs a command.

use crate::common::args;
use bytes::Bytes;
use std::ops::RangeInclusive;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubcommandError {
    Unknown,
    WrongArity,
}

const ANY: usize = usize::MAX;

/// Checks the subcommand of the command with the lowercase `name`, if it has subcommands.
pub(crate) fn check(name: &str, args: &[Bytes]) -> Result<(), SubcommandError> {
    let known: &[(&str, RangeInclusive<usize>)] = match name {
        "memory" => &[("HELP", 2..=2), ("STATS", 2..=2), ("USAGE", 3..=ANY)],
        "object" => &[
            ("ENCODING", 3..=3),
            ("FREQ", 3..=3),
            ("HELP", 2..=2),
            ("IDLETIME", 3..=3),
            ("REFCOUNT", 3..=3),
        ],
        "xgroup" => &[
            ("CREATE", 5..=ANY),
            ("CREATECONSUMER", 5..=5),
            ("DELCONSUMER", 5..=5),
            ("DESTROY", 4..=4),
            ("HELP", 2..=2),
            ("SETID", 5..=ANY),
        ],
        "xinfo" => &[("CONSUMERS", 4..=4), ("GROUPS", 3..=3), ("HELP", 2..=2), ("STREAM", 3..=ANY)],
        _ => return Ok(()),
    };
    let Some(given) = args.get(1) else { return Ok(()) };
    let (_, arity) =
        known.iter().find(|(name, _)| args::is(given, name)).ok_or(SubcommandError::Unknown)?;
    if arity.contains(&args.len()) { Ok(()) } else { Err(SubcommandError::WrongArity) }
}

/// Fails with the error for a client if the subcommand is unknown or has the wrong arity.
pub fn check_subcommand(name: &str, args: &[Bytes]) -> Result<(), args::Failure> {
    check(name, args).map_err(|error| error.text(args))
}

impl SubcommandError {
    pub(super) fn text(self, args: &[Bytes]) -> args::Failure {
        let [command, subcommand, ..] = args else { return super::arity_error(args) };
        let command = args::text(command).to_uppercase();
        let subcommand = args::text(subcommand);
        match self {
            SubcommandError::Unknown => {
                format!("ERR unknown subcommand '{subcommand}'. Try {command} HELP.").into()
            }
            SubcommandError::WrongArity => {
                args::wrong_arguments(&format!("{command}|{subcommand}").to_lowercase())
            }
        }
    }
}
