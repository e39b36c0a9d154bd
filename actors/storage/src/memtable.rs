//! Memtables: rows that are in the commit log but not yet in the engine.
//!
//! Only the newest version of a row is kept, so a hot key reaches the engine once per flush. The
//! active memtable takes new rows while the sealed one is flushed.
//!
//! A memtable consists of hash tables, partitioned by key prefix. This keeps range scans and
//! rehashing short, and both block commits. The rows of pages are in an ordered set instead, because
//! one key can have any number of them.

use super::row::DATA_TABLE;
use foldhash::quality::RandomState;
use hashbrown::{HashTable, hash_table::Entry};
use lsm_tree::{UserKey, UserValue};
use std::{
    borrow::Borrow, cmp::Ordering, collections::BTreeSet, hash::BuildHasher, iter, ops::Bound,
    sync::Arc,
};

/// A row's value, or `None` if the row is removed.
pub(super) type RowState = Option<UserValue>;

/// Approximate memory overhead per row.
const ROW_BYTES: usize = 96;
/// Spare capacity per row, so that a slightly longer value can overwrite it in place.
const SPARE_BYTES: usize = 16;
const PARTITIONS: usize = 256;

/// Whether the row is a page, or in the index of keys with pages. These sort after all other rows.
fn is_ordered(key: &[u8]) -> bool {
    key.first().is_some_and(|table| *table > DATA_TABLE)
}

/// Returns a key's partition. Partitions are in key order.
fn partition_of(key: &[u8]) -> usize {
    match key {
        [DATA_TABLE, first, ..] => usize::from(*first),
        [] | [..=DATA_TABLE, ..] => 0,
        _ => PARTITIONS - 1,
    }
}

/// A row in a single allocation. A clone is a snapshot: later writes to the row do not change it.
#[derive(Clone)]
pub(super) struct MemtableRow {
    /// The key, the value, and spare capacity.
    bytes: Arc<[u8]>,
    key_end: usize,
    /// End of the value. Less than `key_end` if the row is removed.
    end: usize,
}

impl MemtableRow {
    fn new(key: &[u8], value: Option<&[u8]>) -> MemtableRow {
        let capacity = key.len() + value.map_or(0, <[u8]>::len) + SPARE_BYTES;
        let mut bytes: Arc<[u8]> = iter::repeat_n(0, capacity).collect();
        Arc::make_mut(&mut bytes).split_at_mut(key.len()).0.copy_from_slice(key);
        let mut row = MemtableRow { bytes, key_end: key.len(), end: 0 };
        row.overwrite(value);
        row
    }

    /// Overwrites the value in place, if the allocation is unshared and has a suitable size.
    /// Returns whether it did.
    fn overwrite(&mut self, value: Option<&[u8]>) -> bool {
        let end = self.key_end + value.map_or(0, <[u8]>::len);
        let bytes =
            Arc::get_mut(&mut self.bytes).filter(|bytes| bytes.len() <= 2 * (end + SPARE_BYTES));
        let Some(slot) = bytes.and_then(|bytes| bytes.get_mut(self.key_end..end)) else {
            return false;
        };
        slot.copy_from_slice(value.unwrap_or_default());
        self.end = if value.is_some() { end } else { 0 };
        true
    }

    pub(super) fn key(&self) -> &[u8] {
        self.bytes.split_at(self.key_end).0
    }

    /// Returns `None` if the row is removed.
    pub(super) fn value(&self) -> Option<&[u8]> {
        self.bytes.get(self.key_end..self.end)
    }
}

impl Borrow<[u8]> for MemtableRow {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

/// Rows compare by their keys.
impl Ord for MemtableRow {
    fn cmp(&self, other: &MemtableRow) -> Ordering {
        self.key().cmp(other.key())
    }
}

impl PartialOrd for MemtableRow {
    fn partial_cmp(&self, other: &MemtableRow) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MemtableRow {
    fn eq(&self, other: &MemtableRow) -> bool {
        self.key() == other.key()
    }
}

impl Eq for MemtableRow {}

#[derive(Clone)]
pub(super) struct Memtable {
    ordered: BTreeSet<MemtableRow>,
    partitions: Box<[HashTable<MemtableRow>; PARTITIONS]>,
    hasher: RandomState,
    pub(super) bytes: usize,
    /// The number of the last commit, or 0 if there is none.
    pub(super) last: u64,
}

impl Default for Memtable {
    fn default() -> Memtable {
        let partitions = Box::new([const { HashTable::new() }; PARTITIONS]);
        Memtable {
            ordered: BTreeSet::new(),
            partitions,
            hasher: RandomState::default(),
            bytes: 0,
            last: 0,
        }
    }
}

impl Memtable {
    pub(super) fn sorted(&self) -> Vec<&MemtableRow> {
        let mut rows = Vec::with_capacity(self.partitions.iter().map(HashTable::len).sum());
        for partition in self.partitions.iter() {
            let before = rows.len();
            rows.extend(partition);
            rows.split_at_mut(before).1.sort_unstable_by_key(|row: &&MemtableRow| row.key());
        }
        rows.extend(&self.ordered);
        rows
    }

    /// Sets or removes a row. The key must not be empty.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if is_ordered(key) {
            let row = MemtableRow::new(key, value);
            self.bytes += ROW_BYTES + row.bytes.len();
            self.bytes -= self.ordered.replace(row).map_or(0, |old| ROW_BYTES + old.bytes.len());
            return;
        }
        let hash = |key: &[u8]| self.hasher.hash_one(key);
        #[expect(clippy::indexing_slicing, reason = "partition_of is below PARTITIONS")]
        let partition = &mut self.partitions[partition_of(key)];
        match partition.entry(hash(key), |row| row.key() == key, |row| hash(row.key())) {
            Entry::Occupied(row) => {
                let row = row.into_mut();
                if !row.overwrite(value) {
                    let old = std::mem::replace(row, MemtableRow::new(key, value));
                    self.bytes = self.bytes + row.bytes.len() - old.bytes.len();
                }
            }
            Entry::Vacant(slot) => {
                self.bytes +=
                    ROW_BYTES + slot.insert(MemtableRow::new(key, value)).get().bytes.len();
            }
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&MemtableRow> {
        if is_ordered(key) {
            return self.ordered.get(key);
        }
        self.partitions
            .get(partition_of(key))?
            .find(self.hasher.hash_one(key), |row| row.key() == key)
    }
}

/// All rows that the engine does not have yet. A clone is a snapshot.
#[derive(Clone, Default)]
pub(super) struct Memtables {
    pub(super) active: Memtable,
    /// The memtable that is being flushed.
    pub(super) sealed: Option<Arc<Memtable>>,
}

impl Memtables {
    /// Returns `None` if no memtable has the row, so that the engine must be read.
    pub(super) fn get(&self, key: &[u8]) -> Option<RowState> {
        let row = self.active.get(key).or_else(|| self.sealed.as_ref()?.get(key))?;
        Some(row.value().map(UserValue::from))
    }

    /// Returns up to `limit` rows of `first..end` in order, and the key at which to resume if there
    /// are more.
    pub(super) fn range(
        &self,
        first: &[u8],
        end: &[u8],
        limit: usize,
    ) -> (Vec<MemtableRow>, Option<UserKey>) {
        let mut rows: Vec<&MemtableRow> = Vec::new();
        let tables = || iter::once(&self.active).chain(self.sealed.as_deref());
        let partitions = if is_ordered(first) { 0 } else { partition_of(end) + 1 };
        for partition in partition_of(first)..partitions {
            let all = tables().filter_map(|table| table.partitions.get(partition)).flatten();
            let mut within: Vec<_> = all.filter(|row| (first..end).contains(&row.key())).collect();
            // The sort is stable, so the active memtable shadows the sealed one.
            within.sort_by_key(|row| row.key());
            within.dedup_by_key(|row| row.key());
            rows.append(&mut within);
            if rows.len() > limit {
                break;
            }
        }
        if rows.len() <= limit && is_ordered(end) {
            let bounds = (Bound::Included(first), Bound::Excluded(end));
            let ordered = tables().map(|table| table.ordered.range::<[u8], _>(bounds));
            let mut within: Vec<_> = ordered.flat_map(|rows| rows.take(limit + 1)).collect();
            within.sort();
            within.dedup();
            rows.append(&mut within);
        }
        let rest = rows.get(limit).map(|row| UserKey::from(row.key()));
        (rows.into_iter().take(limit).cloned().collect(), rest)
    }

    /// Starts a new active memtable, and returns the old one for flushing.
    pub(super) fn seal(&mut self) -> Arc<Memtable> {
        let sealed = Arc::new(std::mem::take(&mut self.active));
        self.sealed = Some(sealed.clone());
        sealed
    }

    pub(super) fn bytes(&self) -> usize {
        self.active.bytes + self.sealed.as_ref().map_or(0, |table| table.bytes)
    }
}

/// Merges sorted memtable rows with the engine's rows. For equal keys the memtable row wins.
pub(super) fn merge<E>(
    newer: Vec<MemtableRow>,
    engine: impl Iterator<Item = Result<(UserKey, UserValue), E>>,
) -> impl Iterator<Item = Result<(UserKey, UserValue), E>> {
    let (mut newer, mut engine) = (newer.into_iter().peekable(), engine.peekable());
    std::iter::from_fn(move || {
        loop {
            let (row, superseded) = match (newer.peek(), engine.peek()) {
                (None, _) | (_, Some(Err(_))) => return engine.next(),
                (Some(row), Some(Ok((other, _)))) if **other < *row.key() => return engine.next(),
                (Some(row), Some(Ok((other, _)))) => {
                    let superseded = *row.key() == **other;
                    (newer.next(), superseded)
                }
                (Some(_), None) => (newer.next(), false),
            };
            if superseded {
                engine.next();
            }
            if let Some(row) = row
                && let Some(value) = row.value()
            {
                return Some(Ok((row.key().into(), value.into())));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtable_rows_shadow_engine_rows() {
        let mut tables = Memtables::default();
        for (key, value) in [("b", Some("old")), ("c", None), ("x", Some("gone"))] {
            tables.active.set(key.as_bytes(), value.map(str::as_bytes));
        }
        tables.seal();
        for (key, value) in [("b", Some("new")), ("d", Some("new")), ("x", None), ("z", None)] {
            tables.active.set(key.as_bytes(), value.map(str::as_bytes));
        }
        assert_eq!(tables.get(b"a"), None);
        assert_eq!(tables.get(b"c"), Some(None));
        assert_eq!(tables.get(b"b"), Some(Some(UserValue::from("new"))));
        let engine = ["a", "b", "c", "e"].map(|key| (UserKey::from(key), UserValue::from("old")));
        let merged = |first: &str, end: &str| -> String {
            let (newer, rest) = tables.range(first.as_bytes(), end.as_bytes(), 9);
            assert_eq!(rest, None);
            let older = engine
                .iter()
                .filter(|(key, _)| (first.as_bytes()..end.as_bytes()).contains(&&key[..]));
            let rows = merge(newer, older.cloned().map(Ok::<_, !>));
            let shown = rows.map(|row| {
                let Ok((key, value)) = row;
                [&key[..], b"=", &value[..], b" "].concat()
            });
            String::from_utf8(shown.flatten().collect()).unwrap()
        };
        assert_eq!(merged("a", "~"), "a=old b=new d=new e=old ");
        assert_eq!(merged("c", "e"), "d=new ");
        let (piece, rest) = tables.range(b"a", b"~", 2);
        assert_eq!(
            (piece.len(), rest),
            (2, Some(UserKey::from("d"))),
            "b is in both memtables and counts once"
        );
    }

    #[test]
    fn a_memtable_tracks_its_size() {
        let mut table = Memtable::default();
        table.set(b"k", Some(&[0; 1_000]));
        let full = table.bytes;
        table.set(b"k", Some(&[0; 10]));
        assert_eq!(full - table.bytes, 990);
        table.set(b"k", Some(&[0; 1_000]));
        table.set(b"k", None);
        assert_eq!(full - table.bytes, 1_000);
    }

    #[test]
    fn a_scanned_row_does_not_see_later_writes() {
        let mut tables = Memtables::default();
        tables.active.set(b"k", Some(b"old"));
        let (listed, _) = tables.range(b"a", b"z", 9);
        tables.active.set(b"k", Some(b"new"));
        assert_eq!(listed[0].value(), Some(&b"old"[..]));
        assert_eq!(tables.get(b"k"), Some(Some(UserValue::from("new"))));
    }

    #[test]
    fn range_scans_match_an_ordered_map() {
        let (mut tables, mut model) = (Memtables::default(), std::collections::BTreeMap::new());
        let key_of = |table: u8, partition: u8, rest: u8| {
            [table % 3, partition | 0x1e, rest % 4][..1 + usize::from(rest % 3)].to_vec()
        };
        for step in 0..2_000 {
            let [a, b, c, d, e, f, length, limit] =
                simpledynamo_data::common::splitmix::nth(3, step).to_le_bytes();
            let (key, other) = (key_of(a, b, c), key_of(d, e, f));
            let value = (length < 200).then(|| vec![limit; length.into()]);
            tables.active.set(&key, value.as_deref());
            model.insert(key.clone(), value);
            if step == 500 {
                assert!(tables.seal().sorted().iter().map(|row| row.key()).eq(model.keys()));
            }
            let (first, end) = ((&key).min(&other), (&key).max(&other));
            let (rows, rest) = tables.range(first, end, limit.into());
            let mut expected = model
                .range(first.clone()..end.clone())
                .map(|(key, value)| (&key[..], value.as_deref()));
            assert!(
                rows.iter()
                    .map(|row| (row.key(), row.value()))
                    .eq(expected.by_ref().take(limit.into()))
            );
            assert_eq!(rest.as_deref(), expected.next().map(|(key, _)| key));
        }
    }
}
