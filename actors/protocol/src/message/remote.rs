//! Messages for remote actors, the actix actors that a program has registered at a node.

use super::{Message, MessageKind, RpcId, extension};
use crate::record::{Key, Value};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::fmt;

/// A message to a remote actor. It is never repeated.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemoteCall {
    /// `None` if the sender wants no reply.
    pub rpc: Option<RpcId>,
    /// The names of the actor and of the message type, as `actor/Message`.
    pub target: Key,
    /// The message, in MessagePack.
    pub body: Value,
}

/// The trace context of a [`RemoteCall`]. It follows the call's fields, where older nodes ignore it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallContext {
    /// The span id, or 0 for an untraced call.
    pub span: u64,
    /// The span id of the cause, or 0.
    pub parent: u64,
    /// The key of the sending actor or job.
    pub sender: Option<Key>,
}

impl CallContext {
    /// Encodes a call with this context.
    #[must_use]
    pub fn encode(&self, call: &RemoteCall) -> Message {
        extension::encode_as(RemoteCall::TAG, &(call, self))
    }

    /// Decodes a call. One from an older node has the default context.
    #[must_use]
    pub fn decode(message: &Message) -> Option<(RemoteCall, CallContext)> {
        let payload = (message.tag() == RemoteCall::TAG).then(|| extension::payload(message))?;
        let (call, rest) = postcard::take_from_bytes(payload).ok()?;
        Some((call, postcard::from_bytes(rest).unwrap_or_default()))
    }
}

/// The response to a [`RemoteCall`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RemoteReply {
    /// The RPC id of the call.
    pub rpc: RpcId,
    /// The target of the call, for flow records.
    pub target: Key,
    /// The handler's result, in MessagePack.
    pub result: Result<Value, RemoteErrorKind>,
}

impl Message {
    /// The target of a [`RemoteCall`] or a [`RemoteReply`], and the reply's error. Copies no body.
    #[doc(hidden)]
    #[must_use]
    pub fn remote_summary(&self) -> Option<(Key, Option<RemoteErrorKind>)> {
        if self.tag() == RemoteCall::TAG {
            let (_, target): (Option<RpcId>, Key) = self.leading_fields()?;
            Some((target, None))
        } else if self.tag() == RemoteReply::TAG {
            let (_, target, result): (RpcId, Key, Result<(), _>) = self.leading_fields()?;
            Some((target, result.err()))
        } else {
            None
        }
    }

    fn leading_fields<T: DeserializeOwned>(&self) -> Option<T> {
        postcard::take_from_bytes(extension::payload(self)).ok().map(|(fields, _)| fields)
    }
}

/// The reason why a message to a remote actor has no reply.
// Variants are sent by position, so a new one goes last.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RemoteErrorKind {
    /// The node is not in the ring.
    UnknownNode,
    /// The node has no actor with this name.
    UnknownActor,
    /// The actor accepts no message with this name.
    UnknownMessage,
    /// The node is not connected, or is starting or stopping.
    Unreachable,
    /// The queue of the sending node, of the connection or of the actor is full.
    QueueFull,
    /// The message is too large, or cannot be encoded or decoded.
    InvalidMessage(String),
    /// The sender is a client, or its node has stopped.
    NoLocalNode,
    /// The message was handled, but its reply cannot be encoded, sent or decoded.
    ReplyFailed(String),
    /// The actor panicked or stopped before its reply, or one of the two nodes stopped.
    Interrupted,
    /// No reply arrived in time.
    TimedOut,
}

impl RemoteErrorKind {
    /// Whether the handler may have run, or may still run.
    #[must_use]
    pub fn may_be_handled(&self) -> bool {
        matches!(self, Self::ReplyFailed(_) | Self::Interrupted | Self::TimedOut)
    }

    /// The description without its details, for flow records.
    #[doc(hidden)]
    #[must_use]
    pub fn summary(&self) -> &'static str {
        match self {
            Self::UnknownNode => "the node is not in the ring",
            Self::UnknownActor => "the node has no actor with this name",
            Self::UnknownMessage => "the actor accepts no message with this name",
            Self::Unreachable => "the node is unreachable, or the actor has stopped permanently",
            Self::QueueFull => "a queue is full",
            Self::InvalidMessage(_) => "the message is invalid",
            Self::NoLocalNode => "only a running node can send to remote actors",
            Self::ReplyFailed(_) => "the message was handled, but its reply failed",
            Self::Interrupted => "a panic or a stop prevented the reply",
            Self::TimedOut => "no reply arrived in time",
        }
    }
}

impl fmt::Display for RemoteErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.summary())?;
        match self {
            Self::InvalidMessage(why) | Self::ReplyFailed(why) => write!(f, ": {why}"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_and_without_the_context_read_each_others_calls() {
        let call = RemoteCall { rpc: None, target: "a/M".into(), body: "body".into() };
        let context = CallContext { span: u64::MAX, parent: 2, sender: Some("b".into()) };
        let traced = context.encode(&call);
        assert_eq!(traced.extension::<RemoteCall>(), Some(call.clone()));
        assert_eq!(CallContext::decode(&traced), Some((call.clone(), context)));
        let untraced = Message::from(call.clone());
        assert_eq!(CallContext::decode(&untraced), Some((call, CallContext::default())));
    }

    #[test]
    fn a_summary_has_the_target_and_the_error() {
        let target = Key::from("a/M");
        let rpc = RpcId::default();
        let call = RemoteCall { rpc: Some(rpc), target: target.clone(), body: "body".into() };
        assert_eq!(Message::from(call).remote_summary(), Some((target.clone(), None)));
        for result in [Ok("body".into()), Err(RemoteErrorKind::QueueFull)] {
            let reply = RemoteReply { rpc, target: target.clone(), result: result.clone() };
            assert_eq!(Message::from(reply).remote_summary(), Some((target.clone(), result.err())));
        }
    }
}
