//! Commands on the register of a key group: `group|KIND LABEL REGISTER OPERATION`.
//!
//! The kind tells routers and replicas whether the command reads, or needs disk space. The label is
//! its name in logs. The operation is a [`GroupOperation`] in postcard.

mod batch;
#[cfg(test)]
#[cfg(feature = "lua")]
mod tests;

pub use batch::{BatchReply, GroupResult, GroupTxn};

use super::operation::{KeyPages, try_apply};
use crate::frame::Frame;
use crate::value::key_groups::{KeyGroups, is_group};
use crate::{
    commands::{
        execution::{CommandResult, Execution, Stop},
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    operation::{Applied, Command, Context, Reply, TxnReply, TxnStep, TypedCommand},
    types::key_group::{GroupContext, KeyGroup},
    value::{Datum, Key, intent::fingerprint, packed},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::rc::Rc;

const READ: &str = "group|read";
const SHRINK: &str = "group|shrink";
const WRITE: &str = "group|write";
const DELETE_EACH: &str = "del|each";
const MALFORMED: &str = "ERR the command of a key group cannot be read";

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    reader(READ, 4, refuse).keys(0, 0, 0).about("transactions", "1.0.0", "Reads a key group."),
    writer(SHRINK, 4, refuse).keys(0, 0, 0).allowed_on_full_disk().about("transactions", "1.0.0", "Removes data from a key group."),
    writer(WRITE, 4, refuse).keys(0, 0, 0).about("transactions", "1.0.0", "Changes a key group."),
    writer(DELETE_EACH, -2, delete_each).keys(1, -1, 1).allowed_on_full_disk()
        .about("transactions", "1.0.0", "Deletes keys, and counts each one."),
];

fn delete_each(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let counts = args.iter().skip(1).map(|name| exec.apply(name, &Command::Del));
    counts.collect::<Result<_, _>>().map(Frame::Array)
}

/// These commands work on a register, and so never within an execution.
fn refuse(_: &mut Execution, _: &[Bytes]) -> CommandResult {
    Err(MALFORMED.into())
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum GroupOperation {
    /// A single-key command on a stored key, with its usual reply.
    Member(Key, Command),
    /// Transactions, in order. The reply is a [`BatchReply`].
    Batch(Vec<GroupTxn>),
    /// The reply is a [`MemberPage`](crate::types::key_group::MemberPage).
    List { from: u32, rows: u32 },
    /// Removes expired members. Like `EXISTS` on an expired key, it replies 0 if it has removed any.
    Sweep,
    /// A batch of one transaction that a nearly full disk allows. It runs only if it only deletes.
    Deletion(GroupTxn),
}

impl GroupOperation {
    /// Builds the command for the group's register.
    #[must_use]
    pub fn command(&self, register: &Key, seed: u64) -> Command {
        let commands = match self {
            GroupOperation::Member(_, command) => vec![command],
            GroupOperation::Deletion(txn) => vec![&txn.command],
            GroupOperation::Batch(all) => all.iter().map(|txn| &txn.command).collect(),
            GroupOperation::List { .. } | GroupOperation::Sweep => Vec::new(),
        };
        let kind = if commands.iter().all(|it| it.is_read()) {
            READ
        } else if commands.iter().any(|it| it.needs_space())
            && !matches!(self, GroupOperation::Deletion(_))
        {
            WRITE
        } else {
            SHRINK
        };
        let label = commands.first().map_or(kind, |first| first.name());
        Command::Call(TypedCommand::new(
            &[kind.as_bytes(), label.as_bytes(), register, &encode(self)],
            seed,
        ))
    }
}

impl KeyGroups {
    /// Returns the register of a key, the command for that register, and the key if it is a member.
    #[inline(always)]
    pub fn route(&self, key: Key, command: Command, seed: u64) -> (Key, Command, Option<Key>) {
        let Some(register) = self.group_of(&key) else { return (key, command, None) };
        let command = GroupOperation::Member(key.clone(), command).command(&register, seed);
        (register, command, Some(key))
    }
}

/// The read that removes the expired client keys of a register.
pub fn expiry_command(register: &Key) -> Command {
    if is_group(register) { GroupOperation::Sweep.command(register, 0) } else { Command::Exists }
}

/// Whether a command needs a page source. A group takes its scripts and memory budget from one.
#[inline]
pub fn needs_page_source(register: &Key, current: Option<&Datum>) -> bool {
    current.and_then(Datum::root).is_some() || is_group(register)
}

/// No transaction takes over the sweep of a group, which therefore limits the size of its write.
pub fn limits_own_write(register: &Key, command: &Command) -> bool {
    is_group(register) && command.is_read()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).unwrap_or_default()
}

/// Decodes the reply to a batch or a listing.
#[must_use]
pub fn decode_reply<T: DeserializeOwned>(reply: &Reply) -> Option<T> {
    let Reply::Bulk(bytes) = reply else { return None };
    postcard::from_bytes(bytes).ok()
}

pub(super) fn is_for_group(spec: &CommandSpec<CommandHandler>) -> bool {
    spec.name.starts_with("group|")
}

#[inline(never)]
pub(super) fn run(
    call: &TypedCommand,
    current: Option<&Datum>,
    context: Context,
    pages: KeyPages<'_>,
) -> Result<Applied, Stop> {
    let register = Key::from(packed::nth(&call.args, 2).ok_or(MALFORMED)?);
    let operation = packed::nth(&call.args, 3).and_then(|bytes| postcard::from_bytes(bytes).ok());
    let source = pages.map(|(_, source)| Rc::clone(source));
    let inputs =
        GroupContext { source, paging: context.paging, wall: context.wall, seed: call.seed };
    let group =
        KeyGroup::open(&register, (current, fingerprint(current, context.version)), inputs)?;
    match operation.ok_or(MALFORMED)? {
        GroupOperation::Member(key, command) => on_member(group, (&key, &command), context, pages),
        GroupOperation::Batch(all) => batch::run(Box::new(group), (&all, true), context, pages),
        GroupOperation::Deletion(txn) => batch::run(
            Box::new(group),
            (std::slice::from_ref(&txn), !txn.command.needs_space()),
            context,
            pages,
        ),
        GroupOperation::List { from, rows } => {
            Ok(Applied { next: None, reply: Reply::Bulk(encode(&group.list(from, rows)?).into()) })
        }
        GroupOperation::Sweep => {
            let next = group.sweep()?;
            Ok(Applied { reply: Reply::Int(next.is_none().into()), next })
        }
    }
}

fn on_member(
    mut group: KeyGroup,
    (key, command): (&Key, &Command),
    context: Context,
    pages: KeyPages<'_>,
) -> Result<Applied, Stop> {
    // Intents belong to the whole group.
    match command {
        Command::Step(step) if !matches!(**step, TxnStep::Read | TxnStep::Peek { .. }) => {
            return Err(MALFORMED.into());
        }
        Command::Call(call)
            if call.spec().is_some_and(is_for_group) || super::run::is_step(call) =>
        {
            return Err(MALFORMED.into());
        }
        _ => {}
    }
    let (current, version) = group.get(key)?;
    let Applied { next, mut reply } =
        try_apply(command, current.as_ref(), Context { version, ..context }, pages).map_err(
            |names| {
                Stop::Pages(names.into_iter().map(|it| (group.register().clone(), it)).collect())
            },
        )?;
    if let Some(next) = next {
        group.put(key, next)?;
    }
    if let Reply::Txn(reply) = &mut reply {
        match &mut **reply {
            TxnReply::Found { version: seen, .. } => *seen = version,
            TxnReply::Peeked(summary) => summary.fingerprint = group.get(key)?.1,
            _ => {}
        }
    }
    Ok(Applied { next: group.close()?, reply })
}
