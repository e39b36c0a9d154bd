//! The writes of a batch before their commit, and the rows as the next decision of that batch must see them.

use crate::{
    maps::QuickMap,
    storage::{CachedStore, Store, StoreError},
};
use simpledynamo_protocol::{
    effect::Write,
    record::{Key, Record},
};
use std::{collections::hash_map::Entry, sync::Arc};

/// The writes of one batch.
#[derive(Default)]
pub(super) struct Overlay {
    /// In order. Their keys are [placed](Key::place).
    writes: Vec<Write>,
    /// Each key that the batch has read or written.
    rows: QuickMap<Key, TouchedRow>,
}

struct TouchedRow {
    /// [`Key::prefix`].
    prefix: u64,
    /// Before the batch.
    old: Option<Record>,
    /// Which of the writes is the key's last.
    written: Option<usize>,
}

impl TouchedRow {
    /// The key's row. It is read from the store if the batch has not met it yet.
    fn of<'a>(
        key: &Key,
        rows: &'a mut QuickMap<Key, TouchedRow>,
        store: &CachedStore<Arc<dyn Store>>,
    ) -> Result<&'a mut TouchedRow, StoreError> {
        match rows.entry(key.clone()) {
            Entry::Occupied(row) => Ok(row.into_mut()),
            Entry::Vacant(place) => {
                let (old, prefix) = store.read_with_prefix(key)?;
                Ok(place.insert(TouchedRow { prefix, old, written: None }))
            }
        }
    }
}

/// The key of a write, and what the write leaves there.
fn left_by(write: &Write) -> Option<(&Key, Option<&Record>)> {
    match write {
        Write::Put(key, record) => Some((key, Some(record))),
        Write::Remove(key) => Some((key, None)),
        Write::Ceiling(_) | Write::AbsentFloor(_) | Write::Config(..) | Write::Seat(..) => None,
    }
}

impl Overlay {
    /// All writes, in order.
    pub(super) fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// Adds a write.
    pub(super) fn add(
        &mut self,
        mut write: Write,
        store: &CachedStore<Arc<dyn Store>>,
    ) -> Result<(), StoreError> {
        if let Write::Put(key, _) | Write::Remove(key) = &mut write {
            let row = TouchedRow::of(key, &mut self.rows, store)?;
            row.written = Some(self.writes.len());
            key.place_at(row.prefix);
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

    /// Begins the next batch.
    pub(super) fn clear(&mut self) {
        self.writes.clear();
        self.rows.clear();
    }
}

/// The stored rows with the changes of the present batch.
pub struct BatchRows<'a> {
    pub(super) overlay: &'a mut Overlay,
    pub(super) store: &'a CachedStore<Arc<dyn Store>>,
    pub(super) failed: Option<StoreError>,
}

impl BatchRows<'_> {
    /// What the key holds. Where the store fails, the writer ends before anything that follows is let out.
    pub(super) fn read(&mut self, key: &Key) -> Option<&Record> {
        let Overlay { writes, rows } = self.overlay;
        let row = TouchedRow::of(key, rows, self.store)
            .map_err(|error| self.failed = Some(error))
            .ok()?;
        match row.written {
            Some(at) => left_by(writes.get(at)?)?.1,
            None => row.old.as_ref(),
        }
    }
}
