//! Room on the disks: this node's, as it is looked at, and what the others say of theirs.
//!
//! [`Space`] looks at the disk of the store, at most every `LOOK_EVERY`, whenever somebody asks: the writer before
//! each batch, sync while nothing is written. What follows from the figures is
//! [`Headroom`]'s matter. [`Shortage`] knows in addition what the peers have said, so a write that no quorum can store
//! is refused before anybody has seen it: certainly not applied, and at once.
//!
//! The engine gives back what was deleted only as further rows are written, and while the disk is nearly full there are
//! none. So [`Space`] has the store give it back where that is worth it: every `GIVE_BACK_EVERY`, and within
//! `GIVE_BACK_SOON` where the disk is nearly full.
//!
//! Caveat: what a peer has said is up to a second old. In that second a write may still be sent to replicas that
//! refuse it; it ends as one that found no quorum.

use crate::{
    common::{log_limit::LogLimiter, peer_status::PeerStatuses},
    settings::{Replication, Settings},
    storage::Store,
};
use parking_lot::{Mutex, MutexGuard};
use simpledynamo_protocol::{
    node::headroom::{DiskFigures, Headroom},
    record::Key,
    ring::{NodeId, chain_config::Config},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How often the disk is looked at. That costs some microseconds, and in this time no disk writes more than a small part
/// of the reserve.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The least time between two merges of the whole store.
const GIVE_BACK_EVERY: Duration = Duration::from_secs(600);

/// The same while the disk is nearly full.
const GIVE_BACK_SOON: Duration = Duration::from_secs(10);

/// How often a small store that is short of room looks for what it could give back, whatever was deleted.
const LOOK_THROUGH_EVERY: Duration = Duration::from_secs(60);

/// Changes in a row of which the log tells one by one.
const CHANGES_TOLD: u32 = 8;

/// The disk at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSight {
    /// What was measured; zeros where nothing could be.
    pub figures: DiskFigures,
    /// What follows from it.
    pub headroom: Headroom,
}

/// When the disk was looked at, and what was seen.
type Seen = (Option<Instant>, DiskSight);

/// Room on the disk of this node's store.
pub struct Space {
    store: Arc<dyn Store>,
    last: Mutex<Seen>,
    short: AtomicBool,
    /// Bytes of values that were deleted since the store was merged last.
    deleted: AtomicU64,
    merged: Mutex<Option<Instant>>,
    changes: LogLimiter,
}

impl Space {
    /// Of this store's disk.
    #[must_use]
    pub fn new(store: Arc<dyn Store>) -> Space {
        let (last, short, deleted, merged) = Default::default();
        Space { store, last, short, deleted, merged, changes: LogLimiter::of(CHANGES_TOLD) }
    }

    /// Looks at the disk, unless that was done just now.
    pub fn look(&self) -> DiskSight {
        let last = self.last.lock();
        let (at, before) = *last;
        if at.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
            return before;
        }
        self.see(last, self.store.disk_figures())
    }

    /// What follows from new figures.
    fn see(&self, mut last: MutexGuard<'_, Seen>, figures: DiskFigures) -> DiskSight {
        let (_, before) = *last;
        let now = DiskSight { figures, headroom: before.headroom.after(&figures) };
        *last = (Some(Instant::now()), now);
        drop(last);
        self.short.store(now.headroom.is_short(), Ordering::Relaxed);
        if now.headroom != before.headroom {
            self.tell(now, before.headroom);
        }
        self.compact(now, now.headroom.is_short() && !before.headroom.is_short());
        now
    }

    /// So many bytes of values are needed no more.
    pub fn note_deleted(&self, bytes: u64) {
        self.deleted.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Has the store give back what was deleted, where that may be worth it. Nobody knows what was deleted before the start,
    /// and what the engine still keeps of its own: a small store looks for both when it becomes short of room.
    fn compact(&self, DiskSight { figures, headroom }: DiskSight, becomes_short: bool) {
        let (short, deleted) = (headroom.is_short(), self.deleted.load(Ordering::Relaxed));
        let mut merged = self.merged.lock();
        let since = |span| merged.is_none_or(|merged| merged.elapsed() >= span);
        let worth = figures.is_merge_worth(headroom, deleted)
            && since(if short { GIVE_BACK_SOON } else { GIVE_BACK_EVERY });
        let unknown = short && figures.is_small() && (becomes_short || since(LOOK_THROUGH_EVERY));
        let bears = figures.is_small() || figures.bears_merge(deleted);
        if (worth || unknown) && bears && figures.bears_flush() {
            *merged = Some(Instant::now());
            self.deleted.fetch_sub(deleted, Ordering::Relaxed);
            self.store.clone().compact();
        }
    }

    /// Whether new values wait, as seen last.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.short.load(Ordering::Relaxed)
    }

    fn tell(&self, DiskSight { figures, headroom }: DiskSight, before: Headroom) {
        let mib = |bytes: u64| bytes >> 20;
        let (free, reserve) = (mib(figures.free), mib(figures.reserve()));
        match headroom {
            Headroom::Ample | Headroom::Scarce if before.is_short() => self.changes.info(|| {
                format!("the disk has room again, {free} MiB: this node takes new values")
            }),
            Headroom::Ample => {}
            Headroom::Scarce => self.changes.warn(|| {
                format!(
                    "the disk will soon be full: {free} MiB are free, and below {reserve} MiB this node takes no new \
                     values; free room there"
                )
            }),
            Headroom::Low => self.changes.warn(|| {
                format!(
                    "the disk is nearly full: {free} MiB are free and {reserve} MiB are kept for the store itself, so \
                     this node takes no new values; it reads and deletes; free room there or delete keys"
                )
            }),
            Headroom::Spent => self.changes.warn(|| {
                format!("the disk is full, {free} MiB are free: this node stores nothing more; free room there")
            }),
        }
    }
}

/// The nodes whose disks are nearly full, as far as this one knows.
#[derive(Clone)]
pub struct Shortage {
    me: NodeId,
    space: Arc<Space>,
    peers: PeerStatuses,
}

impl Shortage {
    /// By what this node sees and its peers say.
    #[must_use]
    pub fn new(me: NodeId, space: Arc<Space>, peers: PeerStatuses) -> Shortage {
        Shortage { me, space, peers }
    }

    /// The disk of this node.
    #[must_use]
    pub fn own(&self) -> &Arc<Space> {
        &self.space
    }

    /// Whether any disk is nearly full; costs next to nothing.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.space.is_short() || self.peers.is_any_full()
    }

    /// The nodes for want of whose room a new value of this key cannot be stored; none where it can. A chain needs all
    /// of its members.
    #[must_use]
    pub fn against(
        &self,
        settings: &Settings,
        key: &Key,
        chain: impl FnOnce() -> Config,
    ) -> Vec<NodeId> {
        let (nodes, needed) = match settings.replication {
            Replication::Quorum => (settings.ring.replicas_of(key), settings.write_quorum),
            Replication::Chain => {
                let members: Vec<_> = chain().members.iter().map(|member| member.node).collect();
                let needed = members.len();
                (members, needed)
            }
        };
        let count = nodes.len();
        let is_full = |node: &NodeId| {
            if *node == self.me { self.space.is_short() } else { self.peers.is_full(*node) }
        };
        let full: Vec<_> = nodes.into_iter().filter(is_full).collect();
        if count - full.len() < needed { full } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        settings::Durability,
        storage::{Meta, StoreError},
    };
    use simpledynamo_protocol::{chain::Kept, effect::Write, record::Record};
    use std::ops::ControlFlow;

    /// A store without rows that counts how often it was to give back what was deleted.
    #[derive(Default)]
    struct Counted(AtomicU64);

    impl Store for Counted {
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
            _: &mut dyn FnMut(crate::storage::ListedRow) -> ControlFlow<()>,
        ) -> Result<(), StoreError> {
            Ok(())
        }
        fn meta(&self) -> Result<Meta, StoreError> {
            Ok(Meta::default())
        }
        fn last_commit(&self) -> u64 {
            0
        }
        fn number_above(&self, _: u64) {}
        fn chains(&self) -> Result<Kept, StoreError> {
            Ok(Kept::default())
        }
        fn compact(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    const MIB: u64 = 1 << 20;

    /// How often the store was to give back, of 200 MiB on a disk of 1 GiB, after each of these: free and deleted MiB.
    fn given_back(steps: &[(u64, u64)]) -> Vec<u64> {
        let store = Arc::new(Counted::default());
        let space = Space::new(store.clone());
        let step = |&(free, deleted): &(u64, u64)| {
            space.note_deleted(deleted * MIB);
            let (size, free, files) = (1_024 * MIB, free * MIB, 200 * MIB);
            let figures = DiskFigures { size, free, files, memory: 10 * MIB };
            let sight = space.see(space.last.lock(), figures);
            assert_eq!(sight.headroom.is_short(), space.is_short());
            store.0.load(Ordering::Relaxed)
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn store_gives_back_what_was_deleted_where_that_is_worth_it() {
        // A quarter of the files, and not again at once.
        assert_eq!(given_back(&[(800, 0), (800, 49), (800, 1), (800, 60)]), [0, 0, 1, 1]);
        // Whatever was deleted before the start, as soon as the disk is short of room.
        assert_eq!(given_back(&[(800, 0), (150, 0), (150, 60)]), [0, 1, 1]);
        // Not where there is no room even for the rows in memory.
        assert_eq!(given_back(&[(10, 100), (150, 0)]), [0, 1]);
    }
}
