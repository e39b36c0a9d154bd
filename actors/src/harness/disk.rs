//! Simulated disk: a [`VolatileStore`] with sync latency and fault injection.
//!
//! A commit is durable when its simulated sync ends. After a crash during the sync, the node finds
//! all of the unacknowledged batch, none of it, or a prefix, at random. That is harsher than the
//! real engine, whose journal makes a batch atomic. A single write is never torn.
//!
//! The disk outlives its node. The handle of a crashed incarnation refuses all commits. Durable
//! writes are recorded in order for `invariants`.
//!
//! Further faults:
//! - A sync fails, but the batch stays in the page cache. The next incarnation reads it, although
//!   it is durable only after the journal is rewritten.
//! - While the node is down, the disk loses its last commits but keeps the end mark.
//! - The disk reports that it is nearly full, also across restarts. Commits still succeed.

use super::{planned_faults::Fired, rng::Rng};
use crate::storage::{ListedRow, MarkState, Meta, Store, StoreError, StoreSnapshot, VolatileStore};
use simpledynamo_base::settings::Durability;
use simpledynamo_protocol::{
    chain,
    effect::Write,
    node::headroom::{DiskUsage, Headroom},
    pages::PageName,
    record::{Key, Record, Value, ballot::Stamp},
    ring::{NodeId, RangeId, Ring, map::MovePhase},
};
use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// How the next commit fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFault {
    /// Nothing of the batch survives the restart.
    Lost,
    /// A nonempty prefix of the batch survives the restart.
    Torn,
    /// The batch survives the restart, but only in the page cache.
    Forgotten,
    /// The disk is full. All commits fail until the restart.
    Full,
}

/// The part of a disk's state that belongs to one incarnation.
#[derive(Debug, Default)]
struct DiskState {
    /// Whether the process has crashed.
    dead: bool,
    /// Whether a commit has failed. All later commits then fail too.
    failed: bool,
    fault: Option<DiskFault>,
    fired: Fired,
    /// The batch of the sync in progress.
    syncing: Vec<Write>,
    /// The batch of a torn commit.
    torn: Vec<Write>,
    /// The batch that a failed sync left in the page cache.
    forgotten: Vec<Write>,
    /// Whether commits are acknowledged before they are durable.
    acks_early: bool,
    /// Whether reads wait for the disk, as they do after a restart.
    is_cold: bool,
    /// The pages that the control `PagesWithRecord` has left to the next commit.
    #[cfg(feature = "broken-rules")]
    postponed: Vec<Write>,
}

/// One incarnation's handle on a disk.
#[derive(Clone, Default)]
pub(super) struct SimDisk {
    rows: VolatileStore,
    state: Arc<Mutex<DiskState>>,
    /// The writes that became durable since the last [`SimDisk::take_durable_writes`].
    newly_durable: Arc<Mutex<Vec<Write>>>,
    /// The number of the last acknowledged commit (the end mark), which reveals lost commits.
    mark: Arc<AtomicU64>,
    /// Records that are in the page cache but not on the disk.
    page_cache: Arc<Mutex<Vec<(Key, Stamp)>>>,
    usage: Arc<Mutex<DiskUsage>>,
    /// The copies that the node has kept after loss notices.
    kept: Arc<Mutex<Vec<VolatileStore>>>,
}

impl SimDisk {
    /// Makes this handle refuse all further commits.
    pub(super) fn die(&self) {
        self.state().dead = true;
    }

    /// Applies the effects of the crash, and returns the handle of the next incarnation.
    pub(super) fn after_restart(&self, rng: &mut Rng) -> SimDisk {
        let (mut in_flight, mut torn, forgotten) = {
            let mut state = self.state();
            let DiskState { syncing, torn, forgotten, .. } = &mut *state;
            (std::mem::take(syncing), std::mem::take(torn), std::mem::take(forgotten))
        };
        self.page_cache().extend(forgotten.iter().filter_map(|write| match write {
            Write::Put(key, record) => Some((key.clone(), record.stamp)),
            _ => None,
        }));
        if !in_flight.is_empty() {
            let kept = match rng.below(3) {
                0 => 0,
                1 => in_flight.len(),
                _ => usize::try_from(rng.below(in_flight.len() as u64)).unwrap_or(0),
            };
            in_flight.truncate(kept);
        }
        if !torn.is_empty() {
            torn.truncate(1 + usize::try_from(rng.below(torn.len() as u64)).unwrap_or(0));
        }
        // Drops the commits that were acknowledged without a sync.
        self.rows.crash(true);
        for found in [in_flight, torn, forgotten] {
            // An in-memory commit cannot fail: the keys were validated before.
            if !found.is_empty() && self.rows.commit(&found, Durability::Sync).is_ok() {
                self.newly_durable().extend(found);
            }
        }
        let state = DiskState { is_cold: true, ..DiskState::default() };
        SimDisk { state: Arc::new(Mutex::new(state)), ..self.clone() }
    }

    /// Returns an empty disk with the same free space.
    pub(super) fn emptied(&self) -> SimDisk {
        SimDisk { usage: self.usage.clone(), ..SimDisk::default() }
    }

    pub(super) fn set_headroom(&self, headroom: Headroom) {
        let free = match headroom {
            Headroom::Ample => 900,
            Headroom::Scarce => 250,
            Headroom::Low => 90,
            Headroom::Exhausted => 1,
        };
        let (size, files) = (1_000 << 20, 100 << 20);
        *self.usage() = DiskUsage { size, free: free << 20, files, ..DiskUsage::default() };
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        Headroom::Ample.after(&self.usage()).is_short()
    }

    fn usage(&self) -> MutexGuard<'_, DiskUsage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the records in the page cache durable, as rewriting the journals does.
    pub(super) fn renew(&self) {
        self.page_cache().clear();
    }

    pub(super) fn is_only_in_page_cache(&self, key: &Key, stamp: Stamp) -> bool {
        self.page_cache().iter().any(|entry| entry.0 == *key && entry.1 == stamp)
    }

    pub(super) fn mark(&self) -> MarkState {
        MarkState::At(self.mark.load(Ordering::Relaxed))
    }

    /// Notes the last commit as the last acknowledged one. All commits must be durable.
    fn set_mark(&self) {
        self.mark.store(self.rows.last_commit(), Ordering::Relaxed);
    }

    /// Removes the last `commits` commits from the journal of a crashed node.
    pub(super) fn lose_tail(&self, commits: usize) {
        let mut state = self.state();
        state.syncing.clear();
        state.torn.clear();
        state.forgotten.clear();
        self.rows.lose_tail(commits);
    }

    /// Copies the durable state, like a backup of the directory.
    pub(super) fn copy(&self) -> SimDisk {
        let mark = Arc::new(AtomicU64::new(self.mark.load(Ordering::Relaxed)));
        let (rows, usage) = (self.rows.copy(), self.usage.clone());
        SimDisk { rows, mark, usage, ..SimDisk::default() }
    }

    pub(super) fn keep_copy(&self) {
        self.kept().push(self.rows.copy());
    }

    pub(super) fn kept(&self) -> MutexGuard<'_, Vec<VolatileStore>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, writes: &[Write]) {
        self.state().syncing = writes.to_vec();
    }

    pub(super) fn fail_next(&self, fault: DiskFault) {
        self.state().fault = Some(fault);
    }

    pub(super) fn report_fault_to(&self, fired: Fired) {
        self.state().fired = fired;
    }

    /// Clears a pending fault and restores the free space.
    pub(super) fn repair(&self) {
        self.state().fault = None;
        self.set_headroom(Headroom::Ample);
    }

    /// Acknowledges commits before they are durable. [`SimDisk::catch_up`] makes them durable.
    pub(super) fn ack_before_sync(&self) {
        self.state().acks_early = true;
    }

    pub(super) fn catch_up(&self) {
        if !self.state().dead {
            let _ = self.rows.commit(&[], Durability::Sync);
            self.set_mark();
        }
    }

    pub(super) fn forget_ceiling(&self) {
        let _ = self.rows.commit(&[Write::Ceiling(0)], Durability::Sync);
    }

    /// Resets the node's stored chain configurations and sync status to those of a new cluster.
    pub(super) fn forget_member_states(
        &self,
        ring: &simpledynamo_protocol::ring::Ring,
        me: NodeId,
    ) {
        let chains = self.rows.chains().unwrap_or_default();
        let mut first = chain::StoredChains::first(ring, me).member_states;
        first.retain(|range, _| chains.member_states.contains_key(range));
        let writes: Vec<_> =
            first.into_iter().map(|(range, member)| Write::MemberState(range, member)).collect();
        let _ = self.rows.commit(&writes, Durability::Sync);
    }

    /// Returns the writes that became durable since the last call, in order.
    pub(super) fn take_durable_writes(&self) -> Vec<Write> {
        std::mem::take(&mut *self.newly_durable())
    }

    /// Returns all rows in ring order.
    pub(super) fn rows(&self) -> Vec<(Key, Record)> {
        let mut rows = Vec::new();
        let _ = self.rows.range(0, u64::MAX, &mut |key, record| {
            rows.push((key, record));
            ControlFlow::Continue(())
        });
        rows
    }

    pub(super) fn has_page(&self, key: &Key, name: PageName) -> bool {
        self.rows.page(key, name).is_ok_and(|page| page.is_some())
    }

    pub(super) fn pages(&self, key: &Key) -> BTreeSet<PageName> {
        let mut names = BTreeSet::new();
        let _ = self.rows.page_names(key, PageName::default(), &mut |name, _| {
            names.insert(name);
            ControlFlow::Continue(())
        });
        names
    }

    /// Whether the key is in the index of keys with pages.
    pub(super) fn is_indexed(&self, key: &Key) -> bool {
        let mut is_indexed = false;
        let _ = self.rows.paged_keys(0, &mut |indexed| {
            is_indexed |= indexed == *key;
            ControlFlow::Continue(())
        });
        is_indexed
    }

    /// Changes the disk without its node's knowledge.
    pub(super) fn alter(&self, writes: &[Write]) {
        let _ = self.rows.commit(writes, Durability::Sync);
    }

    /// Whether this disk shows its node, `me`, as in sync in the chains that `ring` wants it in.
    pub(super) fn is_in_sync(&self, me: NodeId, ring: &Ring) -> bool {
        let chains = self.rows.chains().unwrap_or_default();
        chains.member_states.iter().all(|(id, member)| {
            let range = ring.range(*id);
            // A leaver is needed until its successor has copied the range.
            let is_needed =
                range.outcome().contains(&me) || range.phase() == Some(MovePhase::Copying);
            member.is_in_sync(me) || !range.is_voter(me) || !is_needed
        })
    }

    pub(super) fn member_state(
        &self,
        range: RangeId,
    ) -> Option<simpledynamo_protocol::ring::chain_config::MemberState> {
        let chains = self.rows.chains().unwrap_or_default();
        chains.member_states.get(&range).cloned()
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn page_cache(&self) -> MutexGuard<'_, Vec<(Key, Stamp)>> {
        self.page_cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn newly_durable(&self) -> MutexGuard<'_, Vec<Write>> {
        self.newly_durable.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store for SimDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Record>, StoreError> {
        self.rows.get(key)
    }

    fn waits_for_disk(&self) -> bool {
        self.state().is_cold
    }

    fn simulated_latency(&self) -> Option<Duration> {
        Some(Duration::from_millis(1))
    }

    fn commit(&self, batch: &[Write], durability: Durability) -> Result<(), StoreError> {
        let acks_early = {
            let mut state = self.state();
            state.syncing.clear();
            let fault = if batch.is_empty() { None } else { state.fault.take() };
            if fault.is_some() {
                state.fired.set();
            }
            match fault {
                Some(DiskFault::Torn) => state.torn = batch.to_vec(),
                Some(DiskFault::Forgotten) => state.forgotten = batch.to_vec(),
                Some(DiskFault::Lost | DiskFault::Full) | None => {}
            }
            state.failed |= fault.is_some();
            if state.dead || state.failed {
                return Err(StoreError::Failed { path: PathBuf::from("(simulated disk)") });
            }
            state.acks_early
        };
        #[cfg(feature = "broken-rules")]
        let tampered = crate::broken::is_broken(crate::broken::Rule::PagesWithRecord)
            .then(|| crate::broken::pages::postpone_pages(batch, &mut self.state().postponed));
        #[cfg(feature = "broken-rules")]
        let batch = tampered.as_deref().unwrap_or(batch);
        self.rows.commit(batch, if acks_early { Durability::Os } else { durability })?;
        if !acks_early {
            self.set_mark();
        }
        self.newly_durable().extend_from_slice(batch);
        Ok(())
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.rows.range(from, to, visit)
    }

    fn list(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(ListedRow) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.rows.list(from, to, visit)
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        self.rows.page(key, name)
    }

    fn page_names(
        &self,
        key: &Key,
        first: PageName,
        visit: &mut dyn FnMut(PageName, usize) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.rows.page_names(key, first, visit)
    }

    fn paged_keys(
        &self,
        from: u64,
        visit: &mut dyn FnMut(Key) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.rows.paged_keys(from, visit)
    }

    fn meta(&self) -> Result<Meta, StoreError> {
        self.rows.meta()
    }

    fn last_commit(&self) -> u64 {
        self.rows.last_commit()
    }

    fn skip_commit_numbers(&self, number: u64) {
        self.rows.skip_commit_numbers(number);
    }

    fn chains(&self) -> Result<chain::StoredChains, StoreError> {
        self.rows.chains()
    }

    fn snapshot(self: Arc<Self>) -> Option<Arc<dyn StoreSnapshot>> {
        Arc::new(self.rows.clone()).snapshot()
    }

    fn disk_stats(&self) -> DiskUsage {
        *self.usage()
    }
}
