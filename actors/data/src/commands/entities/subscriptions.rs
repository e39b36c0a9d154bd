//! Delivery of a topic's messages to a subscribed entity: one write stores the new state and the
//! new position.
//!
//! The messages are an argument, so a delivery neither reads nor locks the topic.

use super::{
    arity_error,
    delivery::{
        TryMode, backoff, describe, give_up, is_decline, shortened, stored_message, try_message,
    },
    handling::{is_known, load, store},
    outbox::{BYTES_MAX, TIME_MAX},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::args::SYNTAX,
    entity::{
        DeadLetter, DeliveryOutcome, DeliveryReport, Waiter,
        observer::{ObservedMessage, held_until},
        subscriptions::{Cursor, TopicEvent, timer_body},
        topics::TopicPage,
    },
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, StoredEntity, Timer},
    value::Key,
};
use bytes::Bytes;
use std::time::Instant;

/// A subscriber with this many outgoing messages gets no further message of a topic. A backlog
/// would otherwise fill its outbox, and then become dead letters.
const OUTBOX_MAX: usize = 1_024;

pub(super) fn consume(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, topic, expected, page, options @ ..] = args else {
        return Err(arity_error(args).into());
    };
    let page = TopicPage::read_from(page.clone().into()).ok_or(SYNTAX)?;
    let stored = load(exec, key)?.timers.iter().find(|it| it.name == *topic).cloned();
    let cursor = stored.as_ref().and_then(Cursor::of).filter(|it| it.pack() == *expected);
    let Some((timer, cursor)) = stored.zip(cursor) else { return Ok(Frame::Array(Vec::new())) };
    // Without a handler, every message would become a dead letter. The topic keeps them instead.
    let has_handler = is_known(exec, key, &timer.message);
    let mode = if has_handler { TryMode::of(options) } else { TryMode::Tentative };
    let mut subscriber = Subscriber { key, timer, mode };
    let began = (exec.context().entities.waiter() != Waiter::Unlimited).then(Instant::now);
    let mut reports = Vec::new();
    for event in TopicEvent::all(page, cursor.position) {
        let entity = load(exec, key)?;
        // The previous message may have ended or replaced the subscription.
        if !entity.timers.contains(&subscriber.timer) || must_wait(exec, &entity) {
            break;
        }
        if !reports.is_empty() && entity.changed_row_bytes() >= BYTES_MAX {
            break;
        }
        let observed = || ObservedMessage {
            from: Some(topic.clone()),
            body: event.body(topic),
            ..ObservedMessage::timer(key, &subscriber.timer)
        };
        if held_until(exec.wall(), observed).is_some() {
            break;
        }
        let report = match subscriber.handle(exec, &entity, &event) {
            Err(stop) if is_decline(&stop) && !reports.is_empty() => break,
            report => report?,
        };
        // The other nodes have declined only the first message.
        subscriber.mode = TryMode::Tentative;
        let is_handled = report.outcome == DeliveryOutcome::Handled;
        reports.push(report.into_frame());
        if !is_handled || began.is_some_and(|began| began.elapsed() >= TIME_MAX) {
            break;
        }
    }
    Ok(Frame::Array(reports))
}

/// Whether the outbox must shrink first. With an empty outbox, a wait would never end.
fn must_wait(exec: &Execution, entity: &StoredEntity) -> bool {
    entity.outbox.len() >= OUTBOX_MAX
        || (!entity.outbox.is_empty() && entity.size_above(exec.value_bytes_max() / 2).is_some())
}

struct Subscriber<'a> {
    key: &'a Bytes,
    /// The subscription, as this command has read or written it last.
    timer: Timer,
    mode: TryMode,
}

impl Subscriber<'_> {
    /// Tries one message or gap, and stores the result.
    fn handle(
        &mut self,
        exec: &mut Execution,
        entity: &StoredEntity,
        event: &TopicEvent,
    ) -> Result<DeliveryReport, Stop> {
        let topic = self.timer.name.clone();
        let delivery = self.timer.delivery;
        let outgoing = OutgoingMessage {
            to: self.key.clone(),
            message: self.timer.message.clone(),
            body: event.body(&topic),
            delivery,
            ..OutgoingMessage::default()
        };
        let mut letter = DeadLetter { from: topic.clone(), ..describe(exec, self.key, &outgoing) };
        // The position advances first, so that the handler can end or replace the subscription.
        let advanced = Timer {
            body: timer_body(event.position),
            delivery: DeliveryState { span: delivery.span.child(0), failures: 0, ..delivery },
            ..self.timer.clone()
        };
        let receiver = Ok(with_timer(entity, &advanced).into());
        let incoming = stored_message(&outgoing, None);
        let refusal = match try_message(exec, receiver, &incoming, self.mode)? {
            Ok((next, _)) => {
                store(exec, self.key, next.unwrap_or_else(|| with_timer(entity, &advanced)))?;
                self.timer = advanced;
                return Ok(DeliveryReport { outcome: DeliveryOutcome::Handled, letter });
            }
            Err(refusal) => refusal,
        };
        let place = format!("{} at position {}", Key::from(&topic[..]), event.position);
        letter.reason = format!("{} ({place})", shortened(&refusal.text));
        if backoff(delivery, &refusal).is_some() {
            self.timer.delivery.failures += 1;
            store(exec, self.key, with_timer(entity, &self.timer))?;
            return Ok(DeliveryReport { outcome: DeliveryOutcome::Failed, letter });
        }
        store(exec, self.key, with_timer(entity, &advanced))?;
        // A retry goes through the outbox of the sender, and a topic has none.
        letter.from = letter.to.clone();
        give_up(exec, self.key, letter)
    }
}

/// Returns a copy in which `timer` replaces the one of its name.
fn with_timer(entity: &StoredEntity, timer: &Timer) -> StoredEntity {
    let mut entity = entity.clone();
    if let Some(stored) = entity.timers.iter_mut().find(|it| it.name == timer.name) {
        stored.clone_from(timer);
    }
    entity
}
