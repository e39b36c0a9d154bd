//! Operation dispatch: applies a [`Command`] to a key, and answers the questions about a command
//! that need the command table.

use super::key_group;
use super::{events, run, table, transaction};
use crate::{
    commands::{
        entities,
        execution::{Execution, Stop},
        spec::{CommandHandler, CommandSpec},
    },
    frame::Frame,
    operation::{Applied, Command, Context, Reply, TxnReply, TxnStep, TypedCommand, strings},
    types::{
        packed, registry,
        tree::{MemoryBudget, PageSource},
    },
    value::{
        Datum, Key,
        page::{PageName, TreeNode},
    },
};
use std::{fmt, rc::Rc, sync::Arc};

/// A key as it is stored, with its database prefix, and the source of its pages.
pub(super) type KeyPages<'a> = Option<(&'a Key, &'a Rc<dyn PageSource>)>;

/// Applies `command` to a key that holds `current` (`None` if it was never written). The function
/// is pure, so every coordinator computes the same result.
///
/// An expired value counts as absent. If the command writes nothing, the value is replaced by a
/// tombstone dated `context.wall`, so that a node with a slower clock cannot see it again.
///
/// A command that needs a page gets [`TxnReply::Standalone`].
#[must_use]
#[inline]
pub fn apply(command: &Command, current: Option<&Datum>, context: Context) -> Applied {
    try_apply(command, current, context, None)
        .unwrap_or_else(|_| Applied { next: None, reply: TxnReply::Standalone.into() })
}

/// Like [`apply`], with access to the pages of `key`. The new contents may have unsealed nodes, and
/// further commands can be applied to them before they are [sealed](Datum::seal).
///
/// # Errors
/// The pages that the source lacks. The command has no effect.
#[inline]
pub fn apply_with_pages(
    command: &Command,
    current: Option<&Datum>,
    context: Context,
    key: &Key,
    source: &Rc<dyn PageSource>,
) -> Result<Applied, Vec<PageName>> {
    try_apply(command, current, context, Some((key, source)))
}

#[inline]
pub(super) fn try_apply(
    command: &Command,
    current: Option<&Datum>,
    context: Context,
    pages: KeyPages<'_>,
) -> Result<Applied, Vec<PageName>> {
    match (command, current) {
        (Command::Step(step), _) => Ok(transaction::apply_step(step, current, context)),
        (Command::Call(call), _) if run::is_step(call) => {
            Ok(run::apply_step(command, current, context))
        }
        (_, Some(Datum::Locked(locked))) => {
            transaction::apply_locked(locked, command, context, pages)
        }
        (Command::Call(call), _) => to_applied(call.run(current, context, pages), current, context),
        _ if command.may_use_chunks(current) => {
            to_applied(run_on_chunks(command, current, context, pages), current, context)
        }
        _ => Ok(strings::apply(command, current, context)),
    }
}

fn execution(
    current: Option<&Datum>,
    context: Context,
    pages: KeyPages<'_>,
    seed: u64,
) -> Execution {
    let exec = Execution::new(context, seed);
    match (current, pages) {
        (Some(Datum::Paged { .. }), Some((key, source))) => {
            exec.with_pages(Rc::new(PagesOfKey(key.clone(), Rc::clone(source))))
        }
        _ => exec,
    }
}

fn run_on_chunks(
    command: &Command,
    current: Option<&Datum>,
    context: Context,
    pages: KeyPages<'_>,
) -> Result<Applied, Stop> {
    let mut exec = execution(current, context, pages, 0);
    exec.load(Key::from(""), current.cloned(), context.version);
    let reply = exec.apply(b"", command)?.into();
    Ok(Applied { next: exec.changes()?.pop().map(|(_, next)| next), reply })
}

/// Converts the result of an execution. After an error, none of its writes take effect.
pub(super) fn to_applied(
    result: Result<Applied, Stop>,
    current: Option<&Datum>,
    context: Context,
) -> Result<Applied, Vec<PageName>> {
    Ok(match result {
        Ok(applied) => applied,
        Err(Stop::Pages(pages)) => return Err(pages.into_iter().map(|(_, it)| it).collect()),
        Err(Stop::Error(text)) => {
            let expired = current.is_some_and(|datum| datum.expired(context.wall));
            let next = expired.then_some(Datum::Tombstone { at: context.wall });
            Applied { next, reply: Reply::Error(text.into_owned()) }
        }
        Err(Stop::Unsupported) => Applied { next: None, reply: TxnReply::Unsupported.into() },
        Err(Stop::Standalone) => Applied { next: None, reply: TxnReply::Standalone.into() },
        Err(Stop::Fetch(keys)) => {
            // Reporting one missing key is enough: the caller retries the command as a
            // transaction, which fetches the rest together.
            let other = keys.into_iter().next();
            Applied {
                next: None,
                reply: other.map_or(TxnReply::Standalone, TxnReply::Needs).into(),
            }
        }
    })
}

/// The pages of one key, for an execution that loads the key without its database prefix.
#[derive(Debug)]
struct PagesOfKey(Key, Rc<dyn PageSource>);

impl PageSource for PagesOfKey {
    fn page(&self, _: &Key, name: PageName) -> Option<Arc<TreeNode>> {
        self.1.page(&self.0, name)
    }

    fn memory(&self) -> Option<&MemoryBudget> {
        self.1.memory()
    }
}

impl Command {
    /// Whether a string operation may read or create chunks.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn may_use_chunks(&self, current: Option<&Datum>) -> bool {
        match self {
            Command::Append(_) | Command::SetRange { .. } => true,
            Command::Step(_) => false,
            _ => current.is_some_and(Datum::is_paged_string) && !strings::takes_any_type(self),
        }
    }

    /// Whether the command is read-only. A read that finds an expired value still writes a
    /// tombstone before it replies.
    #[must_use]
    pub fn is_read(&self) -> bool {
        match self {
            Command::Get
            | Command::Exists
            | Command::StrLen
            | Command::GetRange { .. }
            | Command::Ttl(_)
            | Command::Type => true,
            Command::Set { .. }
            | Command::GetDel
            | Command::GetEx(_)
            | Command::Del
            | Command::DelIfEq(_)
            | Command::IncrBy(_)
            | Command::IncrByFloat(_)
            | Command::Append(_)
            | Command::SetRange { .. }
            | Command::ExpireAt { .. }
            | Command::Persist
            | Command::Rewrite => false,
            Command::Call(call) => call.spec().is_some_and(|spec| spec.has("readonly")),
            Command::Step(step) => {
                matches!(**step, TxnStep::Read | TxnStep::Inspect | TxnStep::Peek { .. })
            }
        }
    }

    /// Whether the command can make the key larger. A nearly full disk refuses such commands.
    #[must_use]
    pub fn needs_space(&self) -> bool {
        match self {
            Command::Set { .. }
            | Command::IncrBy(_)
            | Command::IncrByFloat(_)
            | Command::Append(_)
            | Command::SetRange { .. } => true,
            Command::Get
            | Command::GetDel
            | Command::GetEx(_)
            | Command::Del
            | Command::DelIfEq(_)
            | Command::Exists
            | Command::StrLen
            | Command::GetRange { .. }
            | Command::ExpireAt { .. }
            | Command::Persist
            | Command::Ttl(_)
            | Command::Type
            | Command::Rewrite => false,
            Command::Call(call) => events::needs_space(|index| packed::nth(&call.args, index)),
            // A full disk refuses only votes, not later steps, so a transaction can always finish.
            Command::Step(step) => match &**step {
                TxnStep::Vote { intent, .. } | TxnStep::BlindVote(intent) => {
                    intent.write.as_ref().is_some_and(|write| write.value().is_some())
                }
                step => matches!(step, TxnStep::Piece { .. }),
            },
        }
    }

    /// The uppercase name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Command::Get => "GET",
            Command::Set { .. } => "SET",
            Command::GetDel => "GETDEL",
            Command::GetEx(_) => "GETEX",
            Command::Del => "DEL",
            Command::DelIfEq(_) => "DELIFEQ",
            Command::Exists => "EXISTS",
            Command::IncrBy(_) => "INCRBY",
            Command::IncrByFloat(_) => "INCRBYFLOAT",
            Command::Append(_) => "APPEND",
            Command::StrLen => "STRLEN",
            Command::GetRange { .. } => "GETRANGE",
            Command::SetRange { .. } => "SETRANGE",
            Command::ExpireAt { .. } => "PEXPIREAT",
            Command::Persist => "PERSIST",
            Command::Ttl(_) => "PTTL",
            Command::Type => "TYPE",
            Command::Rewrite => "REWRITE",
            Command::Call(call) => call.label(),
            Command::Step(step) => step.name(),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match self {
            Command::Set { value, .. } | Command::Append(value) => write!(f, " \"{value}\""),
            Command::IncrBy(by) => write!(f, " {by}"),
            _ => Ok(()),
        }
    }
}

impl TypedCommand {
    /// The command's table entry. `None` if this version does not know the command.
    #[must_use]
    pub fn spec(&self) -> Option<&'static CommandSpec<CommandHandler>> {
        packed::first(&self.args).and_then(table::find)
    }

    /// The name for logs and metrics: that of the command, or of the entity message.
    #[must_use]
    pub fn label(&self) -> &'static str {
        let Some(spec) = self.spec() else { return "CALL" };
        if spec.name == run::NAME {
            return "VOTE";
        }
        if key_group::is_for_group(spec) || spec.name == super::events::NAME {
            return table::label(packed::nth(&self.args, 1).and_then(table::find).unwrap_or(spec));
        }
        let message = || registry::known(packed::nth(&self.args, entities::MESSAGE)?);
        let message = if spec.group == entities::GROUP { message() } else { None };
        message.unwrap_or_else(|| table::label(spec))
    }

    #[must_use]
    pub fn is_deterministic(&self) -> bool {
        self.spec().zip(self.args()).is_some_and(|(spec, args)| (spec.is_deterministic)(&args))
    }

    fn run(
        &self,
        current: Option<&Datum>,
        context: Context,
        pages: KeyPages<'_>,
    ) -> Result<Applied, Stop> {
        let args = self.args().ok_or("ERR the arguments cannot be read")?;
        let spec = self.spec().ok_or(crate::operation::UNKNOWN_AT_COORDINATOR)?;
        if key_group::is_for_group(spec) {
            return key_group::run(self, current, context, pages);
        }
        // A command with an expiry has the same effect in both of its forms.
        if let CommandHandler::Native(parse, _) = spec.run
            && spec.takes(args.len())
            && self.size() <= context.value_bytes_max
            && let Ok(command) = parse(&args, context)
            && command.expiry().is_some()
            && !command.may_use_chunks(current)
        {
            return Ok(strings::apply(&command, current, context));
        }
        let mut exec = execution(current, context, pages, self.seed);
        if let Some(key) = spec.keys_of(&args).first() {
            exec.load(Key::from(&key[..]), current.cloned(), context.version);
        }
        let reply: Frame = exec.execute(&args)?;
        let next = exec.changes()?.pop().map(|(_, next)| next);
        Ok(Applied { next, reply: reply.into() })
    }
}
