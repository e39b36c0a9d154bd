//! Typed addresses of remote actors. Messages and replies are encoded on the caller's thread.

use super::{
    Accepts, RemoteActor, RemoteError, SpanOrigin,
    encoding::{self, MessageType},
    error::Destination,
    registry::NAME_BYTES_MAX,
};
use crate::api::Ring;
use actix::Message;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::{
    entity::Reencode,
    messages::{CallReceivers, OutgoingCall, RemoteRequest, RemoteResult},
};
use simpledynamo_protocol::{message::RemoteErrorKind, record::Key, ring::NodeId};
use std::{collections::BTreeMap, marker::PhantomData, time::Duration};
use tokio::sync::oneshot;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The address of a remote actor at one node, returned by [`Ring::actor`].
///
/// It is cheap to clone, needs no particular thread or runtime, and stays valid across restarts of
/// the actor and its node.
pub struct RemoteAddr<A> {
    sender: CallSender,
    node: u32,
    actor: PhantomData<fn() -> A>,
}

/// The address of the remote actors with one name at all nodes, returned by [`Ring::multicast`].
pub struct MulticastAddr<A> {
    sender: CallSender,
    actor: PhantomData<fn() -> A>,
}

/// The results of a multicast, by node id.
pub type Replies<R> = BTreeMap<u32, Result<R, RemoteError>>;

#[derive(Clone)]
pub(super) struct CallSender {
    pub(super) ring: Ring,
    pub(super) name: Key,
    pub(super) timeout: Duration,
}

impl Ring {
    /// Returns the address of the [remote actor](crate::remote) `name` at `node`, which may be this
    /// node. Only a message finds out whether the actor exists.
    #[must_use]
    pub fn actor<A: RemoteActor>(&self, name: &str, node: u32) -> RemoteAddr<A> {
        RemoteAddr { sender: CallSender::new(self, name), node, actor: PhantomData }
    }

    /// Returns the address of the [remote actors](crate::remote) `name` at all nodes that are in
    /// the ring when a message is sent, including this node.
    #[must_use]
    pub fn multicast<A: RemoteActor>(&self, name: &str) -> MulticastAddr<A> {
        MulticastAddr { sender: CallSender::new(self, name), actor: PhantomData }
    }
}

impl<A> RemoteAddr<A> {
    /// Sets how long `send` waits for the reply, by default five seconds.
    #[must_use]
    pub fn within(mut self, timeout: Duration) -> Self {
        self.sender.timeout = timeout;
        self
    }

    /// Sends a message at once, and returns a future of its reply. Dropping the future does not
    /// cancel the message.
    ///
    /// # Errors
    /// See [`RemoteErrorKind`].
    pub fn send<M>(
        &self,
        message: M,
    ) -> impl Future<Output = Result<M::Result, RemoteError>> + Send + use<A, M>
    where
        A: Accepts<M>,
        M: Message<Result: DeserializeOwned> + Serialize,
    {
        let node = self.node;
        let (reply, result) = oneshot::channel();
        let receivers = CallReceivers::One(NodeId(node), Some(reply));
        let target = self.sender.send(&MessageType::of::<A>(), &message, receivers);
        let reencode = A::reencode_reply();
        async move { await_reply(target?, Destination::Node(node), result, reencode).await }
    }

    /// Sends a message that gets no reply. `Ok` does not mean that it arrives.
    ///
    /// # Errors
    /// The message cannot be encoded, or this node cannot queue it.
    pub fn do_send<M: Serialize>(&self, message: M) -> Result<(), RemoteError>
    where
        A: Accepts<M>,
    {
        self.sender.record_one_way();
        let receivers = CallReceivers::One(NodeId(self.node), None);
        self.sender.send(&MessageType::of::<A>(), &message, receivers).map(drop)
    }
}

impl<A> MulticastAddr<A> {
    /// Sets how long `send` waits for the replies, by default five seconds.
    #[must_use]
    pub fn within(mut self, timeout: Duration) -> Self {
        self.sender.timeout = timeout;
        self
    }

    /// Like [`RemoteAddr::send`], to all nodes. The future returns each node's reply or error.
    ///
    /// # Errors
    /// The message cannot be encoded, or this node cannot queue it.
    pub fn send<M>(
        &self,
        message: M,
    ) -> impl Future<Output = Result<Replies<M::Result>, RemoteError>> + Send + use<A, M>
    where
        A: Accepts<M>,
        M: Message<Result: DeserializeOwned + Send> + Serialize,
    {
        let (reply, results) = oneshot::channel();
        let target =
            self.sender.send(&MessageType::of::<A>(), &message, CallReceivers::All(Some(reply)));
        let reencode = A::reencode_reply();
        async move {
            let target = target?;
            let Ok(results) = results.await else {
                return Err(RemoteError {
                    kind: RemoteErrorKind::NoLocalNode,
                    target,
                    to: Destination::AllNodes,
                });
            };
            let mut replies = Replies::new();
            for (NodeId(node), result) in results {
                replies.insert(
                    node,
                    await_reply(target.clone(), Destination::Node(node), result, reencode).await,
                );
            }
            Ok(replies)
        }
    }

    /// Like [`RemoteAddr::do_send`], to all nodes.
    ///
    /// # Errors
    /// The message cannot be encoded, or this node cannot queue it.
    pub fn do_send<M: Serialize>(&self, message: M) -> Result<(), RemoteError>
    where
        A: Accepts<M>,
    {
        self.sender.record_one_way();
        self.sender.send(&MessageType::of::<A>(), &message, CallReceivers::All(None)).map(drop)
    }
}

impl<A> Clone for RemoteAddr<A> {
    fn clone(&self) -> Self {
        RemoteAddr { sender: self.sender.clone(), ..*self }
    }
}

impl<A> Clone for MulticastAddr<A> {
    fn clone(&self) -> Self {
        MulticastAddr { sender: self.sender.clone(), ..*self }
    }
}

impl CallSender {
    pub(super) fn new(ring: &Ring, name: &str) -> CallSender {
        // A name that is too long stays unknown, but fits into a frame.
        let name = name.as_bytes().get(..=NAME_BYTES_MAX).unwrap_or(name.as_bytes());
        CallSender { ring: ring.clone(), name: name.into(), timeout: DEFAULT_TIMEOUT }
    }

    /// The caller of `do_send` never learns of a wrong name, so a simulation checks it.
    pub(super) fn record_one_way(&self) {
        if let Some(receivers) = self.ring.link.one_way_receivers.get() {
            receivers.lock().insert(String::from_utf8_lossy(&self.name).into_owned());
        }
    }

    /// Returns the target of the queued call.
    fn send<M: Serialize>(
        &self,
        message_type: &MessageType<M>,
        message: &M,
        receivers: CallReceivers,
    ) -> Result<Key, RemoteError> {
        let to = match receivers {
            CallReceivers::One(NodeId(node), _) => Destination::Node(node),
            CallReceivers::All(_) => Destination::AllNodes,
        };
        let call = self.encode(message_type, message, to)?;
        let target = call.target.clone();
        if !self.ring.request_remote(RemoteRequest::Send(call, receivers)) {
            return Err(RemoteError { kind: RemoteErrorKind::NoLocalNode, target, to });
        }
        Ok(target)
    }

    /// Also reserves the call's capacity at this node.
    pub(super) fn encode<M: Serialize>(
        &self,
        message_type: &MessageType<M>,
        message: &M,
        to: Destination,
    ) -> Result<OutgoingCall, RemoteError> {
        let target = encoding::target(&self.name, message_type.name);
        let fail = |kind| RemoteError { kind, target: target.clone(), to };
        let body = encoding::encode(message, message_type.read_back)
            .map_err(RemoteErrorKind::InvalidMessage);
        let body = body.map_err(fail)?;
        let permit = self.ring.link.remote_capacity.reserve(body.len()).map_err(fail)?;
        let origin = self.ring.origin.as_ref().map(SpanOrigin::context).unwrap_or_default();
        Ok(OutgoingCall { target, body, timeout: self.timeout, origin, permit })
    }
}

pub(super) async fn await_reply<R: DeserializeOwned>(
    target: Key,
    to: Destination,
    result: oneshot::Receiver<RemoteResult>,
    reencode: Reencode<R>,
) -> Result<R, RemoteError> {
    let body = result.await.unwrap_or(Err(RemoteErrorKind::Interrupted));
    body.and_then(|body| encoding::decode(&body, reencode).map_err(RemoteErrorKind::ReplyFailed))
        .map_err(|kind| RemoteError { kind, target, to })
}
