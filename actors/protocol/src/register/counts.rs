//! How many keys each database has: as a replica counts them, as it tells them, and as a scan puts them together.
//!
//! A replica tells how many keys live in a range, and a list of numbers: how many of them expire, and for each numbered
//! database that has keys its number, its live keys and those that expire.

use crate::time::WallMillis;
use simpledynamo_data::value::database::DATABASES;
use std::collections::{BTreeMap, btree_map::Entry};

/// Keys as clients count them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyCount {
    /// Keys that have a value.
    pub live: u64,
    /// Of these, keys that will expire.
    pub expiring: u64,
}

/// The keys of each database, by its number.
pub type KeyCounts = [KeyCount; DATABASES];

/// Rows of one database that have a value, including expired ones that are not deleted yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveRows {
    all: u64,
    /// Their number by the time at which they expire: some 20 bytes for each time.
    expiries: BTreeMap<WallMillis, u64>,
    /// The sum of `expiries`.
    expiring: u64,
}

impl LiveRows {
    /// A row was old and is new: 1 where it has a value, and when it expires.
    pub(super) fn change(
        &mut self,
        old: (u64, Option<WallMillis>),
        new: (u64, Option<WallMillis>),
    ) {
        self.all = (self.all + new.0).saturating_sub(old.0);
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

    /// Those that clients see at `wall`. Takes time in proportion to what has expired lately and is not deleted yet.
    pub(super) fn count(&self, wall: WallMillis) -> KeyCount {
        let expired = self.expiries.range(..=wall).map(|(_, rows)| *rows).sum();
        KeyCount {
            live: self.all.saturating_sub(expired),
            expiring: self.expiring.saturating_sub(expired),
        }
    }
}

/// What a replica tells of a range: its live keys, and the list.
#[must_use]
pub fn told(counts: &KeyCounts) -> (u64, Vec<u64>) {
    let KeyCount { live, expiring } = sum(counts);
    let mut numbers = vec![expiring];
    for (number, count) in (0..).zip(counts).skip(1).filter(|(_, count)| count.live > 0) {
        numbers.extend([number, count.live, count.expiring]);
    }
    (live, numbers)
}

/// What a replica has told.
#[must_use]
pub fn read(live: u64, numbers: &[u64]) -> KeyCounts {
    /// Numbers of the longest list.
    const NUMBERS_MAX: usize = 1 + 3 * (DATABASES - 1);
    let mut counts = KeyCounts::default();
    let (expiring, numbered) = match numbers {
        [expiring, numbered @ ..] if numbers.len() <= NUMBERS_MAX => (*expiring, numbered),
        // A node of 0.1.0 sends digests: it does not count what expires.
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

/// The keys of a range, by what its replicas told. One that is behind may miss writes or deletes: the larger count is
/// taken.
#[must_use]
pub fn merged(told: impl IntoIterator<Item = KeyCounts>) -> KeyCounts {
    let larger = |one: KeyCounts, other| both(&one, &other, KeyCount::max);
    told.into_iter().fold(KeyCounts::default(), larger)
}

/// The keys of two ranges.
#[must_use]
pub fn added(one: &KeyCounts, other: &KeyCounts) -> KeyCounts {
    both(one, other, plus)
}

fn both(
    one: &KeyCounts,
    other: &KeyCounts,
    of: impl Fn(KeyCount, KeyCount) -> KeyCount,
) -> KeyCounts {
    let mut counts = *one;
    counts.iter_mut().zip(other).for_each(|(count, other)| *count = of(*count, *other));
    counts
}

fn plus(one: KeyCount, other: KeyCount) -> KeyCount {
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

    /// Number, live keys and those that expire, of each database that has any.
    fn rows(counts: KeyCounts) -> Vec<(usize, u64, u64)> {
        let all = counts.into_iter().enumerate();
        let some = all.filter(|(_, count)| *count != KeyCount::default());
        some.map(|(number, count)| (number, count.live, count.expiring)).collect()
    }

    #[test]
    fn what_is_told_is_read_again() {
        for (live, numbers) in [(0, vec![0]), (9, vec![4]), (9, vec![4, 1, 2, 1, 15, 3, 0])] {
            assert_eq!(told(&read(live, &numbers)), (live, numbers));
        }
        let counts = read(9, &[4, 1, 2, 1, 15, 3, 0]);
        assert_eq!(rows(counts), [(0, 4, 3), (1, 2, 1), (15, 3, 0)]);
        let all = [KeyCount { live: 2, expiring: 1 }; DATABASES];
        let (live, numbers) = told(&all);
        assert_eq!(read(live, &numbers), all);
    }

    #[test]
    fn the_larger_count_is_taken_for_each_database() {
        let told = [read(5, &[0, 1, 2, 0]), read(5, &[0, 1, 1, 0, 2, 1, 0])];
        assert_eq!(rows(merged(told)), [(0, 3, 0), (1, 2, 0), (2, 1, 0)]);
        assert_eq!(rows(added(&told[0], &told[1])), [(0, 6, 0), (1, 3, 0), (2, 1, 0)]);
    }

    #[test]
    fn digests_and_nonsense_count_nothing() {
        assert_eq!(rows(read(5, &[u64::MAX; 256])), [(0, 5, 0)]);
        assert_eq!(rows(read(1, &[0, 99, 7, 7, 16, 7, 7, 1])), [(0, 1, 0)]);
        assert_eq!(rows(read(1, &[0, 1, u64::MAX, 0, 2, 3, 0])), [(1, u64::MAX, 0), (2, 3, 0)]);
    }
}
