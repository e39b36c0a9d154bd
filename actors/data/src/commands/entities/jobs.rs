//! The life of a job: its creation, its timed lease, its cancellation, its one answer and its end.

use super::{
    arity_error,
    claims::{give_keys_to_claims, take_job},
    dead_letters,
    delivery::{TryMode, describe, is_decline, stored_message, try_message},
    effects::span_of_write,
    handling::{Incoming, has_fallback, load, store},
    limits::{Backlog, exceeded_limit, exceeded_size},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::{args::SYNTAX, error_code::ErrorCode, failure::STORED_CHARS_MAX, number::integer},
    entity::{
        DeadLetter, DeadLetterPayload, DeliveryKind, DeliveryOutcome, DeliveryReport,
        HandlerRefusal, RefusalCause, SpanId,
        jobs::{self, JobEnd, JobRequest, LeasedJob, STORED_ANSWER, answer_body},
    },
    frame::Frame,
    types::entity::{AnswerTo, DeliveryState, JobEnding, OutgoingMessage, StoredEntity, StoredJob},
    value::{WallMillis, database::Database},
};
use bytes::Bytes;
use std::rc::Rc;

/// More than a stored message takes besides its key and its body.
const MESSAGE_BYTES: usize = 256;

pub(super) fn load_job(exec: &mut Execution, key: &[u8]) -> Result<Option<StoredJob>, Stop> {
    Ok(exec.read::<StoredEntity>(key)?.and_then(|stored| StoredJob::of(&stored)))
}

pub(super) fn store_job(exec: &mut Execution, key: &[u8], job: StoredJob) -> Result<(), Stop> {
    store(exec, key, job.into_stored())
}

/// A backoff must be stored even if the input leaves no space for the error.
pub(super) fn set_last_error(exec: &Execution, job: &mut StoredJob, error: Bytes) {
    let fits = job.input.len() + error.len() + MESSAGE_BYTES <= exec.value_bytes_max();
    job.last_error = if fits { error } else { Bytes::new() };
}

/// Whether a worker that has last set a timed lease to `until` still holds it.
fn has_timed_lease(job: &StoredJob, until: WallMillis) -> bool {
    !job.is_paused && job.not_before == until && job.progress.leases.is_empty()
}

fn time(arg: &Bytes) -> Result<WallMillis, Stop> {
    Ok(integer(arg).and_then(|at| WallMillis::try_from(at).ok()).ok_or(SYNTAX)?)
}

/// Stores a job that is due now. Workers look for jobs only in database 0.
pub(super) fn create(
    exec: &mut Execution,
    key: &[u8],
    input: Bytes,
    answer_to: Option<AnswerTo>,
    delivery: DeliveryState,
) -> Result<(), Stop> {
    exec.within(Database::ZERO, |exec| {
        // A restore may have written the same job, and its entity may not be restored yet.
        let before = load(exec, key)?;
        let is_paused = before.is_paused;
        // The message of a restored claim has the try of that claim.
        let tries = delivery.failures;
        let delivery = DeliveryState { failures: 0, ..delivery };
        let job =
            StoredJob { input, tries, answer_to, delivery, is_paused, ..StoredJob::default() };
        let mut stored = StoredJob { not_before: exec.wall(), ..job }.into_stored();
        stored.inherit_leases(&before);
        store(exec, key, stored)
    })
}

/// Prepares a restore's write of `key`. The tries that run meanwhile keep their leases, or the
/// restored jobs would run beside them.
pub(crate) fn keep_running_tries(
    exec: &mut Execution,
    key: &[u8],
    restored: &mut StoredEntity,
) -> Result<(), Stop> {
    // The key may be damaged, or hold another type.
    match exec.get(key)?.and_then(|live| live.content.collection::<StoredEntity>()) {
        Some(replaced) if jobs::is_job(key) => restored.inherit_leases(replaced),
        Some(_) => give_keys_to_claims(exec, key)?,
        None => {}
    }
    Ok(())
}

/// Executes [`jobs::postpone`].
pub(super) fn postpone(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, lease, next, error @ ..] = args else { return Err(arity_error(args).into()) };
    let lease = time(lease)?;
    let next = time(next)?;
    let Some(mut job) = load_job(exec, key)? else { return Ok(Frame::Nil) };
    // The gate of the data format has opened at another node first.
    if !job.progress.leases.is_empty() || job.progress.ending.is_some() {
        return Ok(Frame::Nil);
    }
    if !has_timed_lease(&job, lease) {
        if !job.is_due(exec.wall()) {
            return Ok(Frame::Nil);
        }
        job.tries += 1;
    }
    job.not_before = next;
    if let Some(error) = error.first() {
        set_last_error(exec, &mut job, error.clone());
    }
    let reply = LeasedJob::of(&job).pack();
    store_job(exec, key, job)?;
    Ok(Frame::Bulk(reply))
}

/// Executes [`jobs::bury`].
pub(super) fn bury(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, lease, reason] = args else { return Err(arity_error(args).into()) };
    let lease = time(lease)?;
    if lease == 0 && load_job(exec, key)?.is_none() {
        let (_, id) = jobs::names(key).ok_or(SYNTAX)?;
        give_keys_to_claims(exec, jobs::sender(id).as_bytes())?;
    }
    match load_job(exec, key)? {
        Some(job) if lease == 0 || has_timed_lease(&job, lease) => {
            Ok(bury_job(exec, key, job, reason)?.into_frame())
        }
        Some(_) | None => Ok(Frame::Int(0)),
    }
}

/// Turns a job into a dead letter, and stores its answer.
pub(super) fn bury_job(
    exec: &mut Execution,
    key: &Bytes,
    job: StoredJob,
    reason: &[u8],
) -> Result<DeliveryReport, Stop> {
    let (name, id) = jobs::names(key).ok_or(SYNTAX)?;
    let reason = format!("{:.STORED_CHARS_MAX$}", String::from_utf8_lossy(reason));
    answer_failure(exec, key, &job, JobEnd::Exhausted, &reason)?;
    let DeliveryState { span, parent, .. } = job.delivery;
    let mut letter = DeadLetter {
        kind: DeliveryKind::Job,
        from: key.slice_ref(jobs::sender(id).as_bytes()),
        to: key.clone(),
        message: key.slice_ref(name.as_bytes()),
        payload: DeadLetterPayload::Retryable(job.input),
        reason,
        tries: job.tries,
        at: exec.wall(),
        span: if span == SpanId::NONE { span_of_write(exec, key)? } else { span },
        parent,
        answer: Bytes::new(),
        timer: Bytes::new(),
        period: 0,
    };
    if job.answer_to.is_some() {
        letter.forbid_retry();
    }
    dead_letters::bury(exec, &letter)?;
    exec.put(key, None)?;
    Ok(DeliveryReport { outcome: DeliveryOutcome::Dead, letter })
}

/// Removes a job from the list of the entity at `key`, and returns the message that answers it.
/// `None` if the job is not open.
fn close(
    entity: &mut StoredEntity,
    key: &Bytes,
    job: &[u8],
    body: Bytes,
) -> Option<OutgoingMessage> {
    let open = entity.open_jobs.remove(entity.open_jobs.iter().position(|it| it.key == job)?);
    Some(OutgoingMessage {
        to: key.clone(),
        message: open.answer,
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
    request: JobRequest,
    OutgoingMessage { to, body, answer, delivery, .. }: OutgoingMessage,
) -> Result<(), Stop> {
    let cancels = |later: &OutgoingMessage| {
        later.to == to && JobRequest::of(later) == Some(JobRequest::Cancel)
    };
    let (tries, error) = match request {
        JobRequest::Start { is_answered: false } => return create(exec, &to, body, None, delivery),
        JobRequest::Start { is_answered: true }
            if sender.outbox.iter().any(cancels) && !has_lease(exec, &to)? =>
        {
            (delivery.failures, Bytes::new())
        }
        JobRequest::Start { is_answered: true } => {
            let answer_to = AnswerTo { database: exec.database()?, message: answer };
            return create(exec, &to, body, Some(answer_to), delivery);
        }
        JobRequest::Cancel => {
            let claimed = take_job(exec, sender, &to)?;
            match exec.within(Database::ZERO, |exec| cancel(exec, &to, claimed))? {
                Some(ended) => ended,
                None => return Ok(()),
            }
        }
    };
    // The errors of many jobs must leave room for the answers of the others.
    let has_room = exceeded_size(sender, exec.value_bytes_max() / 2).is_none();
    let error = if has_room { &error[..] } else { b"" };
    let answer = close(sender, key, &to, answer_body(&to, JobEnd::Cancelled, error, tries));
    sender.outbox.extend(answer);
    Ok(())
}

/// A job that is yet to be created has one if a restore has rewound its entity.
fn has_lease(exec: &mut Execution, key: &[u8]) -> Result<bool, Stop> {
    let job = exec.within(Database::ZERO, |exec| load_job(exec, key))?;
    Ok(job.is_some_and(|job| !job.progress.leases.is_empty()))
}

/// Deletes a job, and returns its tries and its last error. A job that has a result, or a try that may
/// still run, stays and answers later.
fn cancel(
    exec: &mut Execution,
    key: &[u8],
    claimed: Option<StoredJob>,
) -> Result<Option<(u64, Bytes)>, Stop> {
    // An operator may have deleted the job after a try.
    let Some(mut job) = claimed.or(load_job(exec, key)?) else {
        return Ok(Some((1, Bytes::new())));
    };
    if job.progress.leases.is_empty() && job.progress.result().is_none() {
        exec.put(key, None)?;
        return Ok(Some((job.tries, job.last_error)));
    }
    job.progress.ending.get_or_insert(JobEnding::Cancelled);
    store_job(exec, key, job)?;
    Ok(None)
}

/// Stores the answer of a job without a result in its entity's own outbox.
pub(super) fn answer_failure(
    exec: &mut Execution,
    job_key: &Bytes,
    job: &StoredJob,
    end: JobEnd,
    reason: &str,
) -> Result<(), Stop> {
    let Some(AnswerTo { database, .. }) = job.answer_to else { return Ok(()) };
    let (_, id) = jobs::names(job_key).ok_or(SYNTAX)?;
    let key = job_key.slice_ref(jobs::sender(id).as_bytes());
    exec.within(database, |exec| {
        let Some(mut entity) = load_if_open(exec, &key, job_key)? else { return Ok(()) };
        let body = answer_body(job_key, end, reason.as_bytes(), job.tries);
        let Some(answer) = close(&mut entity, &key, job_key, body) else { return Ok(()) };
        keep(exec, &key, entity, answer, answer_body(job_key, end, b"", job.tries))
    })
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
    // A restore has rewound the entity to before the job's creation, so the job will run again.
    let starts =
        |it: &OutgoingMessage| it.to == job && JobRequest::of(it) != Some(JobRequest::Cancel);
    let is_open =
        entity.open_jobs.iter().any(|it| it.key == job) && !entity.outbox.iter().any(starts);
    Ok(is_open.then(|| Rc::unwrap_or_clone(entity)))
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
    if exceeded_limit(&entity, exec.value_bytes_max()).is_some()
        && let Some(answer) = entity.outbox.back_mut()
    {
        answer.body = short;
    }
    store(exec, key, entity)
}

/// Executes [`jobs::answer`].
pub(super) fn answer(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, job, body] = args else { return Err(arity_error(args).into()) };
    let Some(entity) = load_if_open(exec, key, job)? else { return Ok(Frame::Int(0)) };
    Ok(answer_entity(exec, key, entity, job, body)?.into_frame())
}

/// Closes an open job of `entity`, runs the handler of its answer, and stores the entity.
pub(super) fn answer_entity(
    exec: &mut Execution,
    key: &Bytes,
    mut entity: StoredEntity,
    job: &[u8],
    body: &Bytes,
) -> Result<DeliveryReport, Stop> {
    let (_, _, _, tries): (&[u8], u64, &[u8], u64) =
        postcard::from_bytes(body).map_err(|_| SYNTAX)?;
    let answer = close(&mut entity, key, job, body.clone()).ok_or("ERR the job is not open")?;
    let mut letter = describe(exec, key, &answer);
    // Like a client's message, the answer is suspect only if its request is repeated.
    let mut incoming = Incoming { failures: None, ..stored_message(&answer, None) };
    let entity = Rc::new(entity);
    loop {
        let mut is_full = false;
        match try_message(exec, Ok(entity.clone()), &incoming, TryMode::Tentative) {
            Ok(Ok((next, _))) => {
                store(exec, key, next.unwrap_or_else(|| Rc::unwrap_or_clone(entity)))?;
                return Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter });
            }
            Ok(Err(refusal)) => {
                is_full = refusal.cause == RefusalCause::Full;
                letter.reason = refusal.error.shortened();
            }
            Err(stop) if is_decline(&stop) => {
                letter.reason = "it waits for another node".to_owned()
            }
            Err(stop) => return Err(stop),
        }
        let mut next = StoredEntity::clone(&entity);
        next.outbox.push_back(answer.clone());
        let Some((why, cause)) = Backlog::of(key, &entity).excess(&next, exec.value_bytes_max())
        else {
            store(exec, key, next)?;
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter });
        };
        if cause == RefusalCause::Full {
            // The job keeps its result, and its worker repeats the answer.
            return Err(HandlerRefusal::at(key, why, cause).error.to_string().into());
        }
        if is_full {
            return Err(letter.reason.into());
        }
        if incoming.is_last_try || !has_fallback(exec, key, incoming.message) {
            break;
        }
        incoming.is_last_try = true;
    }
    let short = answer_body(job, JobEnd::ResultLost, b"its answer does not fit the entity", tries);
    keep(exec, key, Rc::unwrap_or_clone(entity), answer, short)?;
    Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter })
}

/// Executes [`jobs::finish`].
pub(super) fn finish(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key] = args else { return Err(arity_error(args).into()) };
    let is_finished = load_job(exec, key)?.is_some_and(|job| !job.is_paused);
    if is_finished {
        exec.put(key, None)?;
    }
    Ok(Frame::Int(is_finished.into()))
}
