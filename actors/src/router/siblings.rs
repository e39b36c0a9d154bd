//! Sibling routers: how the routers of one node's shards share liveness information.

use super::{Router, STALL_THRESHOLD};
use crate::{
    common::{
        peer_status::PeerStatuses,
        shards::{Heartbeat, ShardIndex},
    },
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

    /// Tells the other shards that `node` has answered.
    pub(super) fn share_heard(&self, now: Time, node: NodeId) {
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.note(now, node);
        }
    }
}
