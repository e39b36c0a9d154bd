//! Disk space: monitors the free space of this node and its peers, and triggers compactions.
//!
//! [`DiskSpace`] measures the local disk on demand, at most once per `MEASURE_EVERY`. The writer
//! calls it before each batch, and anti-entropy calls it while the node is idle. [`Headroom`]
//! classifies the result. [`FullDisks`] adds the peers' reports, so that a write that no quorum can
//! store is refused immediately, and is certainly not applied.
//!
//! The engine reclaims deleted data only as new rows are written, and a nearly full disk takes
//! none. [`DiskSpace`] therefore starts a compaction when enough has been deleted.
//!
//! A peer's report may be a second old. Meanwhile a write may still reach replicas that refuse it,
//! and then fails for lack of a quorum.

use crate::Store;
use parking_lot::{Mutex, MutexGuard};
use simpledynamo_base::{
    common::{
        log_limit::LogLimiter,
        peer_status::{PeerStatuses, STATUS_INTERVAL},
    },
    settings::{Replication, Settings},
};
use simpledynamo_protocol::{
    node::headroom::{DiskUsage, Headroom},
    ring::{NodeId, chain_config::Config, quorum::Quorum},
};
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The minimum time between two measurements of free space. One costs microseconds, and in this
/// time writes can fill only a small part of the space that is reserved for compactions.
const MEASURE_EVERY: Duration = Duration::from_millis(100);
/// How long a report of a full disk is valid. A dead peer must not block writes.
const REPORT_TTL: Duration = Duration::from_secs(5);
/// With chains it is valid only until the next report is overdue. One report blocks a chain, and
/// without writes the chain would not notice that the member has died.
const CHAIN_REPORT_TTL: Duration = STATUS_INTERVAL.saturating_add(Duration::from_millis(250));

/// The minimum time between two compactions of the store.
const COMPACT_EVERY: Duration = Duration::from_mins(10);

/// Replaces `COMPACT_EVERY` while the disk is nearly full, or the store is mostly deleted data.
const COMPACT_URGENTLY_EVERY: Duration = Duration::from_secs(10);

/// How often a small store on a nearly full disk tries to compact, even without known deletions.
const COMPACT_SMALL_EVERY: Duration = Duration::from_secs(60);

/// On a nearly full disk, so many deleted bytes start a compaction. They may all be in one table.
const DELETED_MIN: u64 = 1 << 20;

/// The deletions after a move count as finished once they have paused for this long.
const GIVEN_AWAY_DELAY: Duration = Duration::from_secs(5);

/// Consecutive state changes that are logged before the rate limit applies.
const LOG_BURST: u32 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStatus {
    /// Zeros if the disk could not be measured.
    pub usage: DiskUsage,
    pub headroom: Headroom,
}

type LastMeasurement = (Option<Instant>, DiskStatus);

pub struct DiskSpace {
    store: Arc<dyn Store>,
    /// The device of this node's directory.
    device: Option<u64>,
    /// The directories that the peers have if they share this node's data directory.
    peer_dirs: Vec<PathBuf>,
    last: Mutex<LastMeasurement>,
    short: AtomicBool,
    /// Bytes of values deleted since the last compaction.
    deleted: AtomicU64,
    compacted_at: Mutex<Option<Instant>>,
    /// The last deletion in a range that the node has left, unless a compaction has followed it.
    given_away_at: Mutex<Option<Instant>>,
    changes: LogLimiter,
}

impl DiskSpace {
    #[must_use]
    pub fn new(store: Arc<dyn Store>) -> DiskSpace {
        let (device, peer_dirs, last, short, deleted, compacted_at) = Default::default();
        let changes = LogLimiter::of(LOG_BURST);
        let given_away_at = Mutex::default();
        DiskSpace {
            store,
            device,
            peer_dirs,
            last,
            short,
            deleted,
            compacted_at,
            given_away_at,
            changes,
        }
    }

    /// See [`Store::compaction_backlog`].
    pub fn compaction_backlog(&self) -> u64 {
        self.store.compaction_backlog()
    }

    /// Also reserves space for the `peers` whose directories are beside `dir` and on its disk.
    #[must_use]
    pub fn beside(self, dir: &Path, peers: impl Iterator<Item = NodeId>) -> DiskSpace {
        let peer_dirs = peers.map(|peer| dir.with_file_name(peer.to_string())).collect();
        DiskSpace { device: device_of(dir), peer_dirs, ..self }
    }

    fn neighbors(&self) -> u64 {
        let Some(device) = self.device else { return 0 };
        self.peer_dirs.iter().filter(|dir| device_of(dir) == Some(device)).count() as u64
    }

    /// Measures the disk, or returns the last result if it is recent.
    pub fn measure(&self) -> DiskStatus {
        let last = self.last.lock();
        let (at, before) = *last;
        if at.is_some_and(|at| at.elapsed() < MEASURE_EVERY) {
            return before;
        }
        self.update(last, DiskUsage { neighbors: self.neighbors(), ..self.store.disk_stats() })
    }

    /// Stores a measurement, logs a change of state, and compacts if necessary.
    fn update(&self, mut last: MutexGuard<'_, LastMeasurement>, usage: DiskUsage) -> DiskStatus {
        let (_, before) = *last;
        let now = DiskStatus { usage, headroom: before.headroom.after(&usage) };
        *last = (Some(Instant::now()), now);
        drop(last);
        self.short.store(now.headroom.is_short(), Ordering::Relaxed);
        if now.headroom != before.headroom {
            self.log_change(now, before.headroom);
        }
        self.compact(now, now.headroom.is_short() && !before.headroom.is_short());
        now
    }

    /// Makes the next measurement a new one after a large commit. Such commits could fill the reserve
    /// of a small disk within `MEASURE_EVERY`, and leave no space for a compaction.
    pub fn note_written(&self, bytes: usize) {
        const LARGE_BYTES: usize = 256 * 1024;
        if bytes >= LARGE_BYTES {
            self.last.lock().0 = None;
        }
    }

    /// Adds to the deleted bytes, which decide whether a compaction is worthwhile.
    pub fn note_deleted(&self, bytes: u64) {
        self.deleted.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Notes a deletion in a range that the node has left. No later write reclaims that space.
    pub fn note_given_away(&self) {
        *self.given_away_at.lock() = Some(Instant::now());
    }

    /// Starts a compaction if it may free enough space. The `deleted` counter is an underestimate:
    /// it misses overwritten values, and deletions before the node started. On a nearly full disk
    /// the store therefore also looks for deleted rows by itself.
    fn compact(&self, DiskStatus { usage, headroom }: DiskStatus, becomes_short: bool) {
        let (short, deleted) = (headroom.is_short(), self.deleted.load(Ordering::Relaxed));
        let mut compacted_at = self.compacted_at.lock();
        let since = |span| compacted_at.is_none_or(|compacted_at| compacted_at.elapsed() >= span);
        let is_urgent = short || usage.is_mostly_deleted(deleted);
        let worth = (usage.is_compaction_worthwhile(headroom, deleted)
            || short && deleted >= DELETED_MIN)
            && since(if is_urgent { COMPACT_URGENTLY_EVERY } else { COMPACT_EVERY });
        let pause = if usage.is_small() { COMPACT_SMALL_EVERY } else { COMPACT_EVERY };
        let unknown = short && (becomes_short || since(pause));
        let mut given_away_at = self.given_away_at.lock();
        // The engine measures how much is deleted, which takes a scan of a large store.
        let has_given_away = given_away_at.is_some_and(|at| at.elapsed() >= GIVEN_AWAY_DELAY)
            && since(if usage.is_small() { COMPACT_URGENTLY_EVERY } else { COMPACT_EVERY });
        if (has_given_away || worth || unknown) && usage.fits_flush() {
            given_away_at.take_if(|_| has_given_away);
            *compacted_at = Some(Instant::now());
            self.deleted.fetch_sub(deleted, Ordering::Relaxed);
            self.store.clone().compact();
        }
    }

    /// Whether the disk was too full for new values at the last measurement.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    fn log_change(&self, DiskStatus { usage, headroom }: DiskStatus, before: Headroom) {
        let mib = |bytes: u64| bytes >> 20;
        let (free, reserve) = (mib(usage.free), mib(usage.reserve()));
        match headroom {
            Headroom::Ample | Headroom::Scarce if before.is_short() => self.changes.info(|| {
                format!("the disk has free space again ({free} MiB): this node accepts new values")
            }),
            Headroom::Ample => {}
            Headroom::Scarce => self.changes.warn(|| {
                format!(
                    "the disk will soon be full: {free} MiB are free, and below {reserve} MiB \
                     this node refuses new values; free some space"
                )
            }),
            Headroom::Low => self.changes.warn(|| {
                format!(
                    "the disk is nearly full: {free} MiB are free and {reserve} MiB are reserved, \
                     so this node only serves reads and deletes; free some space or delete keys"
                )
            }),
            Headroom::Exhausted => self.changes.warn(|| {
                format!(
                    "the disk is full, {free} MiB are free: this node refuses all writes; \
                     free some space"
                )
            }),
        }
    }
}

fn device_of(dir: &Path) -> Option<u64> {
    dir.metadata().ok().map(|metadata| metadata.dev())
}

/// Tracks which nodes are known to have nearly full disks.
#[derive(Clone)]
pub struct FullDisks {
    me: NodeId,
    space: Arc<DiskSpace>,
    peers: PeerStatuses,
}

impl FullDisks {
    #[must_use]
    pub fn new(me: NodeId, space: Arc<DiskSpace>, peers: PeerStatuses) -> FullDisks {
        FullDisks { me, space, peers }
    }

    #[must_use]
    pub fn own(&self) -> &Arc<DiskSpace> {
        &self.space
    }

    /// Whether any disk is nearly full. Cheap enough for every request.
    #[must_use]
    pub fn is_any_full(&self) -> bool {
        self.space.is_short() || self.peers.is_any_full()
    }

    /// Returns the nodes whose full disks prevent a write to a key's replicas, or an empty list if the
    /// write can proceed. A chain needs all its members.
    #[must_use]
    pub fn blocking_nodes(
        &self,
        settings: &Settings,
        replicas: &[NodeId],
        chain: impl FnOnce() -> Config,
    ) -> Vec<NodeId> {
        match settings.replication {
            Replication::Quorum => {
                self.preventing_quorum(replicas, settings.quorums(replicas.len()).1)
            }
            Replication::Chain => {
                let members = chain().members.into_iter().map(|member| member.node);
                members.filter(|node| self.is_full(*node, CHAIN_REPORT_TTL)).collect()
            }
        }
    }

    fn is_full(&self, node: NodeId, ttl: Duration) -> bool {
        if node == self.me { self.space.is_short() } else { self.peers.is_full(node, ttl) }
    }

    /// Returns the full nodes among `nodes` if a quorum of `needed` depends on them, or else none.
    #[must_use]
    pub fn preventing_quorum(&self, nodes: &[NodeId], needed: usize) -> Vec<NodeId> {
        let is_full = |node: &NodeId| self.is_full(*node, REPORT_TTL);
        let full: Vec<_> = nodes.iter().copied().filter(is_full).collect();
        let quorum = Quorum::new(nodes, needed);
        let is_silent = |node| node != self.me && self.peers.is_silent(node);
        // In an outage, free space would not help.
        let is_outage = !quorum.is_met_without(is_silent);
        let cannot_store = |node| full.contains(&node) || (!is_outage && is_silent(node));
        if quorum.is_met_without(cannot_store) { Vec::new() } else { full }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Meta, StoreError};
    use simpledynamo_base::settings::Durability;
    use simpledynamo_protocol::record::Key;
    use simpledynamo_protocol::{chain::StoredChains, effect::Write, record::Record};
    use simpledynamo_protocol::{pages::PageName, record::Value};
    use std::ops::ControlFlow;

    #[derive(Default)]
    struct CompactionCounter(AtomicU64);

    impl Store for CompactionCounter {
        fn get(&self, _: &[u8]) -> Result<Option<Record>, StoreError> {
            Ok(None)
        }
        fn commit(&self, _: &[Write], _: Durability) -> Result<(), StoreError> {
            Ok(())
        }
        fn range(
            &self,
            _: u64,
            _: u64,
            _: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
        ) -> Result<(), StoreError> {
            Ok(())
        }
        fn list(
            &self,
            _: u64,
            _: u64,
            _: &mut dyn FnMut(crate::ListedRow) -> ControlFlow<()>,
        ) -> Result<(), StoreError> {
            Ok(())
        }
        fn page(&self, _: &Key, _: PageName) -> Result<Option<Value>, StoreError> {
            Ok(None)
        }
        fn page_names(
            &self,
            _: &Key,
            _: PageName,
            _: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
        ) -> Result<(), StoreError> {
            Ok(())
        }
        fn paged_keys(
            &self,
            _: u64,
            _: &mut dyn FnMut(Key) -> ControlFlow<()>,
        ) -> Result<(), StoreError> {
            Ok(())
        }
        fn meta(&self) -> Result<Meta, StoreError> {
            Ok(Meta::default())
        }
        fn last_commit(&self) -> u64 {
            0
        }
        fn skip_commit_numbers(&self, _: u64) {}
        fn chains(&self) -> Result<StoredChains, StoreError> {
            Ok(StoredChains::default())
        }
        fn compact(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_store_compacts_once_after_it_has_given_ranges_away() {
        let store = Arc::new(CompactionCounter::default());
        let space = DiskSpace::new(store.clone());
        let usage = DiskUsage { size: 4_096 * MIB, free: 3_000 * MIB, ..DiskUsage::default() };
        space.note_given_away();
        for expected in [0, 1, 1] {
            space.update(space.last.lock(), usage);
            assert_eq!(store.0.load(Ordering::Relaxed), expected);
            tokio::time::advance(COMPACT_EVERY).await;
        }
    }

    /// Returns the number of compactions after each step of (free, deleted) MiB, for a 200 MiB
    /// store on a 1 GiB disk.
    fn compactions(steps: &[(u64, u64)]) -> Vec<u64> {
        let store = Arc::new(CompactionCounter::default());
        let space = DiskSpace::new(store.clone());
        let step = |&(free, deleted): &(u64, u64)| {
            space.note_deleted(deleted * MIB);
            let (size, free, files) = (1_024 * MIB, free * MIB, 200 * MIB);
            let usage = DiskUsage { size, free, files, memory: 10 * MIB, neighbors: 0 };
            let status = space.update(space.last.lock(), usage);
            assert_eq!(status.headroom.is_short(), space.is_short());
            store.0.load(Ordering::Relaxed)
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn only_peers_with_a_directory_on_the_same_disk_are_neighbors() {
        let data = tempfile::tempdir().unwrap();
        for id in ["1", "2", "9"] {
            std::fs::create_dir(data.path().join(id)).unwrap();
        }
        std::os::unix::fs::symlink("/proc", data.path().join("3")).unwrap();
        let space = DiskSpace::new(Arc::new(CompactionCounter::default()))
            .beside(&data.path().join("1"), [2, 3, 4].map(NodeId).into_iter());
        assert_eq!(space.measure().usage.neighbors, 1);
    }

    #[test]
    fn the_store_is_compacted_when_enough_is_deleted() {
        // Compacts once a quarter is deleted, but not twice in quick succession.
        assert_eq!(compactions(&[(800, 0), (800, 49), (800, 1), (800, 60)]), [0, 0, 1, 1]);
        // Compacts without known deletions when the disk becomes nearly full.
        assert_eq!(compactions(&[(800, 0), (150, 0), (150, 60)]), [0, 1, 1]);
        // Does not compact if even the memtables would not fit on the disk.
        assert_eq!(compactions(&[(10, 100), (150, 0)]), [0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_store_on_a_full_disk_compacts_after_a_start_and_after_few_deletions() {
        let store = Arc::new(CompactionCounter::default());
        let space = DiskSpace::new(store.clone());
        let (size, free, files) = (102_000 * MIB, 2_000 * MIB, 100_000 * MIB);
        for (deleted, expected) in [(0, 1), (0, 1), (MIB, 2)] {
            space.note_deleted(deleted);
            space
                .update(space.last.lock(), DiskUsage { size, free, files, ..DiskUsage::default() });
            assert_eq!(store.0.load(Ordering::Relaxed), expected);
            tokio::time::advance(COMPACT_URGENTLY_EVERY).await;
        }
    }
}
