//! Actor event: one message, with its sender and receiver.

use crate::{entity::decode, flow::Delivery};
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
    /// The name in the log, such as `router`, or an entity's `type/name`.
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
}

impl EntityMessage {
    /// Decodes the message. `M` must be the type that [`ActorEvent::name`] names.
    #[must_use]
    pub fn decode<M: DeserializeOwned>(&self) -> Option<M> {
        match self.form {
            BodyForm::Binary => decode(&self.body).ok(),
            BodyForm::Json => serde_json::from_slice(&self.body).ok(),
        }
    }
}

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
    /// The message as another type: a conditional accept as an `Accept`, or a decoded extension.
    alias: Option<Rc<dyn Any>>,
}

impl ActorEvent {
    pub(super) fn new(at: Duration, node: NodeId, delivery: Delivery<'_>) -> ActorEvent {
        let Delivery { record, sender, receiver, key, message, .. } = delivery;
        let from = if record.from.node.0 == 0 { node } else { record.from.node };
        let alias: Option<Rc<dyn Any>> = match message.downcast_ref() {
            Some(Message::AcceptIf(it)) => {
                Some(Rc::new(Accept { key: it.key.clone(), record: it.record.clone() }))
            }
            other => other.and_then(Message::extension_body).map(Rc::from),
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
        };
        if let Some(RemoteCall { target, .. }) = event.message() {
            (event.to.actor, event.key) = (remote_actor(target), Some(target.clone()));
        } else if let Some(RemoteReply { target, .. }) = event.message() {
            (event.from.actor, event.key) = (remote_actor(target), Some(target.clone()));
        }
        event
    }

    /// Decodes a message to an entity or a remote actor, or a remote actor's reply.
    #[must_use]
    pub fn decode<M: DeserializeOwned>(&self) -> Option<M> {
        let body = match (self.message(), self.message()) {
            (Some(RemoteCall { body, .. }), _)
            | (_, Some(RemoteReply { result: Ok(body), .. })) => body,
            _ => return self.message::<EntityMessage>()?.decode(),
        };
        M::deserialize(&mut rmp_serde::Deserializer::from_read_ref(body).with_human_readable()).ok()
    }

    /// Returns the message, if it has the type `M`.
    #[must_use]
    pub fn message<M: 'static>(&self) -> Option<&M> {
        let body = || self.message.downcast_ref::<Message>()?.body().downcast_ref();
        self.message.downcast_ref().or_else(body).or_else(|| self.alias.as_ref()?.downcast_ref())
    }

    pub(super) fn is<M: 'static>(&self) -> bool {
        self.message::<M>().is_some()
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
