//! Pending walks: the node's handle on its [`WalkSchedule`].
//!
//! The writer thread adds the keys that may lack pages or have garbage, and the walker takes them.
//! Anti-entropy and chains wait for the missing pages before they call the replica in sync.

use parking_lot::{Mutex, MutexGuard};
use simpledynamo_protocol::{
    pages::schedule::{Barrier, WalkSchedule},
    record::{Key, Record},
    ring::RangeId,
};
use std::sync::Arc;
use tokio::sync::Notify;

use crate::broken::{Rule, is_broken};

/// Cheap to clone, and usable from any thread.
#[derive(Clone)]
pub struct PendingWalks(Arc<WalksShared>);

struct WalksShared {
    schedule: Mutex<WalkSchedule>,
    /// Chains: the ranges whose new tail is this node, and whose reads wait for its pages.
    joining: Mutex<Vec<RangeId>>,
    changed: Notify,
}

impl PendingWalks {
    #[must_use]
    pub fn new(schedule: WalkSchedule) -> PendingWalks {
        let (joining, changed) = Default::default();
        PendingWalks(Arc::new(WalksShared { schedule: schedule.into(), joining, changed }))
    }

    pub(crate) fn schedule(&self) -> MutexGuard<'_, WalkSchedule> {
        self.0.schedule.lock()
    }

    /// Notes a change of a key, one of whose two records has pages.
    pub(super) fn replace(&self, key: &Key, old: Option<&Record>, new: Option<&Record>) {
        if self.schedule().replace(key, old, new) {
            self.0.changed.notify_one();
        }
    }

    pub(super) fn add_incomplete(&self, key: &Key) {
        self.schedule().add_incomplete(key);
        self.0.changed.notify_one();
    }

    /// Whether the selected keys have all pages that they lacked when the barrier was taken.
    pub(super) fn has_passed(&self, barrier: Barrier, select: impl Fn(&Key) -> bool) -> bool {
        is_broken(Rule::WalkBeforeVote) || self.schedule().has_passed(barrier, select)
    }

    pub(super) fn set_joining(&self, ranges: Vec<RangeId>) {
        *self.0.joining.lock() = ranges;
    }

    pub(crate) fn is_joining(&self, range: RangeId) -> bool {
        self.0.joining.lock().contains(&range)
    }

    /// Waits until a key has become due.
    pub(crate) async fn changed(&self) {
        self.0.changed.notified().await;
    }
}
