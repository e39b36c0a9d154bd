//! Liveness checks: probes with a time-out, for peers to which this node's routers send nothing.
//!
//! A replica that takes over an outbox may never send a request to its predecessor. Without a
//! check, it would wait for that dead node again with each message.

use super::{Detector, TICK};
use crate::messages::CheckPeer;
use actix::{Context, Handler};
use simpledynamo_protocol::{ring::NodeId, time::Time};
use std::collections::BTreeMap;

pub(super) type Checks = BTreeMap<NodeId, Check>;

pub(super) struct Check {
    sent: Time,
    /// A time-out in ticks excludes the pauses of this node.
    ticks_left: u32,
}

impl Detector {
    pub(super) fn advance_checks(&mut self, now: Time) {
        let mut ended = Vec::new();
        self.checks.retain(|node, check| {
            check.ticks_left -= 1;
            ended.extend((check.ticks_left == 0).then_some((*node, check.sent)));
            check.ticks_left > 0
        });
        for (node, sent) in ended {
            if let Some(change) = self.suspicion.timed_out(now, node, sent) {
                self.publish(change, None);
            }
        }
    }
}

impl Handler<CheckPeer> for Detector {
    type Result = ();

    fn handle(&mut self, CheckPeer { node, timeout }: CheckPeer, _: &mut Context<Self>) {
        if self.checks.contains_key(&node) || self.suspicion.is_suspected(node) {
            return;
        }
        let sent = self.deps.node.clock.mono();
        // The first tick may come at once.
        let ticks_left = timeout.div_duration_f64(TICK) as u32 + 1;
        self.checks.insert(node, Check { sent, ticks_left });
        self.probe(sent, node);
    }
}
