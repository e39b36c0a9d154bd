//! Batch overlay: the uncommitted writes of a batch, which later operations of the batch must see.

use crate::{
    common::maps::FastMap,
    storage::{CachedStore, Store, StoreError},
};
use simpledynamo_protocol::{
    effect::Write,
    record::{Key, Record},
};
use std::{collections::hash_map::Entry, sync::Arc};

#[derive(Default)]
pub(super) struct Overlay {
    /// The batch's writes, in order. Their keys have their [ring position](Key::prefix) cached.
    writes: Vec<Write>,
    /// Each key that the batch has read or written.
    rows: FastMap<Key, TouchedRow>,
    bytes: usize,
    /// Limit on the bytes of records that one batch touches. A small request may touch a large one.
    bytes_max: usize,
}

struct TouchedRow {
    /// The key's ring position: [`Key::prefix`].
    prefix: u64,
    /// The record before the batch.
    old: Option<Record>,
    /// The index of the key's last write.
    written: Option<usize>,
}

impl TouchedRow {
    /// Returns the key's row, and reads it from the store on first use.
    fn of<'a>(
        key: &Key,
        rows: &'a mut FastMap<Key, TouchedRow>,
        bytes: &mut usize,
        store: &CachedStore<Arc<dyn Store>>,
    ) -> Result<&'a mut TouchedRow, StoreError> {
        match rows.entry(key.clone()) {
            Entry::Occupied(row) => Ok(row.into_mut()),
            Entry::Vacant(entry) => {
                let (old, prefix) = store.read_with_prefix(key)?;
                *bytes += old.as_ref().map_or(0, Record::bytes);
                Ok(entry.insert(TouchedRow { prefix, old, written: None }))
            }
        }
    }
}

/// The key of a write, and its record after the write.
fn left_by(write: &Write) -> Option<(&Key, Option<&Record>)> {
    match write {
        Write::Put(key, record) => Some((key, Some(record))),
        Write::Remove(key) => Some((key, None)),
        Write::Ceiling(_)
        | Write::AbsentFloor(_)
        | Write::Config(..)
        | Write::MemberState(..)
        | Write::Pages(..) => None,
    }
}

impl Overlay {
    pub(super) fn new(bytes_max: usize) -> Overlay {
        Overlay { bytes_max, ..Overlay::default() }
    }

    pub(super) fn writes(&self) -> &[Write] {
        &self.writes
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }

    /// Adds a write. If it replaces a record and either record has pages, calls `on_pages` with both.
    pub(super) fn add(
        &mut self,
        mut write: Write,
        store: &CachedStore<Arc<dyn Store>>,
        on_pages: impl FnOnce(&Key, Option<&Record>, Option<&Record>),
    ) -> Result<(), StoreError> {
        if let Write::Put(key, _) | Write::Remove(key) = &mut write {
            let row = TouchedRow::of(key, &mut self.rows, &mut self.bytes, store)?;
            let written = row.written.replace(self.writes.len());
            key.set_prefix(row.prefix);
            let old = match written {
                Some(at) => self.writes.get(at).and_then(|write| left_by(write)?.1),
                None => row.old.as_ref(),
            };
            if let Some((key, new)) = left_by(&write)
                && old.into_iter().chain(new).any(|record| record.pages.is_some())
            {
                on_pages(key, old, new);
            }
        }
        if let Write::Put(_, record) = &write {
            self.bytes += record.bytes();
        }
        self.writes.push(write);
        Ok(())
    }

    /// Each key that the batch writes, with its record before and after the batch, in any order.
    pub(super) fn changes(&self) -> impl Iterator<Item = (&Key, Option<&Record>, Option<&Record>)> {
        self.rows.values().filter_map(|row| {
            let (key, new) = left_by(self.writes.get(row.written?)?)?;
            Some((key, row.old.as_ref(), new))
        })
    }

    /// Visits each record that the batch stores, in order, with the record that it replaces.
    pub(super) fn each_put(&self, mut visit: impl FnMut(&Key, Option<&Record>, &Record)) {
        let mut latest = FastMap::default();
        for (key, new) in self.writes.iter().filter_map(left_by) {
            let stored = || self.rows.get(key).and_then(|row| row.old.as_ref());
            let old = latest.insert(key, new).unwrap_or_else(stored);
            if let Some(new) = new {
                visit(key, old, new);
            }
        }
    }

    pub(super) fn keys_written(&self) -> impl Iterator<Item = &Key> {
        self.writes.iter().filter_map(left_by).map(|(key, _)| key)
    }

    pub(super) fn clear(&mut self) {
        self.writes.clear();
        self.rows.clear();
        self.bytes = 0;
    }
}

/// A view of the store with the current batch's writes applied.
pub struct BatchRows<'a> {
    pub(super) overlay: &'a mut Overlay,
    pub(super) store: &'a CachedStore<Arc<dyn Store>>,
    pub(super) failed: Option<StoreError>,
}

impl BatchRows<'_> {
    /// Reads a record. If the store fails, returns `None` and sets `failed`, and the writer then
    /// exits without sending any answer.
    pub(super) fn read(&mut self, key: &Key) -> Option<&Record> {
        if self.overlay.is_full() {
            // Evict the rows that were only read. One step may read any number of rows, because a
            // tail answers all confirmed reads together.
            self.overlay.rows.retain(|_, row| row.written.is_some());
        }
        let Overlay { writes, rows, bytes, .. } = self.overlay;
        let row = TouchedRow::of(key, rows, bytes, self.store)
            .map_err(|error| self.failed = Some(error))
            .ok()?;
        match row.written {
            Some(at) => left_by(writes.get(at)?)?.1,
            None => row.old.as_ref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        settings::Durability,
        storage::{RecordCache, VolatileStore},
    };
    use simpledynamo_protocol::record::Datum;

    const OVERLAY_BYTES: usize = 1 << 20;

    #[test]
    fn a_full_overlay_evicts_read_rows_and_keeps_written_rows() {
        let store: Arc<dyn Store> = Arc::new(VolatileStore::default());
        let store = CachedStore::new(store, RecordCache::new(0));
        let datum = Datum::Live { value: vec![0; OVERLAY_BYTES / 8].into(), expires_at: None };
        let large =
            Record { stamp: Default::default(), datum, dedup: Default::default(), pages: None };
        let keys: Vec<_> = (0..20).map(|number| Key::from(vec![number])).collect();
        let puts: Vec<_> = keys.iter().map(|key| Write::Put(key.clone(), large.clone())).collect();
        store.commit(&puts, Durability::Sync).unwrap();
        let mut overlay = Overlay::new(OVERLAY_BYTES);
        overlay.add(Write::Remove(keys[0].clone()), &store, |_, _, _| {}).unwrap();
        let mut rows = BatchRows { overlay: &mut overlay, store: &store, failed: None };
        assert!(keys[1..].iter().all(|key| rows.read(key).is_some()));
        assert_eq!(rows.read(&keys[0]), None);
        assert!(overlay.is_full() && overlay.rows.len() == 1);
        assert!(overlay.changes().eq([(&keys[0], Some(&large), None)]));
    }
}
