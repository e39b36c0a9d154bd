//! Check times: when the last check of each range began, and what the node may have missed since.
//!
//! The times are logical, so a check that began just before a gap never counts for it.

use crate::ring::RangeId;
use std::collections::BTreeMap;

/// A logical time. The default is before the start of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(u64);

impl Moment {
    pub(super) const START: Moment = Moment(1);
}

/// An event in which the node may have missed writes. Each kind includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Gap {
    /// Some messages to this node were dropped.
    DroppedMessages,
    /// The node was cut off from a running peer.
    Partition,
    /// The node has stalled, lost its quorum or run out of disk space.
    Absence,
}

/// The replicas whose records a check has copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Coverage {
    /// The check has skipped a record, or has not ended.
    Incomplete,
    /// A quorum, which has every chosen record. The other replicas are silent.
    Quorum,
    /// All replicas that vote.
    Complete,
}

/// What the checks so far prove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncState {
    /// Every range has a complete check that began after the last gap.
    pub in_sync: bool,
    /// Every range has a complete check that began after the last partition or absence.
    pub caught_up: bool,
    /// Every range has a check with at least a quorum that began after the last absence.
    pub caught_up_with_quorum: bool,
}

/// When the last checks began that had each coverage, or a better one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastChecks {
    pub(super) complete: Moment,
    pub(super) quorum: Moment,
}

#[derive(Clone, Copy, Debug, Default)]
struct RangeTimes {
    /// The checks that have copied their records.
    ended: LastChecks,
    /// Those that had ended when the last wait for pages began.
    awaiting_pages: LastChecks,
}

#[derive(Clone, Debug)]
pub(super) struct CheckTimes {
    now: Moment,
    ranges: BTreeMap<RangeId, RangeTimes>,
    /// The oldest check of any range, among those that have their pages. A range that changes
    /// later does not lower it, because its move copies the records.
    oldest: LastChecks,
    last_gap: Moment,
    last_partition: Moment,
    last_absence: Moment,
}

impl CheckTimes {
    pub(super) fn new() -> CheckTimes {
        CheckTimes {
            now: Moment::START,
            ranges: BTreeMap::new(),
            oldest: LastChecks::default(),
            last_gap: Moment::START,
            last_partition: Moment::START,
            last_absence: Moment::START,
        }
    }

    pub(super) fn now(&self) -> Moment {
        self.now
    }

    /// Returns a time that is later than the beginning of every check so far.
    pub(super) fn advance(&mut self) -> Moment {
        self.now.0 += 1;
        self.now
    }

    pub(super) fn add_gap(&mut self, gap: Gap) {
        self.last_gap = self.advance();
        if gap >= Gap::Partition {
            self.last_partition = self.now;
        }
        if gap == Gap::Absence {
            self.last_absence = self.now;
        }
    }

    pub(super) fn add_check(&mut self, range: RangeId, began: Moment, coverage: Coverage) {
        let last = &mut self.ranges.entry(range).or_default().ended;
        debug_assert!(last.complete <= last.quorum && last.quorum <= began && began <= self.now);
        match coverage {
            Coverage::Incomplete => {}
            Coverage::Quorum => last.quorum = began,
            Coverage::Complete => *last = LastChecks { complete: began, quorum: began },
        }
    }

    pub(super) fn of(&self, range: RangeId) -> LastChecks {
        self.ranges.get(&range).map(|times| times.ended).unwrap_or_default()
    }

    pub(super) fn forget(&mut self, has_changed: impl Fn(&RangeId) -> bool) {
        self.ranges.retain(|range, _| !has_changed(range));
    }

    pub(super) fn await_pages(&mut self) {
        self.ranges.values_mut().for_each(|times| times.awaiting_pages = times.ended);
    }

    /// Counts the checks that have waited for their pages. Returns whether the oldest complete
    /// check of `ranges` is now a later one.
    pub(super) fn pages_copied(&mut self, ranges: &[RangeId]) -> bool {
        let mut oldest = LastChecks { complete: self.now, quorum: self.now };
        for range in ranges {
            let last = self.ranges.get(range).copied().unwrap_or_default().awaiting_pages;
            oldest.complete = oldest.complete.min(last.complete);
            oldest.quorum = oldest.quorum.min(last.quorum);
        }
        let has_advanced = oldest.complete > self.oldest.complete;
        self.oldest.complete = self.oldest.complete.max(oldest.complete);
        self.oldest.quorum = self.oldest.quorum.max(oldest.quorum);
        has_advanced
    }

    pub(super) fn state(&self) -> SyncState {
        let state = SyncState {
            in_sync: self.oldest.complete >= self.last_gap,
            caught_up: self.oldest.complete >= self.last_partition,
            caught_up_with_quorum: self.oldest.quorum >= self.last_absence,
        };
        debug_assert!(state.caught_up || !state.in_sync);
        debug_assert!(state.caught_up_with_quorum || !state.caught_up);
        state
    }
}
