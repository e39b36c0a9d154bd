//! Command handlers, one file per Redis command group, and the table of all commands.
//!
//! Each file lists its commands with their arity, flags and key positions. Dispatch, `COMMAND` and
//! the ACL checks all use those specs. The commands on data types are defined in the data package,
//! and `data` routes them.

mod acl;
pub(super) mod blocking;
pub(super) mod catalog;
mod client;
mod client_control;
mod cluster;
mod command;
mod config;
mod connection;
pub(super) mod data;
mod dump;
mod dynamo;
mod entities;
mod functions;
pub(super) mod info;
mod key_groups;
mod key_scope;
pub(super) mod keyspace;
mod latency;
mod load;
pub(super) mod monitor;
mod multi_key;
pub(super) mod nested;
mod persistence;
pub(super) mod pubsub;
pub(super) mod redirect;
mod replication;
mod ring;
mod script_lookup;
pub(super) mod scripting;
pub(super) mod sentinel;
mod server;
mod slowlog;
mod sort;
pub(super) mod tracking;
pub(super) mod transactions;

use super::{
    execute::Executor,
    state::{Action, Call, Spec, spec},
};
use args::Failure;
use bytes::Bytes;
use simpledynamo_data::{common::args, dispatch::table, frame::Frame};
use simpledynamo_protocol::outcome::{CommandError, Outcome};
use spec::CommandTable;
use std::sync::LazyLock;

/// The Redis version that this server implements. Clients use it to decide which features exist.
const REDIS_VERSION: &str = "7.2.0";

/// The data commands. Names that contain `|` are internal.
static DATA: LazyLock<Vec<Spec>> = LazyLock::new(|| {
    table::TABLE.iter().filter(|spec| !spec.name.contains('|')).map(spec::data).collect()
});

/// All commands. A handler in this folder overrides the data command of the same name.
pub(super) static TABLE: LazyLock<CommandTable> = LazyLock::new(|| {
    let groups = [
        multi_key::COMMANDS,
        keyspace::COMMANDS,
        connection::COMMANDS,
        client::COMMANDS,
        transactions::COMMANDS,
        scripting::COMMANDS,
        functions::COMMANDS,
        pubsub::COMMANDS,
        command::COMMANDS,
        acl::COMMANDS,
        config::COMMANDS,
        info::COMMANDS,
        server::COMMANDS,
        persistence::COMMANDS,
        replication::COMMANDS,
        sentinel::COMMANDS,
        cluster::COMMANDS,
        slowlog::COMMANDS,
        latency::COMMANDS,
        monitor::COMMANDS,
        dynamo::COMMANDS,
    ];
    CommandTable::new(groups.into_iter().flatten().chain(DATA.iter()).collect())
});

fn help_reply(command: &str, lines: &[&'static str]) -> Result<Action, Failure> {
    let head = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = lines.iter().map(|line| Frame::Status((*line).into()));
    let lines = std::iter::once(Frame::Status(head.into())).chain(lines).collect();
    Ok(Action::Reply(Frame::Array(lines)))
}

/// Copies arguments that outlive their command. As slices they would pin the whole input buffer.
fn owned(args: &[Bytes]) -> Vec<Bytes> {
    args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()
}

fn reply(frame: Frame) -> Result<Action, Failure> {
    Ok(Action::Reply(frame))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_unique_and_can_be_found() {
        for pair in TABLE.commands().windows(2) {
            assert!(pair[0].name < pair[1].name, "{}", pair[0].name);
        }
        for spec in TABLE.commands() {
            assert!(std::ptr::eq(TABLE.find(spec.name.to_uppercase().as_bytes()).unwrap(), *spec));
            assert!(!spec.summary.is_empty() && !spec.since.is_empty(), "{}", spec.name);
            for subcommand in spec.subcommands {
                assert!(std::ptr::eq(TABLE.find(subcommand.name.as_bytes()).unwrap(), subcommand));
                assert!(!subcommand.summary.is_empty() && !subcommand.since.is_empty());
                assert!(subcommand.subcommands.is_empty(), "{}", subcommand.name);
            }
        }
        for none in ["nosuch", "get|x", "client|nosuch", "client|", "|", "client|list|x"] {
            assert!(TABLE.find(none.as_bytes()).is_none(), "{none}");
        }
    }
}
