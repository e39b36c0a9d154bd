//! The subcommands of `DYNAMO` that address entities and dead letters.

use super::{Action, Call, Failure, Frame, args, dynamo::task};
use simpledynamo_data::entity::topics;
use simpledynamo_data::{
    entity::{self, DEAD_LETTERS, InvocationKind},
    operation::{Command, TypedCommand},
    value::Key,
};
use std::rc::Rc;

/// Returns the action that sends `command` to the entity `name`, with a new span id.
fn send(call: &Call<'_>, name: &[u8], command: Command) -> Result<Action, Failure> {
    let span = call.shared.node.transactions.spans.new_id(call.session.tracker.keep.get());
    call.single(name, entity::traced(command, span))
}

pub(super) fn ask(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, message, rest @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let (key, message) = (Key::from(&name[..]), args::text(message));
    let command = match (call.spec.name, rest) {
        ("dynamo|call", []) => entity::command(InvocationKind::Call, &key, &message, b""),
        ("dynamo|call", [fields]) => entity::command(InvocationKind::Call, &key, &message, fields),
        ("dynamo|call", [fields @ .., word, id]) if fields.len() <= 1 && args::is(word, "ID") => {
            entity::call_once(&key, &message, fields.first().map_or(b"null", |it| it), id)
        }
        ("dynamo|look", [body]) => entity::command(InvocationKind::Look, &key, &message, body),
        ("dynamo|ask", [body]) => entity::command(InvocationKind::Ask, &key, &message, body),
        ("dynamo|ask", [body, id]) => entity::command_once(&key, &message, body, id),
        _ => return Err(call.wrong_arguments()),
    };
    send(call, name, command)
}

pub(super) fn atomic(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (messages, id) = call.args.get(2..).unwrap_or_default().as_chunks::<3>();
    let (Some([first, ..]), [] | [_]) = (messages.first(), id) else {
        return Err(call.wrong_arguments());
    };
    messages.iter().try_for_each(|[name, ..]| call.new_key(name).map(drop))?;
    let messages = messages.iter().map(|parts| parts.each_ref().map(|part| &part[..]));
    send(call, first, entity::atomic(messages, id.first().map(|id| &id[..])))
}

pub(super) fn delete(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    send(call, name, entity::delete(&Key::from(&name[..])))
}

pub(super) fn exists(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    send(call, name, entity::exists(&Key::from(&name[..])))
}

pub(super) fn resume(call: &mut Call<'_>) -> Result<Action, Failure> {
    let name = match call.args {
        [_, _, name] => name,
        // `dynamo restore` of release 0.7.0 sends this option.
        [_, _, name, option] if args::is(option, "LOCAL") => name,
        _ => return Err(args::SYNTAX),
    };
    call.single(name, Command::Call(TypedCommand::new(&entity::pause::command(name), 0)))
}

pub(super) fn rows(call: &mut Call<'_>) -> Result<Action, Failure> {
    let (name, command) = match call.args {
        [_, _, name] => (name, entity::tables(name)),
        [_, _, name, table, position, count] => {
            (name, entity::rows(name, [table, position, count]))
        }
        _ => return Err(call.wrong_arguments()),
    };
    call.single(name, command)
}

/// Replies with an entity's stored header, or with nil.
pub(super) fn inspect(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name] = call.args else { return Err(call.wrong_arguments()) };
    let key = call.key(name)?;
    let shared = Rc::clone(call.shared);
    Ok(task(async move {
        let mut reads =
            shared.transactions.read(vec![key.clone()], false).await.map_err(|it| it.text)?;
        let datum = reads.remove(&key).and_then(|(datum, _)| datum);
        match datum.filter(|it| it.value().is_some() && !it.expired(shared.clock.wall())) {
            None => Ok(Frame::Nil),
            Some(datum) => {
                let header = datum.entity_header().ok_or("WRONGTYPE the key holds no entity")?;
                Ok(Frame::Bulk(header.clone()))
            }
        }
    }))
}

pub(super) fn retry(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, id] = call.args else { return Err(call.wrong_arguments()) };
    if call.database().number() != 0 {
        return Err("ERR dead letters are in database 0: select it first".into());
    }
    send(call, DEAD_LETTERS.as_bytes(), entity::retry(id))
}

/// `DYNAMO PUBLISH` and `DYNAMO MESSAGES`.
pub(super) fn topic(call: &mut Call<'_>) -> Result<Action, Failure> {
    let [_, _, name, number, json @ ..] = call.args else { return Err(call.wrong_arguments()) };
    let number = args::text(number).parse().map_err(|_| args::SYNTAX)?;
    if !topics::is_topic(name) {
        return Err("ERR a topic's key is @topic/TYPE/NAME".into());
    }
    let command = match json.first() {
        Some(json) => topics::publish(name, number, json),
        None => topics::messages(name, number),
    };
    call.single(name, command)
}
