//! Message observer: lets the simulator hold stored messages and timers, and see publications.
//!
//! A held message stays in its sender's state, and is postponed as after a failed try. It therefore
//! survives crashes, and delays only the later messages to the same receiver.

use super::{BodyForm, OutgoingMessage, SpanId, invocations, topics};
use crate::{operation::Command, value::WallMillis};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

/// Milliseconds between the tries of a held message.
const HOLD_INTERVAL: WallMillis = 50;
/// The same for a stopped timer.
const STOPPED_FOR: WallMillis = 24 * 3_600_000;

/// A message to an entity or a topic.
#[derive(Clone, Debug)]
pub struct ObservedMessage {
    /// The key of the sending entity, if it is known.
    pub from: Option<Bytes>,
    pub to: Bytes,
    /// Empty for a publication.
    pub name: Bytes,
    pub body: Bytes,
    pub form: BodyForm,
    pub span: SpanId,
}

impl ObservedMessage {
    /// The messages in a client's command.
    #[must_use]
    pub fn of_command(command: &Command) -> Vec<ObservedMessage> {
        if let Command::Call(call) = command
            && let Some([name, to, _, json]) = call.args().as_deref()
            && name == topics::PUBLISH
        {
            return vec![ObservedMessage::publication(to, json, SpanId(call.seed))];
        }
        let messages = invocations(command).into_iter().map(|it| ObservedMessage {
            from: None,
            to: it.key,
            name: it.message,
            body: it.body,
            form: it.form,
            span: it.span,
        });
        messages.collect()
    }

    pub(crate) fn publication(to: &Bytes, json: &Bytes, span: SpanId) -> ObservedMessage {
        ObservedMessage {
            from: None,
            to: to.clone(),
            name: Bytes::new(),
            body: json.clone(),
            form: BodyForm::Json,
            span,
        }
    }

    pub(crate) fn outgoing(from: &Bytes, outgoing: &OutgoingMessage) -> ObservedMessage {
        let from = Some(from.clone());
        let span = outgoing.delivery.span;
        if topics::is_topic(&outgoing.to) {
            let (_, json) = topics::retention_and_json(&outgoing.body).unwrap_or_default();
            return ObservedMessage { from, ..Self::publication(&outgoing.to, &json, span) };
        }
        ObservedMessage {
            from,
            to: outgoing.to.clone(),
            name: outgoing.message.slice_ref(super::handler_name(&outgoing.message)),
            body: outgoing.body.clone(),
            form: BodyForm::Binary,
            span,
        }
    }

    /// A message that the entity at `key` gives to itself.
    pub(crate) fn own(key: &Bytes, name: &Bytes, body: &Bytes, span: SpanId) -> ObservedMessage {
        ObservedMessage {
            from: Some(key.clone()),
            to: key.clone(),
            name: name.clone(),
            body: body.clone(),
            form: BodyForm::Binary,
            span,
        }
    }
}

pub trait MessageObserver {
    /// Is called before each try of a stored message or a timer.
    fn is_held(&self, message: &ObservedMessage) -> bool;

    /// Whether no timer may fire any more, because the simulation only finishes its work.
    fn has_stopped_timers(&self) -> bool;

    /// A command has appended a message to a topic. It may not commit.
    fn published(&self, message: &ObservedMessage);
}

thread_local! {
    /// Separate from `OBSERVER`, whose destructor makes each access slower.
    static IS_OBSERVED: Cell<bool> = const { Cell::new(false) };
    static OBSERVER: RefCell<Option<Rc<dyn MessageObserver>>> = const { RefCell::new(None) };
}

pub fn set_message_observer(observer: Option<Rc<dyn MessageObserver>>) {
    IS_OBSERVED.set(observer.is_some());
    OBSERVER.set(observer);
}

#[inline]
fn observer() -> Option<Rc<dyn MessageObserver>> {
    if IS_OBSERVED.get() { OBSERVER.with_borrow(Clone::clone) } else { None }
}

/// Returns the time of a held message's next try. All held timers get the same time, so that they
/// keep their order.
#[inline]
pub(crate) fn held_until(
    now: WallMillis,
    message: impl FnOnce() -> ObservedMessage,
) -> Option<WallMillis> {
    observer()?.is_held(&message()).then_some(now - now % HOLD_INTERVAL + HOLD_INTERVAL)
}

/// Like [`held_until`], for a timer or a scheduled end.
#[inline]
pub(crate) fn timer_held_until(
    now: WallMillis,
    message: impl FnOnce() -> ObservedMessage,
) -> Option<WallMillis> {
    if observer()?.has_stopped_timers() {
        return Some(now.saturating_add(STOPPED_FOR));
    }
    held_until(now, message)
}

#[inline]
pub(crate) fn note_publication(message: impl FnOnce() -> ObservedMessage) {
    if let Some(observer) = observer() {
        observer.published(&message());
    }
}
