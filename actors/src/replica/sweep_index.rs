//! The sweep index, as the writer and the anti-entropy actor share it.

use crate::common::memory::MemoryMeters;
use parking_lot::{Mutex, MutexGuard};
use simpledynamo_protocol::{
    record::Key,
    register::group_rows::changes_sweep,
    register::sweep::{Due, SweepIndex, rank},
    ring::{NodeId, Ring},
};
use std::sync::Arc;

/// Even the smallest index holds thousands of keys, or some of the longest.
const BYTES_MIN: usize = 4 << 20;

#[derive(Clone)]
pub(crate) struct SharedSweepIndex {
    me: NodeId,
    index: Arc<Mutex<SweepIndex>>,
}

impl SharedSweepIndex {
    pub(crate) fn new(me: NodeId, bytes_max: usize, meters: &MemoryMeters) -> SharedSweepIndex {
        let bytes_max = bytes_max.max(BYTES_MIN);
        let index = Arc::new(Mutex::new(SweepIndex::new(bytes_max)));
        let budget = bytes_max.saturating_add(bytes_max / 4);
        meters.add("sweep_index", budget, &index, |index| index.lock().bytes() as u64);
        SharedSweepIndex { me, index }
    }

    /// Notes a change of a row, if this node sweeps the key.
    #[inline]
    pub(super) fn change(&self, ring: &Ring, key: &Key, old: Option<Due>, new: Option<Due>) {
        if changes_sweep(key, old, new)
            && let Some(rank) = rank(ring.locate(key), self.me)
            && let [old, new] = [old, new].map(|due| due?.for_replica(rank))
            && (old.is_some() || new.is_some())
        {
            let mut index = self.lock();
            index.change(key, old, new);
            index.inspect(key, new);
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SweepIndex> {
        self.index.lock()
    }
}
