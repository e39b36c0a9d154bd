//! Scan planning: the ranges that one page lists concurrently, and when a request is repeated.
//!
//! A page covers as many ranges as are expected to fill it, judging by the previous page, like
//! Cassandra's range reads. A small database then takes one round trip, and a large one is read one
//! range at a time. The estimate affects only the cost: a page ends where a listing is cut short.

use crate::ring::{RangeId, Ring};
use std::{ops::RangeInclusive, time::Duration};

/// The most ranges of one page: all ranges of a new cluster.
const RANGES_MAX: usize = 256;
/// The most rows that a page expects from several ranges, which bounds its memory.
const PLANNED_ROWS_MAX: u32 = 4_096;
/// The rows that a range may list beyond twice its share of the page, because small shares vary.
const SPARE_ROWS: u32 = 8;

/// The least delay before the first resend, which signals to a chain that its tail may be dead.
const FIRST_RESEND_MIN: Duration = Duration::from_millis(200);
/// The least interval of later resends. A frame may be lost, or a chain may have changed.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// A tail answers after two round trips, because it confirms its epoch. The third is a margin.
const RESEND_ROUND_TRIPS: u32 = 3;

/// The part of one range that a page lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PagePart {
    pub range: RangeId,
    /// The first prefix.
    pub from: u64,
    /// The last prefix, inclusive.
    pub to: u64,
    /// The most rows to list.
    pub rows: u32,
}

impl PagePart {
    /// The number of its prefixes before `end`, or of all if there is no end.
    #[must_use]
    pub fn width_before(&self, end: Option<u64>) -> u128 {
        let after = u128::from(self.to) + 1;
        end.map_or(after, |end| after.min(end.into())).saturating_sub(self.from.into())
    }
}

/// The ranges of one page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PagePlan {
    /// In ring order. Empty if no position is left.
    pub parts: Vec<PagePart>,
    /// The first position after the parts that is still to be listed.
    pub next: Option<u64>,
}

/// An estimate of the distance between rows on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowSpacing(u128);

impl RowSpacing {
    /// The estimate before the first page.
    pub const EMPTY_RING: RowSpacing = RowSpacing(1 << u64::BITS);

    /// The estimate after `rows` rows were found in `width` prefixes.
    #[must_use]
    pub fn of(rows: usize, width: u128) -> RowSpacing {
        // Without the factor, pages of one row would never widen over an empty stretch.
        RowSpacing(width.saturating_mul(2) / (2 * rows as u128 + 1))
    }

    /// Plans a page of about `rows` rows from the position `from`. `scope` has the intervals of
    /// prefixes to list, sorted and disjoint.
    #[must_use]
    pub fn plan(
        self,
        ring: &Ring,
        scope: &[RangeInclusive<u64>],
        from: u64,
        rows: u32,
    ) -> PagePlan {
        let planned_rows = rows.clamp(1, PLANNED_ROWS_MAX);
        let width_max = self.0.saturating_mul(planned_rows.into());
        let mut plan = PagePlan::default();
        let mut width = 0;
        for (first, last, range) in segments_within(ring, scope).filter(|it| it.1 >= from) {
            let part = PagePart { range, from: first.max(from), to: last, rows };
            width += part.width_before(None);
            if !plan.parts.is_empty() && (width > width_max || plan.parts.len() == RANGES_MAX) {
                plan.next = Some(part.from);
                break;
            }
            plan.parts.push(part);
        }
        // The first range may fill the page. The limits of the others bound the cost of a wrong
        // estimate.
        let share = planned_rows / u32::try_from(plan.parts.len().max(1)).unwrap_or(u32::MAX);
        for part in plan.parts.iter_mut().skip(1) {
            part.rows = planned_rows.min(2 * share + SPARE_ROWS);
        }
        plan
    }
}

/// The [segments](Ring::segments) of the ring, cut to the intervals of `scope`.
fn segments_within(
    ring: &Ring,
    scope: &[RangeInclusive<u64>],
) -> impl Iterator<Item = (u64, u64, RangeId)> {
    ring.segments().into_iter().flat_map(move |(first, last, range)| {
        let later = scope.iter().skip(scope.partition_point(|it| *it.end() < first));
        let overlapping = later.take_while(move |it| *it.start() <= last);
        overlapping.map(move |it| (first.max(*it.start()), last.min(*it.end()), range))
    })
}

/// The delays after which a scan repeats an unanswered request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResendDelays {
    pub first: Duration,
    pub later: Duration,
}

impl ResendDelays {
    /// `round_trip` is the longest one between nodes. The first resend comes before `deadline` even
    /// if that measurement is an outlier.
    #[must_use]
    pub fn new(round_trip: Duration, deadline: Duration) -> ResendDelays {
        let expected = round_trip.saturating_mul(RESEND_ROUND_TRIPS).min(deadline * 2 / 3);
        ResendDelays {
            first: expected.max(FIRST_RESEND_MIN),
            later: expected.max(RESEND_INTERVAL_MIN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::NodeId;

    const ALL: &[RangeInclusive<u64>] = &[RangeInclusive::new(0, u64::MAX)];

    fn ring() -> Ring {
        let mut map = Ring::new([1, 2, 3].map(NodeId), 3).map().successor();
        map.split(9);
        Ring::of(map).unwrap()
    }

    #[test]
    fn a_page_covers_the_ranges_that_are_expected_to_fill_it() {
        let ranges = |spacing: RowSpacing| spacing.plan(&ring(), ALL, 0, 1_000).parts.len();
        assert_eq!(ranges(RowSpacing::EMPTY_RING), RANGES_MAX);
        assert_eq!(ranges(RowSpacing::of(1_000_000, 1 << 64)), 1);
        assert!((9..=12).contains(&ranges(RowSpacing::of(50_000, 1 << 64))));
    }

    #[test]
    fn a_wrong_estimate_costs_a_bounded_number_of_rows() {
        let plan = RowSpacing::EMPTY_RING.plan(&ring(), ALL, 0, 1_000);
        assert!(plan.parts.iter().map(|part| part.rows).sum::<u32>() < 5_000);
    }

    #[test]
    fn pages_cover_their_scope_once() {
        let scope = [5..=1 << 60, 1 << 62..=1 << 62, 1 << 63..=u64::MAX];
        for spacing in [RowSpacing::EMPTY_RING, RowSpacing::of(900, 1 << 64), RowSpacing(0)] {
            let mut covered: Vec<RangeInclusive<u64>> = Vec::new();
            let mut next = Some(0);
            while let Some(from) = next {
                let plan = spacing.plan(&ring(), &scope, from, 100);
                for part in plan.parts {
                    let before = covered.pop_if(|last| *last.end() + 1 == part.from);
                    covered.push(before.map_or(part.from, |it| *it.start())..=part.to);
                }
                next = plan.next;
            }
            assert_eq!(covered, scope);
        }
    }

    #[test]
    fn resends_follow_the_round_trip_within_the_deadline() {
        let ms = Duration::from_millis;
        let first = |round_trip| ResendDelays::new(ms(round_trip), ms(3_000)).first;
        assert_eq!([1, 300, 9_000].map(first), [ms(200), ms(900), ms(2_000)]);
    }
}
