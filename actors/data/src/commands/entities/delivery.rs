//! Tries of stored messages, and the firing of timers.
//!
//! A failure is counted in the write that postpones the message, so the tries are bounded whichever
//! nodes make them. A postponed message delays only later ones to the same receiver. A timer that this
//! node declines, or that finds its entity full, delays all later timers of its entity.

use super::{
    arity_error,
    dead_letters::bury,
    effects::{end, span_of_write},
    handling::{Asker, HandlingResult, Incoming, handle, load, store},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    entity::{
        self, BACKOFF, BodyForm, DeadLetter, DeadLetterPayload, Decline, DeliveryKind,
        DeliveryOutcome, DeliveryReport, HandlerRefusal, RefusalCause, SpanId, heads,
        observer::{ObservedMessage, timer_held_until},
    },
    frame::Frame,
    types::entity::{DeliveryState, DueTimer, OutgoingMessage, ScheduledEnd, StoredEntity, Timer},
    value::{NEVER, database::Database},
};
use bytes::Bytes;
use std::rc::Rc;

/// The most timers that one command fires, so that it holds its thread only briefly.
const TIMERS_PER_WAKE: usize = 64;
/// The same for the rows that their handlers write.
const ROW_BYTES_PER_WAKE: usize = 256 * 1024;

/// How a command treats a message that this node's program cannot handle.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TryMode {
    /// The node declines it.
    Tentative,
    /// An undecodable message fails. One that needs a newer program is still declined.
    Final,
    /// Either kind fails.
    Forced,
}

impl TryMode {
    pub(super) fn of(options: &[Bytes]) -> TryMode {
        match (options.contains(&entity::FORCE), options.contains(&entity::FINAL)) {
            (true, _) => TryMode::Forced,
            (false, true) => TryMode::Final,
            (false, false) => TryMode::Tentative,
        }
    }
}

fn would_fail(refusal: &HandlerRefusal) -> Stop {
    Decline::WouldFail(refusal.error.shortened().into()).into_error().into()
}

pub(super) fn is_decline(stop: &Stop) -> bool {
    match stop {
        Stop::Error(error) => Decline::parse(error).is_some(),
        stop => *stop == Stop::Unsupported,
    }
}

/// Runs a stored message. Any error counts as its refusal.
pub(super) fn try_message(
    exec: &mut Execution,
    receiver: Result<Rc<StoredEntity>, Stop>,
    incoming: &Incoming<'_>,
    mode: TryMode,
) -> Result<HandlingResult, Stop> {
    let is_forced = mode == TryMode::Forced;
    match receiver.and_then(|entity| handle(exec, &entity, incoming)) {
        Err(Stop::Error(text)) => Ok(Err(HandlerRefusal::of_error(&text))),
        Err(Stop::Unsupported) if is_forced => {
            let known = exec.context().entities;
            let error = entity::unknown_message(incoming.key, incoming.message, known);
            Ok(Err(HandlerRefusal { error, cause: RefusalCause::Permanent }))
        }
        Ok(Err(refusal)) if matches!(refusal.cause, RefusalCause::UnknownName { .. }) => {
            let refusal = HandlerRefusal { cause: RefusalCause::Permanent, ..refusal };
            if is_forced { Ok(Err(refusal)) } else { Err(Stop::Unsupported) }
        }
        Ok(Err(it))
            if matches!(it.cause, RefusalCause::Undecodable(_)) && mode == TryMode::Tentative =>
        {
            Err(would_fail(&it))
        }
        result => result,
    }
}

/// The pause before the next try of a refused message. `None` if it has none.
pub(super) fn backoff(delivery: DeliveryState, refusal: &HandlerRefusal) -> Option<u64> {
    debug_assert_ne!(refusal.cause, RefusalCause::Full, "a postponement is no failed try");
    if matches!(refusal.cause, RefusalCause::Permanent | RefusalCause::KeyReused) {
        return None;
    }
    BACKOFF.get(usize::try_from(delivery.failures).ok()?).copied()
}

/// Describes a try of a message that `key` has stored.
pub(super) fn describe(exec: &Execution, key: &[u8], outgoing: &OutgoingMessage) -> DeadLetter {
    let database = exec.database().unwrap_or(Database::ZERO);
    let stored = |name: &[u8]| Bytes::from(database.stored(name).into_owned());
    DeadLetter {
        kind: outgoing.kind,
        from: stored(key),
        to: stored(&outgoing.to),
        message: outgoing.message.clone(),
        payload: DeadLetterPayload::Retryable(outgoing.body.clone()),
        reason: String::new(),
        tries: outgoing.delivery.failures + 1,
        at: exec.wall(),
        span: outgoing.delivery.span,
        parent: outgoing.delivery.parent,
        answer: outgoing.answer.clone(),
        timer: Bytes::new(),
        period: 0,
    }
}

pub(super) fn wake(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let mut reports = Vec::new();
    // A dropped table and a postponed timer count as progress, or the outbox would back off.
    let mut progress = None;
    if load(exec, key)?.has_expired_table(exec.wall()) {
        let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
        entity.drop_expired_records(exec.wall())?;
        store(exec, key, entity)?;
        progress = Some(Frame::Nil);
    }
    // A failure ends the command, because it may have taken a second.
    let may_continue = |last: &DeliveryReport| last.outcome == DeliveryOutcome::Handled;
    while reports.len() < TIMERS_PER_WAKE && reports.last().is_none_or(may_continue) {
        let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
        if !reports.is_empty() && entity.changed_row_bytes() >= ROW_BYTES_PER_WAKE {
            break;
        }
        let Some(next) = entity.next_timer(exec.wall()) else { break };
        if let Some(at) = timer_held_until(exec.wall(), || observed(key, next)) {
            match next {
                DueTimer::Message(index, _) => {
                    let timer = entity.timers.remove(index);
                    entity.set_timer(Timer { at, ..timer });
                }
                DueTimer::End(end) => entity.schedule_end(Some(ScheduledEnd { at, ..end })),
            }
            progress = Some(Frame::Nil);
            store(exec, key, entity)?;
            continue;
        }
        let timer = match next {
            DueTimer::Message(index, _) => entity.timers.remove(index),
            DueTimer::End(scheduled) => {
                reports.push(fire_end(exec, key, entity, scheduled)?);
                continue;
            }
        };
        let is_head = reports.is_empty() && heads::include(options, timer.delivery.span);
        let mode = if is_head { TryMode::of(options) } else { TryMode::Tentative };
        match fire(exec, key, entity, timer, mode) {
            Err(stop) if is_decline(&stop) && (!reports.is_empty() || progress.is_some()) => break,
            Err(stop) => return Err(stop),
            Ok(Some(report)) => reports.push(report),
            Ok(None) => break,
        }
    }
    Ok(Frame::Array(reports.into_iter().map(DeliveryReport::into_frame).chain(progress).collect()))
}

fn observed(key: &Bytes, next: DueTimer<'_>) -> ObservedMessage {
    match next {
        DueTimer::Message(_, it) => {
            ObservedMessage::own(key, &it.message, &it.body, it.delivery.span)
        }
        DueTimer::End(it) => {
            ObservedMessage::own(key, &Bytes::new(), &Bytes::new(), it.delivery.span)
        }
    }
}

fn fire_end(
    exec: &mut Execution,
    key: &Bytes,
    mut entity: StoredEntity,
    ScheduledEnd { delivery, .. }: ScheduledEnd,
) -> Result<DeliveryReport, Stop> {
    end(&mut entity)?;
    store(exec, key, entity)?;
    let outgoing = OutgoingMessage {
        to: key.clone(),
        message: ScheduledEnd::LABEL.into(),
        kind: DeliveryKind::Timer,
        delivery,
        ..OutgoingMessage::default()
    };
    Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter: describe(exec, key, &outgoing) })
}

/// Fires a timer that has been removed from `entity`, and stores the result. `None` if the entity is
/// full. The timer then stays due, and so keeps its place before the later ones and the end.
fn fire(
    exec: &mut Execution,
    key: &Bytes,
    mut entity: StoredEntity,
    mut timer: Timer,
    mode: TryMode,
) -> Result<Option<DeliveryReport>, Stop> {
    let (now, delivery) = (exec.wall(), timer.delivery);
    let (to, message, body) = (key.clone(), timer.message.clone(), timer.body.clone());
    let kind = DeliveryKind::Timer;
    let outgoing = OutgoingMessage { to, message, body, kind, delivery, ..Default::default() };
    let (name, period) = (timer.name.clone(), timer.period);
    let mut letter = DeadLetter { timer: name, period, ..describe(exec, key, &outgoing) };
    // The next repetition is stored first, so that the handler can cancel or replace it.
    let mut receiver = entity.clone();
    if let Some(missed) = (now - timer.at).checked_div(period) {
        let at = timer.at.saturating_add(period.saturating_mul(missed + 1)).min(NEVER - 1);
        let delivery = DeliveryState { span: delivery.span.child(0), failures: 0, ..delivery };
        receiver.set_timer(Timer { at, delivery, ..timer.clone() });
    }
    let incoming = stored_message(&outgoing, None);
    let refusal = match try_message(exec, Ok(Rc::new(receiver)), &incoming, mode)? {
        Ok((next, _)) => {
            store(exec, key, next.unwrap_or(entity))?;
            return Ok(Some(DeliveryReport { outcome: DeliveryOutcome::Handled, letter }));
        }
        Err(HandlerRefusal { cause: RefusalCause::Full, .. }) => return Ok(None),
        Err(refusal) => refusal,
    };
    letter.reason = refusal.error.shortened();
    if let Some(pause) = backoff(delivery, &refusal) {
        timer.delivery.failures += 1;
        entity.set_timer(Timer { at: now + pause, ..timer });
        store(exec, key, entity)?;
        return Ok(Some(DeliveryReport { outcome: DeliveryOutcome::Failed, letter }));
    }
    store(exec, key, entity)?;
    give_up(exec, key, letter).map(Some)
}

pub(super) fn stored_message<'a>(
    outgoing: &'a OutgoingMessage,
    from: Option<&'a Bytes>,
) -> Incoming<'a> {
    let failures = outgoing.delivery.failures;
    let message = entity::handler_name(&outgoing.message);
    let mut asker = None;
    if let Some(key) = from
        && outgoing.kind == DeliveryKind::Ask
    {
        asker = Some(Asker { key, answer: &outgoing.answer, is_look: message != outgoing.message });
    }
    Incoming {
        key: &outgoing.to,
        message,
        body: &outgoing.body,
        form: BodyForm::Binary,
        span: outgoing.delivery.span,
        failures: Some(failures),
        is_last_try: failures >= BACKOFF.len() as u64,
        backlog: None,
        asker,
    }
}

pub(super) fn give_up(
    exec: &mut Execution,
    key: &[u8],
    mut letter: DeadLetter,
) -> Result<DeliveryReport, Stop> {
    if letter.span == SpanId::NONE {
        letter.span = span_of_write(exec, key)?;
    }
    bury(exec, &letter)?;
    Ok(DeliveryReport { outcome: DeliveryOutcome::Dead, letter })
}
