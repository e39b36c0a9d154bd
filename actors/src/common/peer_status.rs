//! What this node knows of each peer's condition: a small table that membership fills and anyone reads.
//!
//! [`Membership`](crate::membership::Membership) asks every peer once a second, and at once when a
//! connection is new. A peer of an older version never answers and has no row.
//!
//! Caveat: a row stays when its peer falls silent. Who needs a fresh one looks at
//! [`PeerStatus::heard`].

use parking_lot::RwLock;
use simpledynamo_protocol::{
    message::status::{ClockOffset, Condition, Disk},
    node::mismatch::{Differences, NodeLimits},
    ring::NodeId,
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How often every peer is asked.
pub const ASK_EVERY: Duration = Duration::from_secs(1);

/// What a peer said of its disk counts for so long: one that is gone must not keep others from writing.
const DISK_COUNTS: Duration = Duration::from_secs(5);

/// The last word of one peer.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// What it said.
    pub condition: Arc<Condition>,
    /// When that came, by the monotonic clock.
    pub heard: Instant,
    /// How far its wall clock is ahead of the own one, as measured last; none until a round trip was
    /// short enough.
    pub clock: Option<ClockOffset>,
    /// What does not fit together with this node.
    pub differences: Differences,
}

/// The last word of every peer that has answered in this life of the node. Cheap to clone, for any
/// thread.
#[derive(Clone, Debug, Default)]
pub struct PeerStatuses {
    table: Arc<RwLock<BTreeMap<NodeId, PeerStatus>>>,
    /// Whether any of them has said that its disk is full.
    any_full: Arc<AtomicBool>,
    /// The newest form of keys' contents that every node of the ring reads.
    contents: Arc<AtomicU32>,
}

impl PeerStatuses {
    /// Of one peer; none where it has not answered yet.
    #[must_use]
    pub fn of(&self, peer: NodeId) -> Option<PeerStatus> {
        self.table.read().get(&peer).cloned()
    }

    /// Whether a peer has said lately that its disk takes no new values.
    #[must_use]
    pub fn is_full(&self, peer: NodeId) -> bool {
        let full = |known: &PeerStatus| {
            known.condition.disk == Disk::Full && known.heard.elapsed() < DISK_COUNTS
        };
        self.table.read().get(&peer).is_some_and(full)
    }

    /// Whether any peer may be one of these; costs next to nothing.
    #[must_use]
    pub fn is_any_full(&self) -> bool {
        self.any_full.load(Ordering::Relaxed)
    }

    /// Whether a peer has said that it reads contents of this form.
    #[must_use]
    pub fn reads(&self, peer: NodeId, contents: u32) -> bool {
        self.table.read().get(&peer).is_some_and(|known| known.condition.contents >= contents)
    }

    /// Whether every node of the ring reads contents of this form, and so clients may make them.
    #[must_use]
    pub fn all_read(&self, contents: u32) -> bool {
        self.contents.load(Ordering::Relaxed) >= contents
    }

    /// Every node of the ring reads contents of this form, now or at an earlier start.
    pub fn allow(&self, contents: u32) {
        self.contents.fetch_max(contents, Ordering::Relaxed);
    }

    /// How far the peers' wall clocks are ahead of the own one, where that has been measured.
    #[must_use]
    pub fn clocks(&self) -> Vec<(NodeId, ClockOffset)> {
        let table = self.table.read();
        table.iter().filter_map(|(peer, known)| Some((*peer, known.clock?))).collect()
    }

    /// What does not fit together between this node and its peers, in words.
    #[must_use]
    pub fn differences(&self) -> Vec<String> {
        let table = self.table.read();
        table.values().flat_map(|known| known.differences.iter()).map(str::to_owned).collect()
    }

    /// Notes what a peer said just now. The clocks' difference stays where it was not measured anew. `own` are this
    /// node's bounds. Gives what does not fit together with them and is news.
    pub(crate) fn note(
        &self,
        peer: NodeId,
        condition: Condition,
        clock: Option<ClockOffset>,
        own: NodeLimits,
    ) -> Differences {
        let mut table = self.table.write();
        let last = table.get(&peer);
        let clock = clock.or_else(|| last?.clock);
        let differences = Differences::between(own, peer, NodeLimits::of(&condition), clock);
        let known = last.map(|last| last.differences.clone()).unwrap_or_default();
        let news = Differences {
            clocks: differences.clocks.clone().filter(|_| known.clocks.is_none()),
            bounds: differences.bounds.clone().filter(|now| known.bounds.as_ref() != Some(now)),
        };
        let heard = Instant::now();
        let known = PeerStatus { condition: Arc::new(condition), heard, clock, differences };
        table.insert(peer, known);
        let full = table.values().any(|known| known.condition.disk == Disk::Full);
        self.any_full.store(full, Ordering::Relaxed);
        news
    }
}
