//! Tables in a map: the model of the checker, and the store of a handler's unit test.

use super::{Directory, KeyType, LoadedRows, Row, RowQuery, StoredTables, TableChanges, TableInfo};
use crate::{types::tree::TreeResult, value::Value};
use std::{collections::BTreeMap, sync::Arc};

type Rows = Arc<BTreeMap<Value, Value>>;

/// An entity's tables. Clones share the rows until they change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryTables(BTreeMap<String, (KeyType, Rows)>);

impl MemoryTables {
    /// Reads all rows.
    pub fn of(stored: &StoredTables) -> TreeResult<MemoryTables> {
        let tables = stored.directory().iter().map(|(name, info)| {
            let rows = BTreeMap::from_iter(stored.rows_at(name, 0..usize::MAX)?);
            Ok((name.clone(), (info.key_type.clone(), Arc::new(rows))))
        });
        tables.collect::<TreeResult<_>>().map(MemoryTables)
    }

    #[must_use]
    pub fn directory(&self) -> Directory {
        let tables = self.0.iter().map(|(name, (key_type, rows))| {
            (name.clone(), TableInfo { key_type: key_type.clone(), rows: rows.len() })
        });
        tables.collect()
    }

    #[must_use]
    pub fn answer(&self, query: &RowQuery) -> Vec<Row> {
        let Some((_, rows)) = self.0.get(&query.table) else { return Vec::new() };
        query.select(rows).take(query.limit).map(|(key, row)| (key.clone(), row.clone())).collect()
    }

    /// Whether these tables would have given a handler the same input.
    #[must_use]
    pub fn agrees(&self, loaded: Option<&LoadedRows>) -> bool {
        let Some(LoadedRows { directory, answers }) = loaded else { return self.0.is_empty() };
        **directory == self.directory()
            && answers.iter().all(|(query, rows)| self.answer(query) == *rows)
    }

    pub fn apply(&mut self, changes: &TableChanges) {
        for (name, change) in
            changes.0.iter().filter(|(_, it)| it.is_cleared || !it.rows.is_empty())
        {
            let stored = self.0.remove(name).filter(|_| !change.is_cleared);
            let mut rows = stored.map(|(_, rows)| Arc::unwrap_or_clone(rows)).unwrap_or_default();
            for (key, row) in &change.rows {
                match row {
                    Some(row) => rows.insert(key.clone(), row.clone()),
                    None => rows.remove(key),
                };
            }
            if !rows.is_empty() {
                self.0.insert(name.clone(), (change.key_type.clone(), Arc::new(rows)));
            }
        }
    }
}
