//! Entity commands: message handling, timers, outbox delivery and job leases. Clients cannot send
//! these commands directly.

use super::arity_error;
use crate::{
    commands::{
        execution::{CommandResult, Execution, Stop},
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{Failure, SYNTAX},
        number::integer,
    },
    entity,
    entity::{
        ASK, BodyForm, CALL, DELIVER, EntitySnapshot, Handled, Handling, HandlingError, LOOK,
        POSTPONE, STATE, WAKE, Waiter, jobs,
    },
    frame::Frame,
    types::entity::{IdempotencyRecord, OutgoingMessage, StoredEntity, Timer},
    value::WallMillis,
};
use bytes::Bytes;
use std::rc::Rc;

pub(crate) const GROUP: &str = "entity";
/// The index of the message name among the arguments.
pub(crate) const MESSAGE: usize = 2;

/// The most outgoing messages and timers that one entity may hold in total. Stops message loops.
const PENDING_MAX: usize = 10_000;
/// How long an entity remembers an idempotency key, in milliseconds.
const IDEMPOTENCY_MILLIS: WallMillis = 3_600_000;
/// The most idempotency keys per entity. At the limit, messages with new keys are refused.
const IDEMPOTENCY_KEYS_MAX: usize = 4_096;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer(ASK, -4, ask).deterministic().about(GROUP, "-", "Sends a message to an entity."),
    reader(LOOK, 4, ask).deterministic()
        .about(GROUP, "-", "Sends a read-only message to an entity."),
    writer(CALL, 4, ask).deterministic().about(GROUP, "-", "Sends a JSON message to an entity."),
    writer(WAKE, 2, wake).about(GROUP, "-", "Fires an entity's due timers."),
    reader(STATE, -2, state).deterministic().about(GROUP, "-", "Returns an entity's stored state."),
    writer(POSTPONE, 4, postpone).about(GROUP, "-", "Takes or renews a job's lease."),
    writer(DELIVER, 2, deliver).flags(&["write", "movablekeys"])
        .about(GROUP, "-", "Delivers the first outgoing message."),
];

fn ask(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [command, key, message, body, id @ ..] = args else { return Err(arity_error(args).into()) };
    let form = if command == CALL { BodyForm::Json } else { BodyForm::Binary };
    let Some(id) = id.first() else {
        return Ok(Frame::Bulk(handle(exec, key, message, body, form)?.into()));
    };
    let now = exec.wall();
    if let Some(entity) = exec.read::<StoredEntity>(key)? {
        if let Some(record) = entity.idempotency.iter().find(|record| record.id == *id) {
            return Ok(Frame::bulk(&record.reply));
        }
        let oldest =
            entity.idempotency.front().filter(|oldest| oldest.at + IDEMPOTENCY_MILLIS > now);
        if entity.idempotency.len() >= IDEMPOTENCY_KEYS_MAX && oldest.is_some() {
            return Err(
                "REFUSED the entity remembers too many messages with ids, try again later".into()
            );
        }
    }
    let reply: Bytes = handle(exec, key, message, body, form)?.into();
    exec.write::<StoredEntity, _>(key, |entity| {
        entity.idempotency.retain(|record| record.at + IDEMPOTENCY_MILLIS > now);
        entity.idempotency.push_back(IdempotencyRecord {
            id: id.clone(),
            at: now,
            reply: reply.clone(),
        });
    })?;
    Ok(Frame::bulk(&reply))
}

fn handle(
    exec: &mut Execution,
    key: &Bytes,
    message: &[u8],
    body: &[u8],
    form: BodyForm,
) -> Result<Vec<u8>, Stop> {
    let Some((type_name, name)) = entity::names(key) else {
        return Err("ERR an entity's key is TYPE/NAME".into());
    };
    let kind = exec.context().entities.find(type_name).ok_or(Stop::Unsupported)?;
    let message = kind.message(message).ok_or(Stop::Unsupported)?;
    let stored = exec.read::<StoredEntity>(key)?;
    let waiter = match exec.context().entities.waiter() {
        Waiter::Unlimited => Waiter::Unlimited,
        _ if exec.is_offloaded() => Waiter::Caller,
        // A handler must not block a shared thread, so have the transaction restarted on a
        // dedicated one.
        _ if exec.database().is_ok() => return Err(Stop::Standalone),
        waiter => waiter,
    };
    let state = stored.as_ref().map(|entity| (entity.version, &entity.state));
    let now = exec.wall();
    let handled = (message.handle)(&Handling { name, now, state, body, form, message, waiter });
    let Handled { state, reply, outbox, timers } = handled.map_err(|error| match error {
        HandlingError::Newer => Stop::Unsupported,
        HandlingError::Slow => Stop::Standalone,
        HandlingError::Refused(text) => Stop::Error(text),
    })?;
    let Some(state) = state else { return Ok(reply) };
    let pending = stored.map_or(0, |entity| entity.outbox.len() + entity.timers.len());
    if pending + outbox.len() + timers.len() > PENDING_MAX {
        let text =
            format!("REFUSED {type_name}/{name} has {PENDING_MAX} pending messages and timers");
        return Err(text.into());
    }
    let version = exec.version(key)?;
    exec.write::<StoredEntity, _>(key, |entity| {
        (entity.version, entity.state) = (kind.version, state.into());
        for mut outgoing in outbox {
            if jobs::is_job(&outgoing.to) {
                // The time, key version and outbox position make the job id unique.
                let name = format!("{type_name}/{name}-{now}-{version}-{}", entity.outbox.len());
                outgoing.to = [&outgoing.to[..], name.as_bytes()].concat().into();
            }
            entity.outbox.push_back(outgoing);
        }
        entity.timers.extend(timers);
    })?;
    Ok(reply)
}

/// Turns a handler's error into `Ok(Some(..))`. A timer or outgoing message has no caller to
/// receive the error, so it is dropped instead of failing the command.
fn refusal(handled: Result<Vec<u8>, Stop>) -> Result<Option<Failure>, Stop> {
    match handled {
        Ok(_) => Ok(None),
        Err(Stop::Error(text)) => Ok(Some(text)),
        Err(stop) => Err(stop),
    }
}

/// Builds the reply to `WAKE` or `DELIVER`: the last error, or else the number of messages.
fn batch_reply(refused: Option<Failure>, handled: usize) -> Frame {
    refused.map_or_else(|| Frame::count(handled as u64), Frame::text)
}

fn wake(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let now = exec.wall();
    let is_due = |timer: &Timer| timer.at <= now;
    if !exec.read_or_empty::<StoredEntity>(key)?.timers.iter().any(is_due) {
        return Ok(Frame::Int(0));
    }
    let mut due = exec.write::<StoredEntity, _>(key, |entity| {
        let (due, later) =
            std::mem::take(&mut entity.timers).into_iter().partition::<Vec<_>, _>(is_due);
        entity.timers = later;
        due
    })?;
    due.sort_by_key(|timer: &Timer| timer.at);
    let mut refused = None;
    for Timer { message, body, .. } in &due {
        refused = refusal(handle(exec, key, message, body, BodyForm::Binary))?.or(refused);
    }
    Ok(batch_reply(refused, due.len()))
}

fn deliver(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let stored: Rc<StoredEntity> = exec.read_or_empty(key)?;
    let Some(OutgoingMessage { to, message, body }) = stored.outbox.front() else {
        return Ok(Frame::Int(0));
    };
    if jobs::is_job(to) {
        exec.read_or_empty::<StoredEntity>(to)?;
        exec.write::<StoredEntity, _>(key, |entity| entity.outbox.pop_front())?;
        let now = exec.wall();
        exec.write::<StoredEntity, _>(to, |job| *job = StoredEntity::job(now, body.clone()))?;
        return Ok(batch_reply(None, 1));
    }
    exec.write::<StoredEntity, _>(key, |entity| entity.outbox.pop_front())?;
    let refused = refusal(handle(exec, to, message, body, BodyForm::Binary))?;
    Ok(batch_reply(refused, 1))
}

fn state(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, seen @ ..] = args else { return Err(arity_error(args).into()) };
    let version = exec.version(key)?;
    if seen.first().is_some_and(|seen| *seen == version.to_string()) {
        return Ok(Frame::Nil);
    }
    let stored: Rc<StoredEntity> = exec.read_or_empty(key)?;
    Ok(Frame::Bulk(EntitySnapshot::of(version, &stored).pack()))
}

fn postpone(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, lease, next] = args else { return Err(arity_error(args).into()) };
    let time = |arg: &Bytes| integer(arg).and_then(|at| WallMillis::try_from(at).ok());
    let (Some(lease), Some(next)) = (time(lease), time(next)) else { return Err(SYNTAX.into()) };
    let now = exec.wall();
    let Some(stored) = exec.read::<StoredEntity>(key)? else { return Ok(Frame::Nil) };
    let is_available = |timer: &Timer| timer.at == lease || timer.at <= now;
    if !stored.timers.first().is_some_and(is_available) {
        return Ok(Frame::Nil);
    }
    exec.write::<StoredEntity, _>(key, |job| {
        // A job's `version` counts how often a worker has started it. Renewing a lease does not
        // count.
        job.version += u64::from(job.timers.first().is_none_or(|timer| timer.at != lease));
        job.timers.iter_mut().for_each(|timer| timer.at = next);
        Frame::Bulk(EntitySnapshot::of(0, job).pack())
    })
}
