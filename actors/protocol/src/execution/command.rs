//! Data commands: the input of the planner, with the properties that decide a route.

use bytes::Bytes;
use simpledynamo_data::{
    commands::spec::{CommandHandler, CommandSpec, ReplyShape},
    common::args::Failure,
    dispatch::{events, table},
    operation::{Command, Context, TypedCommand},
    value::{Key, Value, database::Database},
};
use std::{borrow::Cow, rc::Rc, slice};

type Spec = &'static CommandSpec<CommandHandler>;

/// A command on keys. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DataCommand {
    pub body: Body,
    pub shape: ReplyShape,
    /// Whether the command's keyspace events are published.
    pub has_events: bool,
    /// Whether the command's trace events are always written to disk.
    pub keep: bool,
    spec: Option<Spec>,
    pub(super) declined: DeclinedRoutes,
}

#[derive(Clone, Debug)]
pub enum Body {
    /// A command that the key's coordinator can execute.
    OnKey(Key, Command),
    /// A command that this node executes. It may discover further keys.
    Call { args: Rc<Vec<Bytes>>, database: Database, keys: Rc<[Key]> },
    /// `MGET`.
    GetAll(Rc<[Key]>),
    /// `EXISTS`.
    CountAll(Rc<[Key]>),
    /// `MSET` of distinct keys.
    SetAll(Rc<[Key]>, Rc<[Value]>),
    /// `DEL` of distinct keys.
    DeleteAll(Rc<[Key]>),
}

/// The shared routes that have returned a command unexecuted. It does not take them again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeclinedRoutes {
    pub(super) key_batch: bool,
    /// Also stands for ordered reads.
    pub(super) batch: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandKind {
    Plain,
    /// A command that may use a key that it does not declare, such as `SORT` or `MOVE`.
    OpenEnded,
    Script,
    Transaction,
    Entity,
}

/// The circumstances in which a command arrives.
pub struct ParseOptions<'a> {
    pub database: Database,
    pub context: Context,
    pub seed: &'a dyn Fn() -> u64,
    /// Whether the arguments fit into a request to a coordinator.
    pub fits_request: bool,
    /// Whether writes publish keyspace events.
    pub has_events: bool,
    /// Whether a watched key is deleted. A coordinator compares only version numbers, which restart
    /// once a tombstone is collected.
    pub watches_tombstone: bool,
}

impl From<Body> for DataCommand {
    #[inline]
    fn from(body: Body) -> DataCommand {
        let spec = match &body {
            Body::OnKey(_, Command::Call(call)) => call.spec(),
            Body::Call { args, .. } => args.first().and_then(|name| table::find(name)),
            _ => None,
        };
        DataCommand::new(body, spec)
    }
}

impl DataCommand {
    #[inline]
    fn new(body: Body, spec: Option<Spec>) -> DataCommand {
        let declined = DeclinedRoutes::default();
        DataCommand {
            body,
            shape: ReplyShape::Plain,
            has_events: false,
            keep: false,
            spec,
            declined,
        }
    }

    /// Parses a call of `spec`.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub fn parse(
        spec: Spec,
        args: Cow<'_, [Bytes]>,
        options: &ParseOptions<'_>,
    ) -> Result<DataCommand, Failure> {
        let ParseOptions { database, context, .. } = *options;
        let has_events = options.has_events && spec.has("write");
        let may_forward = options.fits_request && !options.watches_tombstone;
        if let (CommandHandler::Native(parse, shape), Some(name)) = (spec.run, args.get(1))
            && !has_events
            && may_forward
        {
            let mut command = parse(&args, context)?;
            // The native encoding has only timestamps, but a relative expiry counts from the
            // command's execution, however long it waits.
            if command.expiry().is_some() && !has_absolute_expiry(spec.name, &args) {
                command = Command::Call(TypedCommand::new(&args, 0));
            }
            let body = Body::OnKey(database.key(name), command);
            return Ok(DataCommand { shape, ..DataCommand::new(body, Some(spec)) });
        }
        let keys = spec.stored_keys(&args, database);
        // A coordinator looks up all key names in the database of its key.
        let is_enough = |key: &&Key| keys.len() == 1 && Database::of(key).0 == database;
        let is_borrowed = matches!(args, Cow::Borrowed(_));
        let args = if has_events { Cow::Owned(events::wrap(&args)) } else { args };
        let body = if let Some(key) = keys.first().filter(is_enough).filter(|_| may_forward) {
            Body::OnKey(key.clone(), Command::Call(TypedCommand::new(&args, (options.seed)())))
        } else {
            // Small borrowed arguments would pin the input buffer of their connection.
            let mut args = args.into_owned();
            let small =
                args.iter_mut().filter(|it| is_borrowed && it.len() <= context.value_bytes_max);
            small.for_each(|arg| *arg = Bytes::copy_from_slice(arg));
            Body::Call { args: Rc::new(args), database, keys: keys.into_iter().collect() }
        };
        Ok(DataCommand { has_events, ..DataCommand::new(body, Some(spec)) })
    }

    /// The stored keys that the command declares.
    #[must_use]
    #[inline]
    pub fn keys(&self) -> &[Key] {
        match &self.body {
            Body::OnKey(key, _) => slice::from_ref(key),
            Body::Call { keys, .. }
            | Body::GetAll(keys)
            | Body::CountAll(keys)
            | Body::SetAll(keys, _)
            | Body::DeleteAll(keys) => keys,
        }
    }

    #[must_use]
    pub fn database(&self) -> Database {
        match &self.body {
            Body::Call { database, .. } => *database,
            _ => self.keys().first().map_or(Database::ZERO, |key| Database::of(key).0),
        }
    }

    /// The name for the log, without the suffix of an internal variant.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match (&self.body, self.spec) {
            (Body::OnKey(_, command), None) => command.name(),
            (Body::GetAll(_), _) => "MGET",
            (Body::CountAll(_), _) => "EXISTS",
            (Body::SetAll(..), _) => "MSET",
            (Body::DeleteAll(_), _) => "DEL",
            (_, spec) => spec.and_then(|it| table::label(it).split('|').next()).unwrap_or("CALL"),
        }
    }

    #[must_use]
    #[inline]
    pub fn is_read(&self) -> bool {
        match &self.body {
            Body::OnKey(_, Command::Call(_)) | Body::Call { .. } => {
                self.spec.is_some_and(|spec| spec.has("readonly"))
            }
            Body::OnKey(_, command) => command.is_read(),
            Body::GetAll(_) | Body::CountAll(_) => true,
            Body::SetAll(..) | Body::DeleteAll(_) => false,
        }
    }

    /// See [`Command::needs_space`].
    #[must_use]
    #[inline]
    pub fn needs_space(&self) -> bool {
        match &self.body {
            Body::OnKey(_, command) => command.needs_space(),
            body => self.spec.map_or(matches!(body, Body::SetAll(..)), CommandSpec::needs_space),
        }
    }

    /// The memory of the command in bytes. A running batch has a copy of each list.
    #[must_use]
    #[inline]
    pub fn size(&self) -> usize {
        let entry = |length: usize| length + 2 * size_of::<Bytes>();
        let values = match &self.body {
            Body::OnKey(_, command) => return command.size(),
            Body::Call { args, .. } => args.iter().map(|arg| entry(arg.len())).sum(),
            Body::SetAll(_, values) => values.iter().map(|value| entry(value.len())).sum(),
            _ => 0,
        };
        values + self.keys().iter().map(|key| entry(key.len())).sum::<usize>()
    }

    /// The arguments of a script or a transaction, which may request a listing of keys.
    #[must_use]
    pub fn script_args(&self) -> Option<Vec<Bytes>> {
        let mut args = match &self.body {
            _ if !matches!(self.kind(), CommandKind::Script | CommandKind::Transaction) => None,
            Body::OnKey(_, Command::Call(call)) => call.args(),
            Body::Call { args, .. } => Some(args.to_vec()),
            _ => None,
        }?;
        Some(args.split_off(usize::from(self.has_events)))
    }

    #[inline]
    pub(super) fn single_key(&self) -> Option<&Key> {
        if let Body::OnKey(key, _) = &self.body { Some(key) } else { None }
    }

    pub(super) fn kind(&self) -> CommandKind {
        let Some(spec) = self.spec else { return CommandKind::Plain };
        match (spec.group, spec.name) {
            ("scripting", _) => CommandKind::Script,
            ("transactions", _) => CommandKind::Transaction,
            ("entity", _) => CommandKind::Entity,
            (_, "move" | "copy" | "restore") => CommandKind::OpenEnded,
            _ if spec.has("movablekeys") => CommandKind::OpenEnded,
            _ => CommandKind::Plain,
        }
    }
}

fn has_absolute_expiry(name: &str, args: &[Bytes]) -> bool {
    let is_option =
        |arg: &Bytes| arg.eq_ignore_ascii_case(b"EXAT") || arg.eq_ignore_ascii_case(b"PXAT");
    match name {
        "set" => args.iter().skip(3).any(is_option),
        "getex" => args.iter().skip(2).any(is_option),
        _ => name.ends_with("expireat"),
    }
}
