//! Run counts: the one entity that counts the failed and the stuck runs, for the metrics.
//!
//! A stuck run is counted until a time, which it extends. A run whose key was deleted thus drops
//! out of the count without a message.

use crate::entity::{Cx, Handle};
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;
use std::collections::BTreeMap;

/// The times until which runs are counted are multiples of this, so that they are few.
const PERIOD: WallMillis = 20 * 60_000;

/// The entity with the counts of all workflows.
#[derive(Default, Serialize, Deserialize)]
pub struct RunCounts(BTreeMap<String, StoredCount>);

#[derive(Default, Serialize, Deserialize)]
struct StoredCount {
    failed: u64,
    stuck_until: BTreeMap<WallMillis, u64>,
}

/// The runs of one workflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunCount {
    /// The runs that have ever ended with an error, other than their cancellation.
    pub failed: u64,
    /// The runs that are stuck now.
    pub stuck: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Recount {
    pub(super) workflow: String,
    pub(super) has_failed: bool,
    /// The time until which the run was counted as stuck, and the new one.
    pub(super) old: Option<WallMillis>,
    pub(super) new: Option<WallMillis>,
}

impl RunCounts {
    /// The name of the entity.
    pub const KEY: &str = "counts";

    /// The counts by workflow at this time.
    #[must_use]
    pub fn at(&self, now: WallMillis) -> BTreeMap<String, RunCount> {
        let counts = self.0.iter().map(|(workflow, StoredCount { failed, stuck_until })| {
            let stuck = stuck_until.range(now..).map(|(_, count)| count).sum();
            (workflow.clone(), RunCount { failed: *failed, stuck })
        });
        counts.collect()
    }

    /// The time until which a run that is stuck at `now` counts. It is at least a period away.
    pub(super) fn counted_until(now: WallMillis) -> WallMillis {
        (now / PERIOD + 2) * PERIOD
    }
}

impl Handle<Recount> for RunCounts {
    type Reply = ();
    fn handle(&mut self, Recount { workflow, has_failed, old, new }: Recount, cx: &mut Cx<Self>) {
        let StoredCount { failed, stuck_until } = self.0.entry(workflow).or_default();
        *failed += u64::from(has_failed);
        if let Some(count) = old.and_then(|until| stuck_until.get_mut(&until)) {
            *count = count.saturating_sub(1);
        }
        if let Some(until) = new {
            *stuck_until.entry(until).or_default() += 1;
        }
        stuck_until.retain(|until, count| *until > cx.now && *count > 0);
    }
}

crate::entity!(RunCounts as "@workflows": Recount);
