//! Coordinator selection: whether this node may coordinate a request, and which actor gets it.

use super::Router;
use crate::{
    flow::{Actor, Cause, is_observed},
    messages::{FromNode, Phase},
    settings::Replication,
};
use simpledynamo_protocol::{
    command::Command,
    message::{Answer, Message, Outcome, Reason, RingEpoch},
    overload::handler_queue::{Notice, expected_time},
    ring::NodeId,
};

/// A peer counts as responsive for this many request timeouts after its last answer. In a large ring, a
/// busy node hears from most peers only a few times a second.
const RESPONSIVE_TIMEOUTS: u32 = 10;

impl Router {
    /// With chains a learner may coordinate: it can be the tail of one range long before it has
    /// copied the others, and its replica knows which ranges it can serve.
    pub(super) fn may_coordinate(&self) -> bool {
        match self.phase {
            Phase::Starting => false,
            Phase::Learning => self.settings.replication == Replication::Chain,
            Phase::Serving => true,
        }
    }

    /// Tells the coordinators to which peers they may send conditional accepts.
    pub(super) fn list_responsive_peers(&self) {
        let mut responsive = self.pool.shared.responsive.borrow_mut();
        responsive.clear();
        if self.settings.replication == Replication::Quorum {
            let heard = self
                .routing
                .heard_within(self.now.mono, self.settings.request_timeout * RESPONSIVE_TIMEOUTS);
            let can_vote = |peer: &NodeId| {
                !self.suspected.contains(peer)
                    && self.peers.is_ready_for_writes(*peer)
                    && self.deps.bridge.supports_conditional_accepts(*peer)
            };
            responsive.extend(heard.filter(can_vote));
        }
    }

    /// Tells the coordinators which peers their queries should not rely on.
    pub(super) fn list_silent_peers(&self) {
        let mut silent = self.pool.shared.silent.borrow_mut();
        silent.clear();
        silent.extend(self.suspected.iter().copied().chain(self.routing.overdue(self.now.mono)));
    }

    /// Passes a request on, unless it must wait for the handlers before it.
    #[inline]
    pub(super) fn coordinate(&mut self, delivery: FromNode) {
        let Message::Request(request) = &delivery.message else { return };
        if !matches!(request.command, Command::Call(_))
            || self
                .handlers
                .admits(self.now.mono, expected_time(self.settings.entities, &request.command))
        {
            return self.pass_on(delivery);
        }
        let FromNode { from, message: Message::Request(request), cause, .. } = delivery else {
            return;
        };
        if let Some(refusal) = self.handlers.push(self.now.mono, request, (from, cause)) {
            self.notify(refusal);
        }
    }

    /// Lets the next waiting messages pass, and tells the routers of the others.
    pub(super) fn advance_handlers(&mut self) {
        let (now, entities) = (self.now.mono, self.settings.entities);
        for notice in self.handlers.notices(now) {
            self.notify(notice);
        }
        while let Some((request, (from, cause))) =
            self.handlers.pop(now, |request| expected_time(entities, &request.command))
        {
            self.pass_on(FromNode { from, message: request.into(), cause, epoch: 0 });
        }
    }

    fn notify(&self, (router, message): Notice) {
        if router == self.me {
            self.deps.router.put(FromNode { from: router, message, cause: Cause::NONE, epoch: 0 });
        } else {
            self.deps.bridge.send(router, &message, Cause::NONE);
        }
    }

    /// Passes a request to its coordinator or chain, or refuses it.
    fn pass_on(&mut self, mut delivery: FromNode) {
        let Message::Request(request) = &mut delivery.message else { return };
        if delivery.from != self.me {
            self.pool.set_position(&mut request.key);
        }
        let range = self.routing.ring().locate(&request.key);
        let is_replica = range.replicas.contains(&self.me)
            || (self.settings.replication == Replication::Chain && range.is_voter(self.me));
        let reason = match (is_replica, self.may_coordinate(), self.settings.replication) {
            (false, _, _) => Reason::NotReplica,
            (true, false, _) => Reason::Learning,
            (true, true, Replication::Quorum) => return self.pool.request(self.now.mono, delivery),
            (true, true, Replication::Chain) => {
                // Record the receipt now, because the writer thread handles the request later.
                self.deps.recorder.record_receipt(delivery.from, &delivery.message, delivery.cause);
                return self.deps.replica.take(delivery);
            }
        };
        let (op, attempt) = (request.op, request.attempt);
        if is_observed() && self.deps.intercept(Actor::Coordinator, &delivery) {
            return;
        }
        let message = Answer { op, attempt, outcome: Outcome::NotProposed(reason) }.into();
        if op.router == self.me {
            let cause = self.deps.recorder.local(&message, delivery.cause.into());
            self.deps.router.put(FromNode { from: self.me, message, cause, epoch: 0 });
        } else {
            self.deps.bridge.send(op.router, &message, delivery.cause);
            let epoch = self.routing.ring().epoch();
            if !is_replica && epoch > 0 {
                self.deps.bridge.send(op.router, &RingEpoch { epoch }.into(), Cause::NONE);
            }
        }
    }
}
