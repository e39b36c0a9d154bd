//! Message handling: runs a handler, and stores the entity that results.

use super::{
    claims::claim_new_jobs,
    effects::add_effects,
    idempotency,
    limits::{self, Backlog},
    tables,
};
use crate::{
    commands::execution::{Execution, Stop},
    common::failure::STORED_CHARS_MAX,
    entity::{
        self, BACKOFF, BodyForm, DeliveryKind, HandlerInput, HandlerRefusal, Handling,
        HandlingError, MessageType, RefusalCause, Room, SpanId, TAG_SEPARATOR, Waiter,
    },
    types::{
        entity::{OutgoingMessage, StoredEntity},
        packed::Packer,
    },
};
use bytes::Bytes;
use std::rc::Rc;

#[derive(Clone, Copy)]
pub(super) struct Incoming<'a> {
    pub(super) key: &'a [u8],
    pub(super) message: &'a [u8],
    pub(super) body: &'a [u8],
    pub(super) form: BodyForm,
    pub(super) span: SpanId,
    /// The failed tries of a timer, or of a message from an outbox or a topic.
    pub(super) failures: Option<u64>,
    /// Whether a failure ends the message, as an error or a dead letter.
    pub(super) is_last_try: bool,
    /// `None` if all outgoing messages of the entity can leave while this message waits.
    pub(super) backlog: Option<Backlog<'a>>,
    pub(super) asker: Option<Asker<'a>>,
}

/// The entity that has stored an ask.
#[derive(Clone, Copy)]
pub(super) struct Asker<'a> {
    pub(super) key: &'a Bytes,
    /// The name of its message for the reply, with the tag.
    pub(super) answer: &'a Bytes,
    /// Whether the handler must be read-only.
    pub(super) is_look: bool,
}

/// The entity after a message, unless the message is read-only, and the reply.
pub(super) type HandlingResult = Result<(Option<StoredEntity>, Vec<u8>), HandlerRefusal>;

pub(super) fn load(exec: &mut Execution, key: &[u8]) -> Result<Rc<StoredEntity>, Stop> {
    Ok(exec.read(key)?.unwrap_or_else(|| Rc::new(StoredEntity::absent())))
}

/// Writes an entity. One that has ended stays only while it has messages or idempotency records.
pub(super) fn store(exec: &mut Execution, key: &[u8], entity: StoredEntity) -> Result<(), Stop> {
    let is_finished = entity.has_ended && entity.pending() == 0 && !entity.is_paused;
    let expires_at = is_finished.then(|| idempotency::needed_until(&entity));
    if expires_at.is_some_and(|at| at <= exec.wall()) {
        return exec.put(key, None).map(drop);
    }
    let before = exec.write(key, |stored: &mut StoredEntity| std::mem::replace(stored, entity))?;
    if (is_finished || before.has_ended)
        && let Some(live) = exec.get(key)?
    {
        live.expires_at = expires_at;
    }
    Ok(())
}

fn message_type(exec: &Execution, key: &[u8], message: &[u8]) -> Option<&'static MessageType> {
    exec.context().entities.find(entity::names(key)?.0)?.message(message)
}

/// Whether this node has a handler for the stored message.
pub(super) fn is_known(exec: &Execution, key: &[u8], message: &[u8]) -> bool {
    message_type(exec, key, entity::handler_name(message)).is_some()
}

pub(super) fn has_fallback(exec: &Execution, key: &[u8], message: &[u8]) -> bool {
    message_type(exec, key, message).is_some_and(|it| it.has_fallback)
}

/// Runs the handler on `entity`. The caller must store the result.
pub(super) fn handle(
    exec: &mut Execution,
    entity: &StoredEntity,
    incoming: &Incoming<'_>,
) -> Result<HandlingResult, Stop> {
    let first = match call_handler(exec, entity, incoming, None)? {
        Ok(handled) => return Ok(Ok(handled)),
        Err(refusal) => refusal,
    };
    let is_lost = match first.cause {
        RefusalCause::Permanent => true,
        RefusalCause::Failure | RefusalCause::Panic => incoming.is_last_try,
        RefusalCause::Deliberate
        | RefusalCause::KeyReused
        | RefusalCause::Full
        | RefusalCause::UnknownName { .. }
        | RefusalCause::Undecodable(_) => false,
    };
    if !is_lost || !has_fallback(exec, incoming.key, incoming.message) {
        return Ok(Err(first));
    }
    let reason = format!("{:.STORED_CHARS_MAX$}", first.error.reason);
    Ok(call_handler(exec, entity, incoming, Some(&reason))?.map_err(|second| match second.cause {
        // The first failure is the one that the program's author must correct.
        RefusalCause::Failure | RefusalCause::Panic | RefusalCause::Permanent => first,
        RefusalCause::Deliberate
        | RefusalCause::KeyReused
        | RefusalCause::Full
        | RefusalCause::UnknownName { .. }
        | RefusalCause::Undecodable(_) => second,
    }))
}

/// `failure` makes this a [fallback](MessageType::has_fallback) call.
fn call_handler(
    exec: &mut Execution,
    entity: &StoredEntity,
    incoming: &Incoming<'_>,
    failure: Option<&str>,
) -> Result<HandlingResult, Stop> {
    let Incoming { key, message, body, form, span, failures, .. } = *incoming;
    let Some((type_name, name)) = entity::names(key) else {
        return Err("ERR an entity's key is TYPE/NAME".into());
    };
    let entities = exec.context().entities;
    let kind = entities.find(type_name).ok_or(Stop::Unsupported)?;
    let message = kind.message(message).ok_or(Stop::Unsupported)?;
    let waiter = match entities.waiter() {
        Waiter::Unlimited => Waiter::Unlimited,
        _ if exec.is_offloaded() => Waiter::Caller,
        // A handler must not block a shared thread, so have the transaction restarted on a
        // dedicated one.
        _ if exec.database().is_ok() => return Err(Stop::Standalone),
        _ if failures.is_some() => Waiter::ThreadInDoubt,
        waiter => waiter,
    };
    let state = (!entity.has_ended).then_some((entity.version, &entity.state));
    let is_suspect = entities.waiter() == Waiter::ThreadInDoubt;
    let now = exec.wall();
    let tries_left = failures.map(|failures| (BACKOFF.len() as u64).saturating_sub(failures));
    let bytes_max = exec.value_bytes_max();
    let room = if message.has_fallback { limits::room(entity, bytes_max) } else { Room::default() };
    let handling = Handling {
        name,
        now,
        state,
        body,
        form,
        message,
        waiter,
        is_suspect,
        tries_left,
        span,
        rows: None,
        room,
        failure,
        is_dry_run_incomplete: false,
    };
    let refused = |(why, cause)| Ok(Err(HandlerRefusal::new(type_name, name, why, cause)));
    let mut handled = match tables::run_with_rows(type_name, entity, handling)? {
        Ok(handled) => handled,
        Err(HandlingError::NeedsRows(_)) => {
            return refused(("it asks for rows, and has none".to_owned(), RefusalCause::Failure));
        }
        Err(HandlingError::Newer) => {
            let lacked = format!("version {}", entity.version);
            message.figures.note_unreadable(handling.now, lacked.clone());
            let error = entity::unknown_message(key, incoming.message, entities);
            let cause = RefusalCause::UnknownName { input: HandlerInput::State, lacked };
            return Ok(Err(HandlerRefusal { error, cause }));
        }
        Err(HandlingError::Slow) => return Err(Stop::Standalone),
        Err(HandlingError::Refused(refusal)) => {
            if let RefusalCause::UnknownName { lacked, .. } = &refusal.cause {
                message.figures.note_unreadable(handling.now, lacked.clone());
            } else if let Some(HandlerInput::State | HandlerInput::Row) = refusal.unreadable() {
                message.figures.note_unreadable(handling.now, LACKED_MIGRATION.to_owned());
            }
            return Ok(Err(refusal));
        }
    };
    let reply = std::mem::take(&mut handled.reply);
    let Some(state) = handled.state.take() else { return Ok(Ok((None, reply))) };
    if let Some(asker) = incoming.asker {
        if asker.is_look {
            let why = format!("{} is not read-only: ask it instead", message.name);
            return refused((why, RefusalCause::Permanent));
        }
        handled.outbox.push(answer_to((asker.key, asker.answer), name, body, Ok(&reply)));
    }
    let (version, state) = (kind.version, state.into());
    let mut next = StoredEntity { version, state, has_ended: false, ..entity.clone() };
    if let Some(why) = tables::apply(exec, &mut next, &handled.rows)? {
        return refused((why, RefusalCause::Failure));
    }
    let writes_rows = handled.rows.has_writes();
    let messages = handled.outbox.len();
    add_effects(exec, &mut next, incoming, handled)?;
    let backlog = incoming.backlog.unwrap_or_else(|| Backlog::of(key, entity));
    if let Some(excess) = backlog.excess(&next, bytes_max) {
        return refused(excess);
    }
    claim_new_jobs(exec, &mut next, messages);
    if writes_rows {
        // Whether the tree has changed depends on its pages, which the checker does not know.
        exec.mark_overwritten(key)?;
    }
    Ok(Ok((Some(next), reply)))
}

/// Only the log has the decoder's error, which can quote the value.
const LACKED_MIGRATION: &str = "a default or a migration for a stored value; see its log";

/// Builds the message that brings an ask's result back. The body is that of `Answer`, in postcard.
pub(super) fn answer_to(
    (asker, answer): (&Bytes, &Bytes),
    from: &str,
    question: &[u8],
    result: Result<&[u8], &str>,
) -> OutgoingMessage {
    let mut parts = answer.splitn(2, |byte| *byte == TAG_SEPARATOR);
    let message = answer.slice_ref(parts.next().unwrap_or_default());
    let mut body = Packer::default();
    body.bytes(from.as_bytes());
    body.bytes(parts.next().unwrap_or(question));
    body.number(result.is_err().into());
    body.bytes(result.unwrap_or_else(str::as_bytes));
    OutgoingMessage {
        to: asker.clone(),
        message,
        body: Bytes::from_owner(body.into_value()),
        kind: DeliveryKind::Answer,
        ..OutgoingMessage::default()
    }
}
