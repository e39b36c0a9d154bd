//! A handler's access to the rows of one table.

use super::{
    Loaded, Table, TableKey, TableRun, Unloaded,
    key::{self, sealed::Encode},
};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::{
    entity::{HandlerInput, RefusalCause},
    types::tables::{ReadBudget, Row, RowQuery, TableAccess},
    value::Value,
};
use std::{borrow::Borrow, ops::RangeBounds};

/// The longest encoded key. Each lookup compares keys, and a parent page has a part of one.
const KEY_BYTES_MAX: usize = 8 * 1024;

/// The rows of one of this entity's tables; see [`Cx::table`](crate::entity::Cx::table).
///
/// Changes commit with the state, and later reads see them. A read may return [`Unloaded`], so its
/// handler implements [`try_handle`](crate::entity::Handle::try_handle) or
/// [`try_look`](crate::entity::Look::try_look). One message may read 10,000 rows and change as many.
///
/// # Panics
/// Each method panics after the handler has returned.
#[derive(Debug)]
pub struct Rows<K, V> {
    table: Table<K, V>,
    run: TableRun,
    is_open: bool,
}

impl<K: TableKey, V: Serialize + DeserializeOwned> Rows<K, V> {
    pub(in crate::entity) fn open(table: Table<K, V>, run: &TableRun) -> Rows<K, V> {
        let opened = run.access(|access| access.open(table.name, &table.key_type()));
        let is_open = opened.map_err(|why| run.fail(why, RefusalCause::Failure)).is_ok();
        Rows { table, run: run.clone(), is_open }
    }

    /// Returns the row with this key. A `String` key may be given as a `&str`.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn get<Q: Encode + ?Sized>(&self, key: &Q) -> Loaded<Option<V>>
    where
        K: Borrow<Q>,
    {
        let mut rows = self.read(RowQuery::one_key(self.table.name, &key::encode(key)))?;
        Ok(rows.pop().map(|(_, row)| row))
    }

    /// Returns the row for each key. Unlike a loop of [`get`](Rows::get), it loads them together.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: Borrow<K>>) -> Loaded<Vec<Option<V>>> {
        let query = |key: &K| RowQuery::one_key(self.table.name, &key::encode(key));
        let queries = Vec::from_iter(keys.into_iter().map(|key| query(key.borrow())));
        let answers = self.load(|access| {
            // Every query is tried, so that the next run has all answers.
            let answers = Vec::from_iter(queries.iter().map(|query| access.read(query.clone())));
            answers.into_iter().collect::<Option<Vec<_>>>()
        })?;
        // A repeated key is loaded once, but decoded each time.
        let mut budget = ReadBudget::default();
        let decoded = answers.into_iter().map(|rows| {
            budget.spend_bytes(&rows).map_err(|why| self.run.fail(why, RefusalCause::Failure))?;
            Ok(self.decode(rows)?.pop().map(|(_, row)| row))
        });
        decoded.collect()
    }

    /// Returns the first `limit` rows whose keys are in `range`, in ascending order.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn range(&self, range: impl RangeBounds<K>, limit: usize) -> Loaded<Vec<(K, V)>> {
        self.read(self.query(&range, limit))
    }

    /// Returns the last `limit` rows whose keys are in `range`, in descending order.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn range_rev(&self, range: impl RangeBounds<K>, limit: usize) -> Loaded<Vec<(K, V)>> {
        self.read(RowQuery { is_descending: true, ..self.query(&range, limit) })
    }

    /// Returns the number of rows. It reads no row, except those that this message has changed.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn len(&self) -> Loaded<u64> {
        self.load(|access| access.count(self.table.name)).map(|count| count as u64)
    }

    /// Returns whether the table has no row.
    ///
    /// # Errors
    /// See [`Unloaded`].
    pub fn is_empty(&self) -> Loaded<bool> {
        Ok(self.len()? == 0)
    }

    /// Inserts or replaces a row.
    pub fn put(&self, key: K, row: V) {
        // The refusal of a message with too many rows must not take a handler's whole second.
        if self.run.has_failed() {
            return;
        }
        let key = key::encode(&key);
        if key.len() > KEY_BYTES_MAX {
            let table = self.table.name;
            return self.fail(format!("a key of the table {table} has over {KEY_BYTES_MAX} bytes"));
        }
        match self.table.encode(&row) {
            Ok(row) => self.write(key, Some(row)),
            Err(why) => self.fail(why),
        }
    }

    /// Removes the row with this key, if there is one.
    pub fn remove<Q: Encode + ?Sized>(&self, key: &Q)
    where
        K: Borrow<Q>,
    {
        self.write(key::encode(key), None);
    }

    /// Removes all rows, however many they are.
    pub fn clear(&self) {
        self.run.access(|access| access.clear(self.table.name));
    }

    fn query(&self, range: &impl RangeBounds<K>, limit: usize) -> RowQuery {
        let start = range.start_bound().map(key::encode);
        RowQuery::range(self.table.name, start, range.end_bound().map(key::encode), limit)
    }

    fn read(&self, query: RowQuery) -> Loaded<Vec<(K, V)>> {
        self.decode(self.load(|access| access.read(query.clone()))?)
    }

    fn load<T>(&self, read: impl Fn(&mut TableAccess) -> Option<T>) -> Loaded<T> {
        if self.is_open { self.run.read(read) } else { Err(Unloaded(())) }
    }

    fn decode(&self, rows: Vec<Row>) -> Loaded<Vec<(K, V)>> {
        let decoded = rows.into_iter().map(|(key, row)| {
            let decoded = self.table.decode(&key, &row);
            decoded.map_err(|why| self.run.fail(why.to_string(), why.cause(HandlerInput::Row)))
        });
        decoded.collect()
    }

    fn write(&self, key: Value, row: Option<Value>) {
        if let Err(why) = self.run.access(|access| access.write(self.table.name, key, row)) {
            self.fail(why);
        }
    }

    fn fail(&self, why: String) {
        let _ = self.run.fail(why, RefusalCause::Failure);
    }
}
