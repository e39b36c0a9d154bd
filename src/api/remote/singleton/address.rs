//! The typed address of a singleton.

use super::{SingletonRequest, proxy::ProxyCall};
use crate::api::{
    Ring,
    remote::{
        Accepts, RemoteActor, RemoteError,
        address::{CallSender, await_reply},
        encoding::MessageType,
        error::Destination,
    },
    requests::ApiRequest,
};
use actix::Message;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::messages::RemoteResult;
use simpledynamo_protocol::{message::RemoteErrorKind, record::Key};
use std::{marker::PhantomData, time::Duration};
use tokio::sync::oneshot;

/// The address of a singleton, returned by [`Ring::singleton`]. It follows the actor from node to
/// node, is cheap to clone, and needs no particular thread or runtime.
pub struct SingletonAddr<A> {
    sender: CallSender,
    actor: PhantomData<fn() -> A>,
}

impl Ring {
    /// Returns the address of the [singleton](crate::Joining::singleton) `name`, which this node
    /// need not have registered.
    #[must_use]
    pub fn singleton<A: RemoteActor>(&self, name: &str) -> SingletonAddr<A> {
        SingletonAddr { sender: CallSender::new(self, name), actor: PhantomData }
    }
}

impl<A> SingletonAddr<A> {
    /// Sets how long a message waits for a holder and its reply, by default five seconds.
    #[must_use]
    pub fn within(mut self, timeout: Duration) -> Self {
        self.sender.timeout = timeout;
        self
    }

    /// Queues a message until a holder takes it, and returns a future of its reply. The message is
    /// handled at most once, and dropping the future does not cancel it.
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
        let (reply, result) = oneshot::channel();
        let target = self.queue(&MessageType::of::<A>(), &message, Some(reply));
        let reencode = A::reencode_reply();
        async move { await_reply(target?, Destination::Singleton, result, reencode).await }
    }

    /// Like [`send`](Self::send), and discards the reply. `Ok` does not mean that it arrives.
    ///
    /// # Errors
    /// The message cannot be encoded, or this node cannot queue it.
    pub fn do_send<M: Serialize>(&self, message: M) -> Result<(), RemoteError>
    where
        A: Accepts<M>,
    {
        self.sender.record_one_way();
        self.queue(&MessageType::of::<A>(), &message, None).map(drop)
    }

    /// Returns the target of the queued call.
    fn queue<M: Serialize>(
        &self,
        message_type: &MessageType<M>,
        message: &M,
        reply: Option<oneshot::Sender<RemoteResult>>,
    ) -> Result<Key, RemoteError> {
        let CallSender { ring, name, .. } = &self.sender;
        let to = Destination::Singleton;
        let outgoing = self.sender.encode(message_type, message, to)?;
        let target = outgoing.target.clone();
        let name = String::from_utf8_lossy(name).into_owned();
        let call = SingletonRequest::Call(name, Box::new(ProxyCall { outgoing, reply }));
        if ring.is_real_client() || ring.requests().send(ApiRequest::Singleton(call)).is_err() {
            return Err(RemoteError { kind: RemoteErrorKind::NoLocalNode, target, to });
        }
        Ok(target)
    }
}

impl<A> Clone for SingletonAddr<A> {
    fn clone(&self) -> Self {
        SingletonAddr { sender: self.sender.clone(), ..*self }
    }
}
