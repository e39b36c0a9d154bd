//! Tries of stored messages, and the firing of timers.
//!
//! A failure is counted in the write that postpones the message, so the tries are bounded whichever
//! nodes make them. A postponed message delays only later ones to the same receiver.

use super::{
    arity_error,
    dead_letters::bury,
    handling::{HandlingResult, Incoming, handle, is_known, load, span_of_write, store},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    entity::{
        self, BACKOFF, BodyForm, DeadLetter, DeliveryKind, DeliveryOutcome, DeliveryReport,
        END_TIMER, HandlerRefusal, RefusalCause, SpanId,
        observer::{ObservedMessage, held_until},
    },
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, StoredEntity, Timer},
    value::{NEVER, database::Database},
};
use bytes::Bytes;
use std::rc::Rc;

/// The most timers that one command fires, so that it holds its thread only briefly.
const TIMERS_PER_WAKE: usize = 64;
/// The same for the rows that their handlers write.
const ROW_BYTES_PER_WAKE: usize = 256 * 1024;
/// Milliseconds between the tries of a message that waits for an upgrade. Each try stores a new due
/// time, so an older replica that lacks the message never makes a dead letter of it.
const UPGRADE_PAUSE: u64 = 5_000;
/// Errors are cut to this many characters, because a panic message can have any length.
const REASON_CHARS_MAX: usize = 1_000;

/// Runs a stored message. Any error counts as its refusal. With `is_forced`, so does the lack of
/// a handler.
pub(super) fn try_message(
    exec: &mut Execution,
    receiver: Result<Rc<StoredEntity>, Stop>,
    incoming: &Incoming<'_>,
    is_forced: bool,
) -> Result<HandlingResult, Stop> {
    match receiver.and_then(|entity| handle(exec, &entity, incoming)) {
        Err(Stop::Error(text)) => Ok(Err(HandlerRefusal { text, cause: RefusalCause::Failure })),
        Err(Stop::Unsupported) if is_forced => {
            let text =
                entity::unknown_message(incoming.key, incoming.message, exec.context().entities)
                    .into();
            Ok(Err(HandlerRefusal { text, cause: RefusalCause::Permanent }))
        }
        Ok(Err(refusal)) if refusal.cause == RefusalCause::UnknownName => {
            let refusal = HandlerRefusal { cause: RefusalCause::Permanent, ..refusal };
            if is_forced { Ok(Err(refusal)) } else { Err(Stop::Unsupported) }
        }
        // Until all nodes have the extended encoding, no message can be postponed.
        Ok(Err(refusal)) if awaits_upgrade(&refusal) && !exec.context().extends_entities => {
            Err(Stop::Unsupported)
        }
        result => result,
    }
}

/// Whether a refused message must wait, however long that takes. Its tries are not counted.
pub(super) fn awaits_upgrade(refusal: &HandlerRefusal) -> bool {
    refusal.cause == RefusalCause::Upgrade
}

/// The pause before the next try of a refused message. `None` if it has none. Until all nodes are
/// upgraded, failures cannot be counted, so the first is the last.
pub(super) fn backoff(
    exec: &Execution,
    delivery: DeliveryState,
    refusal: &HandlerRefusal,
) -> Option<u64> {
    if awaits_upgrade(refusal) {
        return Some(UPGRADE_PAUSE);
    }
    let pause = BACKOFF.get(usize::try_from(delivery.failures).ok()?)?;
    (exec.context().extends_entities && refusal.cause != RefusalCause::Permanent).then_some(*pause)
}

pub(super) fn shortened(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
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
        body: Some(outgoing.body.clone()),
        reason: String::new(),
        tries: outgoing.delivery.failures + 1,
        at: exec.wall(),
        span: outgoing.delivery.span,
        parent: outgoing.delivery.parent,
        timer: outgoing.answer.clone(),
        period: 0,
    }
}

pub(super) fn reply(exec: &Execution, reports: Vec<Frame>) -> Frame {
    if exec.context().extends_entities {
        Frame::Array(reports)
    } else {
        Frame::length(reports.len())
    }
}

pub(super) fn wake(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, force @ ..] = args else { return Err(arity_error(args).into()) };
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
    let may_continue =
        |last: &DeliveryReport| last.outcome == DeliveryOutcome::Handled || last.awaits_upgrade();
    while reports.len() < TIMERS_PER_WAKE && reports.last().is_none_or(may_continue) {
        let mut entity = Rc::unwrap_or_clone(load(exec, key)?);
        if !reports.is_empty() && entity.changed_row_bytes() >= ROW_BYTES_PER_WAKE {
            break;
        }
        let can_fire = |timer: &Timer| {
            !force.is_empty() || timer.name == END_TIMER || is_known(exec, key, &timer.message)
        };
        let due = entity.timers.iter().enumerate().filter(|(_, timer)| timer.at <= exec.wall());
        let Some((index, timer)) = due.min_by_key(|(_, timer)| (!can_fire(timer), timer.at)) else {
            break;
        };
        if !can_fire(timer) && !reports.is_empty() {
            break;
        }
        let timer = entity.timers.remove(index);
        if let Some(at) = held_until(exec.wall(), || ObservedMessage::timer(key, &timer)) {
            entity.timers.push(Timer { at, ..timer });
            progress = Some(Frame::Nil);
            store(exec, key, entity)?;
            continue;
        }
        match fire(exec, key, entity, timer, !force.is_empty()) {
            Err(Stop::Unsupported) if !reports.is_empty() => break,
            report => reports.push(report?),
        }
    }
    Ok(reply(exec, reports.into_iter().map(DeliveryReport::into_frame).chain(progress).collect()))
}

/// Fires a timer that has been removed from `entity`, and stores the result.
fn fire(
    exec: &mut Execution,
    key: &Bytes,
    mut entity: StoredEntity,
    mut timer: Timer,
    is_forced: bool,
) -> Result<DeliveryReport, Stop> {
    let (now, delivery) = (exec.wall(), timer.delivery);
    let (to, message, body) = (key.clone(), timer.message.clone(), timer.body.clone());
    let kind = DeliveryKind::Timer;
    let outgoing = OutgoingMessage { to, message, body, kind, delivery, ..Default::default() };
    let (name, period) = (timer.name.clone(), timer.period);
    let mut letter = DeadLetter { timer: name, period, ..describe(exec, key, &outgoing) };
    if timer.name == END_TIMER {
        entity.end()?;
        store(exec, key, entity)?;
        letter.message = timer.name;
        return Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter });
    }
    // The next repetition is stored first, so that the handler can cancel or replace it.
    let mut receiver = entity.clone();
    if let Some(missed) = (now - timer.at).checked_div(period) {
        let at = timer.at.saturating_add(period.saturating_mul(missed + 1)).min(NEVER - 1);
        let delivery = DeliveryState { span: delivery.span.child(0), failures: 0, ..delivery };
        receiver.timers.push(Timer { at, delivery, ..timer.clone() });
    }
    let incoming = stored_message(&outgoing, None);
    let refusal = match try_message(exec, Ok(Rc::new(receiver)), &incoming, is_forced)? {
        Ok((next, _)) => {
            store(exec, key, next.unwrap_or(entity))?;
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter });
        }
        Err(refusal) => refusal,
    };
    letter.reason = shortened(&refusal.text);
    if let Some(pause) = backoff(exec, delivery, &refusal) {
        timer.delivery.failures += u64::from(!awaits_upgrade(&refusal));
        entity.timers.push(Timer { at: now + pause, ..timer });
        if entity.size_above(exec.value_bytes_max()).is_none() {
            store(exec, key, entity)?;
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter });
        }
        if awaits_upgrade(&refusal) {
            return Err(Stop::Unsupported);
        }
        entity.timers.pop();
    }
    store(exec, key, entity)?;
    give_up(exec, key, letter)
}

pub(super) fn stored_message<'a>(
    outgoing: &'a OutgoingMessage,
    from: Option<&'a Bytes>,
) -> Incoming<'a> {
    Incoming {
        key: &outgoing.to,
        message: &outgoing.message,
        body: &outgoing.body,
        form: BodyForm::Binary,
        span: outgoing.delivery.span,
        failures: Some(outgoing.delivery.failures),
        asker: from.filter(|_| outgoing.kind == DeliveryKind::Ask).map(|it| (it, &outgoing.answer)),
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
