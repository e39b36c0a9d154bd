//! The tables of an entity in a test.

use crate::entity::{Rows, Table, TableKey, table::TableRun};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_data::types::tables::{MemoryTables, RowQuery};
use std::{collections::BTreeMap, fmt, ops::Bound::Unbounded};

/// All tables of one entity.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Tables(#[doc(hidden)] pub MemoryTables);

impl Tables {
    /// Returns all rows of a table.
    ///
    /// # Panics
    /// If the table has another key type, or a row cannot be read.
    #[must_use]
    pub fn rows<K: TableKey, V: Serialize + DeserializeOwned>(
        &self,
        table: Table<K, V>,
    ) -> BTreeMap<K, V> {
        if let Some(info) = self.0.directory().get(table.name()) {
            let stored = &info.key_type;
            assert!(*stored == table.key_type(), "{table:?} has keys of the type {stored}");
        }
        let all = self.0.answer(&RowQuery::range(table.name(), Unbounded, Unbounded, usize::MAX));
        let decoded = all.iter().map(|(key, row)| table.decode(key, row));
        decoded.map(|row| row.unwrap_or_else(|why| panic!("{why}"))).collect()
    }

    /// Inserts or replaces a row.
    ///
    /// # Panics
    /// If a handler could not write the row.
    pub fn put<K: TableKey, V: Serialize + DeserializeOwned>(
        &mut self,
        table: Table<K, V>,
        key: K,
        row: V,
    ) {
        let run = TableRun::with_all(self.0.clone());
        Rows::open(table, &run).put(key, row);
        match run.finish() {
            Ok(Ok(changes)) => self.0.apply(&changes),
            Ok(Err((why, _))) => panic!("{why}"),
            Err(_) => unreachable!("a write reads nothing"),
        }
    }
}

/// The number of rows in each table.
impl fmt::Debug for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.0.directory();
        f.debug_map().entries(directory.iter().map(|(name, info)| (name, info.rows))).finish()
    }
}
