//! Sibling routers: how routers share liveness information with each other and with the detector.

use super::{Router, STALL_THRESHOLD};
use crate::{
    common::{
        peer_status::PeerStatuses,
        shards::{Heartbeat, ShardIndex},
    },
    messages::{MessageBatcher, Submission},
    storage::space::FullDisks,
};
use simpledynamo_protocol::{ring::NodeId, time::Time};
use std::sync::Arc;

/// A router's shard, and the state that it shares with the other routers.
pub struct RouterPart {
    pub shard_index: ShardIndex,
    /// When the main thread last ran and each peer was last heard from. `None` without worker
    /// threads.
    pub heartbeat: Option<Arc<Heartbeat>>,
    pub full_disks: FullDisks,
    pub peers: PeerStatuses,
    /// The router's own address, for the operations whose wait for admission has ended.
    pub submissions: MessageBatcher<Submission>,
}

impl Router {
    /// Imports when the other shards last heard from each peer. Returns false while the main thread
    /// is stalled, because no answer can arrive then.
    pub(super) fn sync_heartbeat(&mut self, now: Time) -> bool {
        let Some(heartbeat) = &self.heartbeat else { return true };
        if now.since(heartbeat.last_beat()) > STALL_THRESHOLD {
            return false;
        }
        for (node, at) in heartbeat.heard() {
            self.routing.heard_elsewhere(at, node);
        }
        true
    }

    /// Imports the measured round trips and the answers to probes, and requests new probes.
    pub(super) fn sync_peer_times(&mut self, now: Time) {
        let peer_times = &self.deps.node.peer_times;
        if let Some(measured) = peer_times.changed(&mut self.peer_times_version) {
            for (node, at) in measured.answered {
                self.routing.heard_elsewhere(at, node);
            }
            self.pool.shared.round_trips.replace(measured.round_trips.clone());
            self.routing.set_round_trips(measured.round_trips);
            self.pool.shared.proximity.replace(self.routing.proximity().clone());
        }
        peer_times.request_probes(self.routing.silent_peers(now));
    }

    /// Tells the other shards that `node` has answered.
    pub(super) fn share_heard(&self, now: Time, node: NodeId) {
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.note(now, node);
        }
    }
}
