//! Tables: the ordered rows that an entity has beside its state.
//!
//! All tables of an entity share one [`Tree`]. A row's key there is its table's name, a zero byte,
//! and its [encoded key](key). The *directory* follows the entity in the record, and lists each table
//! that has rows: its name, its key type and the number of its rows.
//!
//! | file | contents |
//! |---|---|
//! | this one | the stored form |
//! | `access.rs` | a handler's reads and changes |
//! | `idempotency.rs` | the hidden tables of idempotency keys |
//! | `key.rs` | the encoding of keys |
//! | `memory.rs` | tables in a map, for tests and the checker |

mod access;
pub(crate) mod idempotency;
pub mod key;
mod memory;
#[cfg(test)]
mod tests;

pub use access::{LoadedRows, ReadBudget, Row, RowQuery, TableAccess, TableChanges};
pub use idempotency::{IdempotencyRecord, IdempotencyTables};
pub use key::KeyType;
pub use memory::MemoryTables;

use super::{
    packed::{Packer, Unpacker},
    tree::{Element, Pager, Paging, ScanOrder, Tree, TreeError, TreeResult, try_each, try_map},
};
use crate::value::Value;
use access::TableChange;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

const NAME_BYTES_MAX: usize = 64;
/// The most tables of one entity. Finding a table takes linear time.
pub const TABLES_MAX: usize = 256;
/// A range is read in steps of this many rows, so that large rows exceed its limit only by little.
const READ_STEP: usize = 64;
/// The same for a listing, which has a lower limit.
const LIST_STEP: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInfo {
    pub key_type: KeyType,
    pub rows: usize,
}

pub type Directory = BTreeMap<String, TableInfo>;

/// Whether a table may have this name.
#[must_use]
pub const fn is_valid_name(name: &str) -> bool {
    let mut rest = name.as_bytes();
    while let [b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'-' | b'.', tail @ ..] = rest {
        rest = tail;
    }
    rest.is_empty() && !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

/// Encodes a row: its table's version as a varint, and then its value.
#[must_use]
pub fn join_row(version: u64, value: &[u8]) -> Value {
    let mut to = Packer::with_capacity(value.len() + 1);
    to.number(version);
    to.raw(value);
    to.into_value()
}

/// The inverse of [`join_row`].
#[must_use]
pub fn split_row(row: &[u8]) -> Option<(u64, &[u8])> {
    postcard::take_from_bytes(row).ok()
}

/// The tables of an entity that has at least one row, which may be that of an idempotency key.
#[derive(Clone, Debug)]
pub struct StoredTables {
    directory: Arc<Directory>,
    tree: Tree,
}

impl PartialEq for StoredTables {
    fn eq(&self, other: &StoredTables) -> bool {
        self.directory == other.directory && self.tree.root() == other.tree.root()
    }
}

impl Eq for StoredTables {}

fn tree_key(table: &str, key: &[u8]) -> Bytes {
    [table.as_bytes(), &[0], key].concat().into()
}

/// The name of the table to which a key of the tree belongs.
#[must_use]
pub fn table_of(tree_key: &[u8]) -> Option<&str> {
    str::from_utf8(tree_key.get(..memchr::memchr(0, tree_key)?)?)
        .ok()
        .filter(|it| is_valid_name(it) || idempotency::is_hidden_name(it))
}

impl StoredTables {
    fn empty(paging: Paging) -> StoredTables {
        StoredTables { directory: Arc::default(), tree: Tree::empty(&Pager::detached(paging)) }
    }

    /// `None` unless the two directories count exactly the rows of the tree.
    pub(crate) fn open(
        directory: Directory,
        hidden: &IdempotencyTables,
        tree: Tree,
    ) -> Option<StoredTables> {
        let rows = total_rows(&directory)?.checked_add(hidden.rows())?;
        (rows > 0 && rows == tree.len())
            .then(|| StoredTables { directory: Arc::new(directory), tree })
    }

    #[must_use]
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    /// The rows behind those of the directory's tables.
    fn hidden_rows(&self) -> usize {
        self.tree.len().saturating_sub(total_rows(&self.directory).unwrap_or(usize::MAX))
    }

    /// Removes the directory's tables. Returns `None` if no hidden row is left.
    pub(super) fn cleared(mut self) -> TreeResult<Option<StoredTables>> {
        let hidden = self.hidden_rows();
        if hidden == 0 {
            return Ok(None);
        }
        self.tree.remove_range(0..self.tree.len() - hidden)?;
        Ok(Some(StoredTables { directory: Arc::default(), ..self }))
    }

    pub(super) fn write_directory(&self, to: &mut Packer) {
        to.number(self.directory.len() as u64);
        for (name, TableInfo { key_type, rows }) in self.directory.iter() {
            to.bytes(name.as_bytes());
            to.bytes(key_type.codes());
            to.number(*rows as u64);
        }
    }

    /// The ranks of a table's rows. An empty table has the rank at which its rows would begin.
    fn ranks(&self, table: &str) -> Range<usize> {
        let earlier = self.directory.iter().take_while(|(name, _)| name.as_str() < table);
        let start = earlier.map(|(_, info)| info.rows).sum();
        start..start + self.directory.get(table).map_or(0, |info| info.rows)
    }

    /// Returns a table's rows at these positions, in ascending order.
    pub fn rows_at(&self, table: &str, positions: Range<usize>) -> TreeResult<Vec<Row>> {
        let all = self.ranks(table);
        let rank = |position: usize| all.start + position.min(all.len());
        self.read(table, rank(positions.start)..rank(positions.end))
    }

    /// The first rows at `positions` that fit into `bytes_max`, but at least one.
    pub(crate) fn rows_within(
        &self,
        table: &str,
        positions: Range<usize>,
        bytes_max: usize,
    ) -> TreeResult<Vec<Row>> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        for start in positions.clone().step_by(LIST_STEP) {
            let end = positions.end.min(start.saturating_add(LIST_STEP));
            for (key, row) in self.rows_at(table, start..end)? {
                bytes += key.len() + row.len();
                if bytes > bytes_max && !rows.is_empty() {
                    return Ok(rows);
                }
                rows.push((key, row));
            }
        }
        Ok(rows)
    }

    fn read(&self, table: &str, ranks: Range<usize>) -> TreeResult<Vec<Row>> {
        self.tree.map_range(ranks, |Element { key, value }| {
            let key = key.strip_prefix(table.as_bytes()).and_then(|it| it.strip_prefix(&[0]));
            Ok((key.ok_or(TreeError::Corrupt)?.into(), value[..].into()))
        })
    }

    /// Answers a query. The inner error tells that the answer exceeds the budget.
    pub(crate) fn answer(
        &self,
        query: &RowQuery,
        budget: &mut ReadBudget,
    ) -> TreeResult<Result<Vec<Row>, String>> {
        let all = self.ranks(&query.table);
        let rank = |key: &[u8]| self.tree.rank(&tree_key(&query.table, key));
        let mut ranks = match (&query.start[..], &query.end) {
            (key, _) if query.is_one_key() => {
                let (rank, row) = self.tree.search(&tree_key(&query.table, key))?;
                rank..rank + usize::from(row.is_some())
            }
            ([], None) => all,
            ([], Some(end)) => all.start..rank(end)?,
            (start, None) => rank(start)?..all.end,
            (start, Some(end)) => rank(start)?..rank(end)?,
        };
        let order = if query.is_descending { ScanOrder::Descending } else { ScanOrder::Ascending };
        ranks = order.first(&ranks, query.limit);
        if let Err(why) = budget.spend_rows(ranks.len()) {
            return Ok(Err(why));
        }
        let mut rows = Vec::with_capacity(ranks.len());
        while !ranks.is_empty() {
            // The rows are freed after their message, and one command can have many messages.
            let read = || self.read(&query.table, order.first(&ranks, READ_STEP));
            let step = self.tree.pager().refunding(read)?;
            if let Err(why) = budget.spend_bytes(&step) {
                return Ok(Err(why));
            }
            rows.extend(order.arrange(step));
            ranks = order.skip(&ranks, READ_STEP);
        }
        Ok(Ok(rows))
    }

    /// Returns the tables after a handler's changes, or `None` if no row is left.
    pub(crate) fn changed(
        tables: Option<StoredTables>,
        changes: &TableChanges,
        paging: Paging,
    ) -> TreeResult<Option<StoredTables>> {
        let mut tables = tables.unwrap_or_else(|| StoredTables::empty(paging));
        let hidden = tables.hidden_rows();
        changes.0.iter().try_for_each(|(name, change)| tables.apply(name, change))?;
        debug_assert_eq!(total_rows(&tables.directory), Some(tables.tree.len() - hidden));
        Ok(Some(tables).filter(|it| !it.tree.is_empty()))
    }

    fn apply(&mut self, table: &str, change: &TableChange) -> TreeResult<()> {
        let others = self.tree.len() - self.ranks(table).len();
        if change.is_cleared {
            self.tree.remove_range(self.ranks(table))?;
        }
        // All keys are searched first, so that one fetch brings their pages.
        let places = try_map(&change.rows, |(key, row)| {
            let key = tree_key(table, key);
            let (rank, old) = self.tree.search(&key)?;
            let new = row.clone().map(|row| Element { key, value: Bytes::from_owner(row) });
            Ok((rank..rank + usize::from(old.is_some()), new))
        })?;
        // Neighboring changes are one splice, which copies their path once.
        let mut splices: Vec<(Range<usize>, Vec<Element>)> = Vec::new();
        for (ranks, new) in places {
            match splices.last_mut().filter(|(last, _)| last.end == ranks.start) {
                Some((last, elements)) => {
                    last.end = ranks.end;
                    elements.extend(new);
                }
                None => splices.push((ranks, Vec::from_iter(new))),
            }
        }
        try_each(splices.into_iter().rev(), |(ranks, new)| self.tree.splice(ranks, new))?;
        let rows = self.tree.len().checked_sub(others).ok_or(TreeError::Corrupt)?;
        let directory = Arc::make_mut(&mut self.directory);
        if rows == 0 {
            directory.remove(table);
        } else {
            let key_type = change.key_type.clone();
            directory.insert(table.to_owned(), TableInfo { key_type, rows });
        }
        Ok(())
    }
}

fn total_rows(directory: &Directory) -> Option<usize> {
    directory.values().try_fold(0_usize, |sum, info| sum.checked_add(info.rows))
}

/// Decodes a directory, which ends its input. `None` if it is malformed.
pub(super) fn read_directory(mut from: Unpacker) -> Option<Directory> {
    let mut directory = Directory::new();
    for _ in 0..from.number().filter(|count| *count <= TABLES_MAX as u64)? {
        let name = String::from_utf8(from.bytes()?.into()).ok().filter(|it| is_valid_name(it))?;
        let key_type = KeyType::from_codes(&from.bytes()?)?;
        let rows = usize::try_from(from.number()?).ok().filter(|rows| *rows > 0)?;
        if directory.last_key_value().is_some_and(|(last, _)| *last >= name) {
            return None;
        }
        directory.insert(name, TableInfo { key_type, rows });
    }
    from.end(directory)
}

/// The name and the number of rows of each table of a tree, in its order.
#[must_use]
pub fn row_counts(directory: &Directory, hidden: &IdempotencyTables) -> Vec<(String, usize)> {
    let tables = directory.iter().map(|(name, info)| (name.clone(), info.rows));
    tables.chain(hidden.row_counts()).collect()
}

/// Builds tables from the elements of their tree, which come from outside and in order.
pub(crate) struct TablesBuilder {
    tree: Tree,
    /// The tables that are incomplete, with the number of rows that each lacks.
    missing: VecDeque<(String, usize)>,
    last_key: Bytes,
}

impl TablesBuilder {
    pub(crate) fn new(directory: &Directory, hidden: &IdempotencyTables) -> TablesBuilder {
        let tree = Tree::empty(&Pager::detached(Paging::DEFAULT));
        TablesBuilder {
            tree,
            missing: row_counts(directory, hidden).into(),
            last_key: Bytes::new(),
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// Returns `None` if an element is out of order, or is not in the table that its rank implies.
    pub(crate) fn append(&mut self, elements: Vec<Element>) -> Option<()> {
        for Element { key, .. } in &elements {
            let (table, missing) = self.missing.front_mut()?;
            if *key <= self.last_key || table_of(key)? != table {
                return None;
            }
            *missing -= 1;
            if *missing == 0 {
                self.missing.pop_front();
            }
            self.last_key = key.clone();
        }
        let end = self.tree.len();
        self.tree.splice(end..end, elements).ok()
    }

    pub(crate) fn finish(self) -> Tree {
        self.tree
    }
}
