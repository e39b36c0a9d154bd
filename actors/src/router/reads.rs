//! Quorum reads: the router queries the replicas directly, without a coordinator, when
//! [`Routing`](simpledynamo_protocol::routing::Routing) allows it.

use super::Router;
use crate::{
    flow::{Actor, Cause, is_observed},
    messages::FromNode,
};
use simpledynamo_protocol::{
    message::{Message, Query},
    record::dedup::OpId,
    ring::NodeId,
};

impl Router {
    pub(super) fn query(&mut self, to: NodeId, op: OpId, query: Query, cause: Cause) {
        // A query after a timeout has no triggering trace event, so the trace names the client's
        // command as its cause.
        let begun = self.clients.get(&op.seq).map_or(Cause::NONE, |client| client.cause);
        let cause = if cause.id.is_some() { Cause { keep: begun.keep, ..cause } } else { begun };
        let ring = self.routing.ring();
        let epoch = if ring.epoch() == 0 { 0 } else { ring.locate(&query.key).since };
        let message = query.into();
        if to == self.me {
            let cause = self.deps.recorder.local_request(&message, cause.into());
            let delivery =
                || FromNode { from: to, message: Message::clone(&message), cause, epoch };
            if is_observed() && self.deps.replica.intercept(&delivery()) {
                return;
            }
            // The local answer is queued, so that the queries to peers are sent first.
            if let Message::Query(query) = &message {
                self.local_answers.extend(self.deps.replica.query_local(query, epoch, cause));
            }
        } else {
            self.deps.bridge.send_stamped(to, &message, epoch, cause);
        }
    }

    /// Handles the local replica's answers, including those to follow-up queries. A loop instead of
    /// recursion, because thousands of reads may turn to the local replica together.
    pub(super) fn take_local_answers(&mut self) {
        while let Some((message, cause)) = self.local_answers.pop() {
            let delivery = || FromNode { from: self.me, message: message.clone(), cause, epoch: 0 };
            if is_observed() && self.deps.intercept(Actor::Router, &delivery()) {
                continue;
            }
            self.decide_answer(self.me, message);
            self.apply_steps(cause);
        }
    }

    pub(super) fn replica_answered(&mut self, from: NodeId, message: Message, cause: Cause) {
        let receipt = self.deps.recorder.receipt(from, &message, cause);
        self.decide_answer(from, message);
        self.apply_effects(cause);
        self.deps.recorder.finish_receipt(receipt);
    }

    fn decide_answer(&mut self, from: NodeId, message: Message) {
        #[cfg(feature = "broken-rules")]
        let answers = self.tamper.incoming(from, message);
        #[cfg(not(feature = "broken-rules"))]
        let answers = [(from, message)];
        for (from, message) in answers {
            self.decide(|routing, now, is_suspected, out| {
                routing.on_read_response(now, from, message, is_suspected, out);
            });
        }
    }
}
