//! The life of a typed job: its creation, its cancellation, and its one answer.

use super::{
    arity_error,
    delivery::{TryMode, describe, is_decline, shortened, stored_message, try_message},
    handling::{Incoming, choose_encoding, exceeded_limit, load, store},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::{args::SYNTAX, error_code::ErrorCode},
    entity::{
        DeliveryKind, DeliveryOutcome, DeliveryReport, pause,
        typed_jobs::{CANCEL, JobEnd, STORED_ANSWER, answer_body},
    },
    frame::Frame,
    types::entity::{OutgoingMessage, StoredEntity},
    value::database::Database,
};
use bytes::Bytes;
use std::rc::Rc;

/// More than a stored message takes besides its key and its body.
const MESSAGE_BYTES: usize = 256;

/// Removes a job from the list of the entity at `key`, and returns the message that answers it.
/// `None` if the job is not open.
fn close(
    entity: &mut StoredEntity,
    key: &Bytes,
    job: &[u8],
    body: Bytes,
) -> Option<OutgoingMessage> {
    let open = entity.timers.remove(entity.timers.iter().position(|timer| timer.name == job)?);
    Some(OutgoingMessage {
        to: key.clone(),
        message: open.message,
        body,
        kind: DeliveryKind::Answer,
        answer: STORED_ANSWER.into(),
        not_before: 0,
        delivery: open.delivery,
    })
}

/// Delivers a message that the entity at `key` has taken from its outbox: a job, or its cancellation.
pub(super) fn deliver(
    exec: &mut Execution,
    key: &Bytes,
    sender: &mut StoredEntity,
    outgoing: OutgoingMessage,
) -> Result<(), Stop> {
    let OutgoingMessage { to, message, body, answer, delivery, .. } = outgoing;
    let tries = if message == CANCEL {
        exec.within(Database::ZERO, |exec| {
            let job = exec.read::<StoredEntity>(&to)?;
            exec.put(&to, None)?;
            // An operator may have deleted the job after a try.
            Ok(job.map_or(1, |job| job.version))
        })?
    } else if sender.outbox.iter().any(|later| later.message == CANCEL && later.to == to) {
        0
    } else {
        let mut job = StoredEntity::job(exec.wall(), body, delivery);
        let database = exec.database()?.number() as u64;
        job.timers.iter_mut().for_each(|it| (it.message, it.period) = (answer.clone(), database));
        return exec.within(Database::ZERO, |exec| store(exec, &to, job));
    };
    let answer = close(sender, key, &to, answer_body(&to, JobEnd::Cancelled, b"", tries));
    sender.outbox.extend(answer);
    Ok(())
}

/// Stores the answer of a job that has had all its tries, in the entity at `key`.
pub(super) fn answer_exhausted(
    exec: &mut Execution,
    key: &Bytes,
    job: &[u8],
    reason: &str,
    tries: u64,
) -> Result<(), Stop> {
    let Some(mut entity) = load_if_open(exec, key, job)? else { return Ok(()) };
    let body = answer_body(job, JobEnd::Exhausted, reason.as_bytes(), tries);
    let Some(answer) = close(&mut entity, key, job, body) else { return Ok(()) };
    keep(exec, key, entity, answer, answer_body(job, JobEnd::Exhausted, b"", tries))
}

/// The key may hold another type by now, which is no error of the job.
fn load_if_open(
    exec: &mut Execution,
    key: &[u8],
    job: &[u8],
) -> Result<Option<StoredEntity>, Stop> {
    let entity = match load(exec, key) {
        Err(Stop::Error(error)) if ErrorCode::WrongType.matches(&error) => {
            return Ok(None);
        }
        entity => entity?,
    };
    Ok(entity.timers.iter().any(|timer| timer.name == job).then(|| Rc::unwrap_or_clone(entity)))
}

/// Stores an answer in its entity's own outbox, with the `short` body if its own does not fit.
fn keep(
    exec: &mut Execution,
    key: &[u8],
    mut entity: StoredEntity,
    answer: OutgoingMessage,
    short: Bytes,
) -> Result<(), Stop> {
    entity.outbox.push_back(answer);
    choose_encoding(&mut entity);
    if exceeded_limit(&entity, exec.value_bytes_max()).is_some()
        && let Some(answer) = entity.outbox.back_mut()
    {
        answer.body = short;
    }
    store(exec, key, entity)
}

/// Executes [`answer`](crate::entity::typed_jobs::answer).
pub(super) fn answer(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, job, body] = args else { return Err(arity_error(args).into()) };
    let (_, _, _, tries): (&[u8], u64, &[u8], u64) =
        postcard::from_bytes(body).map_err(|_| SYNTAX)?;
    let Some(mut entity) = load_if_open(exec, key, job)? else { return Ok(Frame::Int(0)) };
    let Some(answer) = close(&mut entity, key, job, body.clone()) else { return Ok(Frame::Int(0)) };
    let mut letter = describe(exec, key, &answer);
    // Like a client's message, the answer is suspect only if its request is repeated.
    let incoming = Incoming { failures: None, ..stored_message(&answer, None) };
    let entity = Rc::new(entity);
    let result = try_message(exec, Ok(entity.clone()), &incoming, TryMode::Tentative);
    let entity = Rc::unwrap_or_clone(entity);
    match result {
        Ok(Ok((next, _))) => {
            store(exec, key, next.unwrap_or(entity))?;
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter }.into_frame());
        }
        Ok(Err(refusal)) => letter.reason = shortened(&refusal.text),
        Err(stop) if is_decline(&stop) => letter.reason = "it waits for another node".to_owned(),
        Err(stop) => return Err(stop),
    }
    let is_stored = |it: &OutgoingMessage| it.answer == STORED_ANSWER;
    let room = exec.value_bytes_max().saturating_sub(body.len() + 2 * key.len() + MESSAGE_BYTES);
    if entity.outbox.iter().any(is_stored) && exceeded_limit(&entity, room).is_some() {
        // The earlier answers will free the space, and the worker repeats this one.
        return Err("BUSY - not applied: earlier answers wait in the entity".into());
    }
    let short = answer_body(job, JobEnd::ResultLost, b"its answer does not fit the entity", tries);
    keep(exec, key, entity, answer, short)?;
    Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter }.into_frame())
}

/// Executes [`finish`](crate::entity::typed_jobs::finish).
pub(super) fn finish(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let is_finished = exec.read::<StoredEntity>(key)?.is_some_and(|job| !pause::is_paused(&job));
    if is_finished {
        exec.put(key, None)?;
    }
    Ok(Frame::Int(is_finished.into()))
}
