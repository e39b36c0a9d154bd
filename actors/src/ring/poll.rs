//! Polls: collects the reports of all nodes, and makes this node's report.

use super::RingState;
use crate::{common::peer_calls::AwaitedCalls, messages::AskInventory, replica::AskReadyRanges};
use simpledynamo_protocol::{
    message::{AskRingReport, RingReport, RpcId},
    ring::{
        NodeId,
        report::{NodeReport, RingReports},
    },
};
use std::{cell::RefCell, collections::BTreeMap, time::Duration};
use tokio::time::{Instant, timeout};

/// A poll does not wait for a node that has been silent for this long. Live nodes report their
/// status every second.
pub(super) const LIVE_WITHIN: Duration = Duration::from_millis(1_500);

pub(super) struct Polls {
    calls: AwaitedCalls<NodeReport>,
    /// When each node last answered a poll, or else was first asked.
    heard: RefCell<BTreeMap<NodeId, Instant>>,
}

impl Polls {
    pub(super) fn new(rpc: RpcId) -> Polls {
        Polls { calls: AwaitedCalls::new(rpc), heard: RefCell::default() }
    }

    pub(super) fn receive(&self, from: NodeId, RingReport { rpc, report }: RingReport) {
        self.heard.borrow_mut().insert(from, Instant::now());
        self.calls.respond(from, rpc, *report);
    }
}

impl RingState {
    /// The time since this node last heard from a peer.
    fn silence(&self, peer: NodeId) -> Duration {
        let status = self.deps.peers.of(peer).map(|status| status.heard);
        let mut polled = self.polls.heard.borrow_mut();
        let polled = *polled.entry(peer).or_insert_with(|| status.unwrap_or_else(Instant::now));
        status.map_or(polled, |heard| heard.max(polled)).elapsed()
    }

    /// Asks all nodes, and waits at most `limit` for those that seem to be alive.
    pub(super) async fn poll(&self, limit: Duration) -> RingReports {
        let (me, ring, polls) = (self.deps.settings.me, self.deps.node.ring.get(), &self.polls);
        let mut call = polls.calls.open(ring.nodes().len());
        let peers = || ring.nodes().filter(|node| *node != me);
        peers().for_each(|peer| self.send(peer, AskRingReport { rpc: call.rpc }));
        let awaited: Vec<_> = peers().filter(|peer| self.silence(*peer) < LIVE_WITHIN).collect();
        let mut answers = BTreeMap::new();
        let collect = async {
            let received = &mut call.responses;
            answers.extend(self.own_report().await.map(|report| (me, report)));
            while !received.is_empty() || awaited.iter().any(|peer| !answers.contains_key(peer)) {
                answers.extend(received.recv().await);
            }
        };
        // A node that is late counts as silent in this poll.
        let _ = timeout(limit, collect).await;
        let silent = peers().filter(|peer| !answers.contains_key(peer));
        RingReports { silent: silent.map(|peer| (peer, self.silence(peer))).collect(), answers }
    }

    pub(super) async fn answer_poll(&self, from: NodeId, AskRingReport { rpc }: AskRingReport) {
        if let Some(report) = self.own_report().await {
            self.send(from, RingReport { rpc, report: Box::new(report) });
        }
    }

    /// `None` if the node is stopping.
    async fn own_report(&self) -> Option<NodeReport> {
        // In this order, the records that the mover has installed are durable with the inventory.
        let ready = self.deps.mover.send(AskReadyRanges).await.ok()?;
        let inventory = self.deps.replica.send(AskInventory).await.ok()??;
        let is_current =
            |(range, epoch): &(_, u64)| inventory.ring.range(*range).copy_epoch() == *epoch;
        let (disk, metrics) = (self.deps.space.measure(), &self.deps.node.metrics);
        let spare_bytes = match disk.usage {
            _ if disk.headroom.is_short() => 0,
            usage if usage.size == 0 => u64::MAX,
            usage => usage.free.saturating_sub(usage.reserve()).max(1),
        };
        Some(NodeReport {
            epoch: inventory.ring.epoch(),
            votes: inventory.votes,
            ceiling: inventory.ceiling,
            ready: ready
                .into_iter()
                .filter(is_current)
                .map(|(range, _)| range)
                .chain(inventory.ready)
                .collect(),
            rows: inventory.rows,
            paged_bytes: inventory.paged_bytes,
            stored_bytes: disk.usage.files + disk.usage.memory,
            spare_bytes,
            clients: metrics.clients_opened.get().saturating_sub(metrics.clients_closed.get()),
            entity_types: self.deps.settings.entities.iter().map(|it| it.name.to_owned()).collect(),
        })
    }
}
