//! Snapshot of the durable store: a copy of the memtables, and a version of the engine's tree.

use super::EngineStore;
use crate::{
    StoreError, StoreSnapshot,
    engine::Version,
    memtable::{self, Memtables},
    page_row::{self, KeyAddress},
    row::{self, Damage},
};
use simpledynamo_protocol::{
    pages::PageName,
    record::{Key, Record, Value},
};
use std::{ops::ControlFlow, sync::Arc};

/// Memtable rows that a scan sorts at a time.
const SCAN_ROWS: usize = 4_096;

pub(super) struct EngineSnapshot {
    memtables: Memtables,
    version: Version,
    /// Keeps the files open and the directory locked, so it is dropped last.
    store: Arc<EngineStore>,
}

impl EngineSnapshot {
    pub(super) fn of(store: Arc<EngineStore>) -> EngineSnapshot {
        // While the lock is held, the engine can get only rows that the sealed memtable has too.
        let current = store.flusher.shared.memtables.read();
        let (memtables, version) = (current.clone(), store.engine().version());
        drop(current);
        EngineSnapshot { memtables, version, store }
    }

    fn row<T>(
        &self,
        row_key: &[u8],
        decode: impl FnOnce(&[u8], &[u8]) -> Result<T, Damage>,
    ) -> Result<Option<T>, StoreError> {
        let engine = self.store.engine();
        let value = match self.memtables.get(row_key) {
            Some(value) => value,
            None => {
                let only = (row_key.to_vec(), [row_key, &[0]].concat());
                engine.range(&self.version, only).next().transpose()?.map(|(_, value)| value)
            }
        };
        let decoded = value.map(|value| decode(row_key, &value)).transpose();
        decoded.map_err(|damage| engine.damage(row_key, damage))
    }
}

impl StoreSnapshot for EngineSnapshot {
    fn get(&self, key: &Key) -> Result<Option<Record>, StoreError> {
        row::check_key(key)?;
        self.row(&row::row_key(key), |row_key, value| match row::decode(row_key, value)? {
            (stored, record) if stored == *key => Ok(record),
            _ => Err("the row holds another key"),
        })
    }

    fn range(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(Key, Record) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        let (engine, (first, end)) = (self.store.engine(), row::row_range(from, to));
        let mut next = (from <= to).then_some(first);
        while let Some(first) = next {
            let (newer, rest) = self.memtables.range(&first, &end, SCAN_ROWS);
            next = rest.map(|rest| rest.to_vec());
            let until = next.clone().unwrap_or_else(|| end.clone());
            for row in memtable::merge(newer, engine.range(&self.version, (first, until))) {
                let (row_key, value) = row?;
                let decoded = row::decode(&row_key, &value);
                let (key, record) = decoded.map_err(|damage| engine.damage(&row_key, damage))?;
                if visit(key, record).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn page(&self, key: &Key, name: PageName) -> Result<Option<Value>, StoreError> {
        self.row(&KeyAddress::of(key).page_key(name), page_row::decode_page)
    }
}
