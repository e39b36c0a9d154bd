//! Command specs and the command table.
//!
//! The server describes its commands with the data package's [`CommandSpec`]. The functions here
//! construct specs with the usual flags of each kind of command.

use super::{Action, Call};
use bytes::Bytes;
use simpledynamo_data::{
    commands::{
        check_subcommand,
        spec::{CommandHandler, CommandSpec},
    },
    common::args::{self, Failure},
};

pub(crate) type Spec = CommandSpec<Handler>;
type HandlerFn = fn(&mut Call<'_>) -> Result<Action, Failure>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Handler {
    Function(HandlerFn),
    /// A data command, with its entry in the data package's table.
    Data(&'static CommandSpec<CommandHandler>),
}

/// Defines a command that reads the key in its first argument.
pub(crate) const fn read(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    Spec::read(name, arity, Handler::Function(run))
}

/// Defines a command that writes the key in its first argument.
pub(crate) const fn write(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    Spec::write(name, arity, Handler::Function(run))
}

/// Defines a command without keys, which is allowed while the node is starting.
pub(crate) const fn keyless(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    read(name, arity, run).keys(0, 0, 0).flags(&["loading", "stale", "fast"])
}

/// Defines a keyless command that scripts may not call.
pub(crate) const fn noscript(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    keyless(name, arity, run).flags(&["noscript", "loading", "stale"])
}

/// Defines a keyless command in the ACL category `@admin`.
pub(crate) const fn admin(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    keyless(name, arity, run).flags(&["admin", "noscript", "loading", "stale"])
}

/// Defines a keyless command that only returns information.
pub(crate) const fn query(name: &'static str, arity: i64, run: HandlerFn) -> Spec {
    keyless(name, arity, run).flags(&["loading", "stale"])
}

/// Defines a command that only groups subcommands. Its arity requires one, so its handler never
/// runs.
pub(crate) const fn container(name: &'static str, subcommands: &'static [Spec]) -> Spec {
    Spec { subcommands, ..keyless(name, -2, |call| Err(call.wrong_arguments())).flags(&[]) }
}

pub(crate) fn data(data: &'static CommandSpec<CommandHandler>) -> Spec {
    let spec = Spec::read(data.name, data.arity, Handler::Data(data)).flags(data.flags);
    Spec { keys: data.keys, ..spec.about(data.group, data.since, data.summary) }
}

/// All commands, sorted by name.
pub(crate) struct CommandTable(Vec<&'static Spec>);

impl CommandTable {
    /// Of several specs with the same name, the first one wins.
    pub(crate) fn new(mut specs: Vec<&'static Spec>) -> CommandTable {
        specs.sort_by_key(|spec| spec.name);
        specs.dedup_by_key(|spec| spec.name);
        CommandTable(specs)
    }

    pub(crate) fn commands(&self) -> &[&'static Spec] {
        &self.0
    }

    /// Yields each command, followed by its subcommands.
    pub(crate) fn with_subcommands(&self) -> impl Iterator<Item = &'static Spec> {
        self.0.iter().flat_map(|spec| std::iter::once(*spec).chain(spec.subcommands))
    }

    /// Finds a command by name, ignoring case. A name like `client|list` finds a subcommand.
    pub(crate) fn find(&self, name: &[u8]) -> Option<&'static Spec> {
        if let Some(bar) = name.iter().position(|byte| *byte == b'|') {
            let (command, rest) = name.split_at(bar);
            return subcommand(self.find(command)?, rest.get(1..)?);
        }
        let folded = name.iter().map(u8::to_ascii_lowercase);
        let at = self.0.binary_search_by(|spec| spec.name.bytes().cmp(folded.clone())).ok()?;
        self.0.get(at).copied()
    }

    /// Finds the command or subcommand of a request. Clients cannot use names like `client|list`.
    pub(crate) fn look_up(&self, name: &Bytes, args: &[Bytes]) -> Result<&'static Spec, Failure> {
        let spec = self.find(name).filter(|_| !name.contains(&b'|'));
        let spec = spec.ok_or_else(|| unknown(name, args))?;
        match args.get(1) {
            Some(raw) if !spec.subcommands.is_empty() => subcommand(spec, raw).ok_or_else(|| {
                let (raw, command) = (args::text(raw), spec.name.to_ascii_uppercase());
                format!("ERR unknown subcommand '{raw}'. Try {command} HELP.").into()
            }),
            _ => check_subcommand(spec.name, args).map(|()| spec),
        }
    }
}

fn subcommand(container: &Spec, raw: &[u8]) -> Option<&'static Spec> {
    let prefix = container.name.len() + "|".len();
    container.subcommands.iter().find(|subcommand| {
        let name = subcommand.name.as_bytes().get(prefix..);
        name.is_some_and(|name| name.eq_ignore_ascii_case(raw))
    })
}

/// Builds Redis's error for an unknown command, with the truncated name and arguments.
fn unknown(name: &[u8], args: &[Bytes]) -> Failure {
    const SHOWN: usize = 128;
    let cut = |bytes: &[u8], max: usize| {
        // Redis formats them as C strings.
        let end = bytes.iter().take(max).take_while(|byte| **byte != 0).count();
        args::text(bytes.get(..end).unwrap_or(bytes))
    };
    let mut shown = String::new();
    for arg in args.iter().skip(1) {
        if shown.len() >= SHOWN {
            break;
        }
        shown.push_str(&format!("'{}' ", cut(arg, SHOWN - shown.len())));
    }
    format!("ERR unknown command '{}', with args beginning with: {shown}", cut(name, SHOWN)).into()
}
