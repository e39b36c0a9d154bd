//! Memory budget: divides a node's memory limit among its caches, memtables and queues, and meters
//! what each part uses.
//!
//! Every part has its full size at a limit of 1 GiB, and shrinks in proportion below that.

use super::{cgroup::MemoryLimit, metrics::Gauge};
use parking_lot::Mutex;
use std::{collections::BTreeMap, fmt, sync::Arc};

const MIB: usize = 1 << 20;
/// The smallest limit under which all parts have their full sizes.
const FULL_LIMIT: u64 = 1 << 30;

/// The sizes in bytes that `cluster.toml` does not set. The default has no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeBudget {
    pub limit: Option<u64>,
}

impl NodeBudget {
    #[must_use]
    pub fn of(memory: Option<MemoryLimit>) -> NodeBudget {
        NodeBudget { limit: memory.map(|memory| memory.limit) }
    }

    /// Whether the parts are smaller than their full sizes.
    #[must_use]
    pub fn is_reduced(self) -> bool {
        self.limit.is_some_and(|limit| limit < FULL_LIMIT)
    }

    /// Scales a full size, such as the default of a setting.
    #[must_use]
    pub fn fit(self, bytes: usize) -> usize {
        let limit = self.limit.map_or(FULL_LIMIT, |limit| limit.min(FULL_LIMIT));
        (bytes as u64 * limit / FULL_LIMIT) as usize
    }

    /// The active memtable and the one that is being flushed.
    #[must_use]
    pub fn memtables(self) -> usize {
        self.fit(128 * MIB)
    }

    /// The records that wait for the writer. Its batch may touch half as much.
    #[must_use]
    pub fn writer_queue(self) -> usize {
        self.fit(64 * MIB)
    }

    /// The state of keys without a coordinator. The full size holds about 100,000 small ones.
    #[must_use]
    pub fn proposer_cache(self) -> usize {
        self.fit(32 * MIB)
    }

    /// The values that coordinators keep between two requests.
    #[must_use]
    pub fn idle_coordinators(self) -> usize {
        self.fit(32 * MIB)
    }

    /// The changes that wait for the change feed.
    #[must_use]
    pub fn change_feed(self) -> usize {
        self.fit(16 * MIB)
    }

    /// The waiting tells of a program.
    #[must_use]
    pub fn tells(self) -> usize {
        self.fit(256 * MIB)
    }
}

/// The bytes of one part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUse {
    pub budget: u64,
    pub used: u64,
}

struct Meter {
    part: &'static str,
    budget: u64,
    used: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The meters of a node's parts. A part may have several, such as one for each shard.
#[derive(Default)]
pub struct MemoryMeters(Mutex<Vec<Meter>>);

impl MemoryMeters {
    /// The meter does not keep `owner` alive, because metrics outlive their node.
    pub fn add<T: Send + Sync + ?Sized + 'static>(
        &self,
        part: &'static str,
        budget: usize,
        owner: &Arc<T>,
        used: fn(&T) -> u64,
    ) {
        let owner = Arc::downgrade(owner);
        let used = Box::new(move || owner.upgrade().map_or(0, |owner| used(&owner)));
        self.0.lock().push(Meter { part, budget: budget as u64, used });
    }

    /// Adds a meter for a part that only its own thread can read.
    pub fn add_gauge(&self, part: &'static str, budget: usize) -> Arc<Gauge> {
        let gauge = Arc::default();
        self.add(part, budget, &gauge, Gauge::get);
        gauge
    }

    #[must_use]
    pub fn read(&self) -> BTreeMap<&'static str, MemoryUse> {
        let mut parts = BTreeMap::<_, MemoryUse>::new();
        for meter in self.0.lock().iter() {
            let sum = parts.entry(meter.part).or_default();
            sum.budget = sum.budget.saturating_add(meter.budget);
            sum.used += (meter.used)();
        }
        parts
    }
}

impl fmt::Debug for MemoryMeters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.lock().iter().map(|meter| meter.part)).finish()
    }
}
