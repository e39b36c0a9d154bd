//! Liveness subscriptions of a program.
//!
//! An idle node sends no request that could time out, so the detector probes all peers while it
//! has a subscriber. Subscribers get the latest table, so a slow one has no backlog.

use super::Detector;
use crate::messages::{Liveness, SubscribeLiveness};
use actix::{Context, Handler};
use simpledynamo_protocol::{ring::NodeId, time::Time};
use std::{collections::BTreeMap, mem};
use tokio::sync::watch;

/// The detector's ticks in one round of probes, which is also their time-out: half a second, unless
/// the links are slow.
const ROUND_TICKS: u32 = 20;

#[derive(Default)]
pub(super) struct Subscribers {
    channels: Vec<watch::Sender<BTreeMap<NodeId, Liveness>>>,
    /// The probes of the current round, with the times at which they were sent.
    probes: Vec<(NodeId, Time)>,
    ticks_left: u32,
}

impl Detector {
    pub(super) fn serve_subscribers(&mut self, now: Time) {
        self.subscribers.channels.retain(|channel| !channel.is_closed());
        if self.subscribers.channels.is_empty() {
            return self.subscribers.probes.clear();
        }
        let peers = Vec::from_iter(self.ring.nodes().filter(|node| *node != self.deps.node.me));
        if self.subscribers.ticks_left == 0 {
            let round = self.deps.node.peer_times.slowest().timeout(super::TICK * ROUND_TICKS);
            self.subscribers.ticks_left = round.div_duration_f64(super::TICK) as u32;
            self.start_round(now, &peers);
        }
        self.subscribers.ticks_left -= 1;
        let table = BTreeMap::from_iter(peers.into_iter().map(|node| {
            let is_suspected = self.suspicion.is_suspected(node);
            (node, if is_suspected { Liveness::Suspected } else { Liveness::Trusted })
        }));
        for channel in self.subscribers.channels.iter().filter(|it| *it.borrow() != table) {
            channel.send_replace(table.clone());
        }
    }

    fn start_round(&mut self, now: Time, peers: &[NodeId]) {
        for (node, sent) in mem::take(&mut self.subscribers.probes) {
            if let Some(change) = self.suspicion.timed_out(now, node, sent) {
                self.publish(change, None);
            }
        }
        for node in peers {
            self.probe(now, *node);
            self.subscribers.probes.push((*node, now));
        }
    }
}

impl Handler<SubscribeLiveness> for Detector {
    type Result = ();

    fn handle(&mut self, SubscribeLiveness(channel): SubscribeLiveness, _: &mut Context<Self>) {
        self.subscribers.channels.push(channel);
    }
}
