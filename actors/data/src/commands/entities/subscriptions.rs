//! Delivery of a topic's messages to a subscribed entity: one write stores the new state and the
//! new position.
//!
//! The messages are an argument, so a delivery neither reads nor locks the topic.

use super::{
    arity_error,
    delivery::{TryMode, backoff, describe, give_up, is_decline, stored_message, try_message},
    handling::{is_known, load, store},
    outbox::{BYTES_MAX, TIME_MAX},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::args::SYNTAX,
    entity::{
        DeadLetter, DeliveryOutcome, DeliveryReport, RefusalCause, Waiter,
        observer::{ObservedMessage, held_until},
        subscriptions::{Cursor, TopicEvent},
        topics::TopicPage,
    },
    frame::Frame,
    types::entity::{DeliveryState, OutgoingMessage, StoredEntity, Subscription},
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
    let entity = load(exec, key)?;
    let stored = entity.subscription(topic).filter(|it| Cursor::of(it).pack() == *expected);
    let Some(subscription) = stored.filter(|_| !entity.is_paused).cloned() else {
        return Ok(Frame::Array(Vec::new()));
    };
    drop(entity);
    let position = subscription.position;
    // Without a handler, every message would become a dead letter. The topic keeps them instead.
    let has_handler = is_known(exec, key, &subscription.message);
    let mode = if has_handler { TryMode::of(options) } else { TryMode::Tentative };
    let mut subscriber = Subscriber { key, subscription, mode };
    let began = (exec.context().entities.waiter() != Waiter::Unlimited).then(Instant::now);
    let mut reports = Vec::new();
    for event in TopicEvent::all(page, position) {
        let entity = load(exec, key)?;
        // The previous message may have ended or replaced the subscription.
        if !entity.subscriptions.contains(&subscriber.subscription) || must_wait(exec, &entity) {
            break;
        }
        if !reports.is_empty() && entity.changed_row_bytes() >= BYTES_MAX {
            break;
        }
        let Subscription { message, delivery, .. } = &subscriber.subscription;
        let observed = || ObservedMessage {
            from: Some(topic.clone()),
            ..ObservedMessage::own(key, message, &event.body(topic), delivery.span)
        };
        if held_until(exec.wall(), observed).is_some() {
            break;
        }
        let report = match subscriber.handle(exec, &entity, &event) {
            Err(stop) if is_decline(&stop) && !reports.is_empty() => break,
            report => report?,
        };
        let Some(report) = report else { break };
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
    /// As this command has read or written it last.
    subscription: Subscription,
    mode: TryMode,
}

impl Subscriber<'_> {
    /// Tries one message or gap, and stores the result. `None` if the entity is full.
    fn handle(
        &mut self,
        exec: &mut Execution,
        entity: &StoredEntity,
        event: &TopicEvent,
    ) -> Result<Option<DeliveryReport>, Stop> {
        let topic = self.subscription.topic.clone();
        let delivery = self.subscription.delivery;
        let outgoing = OutgoingMessage {
            to: self.key.clone(),
            message: self.subscription.message.clone(),
            body: event.body(&topic),
            delivery,
            ..OutgoingMessage::default()
        };
        let mut letter = DeadLetter { from: topic.clone(), ..describe(exec, self.key, &outgoing) };
        // The position advances first, so that the handler can end or replace the subscription.
        let advanced = Subscription {
            position: event.position,
            delivery: DeliveryState { span: delivery.span.child(0), failures: 0, ..delivery },
            ..self.subscription.clone()
        };
        let receiver = Ok(with_subscription(entity, &advanced).into());
        let incoming = stored_message(&outgoing, None);
        let refusal = match try_message(exec, receiver, &incoming, self.mode)? {
            Ok((next, _)) => {
                store(
                    exec,
                    self.key,
                    next.unwrap_or_else(|| with_subscription(entity, &advanced)),
                )?;
                self.subscription = advanced;
                return Ok(Some(DeliveryReport { outcome: DeliveryOutcome::Handled, letter }));
            }
            Err(refusal) if refusal.cause == RefusalCause::Full => return Ok(None),
            Err(refusal) => refusal,
        };
        let place = format!("{} at position {}", Key::from(&topic[..]), event.position);
        letter.reason = format!("{} ({place})", refusal.error.shortened());
        if backoff(delivery, &refusal).is_some() {
            self.subscription.delivery.failures += 1;
            store(exec, self.key, with_subscription(entity, &self.subscription))?;
            return Ok(Some(DeliveryReport { outcome: DeliveryOutcome::Failed, letter }));
        }
        store(exec, self.key, with_subscription(entity, &advanced))?;
        // A retry goes through the outbox of the sender, and a topic has none.
        letter.from = letter.to.clone();
        give_up(exec, self.key, letter).map(Some)
    }
}

/// Returns a copy in which `subscription` replaces the one to its topic.
fn with_subscription(entity: &StoredEntity, subscription: &Subscription) -> StoredEntity {
    let mut entity = entity.clone();
    if let Some(stored) = entity.subscriptions.iter_mut().find(|it| it.topic == subscription.topic)
    {
        stored.clone_from(subscription);
    }
    entity
}
