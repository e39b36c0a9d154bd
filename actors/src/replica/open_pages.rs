//! Open pages: the intervals of the ring in which catch-up may still install the records that it
//! has listed.
//!
//! The writer collects no tombstone in them. A record that arrives after its key was deleted
//! therefore meets the tombstone, however late it is. The sweep repeats the collection.
//!
//! The replica may also have missed the deletion. It therefore hides its absent floor from the
//! sweep, which would take the missing row for a collected tombstone, and collect the others.

use crate::broken::{Rule, is_broken};
use parking_lot::Mutex;
use simpledynamo_protocol::record::Key;
use std::sync::{Arc, Weak};

/// The first and the last prefix of each interval.
type Intervals = Vec<(u64, u64)>;

/// Keeps its intervals open until its last clone is dropped.
#[derive(Clone, Default)]
pub(super) struct OpenPagesGuard(Arc<Intervals>);

#[derive(Debug, Default)]
pub(super) struct OpenPages(Mutex<Vec<Weak<Intervals>>>);

impl OpenPages {
    pub(super) fn guard(&self, intervals: impl Iterator<Item = (u64, u64)>) -> OpenPagesGuard {
        let guard = OpenPagesGuard(Arc::new(intervals.collect()));
        let mut guards = self.0.lock();
        guards.retain(|guard| guard.strong_count() > 0);
        guards.push(Arc::downgrade(&guard.0));
        guard
    }

    pub(super) fn contain(&self, key: &Key) -> bool {
        let overlaps = |(first, last): &(u64, u64)| (*first..=*last).contains(&key.prefix());
        !is_broken(Rule::CopyKeepsTombstones)
            && self.0.lock().iter().filter_map(Weak::upgrade).any(|open| open.iter().any(overlaps))
    }
}
