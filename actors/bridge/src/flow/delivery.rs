//! Delivery points: the places where an actor takes a message.
//!
//! A delivery point gives a node's internal messages their flow records. In a simulation it also
//! shows each message to the thread's [`Observer`], which may hold the message back. Without an
//! observer, the delivery of a protocol message costs one comparison.

use super::{Actor, Cause, Draft, Record, RecordId, RecordRef, Recorder};
use actix::{AsyncContext, Context, Handler};
use simpledynamo_protocol::{command::Command, message::Message, record::Key, ring::NodeId};
use std::{
    any::{Any, type_name},
    cell::{Cell, RefCell},
    rc::Rc,
};
use tokio::sync::oneshot;

/// A message that an actor is about to handle.
pub struct Delivery<'a> {
    /// The message's flow record. Its `cause` leads to the requests that the message serves.
    pub record: Record,
    pub sender: &'a str,
    pub receiver: &'a str,
    /// The whole key, which the record may truncate.
    pub key: Option<&'a Key>,
    pub message: Rc<dyn Any>,
    pub can_hold: bool,
}

/// Resolves when a held message is released. It fails if the receiver's node is crashing.
pub type Release = oneshot::Receiver<()>;

/// Sees the flow records and deliveries of the node that runs on this thread.
pub trait Observer {
    fn recorded(&self, id: RecordId, record: &Record);

    /// Returns `None` if the actor may handle the message now.
    fn delivering(&self, delivery: Delivery<'_>) -> Option<Release>;

    /// Returns `None` unless the command has a held message to an entity or a topic.
    fn submitting(&self, _: &Command) -> Option<Release> {
        None
    }
}

thread_local! {
    /// Separate from `OBSERVER`, whose destructor makes each access slower.
    static IS_OBSERVED: Cell<bool> = const { Cell::new(false) };
    static OBSERVER: RefCell<Option<Rc<dyn Observer>>> = const { RefCell::new(None) };
}

pub fn set_observer(observer: Option<Rc<dyn Observer>>) {
    IS_OBSERVED.set(observer.is_some());
    OBSERVER.set(observer);
}

#[inline(always)]
pub fn is_observed() -> bool {
    IS_OBSERVED.get()
}

pub fn observer() -> Option<Rc<dyn Observer>> {
    OBSERVER.with_borrow(Clone::clone)
}

/// The name of a type without its module and its parameters.
pub fn short_name<M>() -> &'static str {
    short_path(type_name::<M>())
}

pub fn short_path(path: &str) -> &str {
    let path = path.split('<').next().unwrap_or_default();
    path.rsplit("::").next().unwrap_or(path)
}

/// Calls `deliver` once the message is released. The waiting task ends with its node.
pub fn on_release(release: Release, deliver: impl FnOnce() + 'static) {
    actix::spawn(async move {
        if release.await.is_ok() {
            deliver();
        }
    });
}

fn resend_on_release<A, M>(release: Release, message: M, ctx: &Context<A>)
where
    A: actix::Actor<Context = Context<A>> + Handler<M>,
    M: actix::Message<Result = ()> + Send + 'static,
{
    let address = ctx.address();
    on_release(release, move || address.do_send(message));
}

/// Makes a message between two custom actors of one node an event of the test harness. Call it at
/// the start of the handler, with the names of both actors.
///
/// The result is `None` if the test holds the message or crashes the node, and the handler must
/// then return. Outside a simulation, the result is always the message.
#[must_use]
pub fn observe<A, M>(sender: &str, receiver: &str, message: M, ctx: &Context<A>) -> Option<M>
where
    A: actix::Actor<Context = Context<A>> + Handler<M>,
    M: actix::Message<Result = ()> + Clone + Send + 'static,
{
    let release = observer().and_then(|observer| {
        observer.delivering(Delivery {
            record: Record { kind: short_name::<M>(), ..Record::BLANK },
            sender,
            receiver,
            key: None,
            message: Rc::new(message.clone()),
            can_hold: true,
        })
    });
    let Some(release) = release else { return Some(message) };
    resend_on_release(release, message, ctx);
    None
}

/// A message between the actors of one node that is not a protocol message.
pub trait InternalMessage: Clone + 'static {
    fn describe(&self, _: &mut Draft<'_>) {}
}

impl InternalMessage for Command {
    fn describe(&self, record: &mut Draft<'_>) {
        record.reason(self.name());
    }
}

/// The sender and receiver of an internal message, and the key that it concerns.
#[derive(Clone, Copy)]
pub struct Route<'a> {
    from: Actor,
    to: Actor,
    key: Option<&'a Key>,
}

impl<'a> Route<'a> {
    pub const fn new(from: Actor, to: Actor) -> Route<'a> {
        Route { from, to, key: None }
    }

    pub fn key(self, key: &'a Key) -> Route<'a> {
        Route { key: Some(key), ..self }
    }

    pub(super) fn describe(self, node: NodeId, kind: &'static str, record: &mut Draft<'_>) {
        record.from(node, self.from);
        record.to(node, self.to);
        record.kind(kind);
        if let Some(key) = self.key {
            record.key(key);
        }
    }
}

impl Recorder {
    /// The delivery point of an internal message. If the result is true, the handler must return,
    /// and gets the message again when the test releases it.
    #[must_use]
    pub fn intercept<A, M>(&self, route: Route<'_>, message: &M, ctx: &Context<A>) -> bool
    where
        A: actix::Actor<Context = Context<A>> + Handler<M>,
        M: actix::Message<Result = ()> + InternalMessage + Send,
    {
        self.record_internal(route, message);
        let Some(release) = self.show_internal(route, message, true) else { return false };
        resend_on_release(release, message.clone(), ctx);
        true
    }

    /// The delivery point of an internal message whose sender awaits the handler's result, and
    /// which therefore cannot be held.
    pub fn note_call(&self, route: Route<'_>, message: &impl InternalMessage) {
        self.record_internal(route, message);
        self.show_internal(route, message, false);
    }

    /// The delivery point of a client's command or reply, for which the router makes the flow
    /// record. Returns whether the node has crashed.
    #[cold]
    pub fn crashes_at(&self, route: Route<'_>, message: &impl InternalMessage) -> bool {
        self.show_internal(route, message, false).is_some()
    }

    fn record_internal<M: InternalMessage>(&self, route: Route<'_>, message: &M) {
        if self.is_logged() {
            self.record_local(route, short_name::<M>(), |record| message.describe(record));
        }
    }

    pub(super) fn record_local(
        &self,
        route: Route<'_>,
        kind: &'static str,
        fill: impl FnOnce(&mut Draft<'_>),
    ) {
        let Some(shared) = self.shared() else { return };
        self.turn();
        self.record_at(shared, |record, seq| {
            route.describe(shared.node, kind, record);
            record.message(RecordRef::own(seq));
            fill(record);
        });
    }

    fn show_internal<M: InternalMessage>(
        &self,
        route: Route<'_>,
        message: &M,
        can_hold: bool,
    ) -> Option<Release> {
        let observer = observer()?;
        let record = self.preview(|record, node| {
            route.describe(node, short_name::<M>(), record);
            message.describe(record);
        })?;
        let (sender, receiver) = record.actor_names();
        let message = Rc::new(message.clone());
        observer.delivering(Delivery {
            record,
            sender,
            receiver,
            key: route.key,
            message,
            can_hold,
        })
    }

    /// Shows the observer a protocol message, whose sender has made the flow record.
    pub fn show(
        &self,
        from: NodeId,
        to: Actor,
        message: &Message,
        cause: Cause,
    ) -> Option<Release> {
        let record = self.preview(|record, node| {
            record.describe(from, node, message);
            record.to(node, to);
            record.cause(cause.id);
        })?;
        let (sender, receiver) = record.actor_names();
        let key = message.key();
        let message = Rc::new(message.clone());
        observer()?.delivering(Delivery { record, sender, receiver, key, message, can_hold: true })
    }
}
