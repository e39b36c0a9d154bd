//! Command specifications: the handler and all properties of one command.

use super::{
    execution::{CommandResult, Execution},
    notifications::Notify,
};
use crate::{
    acl::{CommandAccess, KeyAccess},
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context},
};
use bytes::Bytes;

/// A command's properties, partly those of `COMMAND INFO`. `R` is the type of the handler.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec<R: 'static> {
    /// Lowercase. A subcommand includes its parent: `client|list`.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative arity is a minimum.
    pub arity: i64,
    pub flags: &'static [&'static str],
    /// First key, last key (negative counts from the end) and step. All zero without keys.
    pub keys: (i64, i64, i64),
    /// The index of the `numkeys` argument, or 0.
    pub counted: usize,
    /// The command group in the Redis documentation.
    pub group: &'static str,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    pub summary: &'static str,
    pub run: R,
    /// The subcommands, one of which the first argument selects.
    pub subcommands: &'static [CommandSpec<R>],
    pub needs_space: bool,
    /// Whether a call's result depends only on the key's contents, not on the clock or the RNG.
    pub is_deterministic: fn(&[Bytes]) -> bool,
    /// The ACL permissions needed on the first key, and on the other keys.
    pub key_access: (KeyAccess, KeyAccess),
    /// Corrects the default ACL access for commands whose access depends on their arguments.
    pub adjust_access: fn(&[Bytes], &mut CommandAccess),
    pub notify: Notify,
}

/// The implementation of a command on keys.
#[derive(Clone, Copy, Debug)]
pub enum CommandHandler {
    /// Parses the arguments into a dedicated [`Command`] variant, which applies to the first key.
    Native(fn(&[Bytes], Context) -> Result<Command, Failure>, ReplyShape),
    /// Runs against the keys of an [`Execution`].
    Function(CommandFn),
}

type CommandFn = fn(&mut Execution, &[Bytes]) -> CommandResult;

pub(crate) const fn reader(
    name: &'static str,
    arity: i64,
    run: CommandFn,
) -> CommandSpec<CommandHandler> {
    CommandSpec::read(name, arity, CommandHandler::Function(run))
}

pub(crate) const fn writer(
    name: &'static str,
    arity: i64,
    run: CommandFn,
) -> CommandSpec<CommandHandler> {
    CommandSpec::write(name, arity, CommandHandler::Function(run))
}

/// The conversion from the reply of a [`Command`] to the client's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyShape {
    Plain,
    /// Converts `OK` to 1 and nil to 0, as `SETNX` replies.
    Flag,
}

impl ReplyShape {
    #[must_use]
    pub fn of(self, reply: Frame) -> Frame {
        match (self, reply) {
            (ReplyShape::Flag, Frame::Ok) => Frame::Int(1),
            (ReplyShape::Flag, Frame::Nil) => Frame::Int(0),
            (ReplyShape::Plain | ReplyShape::Flag, reply) => reply,
        }
    }
}

impl<R: Copy> CommandSpec<R> {
    /// Describes a command that reads the key in its first argument.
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
            needs_space: false,
            is_deterministic: |_| false,
            key_access: (KeyAccess::READ, KeyAccess::READ),
            adjust_access: |_, _| (),
            notify: Notify::Default,
        }
    }

    /// Describes a command that writes the key in its first argument. By default it needs both read
    /// and write permission, so that a new command never requires too little by mistake.
    #[must_use]
    pub const fn write(name: &'static str, arity: i64, run: R) -> CommandSpec<R> {
        CommandSpec {
            flags: &["write", "fast"],
            needs_space: true,
            ..CommandSpec::read(name, arity, run)
        }
        .access(KeyAccess::READ_WRITE)
    }

    #[must_use]
    pub const fn keys(self, first: i64, last: i64, step: i64) -> CommandSpec<R> {
        CommandSpec { keys: (first, last, step), ..self }
    }

    #[must_use]
    pub const fn counted(self, at: usize) -> CommandSpec<R> {
        CommandSpec { counted: at, ..self }
    }

    #[must_use]
    pub const fn flags(self, flags: &'static [&'static str]) -> CommandSpec<R> {
        CommandSpec { flags, ..self }
    }

    #[must_use]
    pub const fn about(
        self,
        group: &'static str,
        since: &'static str,
        summary: &'static str,
    ) -> CommandSpec<R> {
        CommandSpec { group, since, summary, ..self }
    }

    /// Marks a write that only removes data, or that a stream's consumers need to drain it.
    pub(crate) const fn allowed_on_full_disk(self) -> CommandSpec<R> {
        CommandSpec { needs_space: false, ..self }
    }

    pub(crate) const fn deterministic(self) -> CommandSpec<R> {
        self.deterministic_if(|_| true)
    }

    pub(crate) const fn deterministic_if(self, test: fn(&[Bytes]) -> bool) -> CommandSpec<R> {
        CommandSpec { is_deterministic: test, ..self }
    }

    pub(crate) const fn access(self, all_keys: KeyAccess) -> CommandSpec<R> {
        self.accesses(all_keys, all_keys)
    }

    pub(crate) const fn accesses(self, first: KeyAccess, others: KeyAccess) -> CommandSpec<R> {
        CommandSpec { key_access: (first, others), ..self }
    }

    pub(crate) const fn access_with(
        self,
        adjust: fn(&[Bytes], &mut CommandAccess),
    ) -> CommandSpec<R> {
        CommandSpec { adjust_access: adjust, ..self }
    }

    pub(crate) const fn notify(self, notify: Notify) -> CommandSpec<R> {
        CommandSpec { notify, ..self }
    }

    #[must_use]
    pub fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether a nearly full disk refuses the command.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        self.needs_space
    }

    /// Whether the arity allows this number of arguments, including the name.
    #[must_use]
    pub fn takes(&self, arguments: usize) -> bool {
        let arguments = i64::try_from(arguments).unwrap_or(i64::MAX);
        if self.arity < 0 { arguments >= -self.arity } else { arguments == self.arity }
    }
}
