//! Remote handlers: decode a call, run the actor's actix handler, and return its result.

use super::{
    Accepts, RemoteActor,
    encoding::{self, ReadBack},
    origin::SpanGuard,
};
use actix::{Context, Handler, Message, dev::MessageResponse};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::message_types::RustType;
use simpledynamo_actors::messages::{IncomingCall, RemoteRequest, RemoteResult};
use simpledynamo_protocol::message::RemoteErrorKind;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::{
    sync::{mpsc, oneshot, oneshot::error::TryRecvError},
    task::spawn_local,
};

/// The handler of one message type, with that type erased.
pub struct RemoteHandler<A: RemoteActor> {
    /// The types of the message and of its reply.
    pub(super) types: [RustType; 2],
    pub(super) name: &'static str,
    /// Returns whether the message could be decoded.
    pub(super) handle: fn(&mut A, &mut Context<A>, Responder) -> bool,
}

impl<A: RemoteActor> RemoteHandler<A> {
    /// Returns the handler of `M`.
    #[must_use]
    pub fn of<M>() -> RemoteHandler<A>
    where
        A: Accepts<M> + Handler<M>,
        M: Message<Result: Serialize> + DeserializeOwned + 'static,
    {
        let types = [RustType::of::<M>(), RustType::without_decoder::<M::Result>()];
        RemoteHandler { types, name: A::MESSAGE, handle: handle::<A, M> }
    }
}

fn handle<A, M>(actor: &mut A, ctx: &mut Context<A>, mut responder: Responder) -> bool
where
    A: Accepts<M> + Handler<M>,
    M: Message<Result: Serialize> + DeserializeOwned,
{
    let Some(incoming) = &responder.incoming else { return false };
    let _span = SpanGuard::enter(incoming.span_id);
    let message = match encoding::decode::<M>(&incoming.call.body, A::REENCODE) {
        Ok(message) => message,
        Err(why) => {
            responder.send(Err(RemoteErrorKind::InvalidMessage(why)));
            return false;
        }
    };
    // A `do_send` has a channel too, so that an asynchronous handler counts as queued until it ends.
    let (sender, mut result) = oneshot::channel();
    actor.handle(message, ctx).handle(ctx, Some(sender));
    match result.try_recv() {
        Ok(reply) => responder.reply(&reply, A::read_reply),
        Err(TryRecvError::Empty) => drop(spawn_local(responder.reply_later(result, A::read_reply))),
        Err(TryRecvError::Closed) => {}
    }
    true
}

/// Answers one call. If it is dropped before, as in a panic, the caller gets an error.
pub(super) struct Responder {
    pub(super) incoming: Option<IncomingCall>,
    pub(super) service: mpsc::UnboundedSender<RemoteRequest>,
    pub(super) has_completed_call: Arc<AtomicBool>,
}

impl Responder {
    fn reply<R: Serialize>(mut self, reply: &R, read_back: ReadBack<R>) {
        self.has_completed_call.store(true, Ordering::Relaxed);
        match self.incoming.take_if(|incoming| incoming.call.rpc.is_none()) {
            Some(incoming) => incoming.complete(),
            None => {
                self.send(encoding::encode(reply, read_back).map_err(RemoteErrorKind::ReplyFailed))
            }
        }
    }

    async fn reply_later<R: Serialize>(self, result: oneshot::Receiver<R>, read_back: ReadBack<R>) {
        if let Ok(reply) = result.await {
            self.reply(&reply, read_back);
        }
    }

    fn send(&mut self, result: RemoteResult) {
        if let Some(incoming) = self.incoming.take() {
            // The node may have stopped.
            let _ = self.service.send(RemoteRequest::Reply(incoming, result));
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.send(Err(RemoteErrorKind::Interrupted));
    }
}
