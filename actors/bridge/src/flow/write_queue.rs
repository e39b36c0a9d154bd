//! Write queue: passes flow records from the node's threads to the writer thread.
//!
//! It is separate from the ring buffer, so that the writer never waits for the buffer's biased
//! lock.

use super::{Span, record::Record};
use std::{
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The queue's capacity: about one second of records under full load. Further records are dropped
/// and counted.
const WAITING_MAX: usize = 32_768;
/// The capacity for spans, which are larger.
const SPANS_WAITING_MAX: usize = 8_192;

#[derive(Default)]
pub(super) struct WriteQueue {
    queue: Mutex<Queue>,
    wake: Condvar,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<Record>,
    spans: Vec<Span>,
    /// Records dropped since the writer's last batch.
    missed: u64,
    closing: bool,
    counts: WriteQueueCounts,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.spans.is_empty()
    }
}

pub(super) struct WriteBatch {
    pub(super) records: Vec<Record>,
    pub(super) spans: Vec<Span>,
    /// The number of records and spans that were dropped after these.
    pub(super) missed: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct WriteQueueCounts {
    /// Records accepted into the queue.
    pub(super) written: u64,
    /// Records lost because the writer was too slow or the write failed.
    pub(super) dropped: u64,
}

impl WriteQueue {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, records: impl IntoIterator<Item = Record>) {
        let mut queue = self.lock();
        let idle = queue.is_empty();
        for record in records {
            if queue.waiting.len() < WAITING_MAX {
                queue.counts.written += 1;
                queue.waiting.push(record);
            } else {
                queue.missed += 1;
                queue.counts.dropped += 1;
            }
        }
        let wake = idle && !queue.waiting.is_empty();
        drop(queue);
        if wake {
            self.wake.notify_all();
        }
    }

    pub(super) fn push_span(&self, span: &Span) {
        let mut queue = self.lock();
        if queue.is_empty() {
            self.wake.notify_all();
        }
        if queue.spans.len() < SPANS_WAITING_MAX {
            queue.counts.written += 1;
            queue.spans.push(span.clone());
        } else {
            queue.missed += 1;
            queue.counts.dropped += 1;
        }
    }

    /// Waits for a record or span, then collects more for the time `gather`. Returns `None` once
    /// the queue is closed and empty. `emptied` becomes the new queue of records.
    pub(super) fn take(&self, gather: Duration, emptied: Vec<Record>) -> Option<WriteBatch> {
        let idle = |queue: &mut Queue| queue.is_empty() && !queue.closing;
        let queue = self.wake.wait_while(self.lock(), idle).unwrap_or_else(PoisonError::into_inner);
        let gathered = self.wake.wait_timeout_while(queue, gather, |queue| !queue.closing);
        let (mut queue, _) = gathered.unwrap_or_else(PoisonError::into_inner);
        if queue.is_empty() {
            return None;
        }
        let missed = std::mem::take(&mut queue.missed);
        let records = std::mem::replace(&mut queue.waiting, emptied);
        Some(WriteBatch { records, spans: std::mem::take(&mut queue.spans), missed })
    }

    /// Counts records whose write failed.
    pub(super) fn refused(&self, records: u64) {
        self.lock().counts.dropped += records;
    }

    pub(super) fn counts(&self) -> WriteQueueCounts {
        self.lock().counts
    }

    /// Makes the writer exit once it has drained the queue.
    pub(super) fn close(&self) {
        self.lock().closing = true;
        self.wake.notify_all();
    }
}
