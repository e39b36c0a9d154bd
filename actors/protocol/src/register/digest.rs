//! Digests: checksums that let two replicas find their differences cheaply.
//!
//! A range is divided into *buckets*, which are intervals of ring positions. A bucket's digest is
//! the sum, over its rows, of a 64-bit hash of position, ballot and version. A write updates it in
//! a few nanoseconds, without the Merkle trees of Dynamo (§4.7). Rows are stored in order of
//! position, so a short scan lists a bucket.
//!
//! Digests and counts are kept per *cell*: the part of a range that lies in one of the smallest
//! possible slots. A split never cuts a cell, so it needs no scan of the store. A split ring's
//! buckets are a fixed grid of 65,536. Until the first split, each range has [`BUCKETS`] equal
//! buckets instead, and uses the grid only if it is large.
//!
//! Caveat: different rows have equal digests with probability 2⁻⁶⁴. That only delays a copy.

use super::counts::{KeyCounts, LiveRows, plus};
use super::group_rows::count_members;
use crate::{
    message::Row,
    record::{Datum, Key, Record, ballot::Stamp},
    ring::{RangeId, Ring, map::SLOT_BITS_MAX},
    time::WallMillis,
};
use simpledynamo_data::value::key_groups::client_name;
use simpledynamo_data::{
    common::splitmix,
    value::{
        database::is_reserved,
        intent::{LOCKED_ABSENT, LOCKED_PRESENT},
    },
};
use smallvec::SmallVec;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

/// Buckets per range of a ring that is not split. Their digests take 2 KiB.
pub const BUCKETS: usize = 256;
/// The bits of a prefix below those that select its bucket of the grid, and its slot.
const BUCKET_SHIFT: u32 = 48;
const GRID_BUCKETS: usize = 1 << (u64::BITS - BUCKET_SHIFT);
const SLOT_SHIFT: u32 = u64::BITS - SLOT_BITS_MAX;
const CELL_BUCKETS: usize = 1 << (SLOT_SHIFT - BUCKET_SHIFT);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDigest {
    pub buckets: Vec<u64>,
    /// Clients' rows with a value, including expired ones not yet deleted.
    pub live: u64,
}

#[derive(Clone, Debug, Default)]
struct DigestCell {
    buckets: [u64; CELL_BUCKETS],
    live: u64,
    /// All rows, including tombstones.
    rows: u64,
    paged_bytes: u64,
    /// The databases that have had a key here, by number.
    databases: SmallVec<(usize, LiveRows), 1>,
}

/// What one row adds to the digests and counts.
#[derive(Clone, Copy, Default)]
pub(super) struct RowSummary {
    digest: u64,
    rows: u64,
    pub(super) live: u64,
    pub(super) paged_bytes: u64,
    pub(super) counted: (u64, Option<WallMillis>),
    /// The members of a key group that have an expiry.
    pub(super) expiring_members: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupSize {
    pub bytes: u64,
    pub members: u64,
    pub register: Key,
}

/// The digests and counts of all ranges, including those that this node does not replicate.
#[derive(Clone, Debug)]
pub struct Digests {
    ring: Ring,
    /// The cells that have rows, by their last prefix.
    cells: BTreeMap<u64, Box<DigestCell>>,
    /// The buckets of each range, while the ring is not split.
    unsplit: BTreeMap<RangeId, Vec<u64>>,
    /// The number of all rows, and of live rows.
    totals: (u64, u64),
    /// The number of rows and of members of key groups that have an expiry.
    expiring: u64,
    tombstones: u64,
    groups: BTreeSet<GroupSize>,
}

/// The size of the datum if it is a large collection, or else 0.
#[must_use]
pub fn paged_bytes(datum: &Datum) -> u64 {
    datum.root().map_or(0, |root| root.bytes() as u64)
}

impl Digests {
    #[must_use]
    pub fn new(ring: Ring) -> Digests {
        let unsplit = ring.ranges().filter(|_| !ring.is_split());
        let unsplit = unsplit.map(|range| (range, vec![0; BUCKETS])).collect();
        Digests {
            ring,
            cells: BTreeMap::new(),
            unsplit,
            totals: (0, 0),
            expiring: 0,
            tombstones: 0,
            groups: BTreeSet::new(),
        }
    }

    /// Switches to a newer ring map.
    pub fn adopt(&mut self, ring: Ring) {
        self.unsplit.retain(|_, _| !ring.is_split());
        self.ring = ring;
    }

    /// Updates the digests and counts when the key's record changes from `old` to `new`.
    pub fn change(&mut self, key: &Key, old: Option<&Record>, new: Option<&Record>) {
        let prefix = key.prefix();
        let summary = |record: Option<&Record>| RowSummary {
            digest: record.map_or(0, |record| row(prefix, record.stamp)),
            rows: u64::from(record.is_some()),
            live: live(record),
            paged_bytes: record.map_or(0, |record| paged_bytes(&record.datum)),
            counted: counted(record),
            expiring_members: 0,
        };
        let (mut before, mut after) = (summary(old), summary(new));
        count_members(&mut self.groups, key, [(old, &mut before), (new, &mut after)]);
        self.replace(key, prefix, before, after);
    }

    /// Adds a row that was found at startup. If `needs_record` holds, use [`Digests::change`].
    pub fn add_row(&mut self, row: &Row, paged_bytes: u64) {
        let prefix = row.key.prefix();
        let live = u64::from(row.deleted_at.is_none() && row.expires_at != Some(LOCKED_ABSENT));
        let expires = |at: &WallMillis| row.deleted_at.is_none() && *at > LOCKED_PRESENT;
        let (digest, counted) =
            (self::row(prefix, row.stamp), (live, row.expires_at.filter(expires)));
        let new = RowSummary { digest, rows: 1, live, paged_bytes, counted, expiring_members: 0 };
        self.replace(&row.key, prefix, RowSummary::default(), new);
    }

    fn replace(&mut self, key: &Key, prefix: u64, old: RowSummary, new: RowSummary) {
        let update = |sum: &mut u64| *sum = sum.wrapping_add(new.digest).wrapping_sub(old.digest);
        if !self.unsplit.is_empty() {
            let range = self.ring.range_of_key(key);
            let bucket = bucket_of(&self.ring, range, prefix);
            self.unsplit.get_mut(&range).and_then(|it| it.get_mut(bucket)).map(update);
        }
        let end = self.ring.segment_end(prefix).min(prefix | ((1 << SLOT_SHIFT) - 1));
        let cell = self.cells.entry(end).or_default();
        cell.buckets.get_mut((prefix >> BUCKET_SHIFT) as usize % CELL_BUCKETS).map(update);
        for rows in [&mut cell.rows, &mut self.totals.0] {
            *rows = (*rows + new.rows).saturating_sub(old.rows);
        }
        cell.paged_bytes = (cell.paged_bytes + new.paged_bytes).saturating_sub(old.paged_bytes);
        let expiring = |row: &RowSummary| u64::from(row.counted.1.is_some()) + row.expiring_members;
        self.expiring = (self.expiring + expiring(&new)).saturating_sub(expiring(&old));
        let dead = |row: &RowSummary| row.rows.saturating_sub(row.live);
        self.tombstones = (self.tombstones + dead(&new)).saturating_sub(dead(&old));
        if !is_reserved(key) {
            for live in [&mut cell.live, &mut self.totals.1] {
                *live = (*live + new.live).saturating_sub(old.live);
            }
            let number = client_name(key).0.number();
            if cell.databases.iter().all(|(known, _)| *known != number) {
                cell.databases.push((number, LiveRows::default()));
            }
            let database = cell.databases.iter_mut().filter(|(known, _)| *known == number);
            database.for_each(|(_, rows)| {
                rows.change(old.counted, new.counted);
                rows.change_expiring(old.expiring_members, new.expiring_members);
            });
        }
        if cell.rows == 0 {
            self.cells.remove(&end);
        }
    }

    /// The cells of a range that have rows, each with its last prefix.
    fn cells_of(&self, range: RangeId) -> impl Iterator<Item = (u64, &DigestCell)> {
        let (low, high) = self.ring.edges(range);
        let after_low = Bound::Excluded(low);
        let wraps = low >= high;
        let upper = (after_low, Bound::Included(if wraps { u64::MAX } else { high }));
        let lower = self.cells.range(..=high).take_while(move |_| wraps);
        lower.chain(self.cells.range(upper)).map(|(end, cell)| (*end, &**cell))
    }

    /// The digests of a range. `None` if the range is unknown.
    #[must_use]
    pub fn of(&self, range: RangeId) -> Option<RangeDigest> {
        self.ring.range(range).replicas.first()?;
        let live = self.cells_of(range).map(|(_, cell)| cell.live).sum();
        if let Some(buckets) = self.unsplit.get(&range) {
            return Some(RangeDigest { buckets: buckets.clone(), live });
        }
        Some(RangeDigest { buckets: self.grid(range), live })
    }

    /// The digests of a range in the buckets of the grid.
    #[must_use]
    pub fn grid(&self, range: RangeId) -> Vec<u64> {
        let mut sums = vec![0_u64; grid_buckets(&self.ring, range)];
        let first = (span(&self.ring, range).0 >> BUCKET_SHIFT) as usize;
        for (end, cell) in self.cells_of(range) {
            for (bucket, sum) in ((end >> SLOT_SHIFT) as usize * CELL_BUCKETS..).zip(cell.buckets) {
                // The buckets of a cell outside its range are empty.
                if let Some(place) = sums.get_mut(bucket.wrapping_sub(first) % GRID_BUCKETS) {
                    *place = place.wrapping_add(sum);
                }
            }
        }
        sums
    }

    /// Counts the keys of a range that clients see at `wall`.
    #[must_use]
    pub fn count(&self, range: RangeId, wall: WallMillis) -> KeyCounts {
        let mut counts = KeyCounts::default();
        for (number, rows) in self.cells_of(range).flat_map(|(_, cell)| &cell.databases) {
            if let Some(count) = counts.get_mut(*number) {
                *count = plus(*count, rows.count(wall));
            }
        }
        counts
    }

    /// The number of a range's rows, including tombstones.
    #[must_use]
    pub fn rows(&self, range: RangeId) -> u64 {
        self.cells_of(range).map(|(_, cell)| cell.rows).sum()
    }

    /// The bytes of large collections in each cell that has any, by its last prefix.
    #[must_use]
    pub fn paged_bytes(&self) -> BTreeMap<u64, u64> {
        let cells = self.cells.iter().map(|(end, cell)| (*end, cell.paged_bytes));
        cells.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// The first prefix of the slot in which a range has its first row.
    #[must_use]
    pub fn first_prefix(&self, range: RangeId) -> Option<u64> {
        self.cells_of(range).next().map(|(end, _)| end >> SLOT_SHIFT << SLOT_SHIFT)
    }

    /// The key groups that have members, largest first.
    pub fn groups(&self) -> impl Iterator<Item = &GroupSize> {
        self.groups.iter().rev()
    }

    /// The number of keys with an expiry, and of rows without a value.
    #[must_use]
    pub fn sweep_totals(&self) -> (u64, u64) {
        (self.expiring, self.tombstones)
    }

    /// The number of all rows, and of live rows.
    #[must_use]
    pub fn totals(&self) -> (u64, u64) {
        self.totals
    }
}

fn live(record: Option<&Record>) -> u64 {
    u64::from(record.is_some_and(|record| record.datum.value().is_some()))
}

/// A row's share of its database's counts: 1 if it has a value, and its expiry. An intent counts as
/// applied, because its transaction's client may have the reply already.
fn counted(record: Option<&Record>) -> (u64, Option<WallMillis>) {
    let datum = record.map(|record| record.datum.intended());
    (u64::from(datum.is_some_and(|it| it.value().is_some())), datum.and_then(Datum::expires_at))
}

/// A row's contribution to its bucket's digest.
fn row(prefix: u64, stamp: Stamp) -> u64 {
    let Stamp { ballot, version } = stamp;
    let mix = |number| splitmix::nth(number, 1);
    mix(prefix ^ mix(ballot.round ^ mix(u64::from(ballot.node.0) ^ mix(version))))
}

/// A range's first prefix, and its number of prefixes. In a ring that is not split, it includes the
/// prefix at which the previous range ends.
fn span(ring: &Ring, range: RangeId) -> (u64, u128) {
    let (low, high) = ring.edges(range);
    // The only range of a ring begins after its own end.
    let first = low.wrapping_add(u64::from(ring.is_split() || low == high));
    (first, u128::from(high.wrapping_sub(first)) + 1)
}

/// The number of the grid's buckets that a range touches.
#[must_use]
pub fn grid_buckets(ring: &Ring, range: RangeId) -> usize {
    let (start, width) = span(ring, range);
    let last = (u128::from(start % (1 << BUCKET_SHIFT)) + width - 1) >> BUCKET_SHIFT;
    GRID_BUCKETS.min(last as usize + 1)
}

/// Like [`intervals`], for buckets of the grid. The first and the last may reach beyond the range.
#[must_use]
pub fn grid_intervals(
    ring: &Ring,
    range: RangeId,
    buckets: impl IntoIterator<Item = usize>,
    reach: usize,
) -> Vec<(u64, u64)> {
    let start = span(ring, range).0 >> BUCKET_SHIFT;
    let begins = |bucket: usize| (start + bucket as u64) << BUCKET_SHIFT;
    let spans = merge(buckets, reach).into_iter();
    spans
        .flat_map(|(first, last)| unwrapped(begins(first), begins(last + 1).wrapping_sub(1)))
        .collect()
}

fn unwrapped(low: u64, high: u64) -> Vec<(u64, u64)> {
    if low <= high { vec![(low, high)] } else { vec![(0, high), (low, u64::MAX)] }
}

/// The number of a range's buckets.
#[must_use]
pub fn buckets(ring: &Ring, range: RangeId) -> usize {
    if ring.is_split() { bucket_of(ring, range, ring.edges(range).1) + 1 } else { BUCKETS }
}

#[must_use]
pub fn bucket_of(ring: &Ring, range: RangeId, prefix: u64) -> usize {
    let (start, width) = span(ring, range);
    if ring.is_split() {
        return (prefix >> BUCKET_SHIFT).saturating_sub(start >> BUCKET_SHIFT) as usize;
    }
    let offset = u128::from(prefix.wrapping_sub(start));
    usize::try_from(offset * BUCKETS as u128 / width).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

/// Returns a bucket's prefixes as sorted inclusive intervals: one, or two if it wraps around.
#[must_use]
pub fn interval(ring: &Ring, range: RangeId, bucket: usize) -> Vec<(u64, u64)> {
    bucket_span(ring, range, (bucket, bucket))
}

/// Like [`interval`], for several sorted `buckets`. To save listings, buckets that are less than
/// `reach` apart share an interval, which also covers the buckets between them.
#[must_use]
pub fn intervals(
    ring: &Ring,
    range: RangeId,
    buckets: impl IntoIterator<Item = usize>,
    reach: usize,
) -> Vec<(u64, u64)> {
    merge(buckets, reach).into_iter().flat_map(|ends| bucket_span(ring, range, ends)).collect()
}

fn merge(buckets: impl IntoIterator<Item = usize>, reach: usize) -> Vec<(usize, usize)> {
    let mut spans: Vec<(usize, usize)> = Vec::new();
    for bucket in buckets {
        match spans.last_mut().filter(|(first, _)| bucket - *first < reach) {
            Some((_, last)) => *last = bucket,
            None => spans.push((bucket, bucket)),
        }
    }
    spans
}

fn bucket_span(ring: &Ring, range: RangeId, (first, last): (usize, usize)) -> Vec<(u64, u64)> {
    let (start, width) = span(ring, range);
    if ring.is_split() {
        let begins = |bucket: usize| ((start >> BUCKET_SHIFT) + bucket as u64) << BUCKET_SHIFT;
        let ends = begins(last) | ((1 << BUCKET_SHIFT) - 1);
        return vec![(begins(first).max(start), ends.min(ring.edges(range).1))];
    }
    let edge = |bucket: usize| (bucket as u128 * width).div_ceil(BUCKETS as u128);
    let at = |offset: u128| start.wrapping_add(u64::try_from(offset).unwrap_or(u64::MAX));
    unwrapped(at(edge(first)), at(edge(last + 1).saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        record::{Datum, Value, ballot::Ballot},
        register::counts::KeyCount,
        ring::NodeId,
    };
    use simpledynamo_data::value::database::Database;
    use simpledynamo_data::value::intent::{Intent, LockedKey, TxnId};

    fn ring() -> Ring {
        Ring::new([5554, 5556, 5558, 5560, 5562].map(NodeId), 3)
    }

    fn record(version: u64) -> Record {
        Record {
            stamp: Stamp { ballot: Ballot { round: 1, node: NodeId(5554) }, version },
            datum: Datum::Live { value: Value::from("v"), expires_at: None },
            dedup: crate::record::dedup::DedupTable::default(),
            pages: None,
        }
    }

    #[test]
    fn every_position_is_in_its_buckets_interval() {
        let ring = ring();
        for i in 0..5_000u32 {
            let key = i.to_be_bytes();
            let (range, prefix) = (ring.range_of(&key), Key::from(&key[..]).prefix());
            let found = interval(&ring, range, bucket_of(&ring, range, prefix));
            assert!(found.iter().any(|(low, high)| (*low..=*high).contains(&prefix)), "{i}");
        }
    }

    #[test]
    fn buckets_cover_their_range_without_overlap() {
        let ring = ring();
        for range in ring.ranges() {
            let covered: u128 = (0..BUCKETS)
                .flat_map(|bucket| interval(&ring, range, bucket))
                .map(|(low, high)| u128::from(high - low) + 1)
                .sum();
            assert_eq!(covered, span(&ring, range).1);
        }
    }

    #[test]
    fn near_buckets_share_an_interval() {
        let ring = ring();
        for range in ring.ranges() {
            let of =
                |buckets: &[usize], reach| intervals(&ring, range, buckets.iter().copied(), reach);
            let each = |buckets: &[usize]| -> Vec<_> {
                buckets.iter().flat_map(|bucket| interval(&ring, range, *bucket)).collect()
            };
            for reach in [0, 1] {
                assert_eq!(of(&[3, 4, 9], reach), each(&[3, 4, 9]));
            }
            let covers = |found: &[(u64, u64)], bucket: usize| {
                let within = |(low, high): &(u64, u64)| {
                    found.iter().any(|(from, to)| from <= low && high <= to)
                };
                interval(&ring, range, bucket).iter().all(within)
            };
            let found = of(&[3, 5, 6, 9], 4);
            assert!([3, 4, 5, 6, 9].iter().all(|bucket| covers(&found, *bucket)), "{found:?}");
            assert!(![2, 7, 8, 10].iter().any(|bucket| covers(&found, *bucket)), "{found:?}");
            let all: u128 = of(&[0, BUCKETS - 1], BUCKETS)
                .iter()
                .map(|(low, high)| u128::from(high - low) + 1)
                .sum();
            assert_eq!(all, span(&ring, range).1);
        }
    }

    #[test]
    fn same_rows_in_any_order_give_the_same_digests() {
        let (mut one, mut two) = (Digests::new(ring()), Digests::new(ring()));
        let keys: Vec<_> = (0..100).map(|i| Key::from(format!("k{i}").as_str())).collect();
        for key in &keys {
            one.change(key, None, Some(&record(1)));
        }
        for key in keys.iter().rev() {
            two.change(key, None, Some(&record(7)));
            two.change(key, Some(&record(7)), Some(&record(1)));
        }
        for range in ring().ranges() {
            assert_eq!(one.of(range), two.of(range));
        }
        assert_eq!(one.totals(), (100, 100));
        two.change(&keys[3], Some(&record(1)), Some(&record(2)));
        let range = ring().range_of(&keys[3]);
        assert_ne!(one.of(range), two.of(range));
    }

    #[test]
    fn expired_keys_are_not_counted() {
        let mut digests = Digests::new(ring());
        let (key, range) = (Key::from("k"), ring().range_of(b"k"));
        let until = |expires_at| Record {
            datum: Datum::Live { value: Value::from("v"), expires_at },
            ..record(1)
        };
        let count = |digests: &Digests, wall| {
            let [KeyCount { live, expiring }, ..] = digests.count(range, wall);
            (live, expiring)
        };
        let row = |key: &str, expires_at| Row {
            key: Key::from(key),
            stamp: record(1).stamp,
            expires_at,
            deleted_at: None,
        };
        digests.change(&key, None, Some(&until(Some(50))));
        assert_eq!((count(&digests, 49), count(&digests, 50)), ((1, 1), (0, 0)));
        digests.change(&key, Some(&until(Some(50))), Some(&until(Some(60))));
        assert_eq!((count(&digests, 59), count(&digests, 60)), ((1, 1), (0, 0)));
        digests.change(&key, Some(&until(Some(60))), Some(&until(None)));
        assert_eq!(count(&digests, 100), (1, 0));
        digests.change(&key, Some(&until(None)), None);
        digests.add_row(&row("k", Some(70)), 0);
        assert_eq!((count(&digests, 69), count(&digests, 70)), ((1, 1), (0, 0)));
        digests.change(&key, Some(&until(Some(70))), None);
        assert_eq!(digests.of(range), Digests::new(ring()).of(range), "nothing is left behind");
    }

    #[test]
    fn a_write_intent_counts_as_applied() {
        let (mut digests, key) = (Digests::new(ring()), Key::from("k"));
        let live = Datum::Live { value: Value::from("v"), expires_at: None };
        let gone = Datum::Tombstone { at: 1 };
        for (committed, write, count) in [(&gone, &live, 1), (&live, &gone, 0)] {
            let (txn, primary, write) = (TxnId(1, 4), key.clone(), Some(write.clone()));
            let intents = vec![Intent { txn, primary, keys: Vec::new(), write, finished: false }];
            let locked =
                LockedKey { datum: committed.clone(), written: 1, intents, refused: Vec::new() };
            let locked = Record { datum: Datum::Locked(locked.into()), ..record(1) };
            digests.change(&key, None, Some(&locked));
            assert_eq!(digests.count(ring().range_of(&key), 0)[0].live, count);
            digests.change(&key, Some(&locked), None);
        }
    }

    #[test]
    fn databases_are_counted_separately() {
        let mut digests = Digests::new(ring());
        let three = Database::new(3).unwrap();
        let (key, of_zero) = (three.key(b"k"), Key::from("k"));
        let until = |expires_at| Record {
            datum: Datum::Live { value: Value::from("v"), expires_at },
            ..record(1)
        };
        digests.change(&of_zero, None, Some(&until(None)));
        digests.change(&key, None, Some(&until(Some(50))));
        let count = |digests: &Digests, wall| {
            let range = ring().range_of(&key);
            digests.count(range, wall)[three.number()]
        };
        let one = KeyCount { live: 1, expiring: 1 };
        assert_eq!(count(&digests, 49), one);
        assert_eq!(count(&digests, 50), KeyCount::default());
        let mut again = Digests::new(ring());
        again.add_row(
            &Row {
                key: key.clone(),
                stamp: record(1).stamp,
                expires_at: Some(50),
                deleted_at: None,
            },
            0,
        );
        assert_eq!(count(&again, 49), one);
        digests.change(&key, Some(&until(Some(50))), None);
        digests.change(&of_zero, Some(&until(None)), None);
        for range in ring().ranges() {
            assert_eq!(digests.of(range), Digests::new(ring()).of(range), "nothing is left behind");
        }
    }
}
