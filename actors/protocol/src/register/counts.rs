//! Key counts per database: how a replica maintains and encodes them, and how a scan combines them.
//!
//! A replica reports a range's total of live keys, and a list of numbers. The list starts with the
//! total of keys that have an expiry. Then follows (database, live, expiring) for each nonempty
//! database except 0.

use crate::time::WallMillis;
use simpledynamo_data::value::database::DATABASES;
use std::collections::{BTreeMap, btree_map::Entry};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyCount {
    /// Keys that have a value.
    pub live: u64,
    /// Live keys that have an expiry.
    pub expiring: u64,
}

/// Indexed by database number.
pub type KeyCounts = [KeyCount; DATABASES];

/// A counter of one database's rows that have a value, including expired ones not yet deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveRows {
    all: u64,
    /// The number of rows for each expiry time, about 20 bytes per entry.
    expiries: BTreeMap<WallMillis, u64>,
    /// The sum of `expiries`, and the expiring members of key groups.
    expiring: u64,
}

impl LiveRows {
    /// Updates the counts for a changed row. `old` and `new` are (1 if it has a value, expiry).
    pub(super) fn change(
        &mut self,
        old: (u64, Option<WallMillis>),
        new: (u64, Option<WallMillis>),
    ) {
        self.all = (self.all + new.0).saturating_sub(old.0);
        if old.1 == new.1 {
            return;
        }
        if let Some(at) = new.1 {
            *self.expiries.entry(at).or_default() += 1;
            self.expiring += 1;
        }
        if let Some(Entry::Occupied(mut rows)) = old.1.map(|at| self.expiries.entry(at)) {
            *rows.get_mut() -= 1;
            self.expiring -= 1;
            if *rows.get() == 0 {
                rows.remove();
            }
        }
    }

    /// Counts members of a key group, whose times are not known here.
    pub(super) fn change_expiring(&mut self, old: u64, new: u64) {
        self.expiring = (self.expiring + new).saturating_sub(old);
    }

    /// Counts the keys that clients see at `wall`. The cost grows with the number of expired rows
    /// that are not yet deleted.
    pub(super) fn count(&self, wall: WallMillis) -> KeyCount {
        let expired = self.expiries.range(..=wall).map(|(_, rows)| *rows).sum();
        KeyCount {
            live: self.all.saturating_sub(expired),
            expiring: self.expiring.saturating_sub(expired),
        }
    }
}

/// Encodes a range's counts as the total of live keys and a list: the total of expiring keys, then
/// (database, live, expiring) for each nonempty database except 0.
#[must_use]
pub fn encode_counts(counts: &KeyCounts) -> (u64, Vec<u64>) {
    let KeyCount { live, expiring } = sum(counts);
    let mut numbers = vec![expiring];
    for (number, count) in (0..).zip(counts).skip(1).filter(|(_, count)| count.live > 0) {
        numbers.extend([number, count.live, count.expiring]);
    }
    (live, numbers)
}

#[must_use]
pub fn decode_counts(live: u64, numbers: &[u64]) -> KeyCounts {
    const NUMBERS_MAX: usize = 1 + 3 * (DATABASES - 1);
    let mut counts = KeyCounts::default();
    let (expiring, numbered) = match numbers {
        [expiring, numbered @ ..] if numbers.len() <= NUMBERS_MAX => (*expiring, numbered),
        _ => (0, &[][..]),
    };
    for [number, live, expiring] in numbered.as_chunks::<3>().0 {
        let count = usize::try_from(*number).ok().and_then(|number| counts.get_mut(number));
        if let Some(count) = count {
            *count = KeyCount { live: *live, expiring: *expiring };
        }
    }
    let numbered = sum(&counts);
    if let Some(zero) = counts.first_mut() {
        *zero = KeyCount {
            live: live.saturating_sub(numbered.live),
            expiring: expiring.saturating_sub(numbered.expiring),
        };
    }
    counts
}

/// Combines the counts of one range's replicas. A replica that is behind may lack writes or
/// deletions. The larger count wins.
#[must_use]
pub fn merge_replicas(reports: impl IntoIterator<Item = KeyCounts>) -> KeyCounts {
    let larger = |one: KeyCounts, other| zip_with(&one, &other, KeyCount::max);
    reports.into_iter().fold(KeyCounts::default(), larger)
}

#[must_use]
pub fn add_counts(one: &KeyCounts, other: &KeyCounts) -> KeyCounts {
    zip_with(one, other, plus)
}

fn zip_with(
    one: &KeyCounts,
    other: &KeyCounts,
    of: impl Fn(KeyCount, KeyCount) -> KeyCount,
) -> KeyCounts {
    let mut counts = *one;
    counts.iter_mut().zip(other).for_each(|(count, other)| *count = of(*count, *other));
    counts
}

pub(super) fn plus(one: KeyCount, other: KeyCount) -> KeyCount {
    KeyCount {
        live: one.live.saturating_add(other.live),
        expiring: one.expiring.saturating_add(other.expiring),
    }
}

fn sum(counts: &KeyCounts) -> KeyCount {
    counts.iter().copied().fold(KeyCount::default(), plus)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// (database, live, expiring) for each nonempty database.
    fn rows(counts: KeyCounts) -> Vec<(usize, u64, u64)> {
        let all = counts.into_iter().enumerate();
        let some = all.filter(|(_, count)| *count != KeyCount::default());
        some.map(|(number, count)| (number, count.live, count.expiring)).collect()
    }

    #[test]
    fn counts_survive_encoding() {
        for (live, numbers) in [(0, vec![0]), (9, vec![4]), (9, vec![4, 1, 2, 1, 15, 3, 0])] {
            assert_eq!(encode_counts(&decode_counts(live, &numbers)), (live, numbers));
        }
        let counts = decode_counts(9, &[4, 1, 2, 1, 15, 3, 0]);
        assert_eq!(rows(counts), [(0, 4, 3), (1, 2, 1), (15, 3, 0)]);
        let all = [KeyCount { live: 2, expiring: 1 }; DATABASES];
        let (live, numbers) = encode_counts(&all);
        assert_eq!(decode_counts(live, &numbers), all);
    }

    #[test]
    fn the_larger_count_is_taken_for_each_database() {
        let reports = [decode_counts(5, &[0, 1, 2, 0]), decode_counts(5, &[0, 1, 1, 0, 2, 1, 0])];
        assert_eq!(rows(merge_replicas(reports)), [(0, 3, 0), (1, 2, 0), (2, 1, 0)]);
        assert_eq!(rows(add_counts(&reports[0], &reports[1])), [(0, 6, 0), (1, 3, 0), (2, 1, 0)]);
    }

    #[test]
    fn digests_and_invalid_lists_are_tolerated() {
        assert_eq!(rows(decode_counts(5, &[u64::MAX; 256])), [(0, 5, 0)]);
        assert_eq!(rows(decode_counts(1, &[0, 99, 7, 7, 16, 7, 7, 1])), [(0, 1, 0)]);
        assert_eq!(
            rows(decode_counts(1, &[0, 1, u64::MAX, 0, 2, 3, 0])),
            [(1, u64::MAX, 0), (2, 3, 0)]
        );
    }
}
