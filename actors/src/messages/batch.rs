//! Message batching for a router's mailbox.
//!
//! A mailbox costs two allocations and a wake-up per message. The batcher collects messages until
//! the router runs, and sends one mailbox message per [`BATCH_MAX`].
//!
//! Caveat: a batched message is handled before every mailbox message that is sent later, but may
//! overtake one that was sent earlier. [`Forget`](super::Forget) needs only the first property.

use super::FromNode;
use actix::{Message, Recipient};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// Messages that the router handles before other actors of its thread may run.
const BATCH_MAX: usize = 256;

/// Bridge, replica, coordinators, client connections → router: protocol messages or commands, in
/// order. The batch can grow until the router takes it.
#[derive(Debug)]
pub struct MessageBatch<M = FromNode>(Arc<Mutex<VecDeque<M>>>);

impl<M> Message for MessageBatch<M> {
    type Result = ();
}

impl<M> MessageBatch<M> {
    /// Takes the next messages. `emptied` is an empty queue whose allocation is reused.
    #[must_use]
    pub fn take(self, mut emptied: VecDeque<M>) -> VecDeque<M> {
        let mut messages = self.0.lock();
        if messages.len() > BATCH_MAX {
            emptied.extend(messages.drain(..BATCH_MAX));
            return emptied;
        }
        emptied.shrink_to(4 * BATCH_MAX);
        std::mem::replace(&mut messages, emptied)
    }
}

/// Batches messages for one router. Cheap to clone, and usable from any thread.
pub struct MessageBatcher<M: Send = FromNode> {
    messages: Arc<Mutex<VecDeque<M>>>,
    router: Recipient<MessageBatch<M>>,
}

impl<M: Send> Clone for MessageBatcher<M> {
    fn clone(&self) -> MessageBatcher<M> {
        MessageBatcher { messages: self.messages.clone(), router: self.router.clone() }
    }
}

impl<M: Send> MessageBatcher<M> {
    /// Creates an empty batcher.
    #[must_use]
    pub fn new(router: Recipient<MessageBatch<M>>) -> MessageBatcher<M> {
        MessageBatcher { messages: Arc::default(), router }
    }

    /// Adds a message.
    #[inline]
    pub fn put(&self, message: M) {
        let mut messages = self.messages.lock();
        messages.push_back(message);
        // Under the lock: another thread that finds a nonempty batch relies on it being in the
        // mailbox already.
        if messages.len() % BATCH_MAX == 1 {
            self.router.do_send(MessageBatch(self.messages.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{flow::Cause, messages::Forget};
    use actix::{Actor, Context, Handler};
    use simpledynamo_protocol::{message::Missed, ring::NodeId};

    /// Expects messages from the nodes 0, 1, 2 and so on.
    struct Counting(u32);

    impl Actor for Counting {
        type Context = Context<Self>;
    }

    impl Handler<MessageBatch> for Counting {
        type Result = ();

        fn handle(&mut self, batch: MessageBatch, _: &mut Context<Self>) {
            let messages = batch.take(VecDeque::new());
            assert!((1..=BATCH_MAX).contains(&messages.len()));
            for message in messages {
                assert_eq!(message.from, NodeId(self.0));
                self.0 += 1;
            }
        }
    }

    impl Handler<Forget> for Counting {
        type Result = ();

        fn handle(&mut self, Forget(next): Forget, _: &mut Context<Self>) {
            assert_eq!(next, NodeId(self.0));
        }
    }

    /// A vote that was handled after `Forget` would count although its node has lost its store.
    #[actix_rt::test]
    async fn batched_messages_are_handled_in_order_before_later_ones() {
        let router = Counting(0).start();
        let (batcher, mut next) = (MessageBatcher::new(router.clone().recipient()), 0);
        for count in [1, 2, BATCH_MAX, BATCH_MAX + 1, 1, 5 * BATCH_MAX, 3] {
            for _ in 0..count {
                batcher.put(FromNode {
                    from: NodeId(next),
                    message: Missed {}.into(),
                    cause: Cause::NONE,
                    epoch: 0,
                });
                next += 1;
            }
            router.send(Forget(NodeId(next))).await.unwrap();
        }
    }
}
