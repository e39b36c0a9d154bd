//! Entity commands: message handling, timers, outbox delivery and job leases. Clients cannot send
//! these commands directly.

use super::wrong;
use crate::{
    commands::{
        execution::{Done, Execution, Stop},
        spec::{CommandSpec, How, reader, writer},
    },
    common::{
        args::{Failure, SYNTAX},
        number::integer,
    },
    entity,
    entity::{
        ASK, BodyForm, CALL, DELIVER, Handled, Handling, HandlingError, LOOK, PUT_OFF, STATE,
        SeenState, WAKE, Waiter, jobs,
    },
    frame::Frame,
    types::entity::{OutgoingMessage, Settled, StoredEntity, Timer},
    value::WallMillis,
};
use bytes::Bytes;
use std::rc::Rc;

/// The command group of the entity commands.
pub(crate) const GROUP: &str = "entity";
/// The index of the message name among the arguments.
pub(crate) const MESSAGE: usize = 2;

/// The limit of outgoing messages plus timers per entity. It stops message loops.
const WAITING_MAX: usize = 10_000;
/// How long an entity remembers an idempotency key, in milliseconds.
const SETTLED_FOR: WallMillis = 3_600_000;
/// The limit of idempotency keys per entity. Messages with new keys are refused until old ones
/// expire.
const SETTLED_MAX: usize = 4_096;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<How>] = &[
    writer(ASK, -4, ask).deterministic().about(GROUP, "-", "Asks an entity."),
    reader(LOOK, 4, ask).deterministic().about(GROUP, "-", "Looks at an entity."),
    writer(CALL, 4, ask).deterministic().about(GROUP, "-", "Asks an entity, in JSON."),
    writer(WAKE, 2, wake).about(GROUP, "-", "Has due timers handled."),
    reader(STATE, -2, state).deterministic().about(GROUP, "-", "Reads what is stored."),
    writer(PUT_OFF, 4, put_off).about(GROUP, "-", "Puts a job off."),
    writer(DELIVER, 2, deliver).flags(&["write", "movablekeys"])
        .about(GROUP, "-", "Delivers the first letter."),
];

fn ask(run: &mut Execution, args: &[Bytes]) -> Done {
    let [command, key, message, body, id @ ..] = args else { return Err(wrong(args).into()) };
    let form = if command == CALL { BodyForm::Json } else { BodyForm::Binary };
    let Some(id) = id.first() else {
        return Ok(Frame::Bulk(handle(run, key, message, body, form)?.into()));
    };
    let now = run.wall();
    if let Some(entity) = run.read::<StoredEntity>(key)? {
        if let Some(settled) = entity.settled.iter().find(|settled| settled.id == *id) {
            return Ok(Frame::bulk(&settled.reply));
        }
        let eldest = entity.settled.front().filter(|eldest| eldest.at + SETTLED_FOR > now);
        if entity.settled.len() >= SETTLED_MAX && eldest.is_some() {
            return Err(
                "REFUSED the entity remembers too many messages with ids, try again later".into()
            );
        }
    }
    let reply: Bytes = handle(run, key, message, body, form)?.into();
    run.write::<StoredEntity, _>(key, |entity| {
        entity.settled.retain(|settled| settled.at + SETTLED_FOR > now);
        entity.settled.push_back(Settled { id: id.clone(), at: now, reply: reply.clone() });
    })?;
    Ok(Frame::bulk(&reply))
}

/// Runs an entity's handler and returns the reply.
fn handle(
    run: &mut Execution,
    key: &Bytes,
    message: &[u8],
    body: &[u8],
    form: BodyForm,
) -> Result<Vec<u8>, Stop> {
    let Some((type_name, name)) = entity::names(key) else {
        return Err("ERR an entity's key is TYPE/NAME".into());
    };
    let kind = run.context().entities.find(type_name).ok_or(Stop::Unsupported)?;
    let message = kind.message(message).ok_or(Stop::Unsupported)?;
    let stored = run.read::<StoredEntity>(key)?;
    let waiter = match run.context().entities.waiter() {
        Waiter::Nobody => Waiter::Nobody,
        _ if run.is_alone() => Waiter::Asker,
        // A transaction can move to a dedicated thread, so it never blocks a shared one.
        _ if run.database().is_ok() => return Err(Stop::Alone),
        waiter => waiter,
    };
    let state = stored.as_ref().map(|entity| (entity.version, &entity.state));
    let now = run.wall();
    let handled = (message.handle)(&Handling { name, now, state, body, form, message, waiter });
    let Handled { state, reply, letters, timers } = handled.map_err(|error| match error {
        HandlingError::Newer => Stop::Unsupported,
        HandlingError::Slow => Stop::Alone,
        HandlingError::Refused(text) => Stop::Error(text),
    })?;
    let Some(state) = state else { return Ok(reply) };
    let waiting = stored.map_or(0, |entity| entity.letters.len() + entity.timers.len());
    if waiting + letters.len() + timers.len() > WAITING_MAX {
        let text =
            format!("REFUSED {type_name}/{name} has {WAITING_MAX} letters and timers waiting");
        return Err(text.into());
    }
    let version = run.version(key)?;
    run.write::<StoredEntity, _>(key, |entity| {
        (entity.version, entity.state) = (kind.version, state.into());
        for mut letter in letters {
            if jobs::is_job(&letter.to) {
                // The time, key version and outbox position make the job id unique.
                let name = format!("{type_name}/{name}-{now}-{version}-{}", entity.letters.len());
                letter.to = [&letter.to[..], name.as_bytes()].concat().into();
            }
            entity.letters.push_back(letter);
        }
        entity.timers.extend(timers);
    })?;
    Ok(reply)
}

/// Extracts the error of a timer or outgoing message, which has no caller. A refused message is
/// dropped.
fn settled(handled: Result<Vec<u8>, Stop>) -> Result<Option<Failure>, Stop> {
    match handled {
        Ok(_) => Ok(None),
        Err(Stop::Error(text)) => Ok(Some(text)),
        Err(stop) => Err(stop),
    }
}

/// The reply after timers or deliveries: the last error, or else the number of messages.
fn told(refused: Option<Failure>, handled: usize) -> Frame {
    refused.map_or_else(|| Frame::count(handled as u64), Frame::text)
}

fn wake(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    let now = run.wall();
    let is_due = |timer: &Timer| timer.at <= now;
    if !run.read_any::<StoredEntity>(key)?.timers.iter().any(is_due) {
        return Ok(Frame::Int(0));
    }
    let mut due = run.write::<StoredEntity, _>(key, |entity| {
        let (due, later) =
            std::mem::take(&mut entity.timers).into_iter().partition::<Vec<_>, _>(is_due);
        entity.timers = later;
        due
    })?;
    due.sort_by_key(|timer: &Timer| timer.at);
    let mut refused = None;
    for Timer { message, body, .. } in &due {
        refused = settled(handle(run, key, message, body, BodyForm::Binary))?.or(refused);
    }
    Ok(told(refused, due.len()))
}

fn deliver(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key] = args else { return Err(wrong(args).into()) };
    let stored: Rc<StoredEntity> = run.read_any(key)?;
    let Some(OutgoingMessage { to, message, body }) = stored.letters.front() else {
        return Ok(Frame::Int(0));
    };
    if jobs::is_job(to) {
        run.read_any::<StoredEntity>(to)?;
        run.write::<StoredEntity, _>(key, |entity| entity.letters.pop_front())?;
        let now = run.wall();
        run.write::<StoredEntity, _>(to, |job| *job = StoredEntity::job(now, body.clone()))?;
        return Ok(told(None, 1));
    }
    run.write::<StoredEntity, _>(key, |entity| entity.letters.pop_front())?;
    let refused = settled(handle(run, to, message, body, BodyForm::Binary))?;
    Ok(told(refused, 1))
}

fn state(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, seen @ ..] = args else { return Err(wrong(args).into()) };
    let version = run.version(key)?;
    if seen.first().is_some_and(|seen| *seen == version.to_string()) {
        return Ok(Frame::Nil);
    }
    let stored: Rc<StoredEntity> = run.read_any(key)?;
    Ok(Frame::Bulk(SeenState::of(version, &stored).pack()))
}

fn put_off(run: &mut Execution, args: &[Bytes]) -> Done {
    let [_, key, turn, next] = args else { return Err(wrong(args).into()) };
    let time = |arg: &Bytes| integer(arg).and_then(|at| WallMillis::try_from(at).ok());
    let (Some(turn), Some(next)) = (time(turn), time(next)) else { return Err(SYNTAX.into()) };
    let now = run.wall();
    let Some(stored) = run.read::<StoredEntity>(key)? else { return Ok(Frame::Nil) };
    let is_turn = |timer: &Timer| timer.at == turn || timer.at <= now;
    if !stored.timers.first().is_some_and(is_turn) {
        return Ok(Frame::Nil);
    }
    run.write::<StoredEntity, _>(key, |job| {
        // A job's version counts its attempts. Renewing a lease is not an attempt.
        job.version += u64::from(job.timers.first().is_none_or(|timer| timer.at != turn));
        job.timers.iter_mut().for_each(|timer| timer.at = next);
        Frame::Bulk(SeenState::of(0, job).pack())
    })
}
