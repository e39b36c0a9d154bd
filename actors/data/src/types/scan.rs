//! Scan order: names ordered by their hashes, for `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A small collection is returned in one step. Otherwise the cursor is the next hash, even if the
//! collection shrinks meanwhile. An element that exists throughout the scan is therefore always
//! returned, and nodes keep no scan state. Packed and paged collections have the same cursors.

/// The size up to which a collection is returned in one step.
const SINGLE_STEP_MAX: usize = 512;

/// One step of a scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanStep {
    pub cursor: u64,
    /// The number of elements to return, at least 1. Elements with equal hashes stay in one step.
    pub count: usize,
}

impl ScanStep {
    /// The cursor that starts a scan in hash order, however small the collection is.
    pub(crate) const FIRST_HASH: u64 = 1;

    /// Whether this step returns all of a collection with `length` elements, in its own order.
    pub(super) fn takes_all(self, length: usize) -> bool {
        self.cursor == 0 && length <= SINGLE_STEP_MAX
    }

    /// Visits this step's part of `all`. Returns the next cursor, or 0 at the end.
    pub(super) fn select<T>(
        self,
        all: impl Iterator<Item = T>,
        name: impl Fn(&T) -> &[u8],
        visitor: impl FnMut(T),
    ) -> u64 {
        let hashed = all.map(|element| (scan_hash(name(&element)), element));
        let mut chosen: Vec<_> = hashed.filter(|(hash, _)| *hash >= self.cursor).collect();
        chosen.sort_by_key(|(hash, _)| *hash);
        let last = chosen.get(self.count - 1).map_or(u64::MAX, |(hash, _)| *hash);
        let end = chosen.partition_point(|(hash, _)| *hash <= last);
        let next = chosen.get(end).map_or(0, |(hash, _)| *hash);
        chosen.into_iter().take(end).map(|(_, element)| element).for_each(visitor);
        next
    }
}

/// Returns a name's position in the scan order: its folded FNV-1a hash. The result is never 0, the
/// start cursor, and is below 2^53, because many clients keep cursors in doubles. Pages store it.
pub(super) fn scan_hash(name: &[u8]) -> u64 {
    let hash = name.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    ((hash ^ (hash >> 32)) >> 11).max(ScanStep::FIRST_HASH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{
        Pageable, Set,
        tree::{Pager, Paging},
    };
    use bytes::Bytes;
    use std::collections::BTreeSet;

    /// Scans a packed and a paged set to the end, calling `change` after each step. Returns the
    /// elements and the number of steps.
    fn scan(all: &mut Vec<Bytes>, change: impl Fn(&mut Vec<Bytes>)) -> (BTreeSet<Bytes>, usize) {
        let (mut seen, mut cursor, mut steps) = (BTreeSet::new(), 0, 0);
        loop {
            let packed: Set = all.iter().cloned().collect();
            let paged = packed.to_paged(&Pager::detached(Paging::TINY)).unwrap();
            let [(next, names), other] = [packed, paged].map(|set| {
                let (step, mut names) = (ScanStep { cursor, count: 100 }, Vec::new());
                (set.scan(step, |name| names.push(name.clone())).unwrap(), names)
            });
            assert_eq!((next, &names), (other.0, &other.1));
            assert!(names.len() <= 110);
            assert!(names.into_iter().all(|name| seen.insert(name)), "twice");
            steps += 1;
            if next == 0 {
                return (seen, steps);
            }
            cursor = next;
            change(all);
        }
    }

    #[test]
    fn a_scan_returns_every_element() {
        let mut all: Vec<Bytes> = (0..5_000).map(|n| Bytes::from(n.to_string())).collect();
        let (seen, steps) = scan(&mut all, |_| ());
        assert_eq!((seen.len(), steps), (5_000, 50));
    }

    #[test]
    fn remaining_elements_are_returned_when_the_collection_shrinks() {
        let mut all: Vec<Bytes> = (0..1_000).map(|n| Bytes::from(n.to_string())).collect();
        let (seen, _) = scan(&mut all, |all| all.truncate(100));
        assert!(all.len() == 100 && all.iter().all(|stays| seen.contains(stays)));
    }
}
