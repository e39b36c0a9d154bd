//! Snapshot reads: the rows, records and pages that a backup requests, in replies of bounded size.

use crate::{
    replica::ReplicaSnapshot,
    storage::{StoreError, StoreSnapshot, check_key},
};
use simpledynamo_protocol::{
    backup::{RowDetail, SnapshotRead, SnapshotReply, SnapshotRow, is_in_doubt},
    record::{Datum, Key},
};
use std::ops::ControlFlow;

/// The size at which a reply ends.
const REPLY_BYTES: usize = 512 * 1024;
/// The approximate size of a row without its key and contents.
const ROW_BYTES: usize = 64;
/// A scan ends after visiting this many bytes, so that it takes only tens of milliseconds.
const VISITED_BYTES: usize = 8 * 1024 * 1024;

pub(super) fn answer(
    ReplicaSnapshot { store, state, ring }: &ReplicaSnapshot,
    read: SnapshotRead,
) -> Result<SnapshotReply, StoreError> {
    Ok(match read {
        SnapshotRead::State if ring.is_classic() => SnapshotReply::State(state.clone()),
        SnapshotRead::State => SnapshotReply::MappedState(state.clone(), ring.clone()),
        SnapshotRead::Rows { from, to, detail } => rows(&**store, (from, to), detail)?,
        SnapshotRead::Records(keys) => {
            let get = |key: Key| {
                let record = if check_key(&key).is_ok() { store.get(&key)? } else { None };
                Ok(record.map(|record| (record.stamp, record.datum)))
            };
            SnapshotReply::Records(first_of(keys, get, |(_, datum)| size(datum))?)
        }
        SnapshotRead::Pages(names) => {
            let get = |(key, name)| store.page(&key, name);
            SnapshotReply::Pages(first_of(names, get, |page| page.len())?)
        }
    })
}

/// The size of the contents with their intents.
fn size(datum: &Datum) -> usize {
    let Datum::Locked(locked) = datum else { return datum.size() };
    let intents = locked.intents.iter().map(|intent| {
        let keys: usize = intent.keys.iter().map(|key| key.len()).sum();
        keys + intent.primary.len() + intent.write.as_ref().map_or(0, Datum::size)
    });
    datum.size() + intents.sum::<usize>()
}

/// Looks up the first items, as many as fit into one reply.
fn first_of<I, T>(
    items: Vec<I>,
    get: impl Fn(I) -> Result<Option<T>, StoreError>,
    size: impl Fn(&T) -> usize,
) -> Result<Vec<Option<T>>, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for item in items {
        let value = get(item)?;
        bytes += ROW_BYTES + value.as_ref().map_or(0, &size);
        found.push(value);
        if bytes >= REPLY_BYTES {
            break;
        }
    }
    Ok(found)
}

fn rows(
    store: &dyn StoreSnapshot,
    (from, to): (u64, u64),
    detail: RowDetail,
) -> Result<SnapshotReply, StoreError> {
    let (mut rows, mut last, mut next) = (Vec::new(), None, None);
    let (mut bytes, mut visited) = (0, 0);
    store.range(from, to, &mut |key, record| {
        // Rows with one position must be in one reply.
        let position = Some(key.prefix());
        if (bytes >= REPLY_BYTES || visited >= VISITED_BYTES) && position != last {
            next = position;
            return ControlFlow::Break(());
        }
        (last, visited) = (position, visited + ROW_BYTES + key.len() + size(&record.datum));
        if detail != RowDetail::InDoubt || is_in_doubt(&record.datum) {
            let datum = (detail == RowDetail::Contents).then_some(record.datum);
            bytes += ROW_BYTES + key.len() + datum.as_ref().map_or(0, size);
            rows.push(SnapshotRow { key, stamp: record.stamp, datum });
        }
        ControlFlow::Continue(())
    })?;
    Ok(SnapshotReply::Rows { rows, next })
}
