//! Requests that this node is to coordinate: whether it may, and who takes them.

use super::Router;
use crate::{
    messages::{FromNode, Phase},
    settings::Replication,
};
use simpledynamo_protocol::message::{Answer, Message, Outcome, Reason};

impl Router {
    /// Whether requests may go to this node's coordinators. With chains they may while the node copies what it
    /// has lost: it may be the tail of one range long before it holds the others, and its replica knows of which.
    pub(super) fn may_coordinate(&self) -> bool {
        match self.phase {
            Phase::Starting => false,
            Phase::Learning => self.settings.replication == Replication::Chain,
            Phase::Serving => true,
        }
    }

    /// A request for a coordinator of this node.
    pub(super) fn coordinate(&mut self, mut told: FromNode) {
        let Message::Request(request) = &mut told.message else { return };
        if told.from != self.me {
            self.roster.place(&mut request.key);
        }
        let is_replica = self.settings.ring.replicas_of_key(&request.key).contains(&self.me);
        let reason = match (is_replica, self.may_coordinate(), self.settings.replication) {
            (false, _, _) => Reason::NotReplica,
            (true, false, _) => Reason::Learning,
            (true, true, Replication::Quorum) => return self.roster.request(self.now.mono, told),
            (true, true, Replication::Chain) => {
                // The writer thread handles it later.
                self.ways.recorder.put_aside(told.from, &told.message, told.cause);
                return self.ways.replica.take(told.from, told.message, told.cause);
            }
        };
        let (op, attempt) = (request.op, request.attempt);
        let message = Answer { op, attempt, outcome: Outcome::NotProposed(reason) }.into();
        if op.router == self.me {
            let cause = self.ways.recorder.local(&message, told.cause.into());
            self.ways.router.put(FromNode { from: self.me, message, cause });
        } else {
            self.ways.bridge.send(op.router, &message, told.cause);
        }
    }
}
