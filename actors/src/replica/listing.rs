//! Listings: the digests, rows and records that anti-entropy and scans request.

use crate::{
    messages::LocalRows,
    storage::{CachedStore, ListedRow, Store, StoreError},
};
use simpledynamo_protocol::record::Key;
use simpledynamo_protocol::{
    message::{self, AskDigests, AskList, Fetch, Listed, Message, Records, callers},
    record::Record,
    register::{counts, digest::Digests},
    ring::Ring,
    time::WallMillis,
};
use std::ops::ControlFlow;

/// Bytes of records per answer. The first record is sent whatever its size.
const RECORDS_BYTES_MAX: usize = 512 * 1024;
/// The most rows per answer, whatever the request asks for.
const ROWS_MAX: u32 = 4_096;
/// Bytes of keys per answer.
const KEYS_BYTES_MAX: usize = 512 * 1024;
/// Bytes of keys per row that a scan requests. It asks many ranges at once, each for a few rows.
const SCANNED_ROW_BYTES: usize = 1024;

/// Returns the digests of a range, or its key counts for a scan. `None` if the range is unknown.
pub(super) fn digests(
    digests: &Digests,
    request: &AskDigests,
    votes: bool,
    wall: WallMillis,
) -> Option<message::Digests> {
    let AskDigests { rpc, range } = *request;
    let (buckets, live) = if rpc.caller == callers::SCAN {
        let (live, numbers) = counts::encode_counts(&digests.count(range, wall));
        (numbers, live)
    } else if rpc.caller == callers::CATCH_UP {
        (digests.of(range)?.buckets, digests.rows(range))
    } else {
        digests.of(range).map(|digest| (digest.buckets, digest.live))?
    };
    Some(message::Digests { rpc, range, buckets, votes, live })
}

/// Lists one page of a range's rows between two ring positions.
pub(super) fn list(
    store: &dyn Store,
    ring: &Ring,
    request: &AskList,
    votes: bool,
    absent_floor: u64,
) -> Result<Listed, StoreError> {
    let mut page = Page::new(request.rows.min(ROWS_MAX));
    if request.rpc.caller == callers::SCAN {
        page.bytes_max = page.bytes_max.min(page.most * SCANNED_ROW_BYTES);
    }
    store.list(request.from, request.to, &mut |ListedRow { row, .. }| {
        if ring.range_of_key(&row.key) != request.range {
            return ControlFlow::Continue(());
        }
        let bytes = row.key.len() + 32;
        page.push(row.key.prefix(), bytes, row)
    })?;
    let Page { rows, next, .. } = page;
    Ok(Listed { rpc: request.rpc, rows, next, votes, absent_floor })
}

/// Reads the rows of the keys that have one.
pub(super) fn rows<S: Store>(
    store: &CachedStore<S>,
    keys: Vec<Key>,
) -> Result<Vec<message::Row>, StoreError> {
    let mut rows = Vec::with_capacity(keys.len());
    for key in keys {
        if let Some(Record { stamp, datum, .. }) = store.read(&key)? {
            let (expires_at, deleted_at) = datum.listed();
            rows.push(message::Row { key, stamp, expires_at, deleted_at });
        }
    }
    Ok(rows)
}

/// Reads the records of the requested keys, as many as fit in one answer.
pub(super) fn fetch<S: Store>(
    store: &CachedStore<S>,
    request: &Fetch,
) -> Result<Message, StoreError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for key in &request.keys {
        let Some(record) = store.read(key)? else { continue };
        bytes += key.len() + size(&record);
        if bytes > RECORDS_BYTES_MAX && !records.is_empty() {
            break;
        }
        records.push((key.clone(), record));
    }
    Ok(Records { rpc: request.rpc, records }.into())
}

pub(super) fn local_page<S: Store>(
    store: &CachedStore<S>,
    from: u64,
    rows: u32,
) -> Result<LocalRows, StoreError> {
    let mut page = Page::new(rows.min(ROWS_MAX));
    store.range(from, u64::MAX, &mut |key, record| {
        let bytes = key.len() + size(&record);
        page.push(key.prefix(), bytes, (key, record))
    })?;
    Ok(LocalRows { rows: page.rows, next: page.next })
}

/// One page of rows. Rows with the same position prefix are never split across pages.
struct Page<T> {
    rows: Vec<T>,
    most: usize,
    bytes: usize,
    bytes_max: usize,
    last: Option<u64>,
    next: Option<u64>,
}

impl<T> Page<T> {
    fn new(most: u32) -> Page<T> {
        let most = usize::try_from(most.max(1)).unwrap_or(1);
        Page { rows: Vec::new(), most, bytes: 0, bytes_max: KEYS_BYTES_MAX, last: None, next: None }
    }

    fn push(&mut self, prefix: u64, bytes: usize, row: T) -> ControlFlow<()> {
        let full = self.rows.len() >= self.most || self.bytes > self.bytes_max;
        if full && self.last != Some(prefix) {
            self.next = Some(prefix);
            return ControlFlow::Break(());
        }
        self.last = Some(prefix);
        self.bytes += bytes;
        self.rows.push(row);
        ControlFlow::Continue(())
    }
}

fn size(record: &Record) -> usize {
    record.bytes() + 64
}
