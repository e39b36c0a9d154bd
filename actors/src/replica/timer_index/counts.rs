//! Histogram of due times: counts the due entries of a kind without their keys.
//!
//! The past needs one counter. The future has one for each distinct time, but only for the earliest
//! times, so a refill must count again before the clock passes them.

use simpledynamo_protocol::time::WallMillis;
use std::collections::{BTreeMap, btree_map::Entry};

#[derive(Debug)]
pub(super) struct DueCounts {
    /// `due` counts the entries before this time. It is never after `end`.
    horizon: WallMillis,
    due: u64,
    future: BTreeMap<WallMillis, u64>,
    times_max: usize,
    /// The entries from this time on are not counted.
    end: WallMillis,
}

impl DueCounts {
    pub(super) fn new(horizon: WallMillis, times_max: usize) -> DueCounts {
        DueCounts { horizon, due: 0, future: BTreeMap::new(), times_max, end: WallMillis::MAX }
    }

    pub(super) fn insert(&mut self, at: WallMillis) {
        if at < self.horizon {
            self.due += 1;
        } else if at < self.end {
            *self.future.entry(at).or_default() += 1;
            if self.future.len() > self.times_max
                && let Some((last, _)) = self.future.pop_last()
            {
                self.end = last;
            }
        }
    }

    pub(super) fn remove(&mut self, at: WallMillis) {
        if at < self.horizon {
            debug_assert!(self.due > 0, "an entry at {at} was never counted");
            self.due = self.due.saturating_sub(1);
        } else if let Entry::Occupied(mut count) = self.future.entry(at) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// The counts cannot follow a clock that is set back.
    pub(super) fn advance(&mut self, horizon: WallMillis) {
        self.horizon = horizon.clamp(self.horizon, self.end);
        while let Some(first) = self.future.first_entry().filter(|it| *it.key() < self.horizon) {
            self.due += first.remove();
        }
    }

    pub(super) fn due(&self) -> u64 {
        self.due
    }

    /// Whether [`DueCounts::due`] is exact for every horizon from `first` to `last`.
    pub(super) fn covers(&self, first: WallMillis, last: WallMillis) -> bool {
        self.horizon <= first && last <= self.end
    }
}
