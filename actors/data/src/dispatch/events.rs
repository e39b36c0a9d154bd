//! `exec|events COMMAND…`: the internal command that executes another one, and replies with its
//! reply and its keyspace events. The client's node publishes the events.

use super::table;
use crate::{
    commands::{
        execution::{CommandResult, Execution},
        notifications::KeyspaceEvent,
        spec::{CommandHandler, CommandSpec, writer},
    },
    common::args,
    entity::fencing::FENCED,
    frame::Frame,
    value::{database::Database, packed},
};
use bytes::Bytes;

pub(super) const NAME: &str = "exec|events";

pub(super) const COMMANDS: &[CommandSpec<CommandHandler>] = &[writer(NAME, -2, execute)
    .keys(0, 0, 0)
    .about("transactions", "2.8.0", "Reports a command's keyspace events.")];

#[must_use]
pub fn wrap(args: &[Bytes]) -> Vec<Bytes> {
    [&[NAME.into()], args].concat()
}

/// Returns the wrapped command, if `name` is that of the wrapper.
pub(super) fn inner<'a>(
    name: &str,
    args: &'a [Bytes],
) -> Option<(&'static CommandSpec<CommandHandler>, &'a [Bytes])> {
    let args = args.get(1..).filter(|_| name == NAME)?;
    Some((table::find(args.first()?).filter(|spec| spec.name != NAME)?, args))
}

fn execute(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (_, args) = inner(NAME, args).ok_or(args::SYNTAX)?;
    exec.events = Some(Vec::new());
    let reply = exec.execute(args);
    let fields = |KeyspaceEvent { class, name, key, database }| -> [Bytes; 4] {
        let database = database.map(|database| database.to_string()).unwrap_or_default();
        [vec![class].into(), name.into_owned().into(), key, database.into()]
    };
    let events: Vec<_> = exec.events.take().into_iter().flatten().flat_map(fields).collect();
    Ok(Frame::Array(vec![reply?, Frame::Bulk(packed::pack(&events))]))
}

/// Splits the reply to a wrapped command. `None` if it is malformed.
#[must_use]
pub fn split(reply: Frame) -> Option<(Frame, Vec<KeyspaceEvent>)> {
    if let Frame::Error(_) = reply {
        return Some((reply, Vec::new()));
    }
    let [reply, Frame::Bulk(events)] = <[_; 2]>::try_from(reply.into_parts()?).ok()? else {
        return None;
    };
    let event = |[class, name, key, database]: &[Bytes; 4]| {
        Some(KeyspaceEvent {
            class: *class.first()?,
            name: args::text(name).into(),
            key: key.clone(),
            database: Database::parse(database).ok(),
        })
    };
    Some((reply, packed::unpack(&events)?.as_chunks().0.iter().map(event).collect::<Option<_>>()?))
}

/// Whether a command needs disk space, given its arguments by index. A wrapper adds no need.
#[must_use]
pub fn needs_space<'a>(argument: impl Fn(usize) -> Option<&'a [u8]>) -> bool {
    let name = match argument(0) {
        Some(name) if name == NAME.as_bytes() => argument(1),
        Some(name) if name == FENCED.as_bytes() => argument(3),
        name => name,
    };
    name.and_then(table::find).is_none_or(|spec| spec.needs_space())
}
