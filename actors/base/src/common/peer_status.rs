//! Peer status table: the last status that each peer has reported.
//!
//! The membership actor polls every peer once a second and on each new
//! connection.
//!
//! Caveat: an entry stays when its peer goes silent. Check [`PeerStatus::heard`] for its age.

use parking_lot::{Mutex, MutexGuard, RwLock};
use simpledynamo_protocol::{
    message::status::{ClockOffset, Condition, DATA_FORMAT, Disk},
    node::{
        founding::FoundingTable,
        mismatch::{NodeLimits, PeerMismatch},
        release::ReleaseTable,
    },
    ring::NodeId,
    routing::{DEADLINE_MAX, request_lifetime},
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

pub const STATUS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct PeerStatus {
    pub status: Arc<Condition>,
    /// When the report arrived.
    pub heard: Instant,
    /// The last measured offset of the peer's wall clock. `None` until a round trip was short
    /// enough to measure it.
    pub clock: Option<ClockOffset>,
    /// Mismatches with this node's clock and limits.
    pub differences: PeerMismatch,
}

/// Cheap to clone, and usable from any thread.
#[derive(Clone, Debug, Default)]
pub struct PeerStatuses {
    table: Arc<RwLock<BTreeMap<NodeId, PeerStatus>>>,
    /// Whether any peer's last report said that its disk is full.
    any_full: Arc<AtomicBool>,
    /// The newest enabled data format.
    data_format: Arc<AtomicU32>,
    foundings: Arc<Mutex<FoundingTable>>,
    releases: Arc<Mutex<ReleaseTable>>,
    received: Arc<Mutex<BTreeMap<NodeId, u64>>>,
}

impl PeerStatuses {
    /// This node's founding id, and the peers' claims.
    pub fn foundings(&self) -> MutexGuard<'_, FoundingTable> {
        self.foundings.lock()
    }

    /// The peers' releases. A refused peer has an entry there, but no status.
    pub fn releases(&self) -> MutexGuard<'_, ReleaseTable> {
        self.releases.lock()
    }

    /// Counts a read from the peer's connection. Call this before its messages are handled.
    #[doc(hidden)]
    pub fn count_received(&self, peer: NodeId) {
        *self.received.lock().entry(peer).or_default() += 1;
    }

    /// The number of reads from each peer's connections since this node's start. A catalog lease
    /// counts as expired if these numbers stand still, so they are never reset.
    #[doc(hidden)]
    #[must_use]
    pub fn received(&self) -> BTreeMap<NodeId, u64> {
        self.received.lock().clone()
    }

    #[must_use]
    pub fn of(&self, peer: NodeId) -> Option<PeerStatus> {
        self.table.read().get(&peer).cloned()
    }

    /// Whether the peer has reported within `ttl` that its disk takes no new values.
    #[must_use]
    pub fn is_full(&self, peer: NodeId, ttl: Duration) -> bool {
        let full =
            |status: &PeerStatus| status.status.disk == Disk::Full && status.heard.elapsed() < ttl;
        self.table.read().get(&peer).is_some_and(full)
    }

    /// Whether the peer's next report is overdue by half an interval.
    #[doc(hidden)]
    pub fn is_silent(&self, peer: NodeId) -> bool {
        self.table.read().get(&peer).is_none_or(|it| it.heard.elapsed() >= STATUS_INTERVAL * 3 / 2)
    }

    /// Whether the peer's last report says that it votes and has disk space.
    #[doc(hidden)]
    pub fn is_ready_for_writes(&self, peer: NodeId) -> bool {
        let is_ready = |it: &PeerStatus| it.status.ready && it.status.disk != Disk::Full;
        self.table.read().get(&peer).is_some_and(is_ready)
    }

    /// A cheap precheck for [`PeerStatuses::is_full`].
    #[must_use]
    pub fn is_any_full(&self) -> bool {
        self.any_full.load(Ordering::Relaxed)
    }

    /// The feature gate: whether every node has reported this data format. An open gate never
    /// closes, and the nodes open theirs at different times.
    #[must_use]
    pub fn all_support(&self, format: u32) -> bool {
        self.enabled_format() >= format
    }

    /// The newest format that [all nodes support](PeerStatuses::all_support).
    #[must_use]
    pub fn enabled_format(&self) -> u32 {
        self.data_format.load(Ordering::Relaxed)
    }

    /// Opens the gates up to this format.
    pub fn allow(&self, format: u32) {
        self.data_format.fetch_max(format, Ordering::Relaxed);
    }

    /// The newest format that this node and all `peers` can read. 0 if one of them has not reported.
    #[must_use]
    pub fn reported_format(&self, peers: impl IntoIterator<Item = NodeId>) -> u32 {
        let table = self.table.read();
        let reported = |peer| table.get(&peer).map_or(0, |it| it.status.data_format);
        peers.into_iter().map(reported).fold(DATA_FORMAT, u32::min)
    }

    #[must_use]
    pub fn clocks(&self) -> Vec<(NodeId, ClockOffset)> {
        let table = self.table.read();
        table.iter().filter_map(|(peer, status)| Some((*peer, status.clock?))).collect()
    }

    #[must_use]
    pub fn differences(&self) -> Vec<String> {
        let refusals = self.releases().refusals();
        let table = self.table.read();
        let mismatches = table.values().flat_map(|status| status.differences.iter());
        refusals.iter().map(ToString::to_string).chain(mismatches.map(str::to_owned)).collect()
    }

    /// A time for which no node forgets a deletion. `grace` is this node's `tombstone_grace`. With
    /// other settings or another clock, a peer guarantees only the sweep's waiting period.
    #[must_use]
    pub fn tombstone_retention(&self, grace: Duration) -> Duration {
        let differs = |status: &PeerStatus| status.differences.iter().next().is_some();
        match self.table.read().values().any(differs) {
            true => (grace / 2).min(request_lifetime(DEADLINE_MAX, grace) * 2),
            false => grace / 2,
        }
    }

    /// Stores a peer's report, and returns the newly found mismatches with this node's clock and
    /// limits (`own`). The previous clock offset stays if `clock` is `None`.
    #[doc(hidden)]
    pub fn note(
        &self,
        peer: NodeId,
        condition: Condition,
        clock: Option<ClockOffset>,
        own: NodeLimits,
    ) -> PeerMismatch {
        let mut table = self.table.write();
        let last = table.get(&peer);
        let clock = clock.or_else(|| last?.clock);
        let differences = PeerMismatch::between(own, peer, NodeLimits::of(&condition), clock);
        let previous = last.map(|last| last.differences.clone()).unwrap_or_default();
        let changed = PeerMismatch {
            clocks: differences.clocks.clone().filter(|_| previous.clocks.is_none()),
            limits: differences.limits.clone().filter(|now| previous.limits.as_ref() != Some(now)),
        };
        let heard = Instant::now();
        let status = PeerStatus { status: Arc::new(condition), heard, clock, differences };
        table.insert(peer, status);
        self.summarize(&table);
        changed
    }

    /// Forgets a node that has left the ring.
    #[doc(hidden)]
    pub fn remove(&self, peer: NodeId) {
        self.releases().remove(peer);
        let mut table = self.table.write();
        table.remove(&peer);
        self.summarize(&table);
    }

    fn summarize(&self, table: &BTreeMap<NodeId, PeerStatus>) {
        let full = table.values().any(|status| status.status.disk == Disk::Full);
        self.any_full.store(full, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::message::RpcId;

    fn report(tombstone_grace: u64) -> Condition {
        Condition {
            rpc: RpcId { incarnation: 1, caller: 0, n: 0 },
            wall: 0,
            steady: 0,
            store: 1,
            incarnation: 1,
            commits: 0,
            disk: Disk::Ample,
            disk_free: 0,
            value_bytes: 1,
            key_bytes: 1,
            frame_bytes: 1,
            tombstone_grace,
            ready: true,
            in_sync: true,
            data_format: DATA_FORMAT,
            version: String::new(),
        }
    }

    #[test]
    fn the_reported_format_is_that_of_the_oldest_node() {
        let peers = PeerStatuses::default();
        let own = NodeLimits::of(&report(0));
        for (peer, data_format) in [(2, DATA_FORMAT + 1), (3, DATA_FORMAT - 1)] {
            peers.note(NodeId(peer), Condition { data_format, ..report(0) }, None, own);
        }
        let format_with = |peer| peers.reported_format([NodeId(2), NodeId(peer)]);
        assert_eq!([2, 3, 4].map(format_with), [DATA_FORMAT, DATA_FORMAT - 1, 0]);
    }

    #[test]
    fn only_a_voter_with_disk_space_is_ready_for_writes() {
        let (peers, healthy) = (PeerStatuses::default(), report(80_000));
        let own = NodeLimits::of(&healthy);
        peers.note(NodeId(2), Condition { ready: false, ..healthy.clone() }, None, own);
        peers.note(NodeId(3), Condition { disk: Disk::Full, ..healthy.clone() }, None, own);
        peers.note(NodeId(4), healthy, None, own);
        let ready = [1, 2, 3, 4].map(|peer| peers.is_ready_for_writes(NodeId(peer)));
        assert_eq!(ready, [false, false, false, true]);
    }

    #[test]
    fn a_peer_with_another_grace_period_shortens_the_retention_of_tombstones() {
        let (peers, hour) = (PeerStatuses::default(), Duration::from_secs(3_600));
        let own = NodeLimits::of(&report(3_600_000));
        peers.note(NodeId(2), report(3_600_000), None, own);
        assert_eq!(peers.tombstone_retention(hour), hour / 2);
        peers.note(NodeId(3), report(80_000), None, own);
        assert_eq!(peers.tombstone_retention(hour), Duration::from_secs(180));
    }
}
