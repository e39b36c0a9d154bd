//! Messages for a router, handed over together.
//!
//! A mailbox takes two allocations and a wake-up for each message. A tray gathers what arrives until the router has its
//! turn, and puts one message in the router's mailbox for each [`PORTION`].
//!
//! Caveat: what is put on a tray is handled before every message that is sent to the mailbox later, and may be handled
//! before one that was sent earlier. [`Forget`](super::Forget) needs only the first.

use super::FromNode;
use actix::{Message, Recipient};
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc};

/// Messages that the router takes at once. Other actors of its thread may have their turn after so many.
const PORTION: usize = 256;

/// Bridge, replica, coordinators → router: messages between nodes, in order. More may join them until they are taken.
#[derive(Message, Clone, Debug, Default)]
#[rtype(result = "()")]
pub struct MessageBatch(Arc<Mutex<VecDeque<FromNode>>>);

impl MessageBatch {
    /// Takes the next messages in exchange for an empty list.
    pub(crate) fn take(self, mut emptied: VecDeque<FromNode>) -> VecDeque<FromNode> {
        let mut messages = self.0.lock();
        if messages.len() > PORTION {
            emptied.extend(messages.drain(..PORTION));
            return emptied;
        }
        emptied.shrink_to(4 * PORTION);
        std::mem::replace(&mut messages, emptied)
    }
}

/// The way to one router. Cheap to clone, for any thread.
#[derive(Clone)]
pub struct MessageBatcher {
    arrivals: MessageBatch,
    router: Recipient<MessageBatch>,
}

impl MessageBatcher {
    /// An empty tray.
    #[must_use]
    pub fn new(router: Recipient<MessageBatch>) -> MessageBatcher {
        MessageBatcher { arrivals: MessageBatch::default(), router }
    }

    /// Adds a message.
    #[inline]
    pub fn put(&self, message: FromNode) {
        let mut messages = self.arrivals.0.lock();
        messages.push_back(message);
        // Under the lock: another thread that finds the tray in use relies on its place in the mailbox.
        if messages.len() % PORTION == 1 {
            self.router.do_send(self.arrivals.clone());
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

        fn handle(&mut self, arrivals: MessageBatch, _: &mut Context<Self>) {
            let messages = arrivals.take(VecDeque::new());
            assert!((1..=PORTION).contains(&messages.len()));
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

    /// A vote that came after `Forget` would count although its node has lost its store.
    #[actix_rt::test]
    async fn all_on_a_tray_is_handled_in_order_before_what_is_sent_later() {
        let router = Counting(0).start();
        let (tray, mut next) = (MessageBatcher::new(router.clone().recipient()), 0);
        for count in [1, 2, PORTION, PORTION + 1, 1, 5 * PORTION, 3] {
            for _ in 0..count {
                tray.put(FromNode {
                    from: NodeId(next),
                    message: Missed {}.into(),
                    cause: Cause::NONE,
                });
                next += 1;
            }
            router.send(Forget(NodeId(next))).await.unwrap();
        }
    }
}
