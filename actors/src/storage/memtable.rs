//! Rows in memory that are in the commit log and not yet in the engine.
//!
//! Of each row only the newest state is kept: a key that is written a thousand times reaches the engine once. New rows go
//! to one table, while the rows of the table before it are handed over.
//!
//! A table is cut into parts by the first bytes of the keys. So a listing looks at few rows beside its own, and a table that
//! grows moves few rows at once: commits wait for both.

use super::row::DATA_TABLE;
use fjall::{UserKey, UserValue};
use foldhash::quality::RandomState;
use hashbrown::{HashTable, hash_table::Entry};
use std::{hash::BuildHasher, iter, sync::Arc};

/// The state of a row; no value where the row is removed.
pub(super) type RowState = Option<UserValue>;

/// What a row takes beside its key and its value, bytes, about.
const ROW_BYTES: usize = 96;
/// Room behind a new row, bytes: its next state is most often a little longer or shorter, and takes the same place.
const SPARE_BYTES: usize = 16;
/// Parts of a table.
const PARTS: usize = 256;

/// The part that has a row. A larger key is never in an earlier part.
fn part_of(key: &[u8]) -> usize {
    match key {
        [DATA_TABLE, first, ..] => usize::from(*first),
        [] | [..=DATA_TABLE, ..] => 0,
        _ => PARTS - 1,
    }
}

/// A row in one piece of memory. A copy keeps the state that it has.
#[derive(Clone)]
pub(super) struct FreshRow {
    /// The key, the value, and room to spare.
    bytes: Arc<[u8]>,
    key_end: usize,
    /// Before `key_end` where the row is removed.
    end: usize,
}

impl FreshRow {
    fn new(key: &[u8], value: Option<&[u8]>) -> FreshRow {
        let room = key.len() + value.map_or(0, <[u8]>::len) + SPARE_BYTES;
        let mut bytes: Arc<[u8]> = iter::repeat_n(0, room).collect();
        Arc::make_mut(&mut bytes).split_at_mut(key.len()).0.copy_from_slice(key);
        let mut row = FreshRow { bytes, key_end: key.len(), end: 0 };
        row.overwrite(value);
        row
    }

    /// Takes another value if that fits the memory and no copy shares the memory. Returns whether it did.
    fn overwrite(&mut self, value: Option<&[u8]>) -> bool {
        let end = self.key_end + value.map_or(0, <[u8]>::len);
        let bytes =
            Arc::get_mut(&mut self.bytes).filter(|bytes| bytes.len() <= 2 * (end + SPARE_BYTES));
        let Some(place) = bytes.and_then(|bytes| bytes.get_mut(self.key_end..end)) else {
            return false;
        };
        place.copy_from_slice(value.unwrap_or_default());
        self.end = if value.is_some() { end } else { 0 };
        true
    }

    pub(super) fn key(&self) -> &[u8] {
        self.bytes.split_at(self.key_end).0
    }

    /// `None` where the row is removed.
    pub(super) fn value(&self) -> Option<&[u8]> {
        self.bytes.get(self.key_end..self.end)
    }
}

/// The newest rows of some commits.
pub(super) struct RowTable {
    parts: Box<[HashTable<FreshRow>; PARTS]>,
    hasher: RandomState,
    /// What they take, about.
    pub(super) bytes: usize,
    /// The last of these commits.
    pub(super) last: u64,
}

impl Default for RowTable {
    fn default() -> RowTable {
        let parts = Box::new([const { HashTable::new() }; PARTS]);
        RowTable { parts, hasher: RandomState::default(), bytes: 0, last: 0 }
    }
}

impl RowTable {
    /// All rows in order.
    pub(super) fn sorted(&self) -> Vec<&FreshRow> {
        let mut rows = Vec::with_capacity(self.parts.iter().map(HashTable::len).sum());
        for part in self.parts.iter() {
            let before = rows.len();
            rows.extend(part);
            rows.split_at_mut(before).1.sort_unstable_by_key(|row: &&FreshRow| row.key());
        }
        rows
    }

    /// The newest state of a row. No key is empty.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        let hash = |key: &[u8]| self.hasher.hash_one(key);
        #[expect(clippy::indexing_slicing, reason = "every key has a part")]
        let part = &mut self.parts[part_of(key)];
        match part.entry(hash(key), |row| row.key() == key, |row| hash(row.key())) {
            Entry::Occupied(row) => {
                let row = row.into_mut();
                if !row.overwrite(value) {
                    let old = std::mem::replace(row, FreshRow::new(key, value));
                    self.bytes = self.bytes + row.bytes.len() - old.bytes.len();
                }
            }
            Entry::Vacant(place) => {
                self.bytes += ROW_BYTES + place.insert(FreshRow::new(key, value)).get().bytes.len();
            }
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&FreshRow> {
        self.parts.get(part_of(key))?.find(self.hasher.hash_one(key), |row| row.key() == key)
    }
}

/// All rows that the engine does not have yet.
#[derive(Default)]
pub(super) struct RowTables {
    /// Takes new rows.
    pub(super) active: RowTable,
    /// Is handed over.
    pub(super) sealed: Option<Arc<RowTable>>,
}

impl RowTables {
    /// The newest state of a row; none where the engine has it.
    pub(super) fn get(&self, key: &[u8]) -> Option<RowState> {
        let row = self.active.get(key).or_else(|| self.sealed.as_ref()?.get(key))?;
        Some(row.value().map(UserValue::from))
    }

    /// The newest states from the first key on, before the end, in order. Where there are more than `most`, it is the first ones, and the
    /// key from which on others are missing.
    pub(super) fn range(
        &self,
        first: &[u8],
        end: &[u8],
        most: usize,
    ) -> (Vec<FreshRow>, Option<UserKey>) {
        let mut rows: Vec<&FreshRow> = Vec::new();
        for part in part_of(first)..=part_of(end) {
            let tables = iter::once(&self.active).chain(self.sealed.as_deref());
            let all = tables.filter_map(|table| table.parts.get(part)).flatten();
            let mut within: Vec<_> = all.filter(|row| (first..end).contains(&row.key())).collect();
            // The sort is stable, so the active table covers the sealed one.
            within.sort_by_key(|row| row.key());
            within.dedup_by_key(|row| row.key());
            rows.append(&mut within);
            if rows.len() > most {
                break;
            }
        }
        let rest = rows.get(most).map(|row| UserKey::from(row.key()));
        (rows.into_iter().take(most).cloned().collect(), rest)
    }

    /// Begins a new table; the engine must take the other one now.
    pub(super) fn seal(&mut self) -> Arc<RowTable> {
        let sealed = Arc::new(std::mem::take(&mut self.active));
        self.sealed = Some(sealed.clone());
        sealed
    }

    pub(super) fn bytes(&self) -> usize {
        self.active.bytes + self.sealed.as_ref().map_or(0, |table| table.bytes)
    }
}

/// The rows of the engine, in order, under the `newer` ones.
pub(super) fn merge<E>(
    newer: Vec<FreshRow>,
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
    use std::convert::Infallible;

    #[test]
    fn newer_rows_cover_those_of_the_engine() {
        let mut tables = RowTables::default();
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
            let rows = merge(newer, older.cloned().map(Ok::<_, Infallible>));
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
            "b is there twice and counts once"
        );
    }

    #[test]
    fn a_table_counts_what_it_holds() {
        let mut table = RowTable::default();
        table.set(b"k", Some(&[0; 1_000]));
        let full = table.bytes;
        table.set(b"k", Some(&[0; 10]));
        assert_eq!(full - table.bytes, 990);
        table.set(b"k", Some(&[0; 1_000]));
        table.set(b"k", None);
        assert_eq!(full - table.bytes, 1_000);
    }

    #[test]
    fn a_row_that_was_listed_keeps_its_state() {
        let mut tables = RowTables::default();
        tables.active.set(b"k", Some(b"old"));
        let (listed, _) = tables.range(b"a", b"z", 9);
        tables.active.set(b"k", Some(b"new"));
        assert_eq!(listed[0].value(), Some(&b"old"[..]));
        assert_eq!(tables.get(b"k"), Some(Some(UserValue::from("new"))));
    }

    #[test]
    fn pieces_of_any_interval_are_those_of_an_ordered_map() {
        let (mut tables, mut model) = (RowTables::default(), std::collections::BTreeMap::new());
        let key_of = |table: u8, part: u8, rest: u8| {
            [table % 3, part | 0x1e, rest % 4][..1 + usize::from(rest % 3)].to_vec()
        };
        for step in 0..2_000 {
            let [a, b, c, d, e, f, length, most] =
                simpledynamo_data::common::splitmix::nth(3, step).to_le_bytes();
            let (key, other) = (key_of(a, b, c), key_of(d, e, f));
            let value = (length < 200).then(|| vec![most; length.into()]);
            tables.active.set(&key, value.as_deref());
            model.insert(key.clone(), value);
            if step == 500 {
                assert!(tables.seal().sorted().iter().map(|row| row.key()).eq(model.keys()));
            }
            let (first, end) = ((&key).min(&other), (&key).max(&other));
            let (rows, rest) = tables.range(first, end, most.into());
            let mut expected = model
                .range(first.clone()..end.clone())
                .map(|(key, value)| (&key[..], value.as_deref()));
            assert!(
                rows.iter()
                    .map(|row| (row.key(), row.value()))
                    .eq(expected.by_ref().take(most.into()))
            );
            assert_eq!(rest.as_deref(), expected.next().map(|(key, _)| key));
        }
    }
}
