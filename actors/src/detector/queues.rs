//! Queue measurement: probes the saturated links, and exchanges their delays with the other nodes.

use super::Detector;
use crate::{
    broken::{Rule, is_broken},
    flow::Cause,
    messages::QueueReported,
};
use actix::{Context, Handler};
use simpledynamo_protocol::{
    message::QueueDelay, overload::queue_delay::QueueStep, ring::NodeId, time::Time,
};
use std::time::Duration;

impl Detector {
    pub(super) fn measure_queues(&self, now: Time) {
        if is_broken(Rule::QueueDelaysCount) {
            return;
        }
        for peer in self.deps.bridge.take_saturated() {
            match self.deps.node.peer_times.saturated(now, peer) {
                QueueStep::Probe => self.probe(now, peer),
                QueueStep::Report(delay) => self.report_queue(peer, delay),
                QueueStep::Wait => {}
            }
        }
    }

    /// A quorum needs no particular link, so only chains wait for those of other nodes.
    fn report_queue(&self, peer: NodeId, delay: Duration) {
        if !self.deps.has_chains || is_broken(Rule::QueueDelaysReported) {
            return;
        }
        let millis = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
        let report = QueueDelay { peer, millis }.into();
        for node in self.ring.nodes().filter(|node| ![peer, self.deps.node.me].contains(node)) {
            self.deps.bridge.send(node, &report, Cause::NONE);
        }
    }
}

impl Handler<QueueReported> for Detector {
    type Result = ();

    fn handle(&mut self, QueueReported(from, report): QueueReported, _: &mut Context<Self>) {
        if self.ring.node(report.peer).is_some() {
            let now = self.deps.node.clock.mono();
            let delay = Duration::from_millis(report.millis.into());
            self.deps.node.peer_times.reported(now, [from, report.peer], delay);
        }
    }
}
