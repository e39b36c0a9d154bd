//! Entity commands: message handling, timers, outbox delivery and job leases. Clients cannot send
//! these commands directly.

mod claims;
mod dead_letters;
mod delivery;
mod effects;
mod fencing;
mod handling;
mod idempotency;
mod jobs;
mod leases;
mod limits;
mod outbox;
mod repetition;
mod subscriptions;
mod tables;
mod topics;

pub(super) use claims::give_keys_to_claims;
pub(super) use jobs::keep_running_tries;

use super::arity_error;
use crate::commands::execution::Stop;
use crate::entity::jobs::{ANSWER, FINISH};
use crate::entity::leases::{CLAIMS, CLOSE, LEASE};
use crate::entity::pause::RESUME;
use crate::entity::postponement::RECEIVERS;
use crate::entity::subscriptions::CONSUME;
use crate::entity::topics::{MESSAGES, PUBLISH, is_topic};
use crate::entity::{Decline, HandlerRefusal, RefusalCause};
use crate::types::stream::Stream;
use crate::{
    commands::{
        execution::{CommandResult, Execution},
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::args::Failure,
    entity::{
        ASK, ATOMIC, BURY, CALL, DELETE, DELIVER, EXISTS, EntitySnapshot, Invocation, LOOK,
        POSTPONE, RETRY, ROWS, STATE, SpanId, WAKE, fencing::FENCED, invocation, producer,
    },
    frame::Frame,
    types::{StoredEntity, packed},
    value::CollectionType,
};
use bytes::Bytes;
use handling::{Incoming, handle, load, store};
use limits::Backlog;
use std::{collections::BTreeMap, rc::Rc};

pub(crate) const GROUP: &str = "entity";
/// The index of the message name among the arguments.
pub(crate) const MESSAGE: usize = 2;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer(ASK, -4, ask).deterministic().about(GROUP, "-", "Sends a message to an entity."),
    reader(LOOK, 4, ask).deterministic()
        .about(GROUP, "-", "Sends a read-only message to an entity."),
    writer(CALL, -4, ask).deterministic().about(GROUP, "-", "Sends a JSON message to an entity."),
    writer(ATOMIC, -4, ask).about(GROUP, "-", "Sends several messages atomically."),
    writer(FENCED, -5, fencing::fenced).about(GROUP, "-", "Writes if a fencing token is valid."),
    writer(DELETE, 2, delete).allowed_on_full_disk().about(GROUP, "-", "Ends an entity."),
    reader(EXISTS, 2, exists).about(GROUP, "-", "Tells whether an entity exists."),
    writer(WAKE, -2, delivery::wake).about(GROUP, "-", "Fires an entity's due timers."),
    reader(STATE, -2, state).deterministic().about(GROUP, "-", "Returns an entity's stored state."),
    reader(ROWS, -2, tables::rows).deterministic()
        .about(GROUP, "-", "Returns an entity's tables, or rows of one."),
    writer(POSTPONE, -4, jobs::postpone).about(GROUP, "-", "Takes or renews a timed lease."),
    writer(LEASE, 4, leases::lease).about(GROUP, "-", "Takes, renews or ends a job's lease."),
    writer(CLOSE, 4, leases::lease).allowed_on_full_disk()
        .about(GROUP, "-", "Deletes a job whose try has finished it."),
    reader(CLAIMS, 2, claims::read).deterministic()
        .about(GROUP, "-", "Returns an entity's claimed jobs."),
    writer(DELIVER, -2, outbox::deliver).flags(&["write", "movablekeys"])
        .about(GROUP, "-", "Delivers outgoing messages."),
    reader(RECEIVERS, 2, outbox::receivers).deterministic()
        .about(GROUP, "-", "Returns the receivers of an entity's outgoing messages."),
    writer(PUBLISH, 4, topics::publish).about(GROUP, "-", "Appends a message to a topic."),
    reader(MESSAGES, 3, topics::messages).about(GROUP, "-", "Returns a topic's next messages."),
    writer(CONSUME, -5, subscriptions::consume)
        .about(GROUP, "-", "Delivers a topic's messages to a subscribed entity."),
    writer(BURY, 4, jobs::bury).about(GROUP, "-", "Makes a dead letter of a job."),
    writer(ANSWER, 4, jobs::answer).about(GROUP, "-", "Gives an entity the answer of its job."),
    writer(FINISH, 2, jobs::finish).allowed_on_full_disk()
        .about(GROUP, "-", "Deletes a job that has answered."),
    writer(RETRY, 3, dead_letters::retry).about(GROUP, "-", "Retries a dead letter."),
    writer(RESUME, 2, resume).about(GROUP, "-", "Ends the pause of a restored entity."),
];

/// Handles a client's messages. If one is refused, the error discards the effects of all.
fn ask(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let (messages, id) = invocation::parse(args, SpanId(exec.seed()));
    let Some(first) = messages.first() else { return Err(arity_error(args).into()) };
    if let Some(id) = id
        && first.message == producer::CANCEL
        && producer::of(id).is_some()
    {
        return idempotency::cancel(exec, &first.key, id);
    }
    if messages.len() > 1 {
        exec.need(messages.iter().map(|message| message.key.to_vec()))?;
    }
    if let Some(id) = id
        && let Some(reply) = idempotency::earlier_reply(exec, &first.key, id, &messages)?
    {
        return Ok(Frame::bulk(&reply));
    }
    let mut backlogs = BTreeMap::new();
    let mut replies = Vec::with_capacity(messages.len());
    for Invocation { span, key, message, body, form, .. } in &messages {
        let entity = load(exec, key)?;
        // The effects of an atomic call's earlier messages cannot leave before it commits.
        let backlog = *backlogs.entry(key).or_insert_with(|| Backlog::of(key, &entity));
        let incoming = Incoming {
            key,
            message,
            body,
            form: *form,
            span: *span,
            failures: None,
            is_last_try: true,
            backlog: Some(backlog),
            asker: None,
        };
        let (next, reply) = handle(exec, &entity, &incoming)?.map_err(|it| stop_at(exec, it))?;
        drop(entity);
        if let Some(next) = next {
            store(exec, key, next)?;
        }
        replies.push(reply);
    }
    let is_atomic = args.first().is_some_and(|name| name == ATOMIC);
    let reply = if is_atomic { packed::pack(&replies) } else { replies.swap_remove(0).into() };
    if let Some(id) = id
        && let Some(backlog) = backlogs.remove(&first.key)
    {
        idempotency::remember(exec, backlog, id, &messages, &reply)?;
    }
    Ok(Frame::Bulk(reply))
}

/// Ends a client's command at a refusal. Only a transaction declines a message, because the caller's
/// node then asks the other nodes. A coordinator leaves the message to the next replica or the caller.
fn stop_at(exec: &Execution, HandlerRefusal { error, cause }: HandlerRefusal) -> Stop {
    let text = Failure::from(error.to_string());
    match (cause, exec.database().is_ok()) {
        (RefusalCause::UnknownName { .. }, false) => Stop::Unsupported,
        (RefusalCause::Undecodable(_), false) => Stop::Standalone,
        (RefusalCause::UnknownName { .. }, true) => Decline::NewerValue(text).into_error().into(),
        (RefusalCause::Undecodable(_), true) => Decline::WouldFail(text).into_error().into(),
        _ => text.into(),
    }
}

fn delete(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
    if entity.has_ended {
        return Ok(Frame::Int(0));
    }
    effects::end(&mut entity)?;
    store(exec, key, entity)?;
    Ok(Frame::Int(1))
}

fn exists(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let kind = exec.get(key)?.and_then(|live| live.content.kind());
    Ok(Frame::Int((kind == Some(CollectionType::Entity) && !load(exec, key)?.has_ended).into()))
}

fn state(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, seen @ ..] = args else { return Err(arity_error(args).into()) };
    let version = exec.version(key)?;
    if seen.first().is_some_and(|seen| *seen == version.to_string()) {
        return Ok(Frame::Nil);
    }
    let (type_version, state) = if is_topic(key) {
        // Subscribers watch a topic like an entity whose state is the last id.
        (0, exec.read_or_empty::<Stream>(key)?.last_id().to_string().into())
    } else {
        let entity = exec.read_or_empty::<StoredEntity>(key)?;
        (entity.version, entity.state.clone())
    };
    Ok(Frame::Bulk(EntitySnapshot { version, type_version, state }.pack()))
}

fn resume(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let kind = exec.get(key)?.and_then(|live| live.content.kind());
    if kind != Some(CollectionType::Entity) || !load(exec, key)?.is_paused {
        return Ok(Frame::Int(0));
    }
    let entity = Rc::unwrap_or_clone(load(exec, key)?);
    store(exec, key, StoredEntity { is_paused: false, ..entity })?;
    Ok(Frame::Int(1))
}
