//! Digest comparison: narrows a range down to the intervals that a check must list.
//!
//! Under load many buckets differ only because of writes in flight. So a voter compares the digests
//! of a large range several times, and lists only the buckets that differed **every** time.
//! Replicas collect a tombstone a second apart, so it also pauses while many buckets differ.

use super::{Context, LIST_ROWS};
use crate::{
    message::Digests,
    record::Key,
    register::digest,
    ring::{NodeId, RangeId, Ring},
};
use std::{collections::BTreeMap, time::Duration};

/// From this many rows on, a range's digests are compared repeatedly. In a smaller range, listing a
/// bucket is cheaper than fetching the digests again.
const LARGE_RANGE: u64 = 32 * digest::BUCKETS as u64;

/// From this many rows on, a range that differs is compared again in the finer buckets of the grid.
pub const GRID_RANGE: u64 = 128 * digest::BUCKETS as u64;
/// Differing buckets are listed once this many comparisons in a row have not reduced their number.
const FRUITLESS_COMPARISONS: u32 = 3;

/// From this many differing buckets of the grid on, they are compared again after a pause.
const MANY_BUCKETS: usize = 32;
/// That pause is longer than the time between two batches of the [sweep](crate::register::sweep).
const COMPARISON_PAUSE: Duration = Duration::from_millis(1_200);

/// Limit on digest comparisons per check of a range.
const COMPARISONS_MAX: u32 = 32;

pub(super) enum Verdict {
    CompareAfter(Duration),
    /// The first and the last prefix of each interval.
    List(Vec<(u64, u64)>),
}

#[derive(Clone, Debug)]
pub(super) struct Comparison {
    range: RangeId,
    /// The buckets whose digests have differed every time, in ascending order.
    differing: Vec<usize>,
    /// Whether those are buckets of the grid, in a ring that is not split.
    pub(super) uses_grid: bool,
    /// Consecutive comparisons that have not shrunk `differing`.
    fruitless: u32,
    count: u32,
    /// The length of `differing` at the last pause. Another pause follows only if it has halved.
    differing_at_pause: usize,
}

impl Comparison {
    /// Compares only `buckets`, which must be in ascending order.
    pub(super) fn new(range: RangeId, buckets: impl IntoIterator<Item = usize>) -> Comparison {
        Comparison {
            range,
            differing: buckets.into_iter().collect(),
            uses_grid: false,
            fruitless: 0,
            count: 0,
            differing_at_pause: usize::MAX,
        }
    }

    /// The number of digests in a reply.
    pub(super) fn buckets(&self, ring: &Ring) -> usize {
        let count = if self.uses_grid { digest::grid_buckets } else { digest::buckets };
        count(ring, self.range)
    }

    /// Whether the key is listed only because its bucket lies between two that differ.
    pub(super) fn has_ruled_out(&self, ring: &Ring, key: &Key) -> bool {
        let bucket = || digest::bucket_of(ring, self.range, key.prefix());
        !self.uses_grid && self.differing.binary_search(&bucket()).is_err()
    }

    /// Compares this node's digests with `answers`. Without `may_repeat`, they are the last ones.
    pub(super) fn add(
        &mut self,
        cx: &Context,
        mine: &Digests,
        answers: &BTreeMap<NodeId, Digests>,
        may_repeat: bool,
    ) -> Verdict {
        let differs = |bucket: &usize| {
            answers.values().any(|other| other.buckets.get(*bucket) != mine.buckets.get(*bucket))
        };
        let before = self.differing.len();
        if answers.values().all(|other| other.buckets == mine.buckets) {
            return Verdict::List(Vec::new());
        }
        self.differing.retain(differs);
        self.fruitless = if self.differing.len() < before { 0 } else { self.fruitless + 1 };
        self.count += 1;
        let may_repeat = may_repeat && !self.differing.is_empty();
        let may_refine = !(self.uses_grid || cx.ring.is_split()) && cx.transfer.is_none();
        if may_repeat && may_refine && mine.live >= GRID_RANGE {
            self.uses_grid = true;
            self.differing = (0..self.buckets(&cx.ring)).collect();
            return Verdict::CompareAfter(Duration::ZERO);
        }
        let may_shrink = self.fruitless < FRUITLESS_COMPARISONS && self.count < COMPARISONS_MAX;
        if may_repeat && may_shrink && !cx.learner && mine.live >= LARGE_RANGE {
            return Verdict::CompareAfter(Duration::ZERO);
        }
        let may_settle =
            (MANY_BUCKETS..=self.differing_at_pause / 2).contains(&self.differing.len());
        if may_repeat && may_settle && !cx.learner && self.uses_grid {
            self.differing_at_pause = self.differing.len();
            return Verdict::CompareAfter(COMPARISON_PAUSE);
        }
        Verdict::List(self.intervals(&cx.ring, answers))
    }

    /// Neighbors share a listing, which saves round trips. If most of the buckets that have rows
    /// differ, the whole range is listed.
    fn intervals(&self, ring: &Ring, answers: &BTreeMap<NodeId, Digests>) -> Vec<(u64, u64)> {
        let buckets = self.buckets(ring);
        let rows = answers.values().map(|digests| digests.live).max().unwrap_or(0).max(1);
        let used = |digests: &Digests| digests.buckets.iter().filter(|sum| **sum != 0).count();
        let reach = if 2 * self.differing.len() > answers.values().map(used).max().unwrap_or(0) {
            buckets
        } else {
            (buckets as u64 * u64::from(LIST_ROWS) / 2 / rows) as usize
        };
        let differing = self.differing.iter().copied();
        if self.uses_grid {
            digest::grid_intervals(ring, self.range, differing, reach)
        } else {
            digest::intervals(ring, self.range, differing, reach)
        }
    }
}
