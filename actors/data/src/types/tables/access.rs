//! Table access: the rows that one run of a handler reads and changes.
//!
//! A handler may run in another thread or process, and cannot wait for a page. It gets the answers
//! to its earlier queries as input. A query without an answer makes the run *incomplete*: its result
//! is discarded, and the handler runs again with that answer.

use super::{Directory, KeyType, MemoryTables, TABLES_MAX};
use crate::value::Value;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

/// The most rows that one message may read, and the most that it may change.
const ROWS_MAX: usize = 10_000;
/// The same for their bytes.
const BYTES_MAX: usize = 16 << 20;
/// The most runs for one message. Each repeats the work of the earlier ones.
const RUNS_MAX: usize = 256;

/// The most rows in the first continuation of a range.
const CONTINUATION_ROWS: usize = 16;

/// The bytes that a row takes in its tree beyond its table's name, its key and its value.
const ROW_OVERHEAD: usize = 16;

/// An encoded key, and its encoded row.
pub type Row = (Value, Value);

/// The first `limit` rows of a range of keys, from one of its ends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowQuery {
    pub table: String,
    /// Inclusive.
    pub start: Value,
    /// Exclusive.
    pub end: Option<Value>,
    pub is_descending: bool,
    pub limit: usize,
}

/// The smallest byte string after `key`.
fn successor(key: &[u8]) -> Value {
    [key, &[0]].concat().into()
}

impl RowQuery {
    /// An ascending query.
    #[must_use]
    pub fn range(table: &str, start: Bound<Value>, end: Bound<Value>, limit: usize) -> RowQuery {
        let start = match start {
            Bound::Included(key) => key,
            Bound::Excluded(key) => successor(&key),
            Bound::Unbounded => "".into(),
        };
        let end = match end {
            Bound::Included(key) => Some(successor(&key)),
            Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        };
        RowQuery { table: table.to_owned(), start, end, is_descending: false, limit }
    }

    #[must_use]
    pub fn one_key(table: &str, key: &Value) -> RowQuery {
        RowQuery::range(table, Bound::Included(key.clone()), Bound::Included(key.clone()), 1)
    }

    pub(super) fn is_one_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.strip_suffix(&[0])) == Some(&self.start)
    }

    /// Continues the query behind a key.
    fn after(self, key: &Value, limit: usize) -> RowQuery {
        match self.is_descending {
            true => RowQuery { end: Some(key.clone()), limit, ..self },
            false => RowQuery { start: successor(key), limit, ..self },
        }
    }

    fn is_empty(&self) -> bool {
        self.limit == 0 || self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// The entries of `map` within the range, in the query's order and without its limit.
    pub(super) fn select<'a, T>(
        &self,
        map: &'a BTreeMap<Value, T>,
    ) -> impl Iterator<Item = (&'a Value, &'a T)> + use<'a, T> {
        let end = self.end.as_ref().map(|end| end.max(&self.start));
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        let mut range = map.range::<Value, _>((Bound::Included(&self.start), end));
        let is_descending = self.is_descending;
        std::iter::from_fn(move || if is_descending { range.next_back() } else { range.next() })
    }
}

/// The part of an entity's tables that is an input of its handler.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedRows {
    pub directory: Arc<Directory>,
    /// Each answer is in its query's order.
    pub answers: BTreeMap<RowQuery, Vec<Row>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TableChange {
    pub(super) key_type: KeyType,
    /// Whether the stored rows are removed before `rows` apply.
    pub(super) is_cleared: bool,
    /// `None` removes a row.
    pub(super) rows: BTreeMap<Value, Option<Value>>,
}

/// A handler's changes. Each table that it has used has an entry, which may change nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableChanges(pub(super) BTreeMap<String, TableChange>);

impl TableChanges {
    #[must_use]
    pub fn has_writes(&self) -> bool {
        self.0.values().any(|change| change.is_cleared || !change.rows.is_empty())
    }

    /// # Errors
    /// A new row has more than `max` bytes.
    pub fn check_row_sizes(&self, max: usize) -> Result<(), String> {
        for (table, key, row) in self.rows() {
            let bytes = row.map_or(0, |row| table.len() + key.len() + row.len() + ROW_OVERHEAD);
            if bytes > max {
                return Err(format!(
                    "a row of the table {table} would have {bytes} bytes: the limit is {max}"
                ));
            }
        }
        Ok(())
    }

    /// The table, the key and the new row of each change.
    pub fn rows(&self) -> impl Iterator<Item = (&str, &Value, Option<&Value>)> {
        self.0.iter().flat_map(|(table, change)| {
            change.rows.iter().map(|(key, row)| (table.as_str(), key, row.as_ref()))
        })
    }
}

fn excess(verb: &str, rows: usize) -> String {
    let limit = match rows > ROWS_MAX {
        true => format!("{ROWS_MAX} rows"),
        false => format!("{} MiB of rows", BYTES_MAX >> 20),
    };
    format!("it {verb} more than {limit}: divide the work among several messages")
}

/// The runs, rows and bytes that a message has used. An error is the reason for its refusal.
#[derive(Debug, Default)]
pub struct ReadBudget {
    reruns: usize,
    rows: usize,
    bytes: usize,
}

impl ReadBudget {
    pub(crate) fn spend_run(&mut self) -> Result<(), String> {
        self.reruns += 1;
        if self.reruns < RUNS_MAX {
            return Ok(());
        }
        Err(format!(
            "it reads rows {RUNS_MAX} times in turn: read them together, with `get_many` or `range`"
        ))
    }

    /// Counts the rows of an answer before they are read. An empty answer has a cost, too.
    pub fn spend_rows(&mut self, rows: usize) -> Result<(), String> {
        self.rows = self.rows.saturating_add(rows.max(1));
        self.spend_bytes(&[])
    }

    pub fn spend_bytes(&mut self, rows: &[Row]) -> Result<(), String> {
        self.bytes += rows.iter().map(|(key, row)| key.len() + row.len()).sum::<usize>();
        let is_within = self.rows <= ROWS_MAX && self.bytes <= BYTES_MAX;
        if is_within { Ok(()) } else { Err(excess("reads", self.rows)) }
    }
}

/// The tables as one run sees them: the loaded rows, overlaid by its own changes. A table must be
/// [opened](TableAccess::open) first. A read returns `None` if it makes the run incomplete.
#[derive(Debug, Default)]
pub struct TableAccess {
    /// `None` if the entity has no rows.
    loaded: Option<Arc<LoadedRows>>,
    changes: TableChanges,
    changed_rows: usize,
    changed_bytes: usize,
    wanted: BTreeSet<RowQuery>,
}

impl TableAccess {
    #[must_use]
    pub fn new(loaded: Option<Arc<LoadedRows>>) -> TableAccess {
        TableAccess { loaded, ..TableAccess::default() }
    }

    /// # Errors
    /// The table has rows with another key type, or this run has opened it with one, or the entity
    /// would have too many tables.
    pub fn open(&mut self, table: &str, key_type: &KeyType) -> Result<(), String> {
        let stored = self.loaded.as_ref().and_then(|it| it.directory.get(table));
        let opened = self.changes.0.get(table).map(|change| &change.key_type);
        if let Some(known) = opened.or(stored.map(|info| &info.key_type))
            && known != key_type
        {
            return Err(format!(
                "the table {table} has keys of the type {known}, not {key_type}: a table with \
                 another key type needs another name"
            ));
        }
        if opened.is_none() {
            let known = self.loaded.iter().flat_map(|it| it.directory.keys());
            let others = known.filter(|name| !self.changes.0.contains_key(*name) && *name != table);
            if others.count() + self.changes.0.len() >= TABLES_MAX {
                return Err(format!("an entity has at most {TABLES_MAX} tables"));
            }
            let key_type = key_type.clone();
            let change = TableChange { key_type, is_cleared: false, rows: BTreeMap::new() };
            self.changes.0.insert(table.to_owned(), change);
        }
        Ok(())
    }

    /// Sets or removes a row.
    ///
    /// # Errors
    /// The run has changed too much.
    pub fn write(&mut self, table: &str, key: Value, row: Option<Value>) -> Result<(), String> {
        let Some(change) = self.changes.0.get_mut(table) else { return Ok(()) };
        let bytes = |row: &Option<Value>| key.len() + row.as_ref().map_or(0, |row| row.len());
        let old = change.rows.get(&key);
        let rows = self.changed_rows + usize::from(old.is_none());
        let total = self.changed_bytes + bytes(&row) - old.map_or(0, bytes);
        if rows > ROWS_MAX || total > BYTES_MAX {
            return Err(excess("changes", rows));
        }
        (self.changed_rows, self.changed_bytes) = (rows, total);
        change.rows.insert(key, row);
        Ok(())
    }

    pub fn clear(&mut self, table: &str) {
        if let Some(change) = self.changes.0.get_mut(table) {
            change.is_cleared = true;
            change.rows.clear();
        }
    }

    /// The number of stored rows that this run has not cleared.
    fn stored_rows(&self, table: &str) -> usize {
        let is_cleared = self.changes.0.get(table).is_some_and(|change| change.is_cleared);
        let stored = self.loaded.as_ref().and_then(|it| it.directory.get(table));
        stored.filter(|_| !is_cleared).map_or(0, |info| info.rows)
    }

    fn answer(&self, query: &RowQuery) -> Option<&[Row]> {
        if self.stored_rows(&query.table) == 0 || query.is_empty() {
            return Some(&[]);
        }
        self.loaded.as_ref()?.answers.get(query).map(Vec::as_slice)
    }

    fn want(&mut self, query: RowQuery) {
        // One query beyond the limit gets the message refused.
        if self.wanted.len() <= ROWS_MAX {
            self.wanted.insert(query);
        }
    }

    pub fn read(&mut self, query: RowQuery) -> Option<Vec<Row>> {
        let Some(change) = self.changes.0.get(&query.table).filter(|_| !query.is_empty()) else {
            return Some(Vec::new());
        };
        if query.is_one_key()
            && let Some(row) = change.rows.get(&query.start)
        {
            return Some(Vec::from_iter(row.clone().map(|row| (query.start, row))));
        }
        let mut kept = Vec::new();
        let mut step = query.clone();
        // Removals hide stored rows, so the range may have to continue. The steps do not depend on
        // the removals, so a handler that drains a table finds the earlier ones answered.
        for doublings in 0.. {
            let Some(stored) = self.answer(&step) else {
                self.want(step);
                return None;
            };
            kept.extend(stored.iter().filter(|(key, _)| change.rows.get(key) != Some(&None)));
            let is_short = kept.len() < query.limit && stored.len() == step.limit;
            let Some((last, _)) = stored.last().filter(|_| is_short) else { break };
            step = step.after(last, query.limit.min(CONTINUATION_ROWS) << doublings);
        }
        let kept = kept.into_iter().filter(|(key, _)| !change.rows.contains_key(key)).cloned();
        let own = query.select(&change.rows);
        let own = own.filter_map(|(key, row)| Some((key.clone(), row.clone()?)));
        let mut rows = Vec::from_iter(kept.chain(own.take(query.limit)));
        rows.sort_by(|(one, _), (other, _)| match query.is_descending {
            true => other.cmp(one),
            false => one.cmp(other),
        });
        rows.truncate(query.limit);
        Some(rows)
    }

    /// The number of a table's rows. It reads the rows that this run has changed.
    pub fn count(&mut self, table: &str) -> Option<usize> {
        let mut rows = self.stored_rows(table);
        let mut unanswered = Vec::new();
        for (key, row) in self.changes.0.get(table).into_iter().flat_map(|change| &change.rows) {
            let query = RowQuery::one_key(table, key);
            match self.answer(&query) {
                Some(old) => rows = (rows + usize::from(row.is_some())).saturating_sub(old.len()),
                None => unanswered.push(query),
            }
        }
        let is_complete = unanswered.is_empty();
        unanswered.into_iter().for_each(|query| self.want(query));
        is_complete.then_some(rows)
    }

    /// Answers the open queries from `tables`, as a further run would find them.
    ///
    /// # Errors
    /// A node would refuse the message.
    pub fn load_from(
        &mut self,
        tables: &MemoryTables,
        budget: &mut ReadBudget,
    ) -> Result<(), String> {
        let wanted = std::mem::take(&mut self.wanted);
        budget.spend_run()?;
        for query in wanted {
            let rows = tables.answer(&query);
            budget.spend_rows(rows.len())?;
            budget.spend_bytes(&rows)?;
            Arc::make_mut(self.loaded.get_or_insert_default()).answers.insert(query, rows);
        }
        Ok(())
    }

    /// Ends the run.
    ///
    /// # Errors
    /// The run is incomplete, and needs the answers to these queries.
    pub fn finish(self) -> Result<TableChanges, BTreeSet<RowQuery>> {
        if self.wanted.is_empty() { Ok(self.changes) } else { Err(self.wanted) }
    }
}
