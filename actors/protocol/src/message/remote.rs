//! Messages for remote actors, the actix actors that a program has registered at a node.

use super::RpcId;
use crate::record::{Key, Value};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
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
    /// Encoded without a marker: the call ends after its body if it has none.
    #[serde(serialize_with = "put_trailing", deserialize_with = "take_trailing")]
    pub context: Option<CallContext>,
}

#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
fn put_trailing<S: Serializer>(context: &Option<CallContext>, to: S) -> Result<S::Ok, S::Error> {
    match context {
        Some(context) => context.serialize(to),
        None => to.serialize_unit(),
    }
}

#[allow(clippy::unnecessary_wraps, reason = "serde requires the signature")]
fn take_trailing<'de, D: Deserializer<'de>>(from: D) -> Result<Option<CallContext>, D::Error> {
    Ok(CallContext::deserialize(from).ok())
}

/// The trace context of a [`RemoteCall`].
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallContext {
    /// The span id, or 0 for an untraced call.
    pub span: u64,
    /// The span id of the cause, or 0.
    pub parent: u64,
    /// The key of the sending actor or job.
    pub sender: Option<Key>,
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
