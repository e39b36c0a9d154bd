//! What several routers of one node tell each other, so that each can judge silence.

use super::{Router, STOOD_STILL};
use crate::{
    common::shards::{Pulse, Share},
    storage::space::Shortage,
};
use simpledynamo_protocol::{ring::NodeId, time::Time};
use std::sync::Arc;

/// Which part of a node's keys a router serves, and what it shares with the others.
pub struct RouterPart {
    /// Which of how many.
    pub share: Share,
    /// The pulse of the node's own thread, if there are several routers.
    pub pulse: Option<Arc<Pulse>>,
    /// The nodes whose disks are nearly full.
    pub shortage: Shortage,
}

impl RouterPart {
    /// All keys, on the node's own thread.
    #[must_use]
    pub fn all(shortage: Shortage) -> RouterPart {
        RouterPart { share: Share::ALL, pulse: None, shortage }
    }
}

impl Router {
    /// Whether the node's own thread, which reads from peers, is running. If it stands still, no
    /// router can have heard anything. Also takes over what other shards have heard.
    pub(super) fn hears(&mut self, now: Time) -> bool {
        let Some(pulse) = &self.pulse else { return true };
        if now.since(pulse.last_beat()) > STOOD_STILL {
            return false;
        }
        for (node, at) in pulse.heard() {
            self.routing.heard_elsewhere(at, node);
        }
        true
    }

    /// Tells the other shards that a peer has answered.
    pub(super) fn tell_others(&self, now: Time, node: NodeId) {
        if let Some(pulse) = &self.pulse {
            pulse.note(now, node);
        }
    }
}
