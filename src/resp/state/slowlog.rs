//! Slow log: the most recent slow commands of this node's clients. A duration includes replication
//! and disk writes.

use super::{
    Shared,
    command_stats::{CallRecord, redacted, truncated},
};
use bytes::Bytes;
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::Duration,
};

/// The maximum of `slowlog-max-len`. With the longest arguments, the log then takes 50 MB.
pub(crate) const ENTRIES_MAX: i64 = 10_000;

pub(crate) struct SlowEntry {
    pub(crate) id: u64,
    /// Unix time, in seconds.
    pub(crate) at: u64,
    pub(crate) took: Duration,
    pub(crate) args: Vec<Bytes>,
    pub(crate) peer: String,
    pub(crate) name: Bytes,
}

pub(crate) struct SlowLog {
    /// Newest first.
    pub(crate) entries: RefCell<VecDeque<SlowEntry>>,
    ids: Cell<u64>,
    /// `slowlog-log-slower-than`, in microseconds. A negative value disables the log.
    pub(crate) threshold: Cell<i64>,
    /// The setting `slowlog-max-len`.
    pub(crate) max_len: Cell<i64>,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog {
            entries: RefCell::default(),
            ids: Cell::new(0),
            threshold: Cell::new(10_000),
            max_len: Cell::new(128),
        }
    }
}

impl SlowLog {
    pub(crate) fn is_on(&self) -> bool {
        self.threshold.get() >= 0 && self.max_len.get() > 0
    }

    pub(crate) fn trim(&self) {
        self.entries.borrow_mut().truncate(usize::try_from(self.max_len.get()).unwrap_or(0));
    }

    pub(crate) fn record_call(&self, shared: &Shared, record: CallRecord, took: Duration) {
        let micros = i64::try_from(took.as_micros()).unwrap_or(i64::MAX);
        if !self.is_on() || micros < self.threshold.get() || record.args.is_empty() {
            return;
        }
        let clients = shared.clients.borrow();
        let client = clients.get(&record.client);
        let id = self.ids.get();
        self.ids.set(id + 1);
        self.entries.borrow_mut().push_front(SlowEntry {
            id,
            at: shared.clock.wall() / 1_000,
            took,
            args: truncated(&redacted(record.spec, &record.args)),
            peer: client.map(|client| client.endpoints.peer.to_string()).unwrap_or_default(),
            name: client.map(|client| client.name.clone()).unwrap_or_default(),
        });
        self.trim();
    }
}
