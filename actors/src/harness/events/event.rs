//! Actor event: one message, with its sender and receiver.

use super::payload::{Payload, decode_as};
use crate::{
    entity::message_types::{MessageFormat, MessageTarget, ProgramTypes},
    flow::Delivery,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use simpledynamo_data::entity::BodyForm;
use simpledynamo_protocol::message::{RemoteCall, RemoteReply};
use simpledynamo_protocol::{
    message::{Accept, Message},
    record::{Key, dedup::OpId},
    ring::NodeId,
};
use std::{any::Any, fmt, rc::Rc, time::Duration};

/// An actor at a node. `Display`: `5554/router`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ActorName {
    /// The actor's node.
    pub node: NodeId,
    /// The name in the log, such as `router`, an entity's `type/name`, a topic's
    /// `@topic/type/name`, or the name of a remote actor.
    pub actor: String,
}

impl fmt::Display for ActorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.actor)
    }
}

/// The message of the event that marks a node's crash.
#[derive(Clone, Copy, Debug)]
pub struct Crashed;

/// The message of an event at an entity. Each run of the handler is an event, even if its result
/// does not commit.
#[derive(Clone, Debug)]
pub struct EntityMessage {
    pub(super) body: Bytes,
    pub(super) form: BodyForm,
    pub(super) paths: Vec<&'static str>,
}

impl EntityMessage {
    /// Decodes the message. Returns `None` if its type is not `M`.
    #[must_use]
    pub fn decode<M: DeserializeOwned>(&self) -> Option<M> {
        decode_as(&self.paths, MessageFormat::Entity(self.form), &self.body)
    }
}

/// The message of an event at a topic. Each append is an event, even if it does not commit.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct TopicMessage;

/// An actor has taken a message.
#[derive(Clone)]
pub struct ActorEvent {
    /// The simulated time since the start.
    pub at: Duration,
    /// The sender.
    pub from: ActorName,
    /// The receiver.
    pub to: ActorName,
    /// The name of the message's type.
    pub name: &'static str,
    /// The key, if the message concerns one.
    pub key: Option<Key>,
    /// The requests that the message serves. A coordinator's round can serve several.
    pub requests: Vec<OpId>,
    details: String,
    message: Rc<dyn Any>,
    /// A conditional accept as an `Accept`.
    alias: Option<Rc<dyn Any>>,
    pub(super) payload: Option<Rc<Payload>>,
}

impl ActorEvent {
    pub(super) fn new(
        at: Duration,
        node: NodeId,
        delivery: Delivery<'_>,
        types: &ProgramTypes,
    ) -> ActorEvent {
        let Delivery { record, sender, receiver, key, message, .. } = delivery;
        let from = if record.from.node.0 == 0 { node } else { record.from.node };
        let alias: Option<Rc<dyn Any>> = match message.downcast_ref() {
            Some(Message::AcceptIf(it)) => {
                Some(Rc::new(Accept { key: it.key.clone(), record: it.record.clone() }))
            }
            _ => None,
        };
        let mut event = ActorEvent {
            at,
            from: ActorName { node: from, actor: sender.to_owned() },
            to: ActorName { node, actor: receiver.to_owned() },
            name: record.kind,
            key: key.cloned(),
            requests: Vec::new(),
            details: record.details().to_string(),
            message,
            alias,
            payload: None,
        };
        event.payload = event.remote_payload(types).map(Rc::new);
        if let Some(RemoteCall { target, .. }) = event.message() {
            (event.to.actor, event.key) = (remote_actor(target), Some(target.clone()));
        } else if let Some(RemoteReply { target, .. }) = event.message() {
            (event.from.actor, event.key) = (remote_actor(target), Some(target.clone()));
        }
        event
    }

    fn remote_payload(&self, types: &ProgramTypes) -> Option<Payload> {
        let text = |target: &Key| String::from_utf8_lossy(target).into_owned();
        let (target, body) = match (self.envelope::<RemoteCall>(), self.envelope::<RemoteReply>()) {
            (Some(call), _) => (MessageTarget::Call(text(&call.target)), &call.body),
            (_, Some(RemoteReply { target, result: Ok(body), .. })) => {
                (MessageTarget::Reply(text(target)), body)
            }
            _ => return None,
        };
        Some(Payload::new(types, target, MessageFormat::Remote, body))
    }

    /// Decodes a message to an entity, a remote actor or a topic, or a remote actor's reply.
    /// Returns `None` if its type is not `M`.
    #[must_use]
    pub fn decode<M: DeserializeOwned>(&self) -> Option<M> {
        self.payload.as_ref()?.decode()
    }

    /// Returns the message, if it has the type `M`, which may be one of the program's own.
    ///
    /// # Panics
    /// If the message is an `M` to a topic that needs
    /// [`register_topic`](crate::harness::World::register_topic).
    #[must_use]
    pub fn message<M: 'static>(&self) -> Option<&M> {
        self.envelope().or_else(|| self.payload.as_ref()?.get())
    }

    /// The message as the runtime passes it.
    fn envelope<M: 'static>(&self) -> Option<&M> {
        let body = || self.message.downcast_ref::<Message>()?.body().downcast_ref();
        self.message.downcast_ref().or_else(body).or_else(|| self.alias.as_ref()?.downcast_ref())
    }

    pub(super) fn is<M: 'static>(&self) -> bool {
        self.envelope::<M>().is_some() || self.payload.as_ref().is_some_and(|it| it.is::<M>())
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.name == name || self.payload.as_ref().is_some_and(|it| it.call_name() == Some(name))
    }

    /// Whether an entity, a remote actor or a topic takes part.
    pub(super) fn is_of_program(&self) -> bool {
        self.payload.is_some() || self.is::<RemoteReply>()
    }
}

/// The actor's name in `actor/Message`.
fn remote_actor(target: &Key) -> String {
    String::from_utf8_lossy(target).split('/').next().unwrap_or_default().to_owned()
}

impl fmt::Display for ActorEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is::<Crashed>() {
            return write!(f, "{} crashes", self.to.node);
        }
        write!(f, "{} → {} {}{}", self.from, self.to, self.name, self.details)
    }
}

impl fmt::Debug for ActorEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {self}", self.at)
    }
}
