//! Reclaiming space: rewrites one table without the rows that newer tables have replaced.
//!
//! A merge frees a deleted row only when its tombstone has come down to the row's level, which takes
//! further writes or a copy of the whole store. A rewrite needs space for one table.

use super::{
    tree::{Tree, size},
    tree_error,
    version::{Entry, Version, keys},
};
use crate::StoreError;
use lsm_tree::{InternalValue, Table, TableId};

/// Rewrites a table if `is_worthwhile` accepts its size and the size of its garbage.
pub(super) fn rewrite(
    tree: &Tree,
    id: TableId,
    is_worthwhile: impl FnOnce(u64, u64) -> bool,
) -> Result<(), StoreError> {
    let _guard = tree.compacting.lock();
    let version = tree.version();
    let Some(table) = version.tables().find(|table| table.id() == id) else { return Ok(()) };
    let (mut bytes, mut garbage) = (0, 0);
    for entry in classify(&version, table) {
        let (entry, is_garbage) = entry.map_err(|error| tree_error(&table.path, "read", error))?;
        bytes += size(&entry);
        garbage += if is_garbage { size(&entry) } else { 0 };
    }
    if garbage == 0 || !is_worthwhile(bytes, garbage) {
        return Ok(());
    }
    let live = classify(&version, table).filter(|it| !matches!(it, Ok((_, true))));
    let new = tree.write(live.map(|it| it.map(|(entry, _)| entry)), 0, "compact")?;
    drop(version);
    tree.commit(|version| {
        version.replace(|it| if it.id() == id { new.clone() } else { vec![it.clone()] })
    })
}

/// Yields each entry of a table, and whether it is garbage: an entry whose key a newer run has, or a
/// tombstone whose key no older run has.
fn classify(
    version: &Version,
    table: &Table,
) -> impl Iterator<Item = lsm_tree::Result<(InternalValue, bool)>> + use<> {
    let is_it = |other: &Table| other.id() == table.id();
    let mut runs = version.runs.iter().cloned();
    let newer = Version::from_iter(runs.by_ref().take_while(|run| !run.tables.iter().any(is_it)));
    let older = Version::from_iter(runs);
    let end = [&keys(table).max()[..], &[0]].concat();
    let mut newer = newer.range(keys(table).min(), &end).peekable();
    version.filter(is_it).scan().map(move |entry| {
        let entry = entry?;
        let (key, mut is_replaced) = (&entry.key.user_key, false);
        let is_due = |other: &Entry| !other.as_ref().is_ok_and(|it| it.key.user_key > *key);
        while let Some(other) = newer.next_if(is_due) {
            is_replaced = other?.key.user_key == *key;
        }
        let is_garbage = is_replaced || (entry.is_tombstone() && older.get(key)?.is_none());
        Ok((entry, is_garbage))
    })
}
