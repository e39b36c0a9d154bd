//! Startup scan: reads the whole store to build the digests and the indexes.
//!
//! The node serves no requests meanwhile, so a large store is read in parallel.

use crate::storage::{ListedRow, Store, StoreError};
use parking_lot::Mutex;
use simpledynamo_protocol::register::{digest::Digests, group_rows::needs_record};
use simpledynamo_protocol::{message::Row, ring::Ring};
use std::{
    num::NonZero,
    ops::ControlFlow,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

/// The leading position bits that divide the ring into parts, which the threads take in turn.
const PART_BITS: u32 = 6;
/// Smaller stores are read by one thread.
const LARGE_BYTES: u64 = 256 << 20;
/// The most reader threads. More would contend for the digests' lock.
const THREADS_MAX: usize = 8;
/// Rows that are added to the digests under one lock.
const GATHERED_ROWS: usize = 256;

type Visit<'a> = &'a (dyn Fn(&ListedRow) + Sync);

/// Returns the digests of all rows, and shows each row to `visit`.
pub(super) fn read(store: &dyn Store, ring: Ring, visit: Visit<'_>) -> Result<Digests, StoreError> {
    let processors = || thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
    let threads = if store.disk_bytes() < LARGE_BYTES { 1 } else { processors() };
    read_with(threads, store, ring, visit)
}

fn read_with(
    threads: usize,
    store: &dyn Store,
    ring: Ring,
    visit: Visit<'_>,
) -> Result<Digests, StoreError> {
    let (digests, failure, next) =
        (Mutex::new(Digests::new(ring)), Mutex::new(None), AtomicU64::new(0));
    let bits = if threads > 1 { PART_BITS } else { 0 };
    let work = || {
        let parts = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for part in parts.take_while(|part| part >> bits == 0) {
            let from = part.rotate_right(bits);
            if let Err(error) = read_part(store, (from, from | u64::MAX >> bits), &digests, visit) {
                *failure.lock() = Some(error);
                return;
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot be spawned, the others read its parts.
            let _ = thread::Builder::new().spawn_scoped(scope, log::inherit(work));
        }
        work();
    });
    failure.into_inner().map_or_else(|| Ok(digests.into_inner()), Err)
}

fn read_part(
    store: &dyn Store,
    (from, to): (u64, u64),
    digests: &Mutex<Digests>,
    visit: Visit<'_>,
) -> Result<(), StoreError> {
    let (mut rows, mut to_read) = (Vec::with_capacity(GATHERED_ROWS), Vec::new());
    let add = |rows: &mut Vec<(Row, u64)>| {
        let mut digests = digests.lock();
        rows.drain(..).for_each(|(row, paged_bytes)| digests.add_row(&row, paged_bytes));
    };
    store.list(from, to, &mut |listed| {
        visit(&listed);
        let ListedRow { row, paged_bytes, .. } = listed;
        if needs_record(&row) {
            to_read.push(row.key);
        } else {
            rows.push((row, paged_bytes));
        }
        if rows.len() == GATHERED_ROWS {
            add(&mut rows);
        }
        ControlFlow::Continue(())
    })?;
    add(&mut rows);
    for key in to_read {
        let record = store.get(&key)?;
        digests.lock().change(&key, None, record.as_ref());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{settings::Durability, storage::VolatileStore};
    use simpledynamo_protocol::{
        effect::Write,
        record::{Datum, Key, Record},
        ring::NodeId,
    };

    #[test]
    fn digests_match_the_writes_for_any_number_of_threads() {
        let (store, ring) = (VolatileStore::default(), Ring::new([1, 2, 3].map(NodeId), 3));
        let mut written = Digests::new(ring.clone());
        for number in 0..2_000_u64 {
            let datum = Datum::Live { value: "v".into(), expires_at: Some(1_000 + number % 7) };
            let record =
                Record { stamp: Default::default(), datum, dedup: Default::default(), pages: None };
            let key = Key::from(number.to_string().as_str());
            written.change(&key, None, Some(&record));
            store.commit(&[Write::Put(key, record)], Durability::Sync).unwrap();
        }
        for threads in [1, 3] {
            let read = read_with(threads, &store, ring.clone(), &|_| ()).unwrap();
            assert!(ring.ranges().all(|range| read.of(range) == written.of(range)), "{threads}");
        }
    }
}
