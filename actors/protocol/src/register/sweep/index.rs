//! Sweep index: the keys with work for the sweep, by due time.
//!
//! The index is only a hint, and is not stored: the sweep reads a row before it collects it. Its
//! memory is bounded. A full queue keeps its earliest keys, and a listing of the store refills it
//! when half of them are done and the others are nearly due.

use crate::register::group_rows::hides_commit_markers;
use crate::{record::Key, time::WallMillis};
use simpledynamo_data::value::intent::LOCKED_PRESENT;
use std::{collections::BTreeSet, ops::Bound};

/// Each replica leaves an expired value to the one before it for this many milliseconds.
const TAKEOVER_AFTER: WallMillis = 2_000;

/// The approximate memory of a key in the index or in a check.
pub(super) fn bytes_of(key: &Key) -> usize {
    80 + key.len()
}

/// The work that a row has for the sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Expiry(WallMillis),
    /// An expiry at a later replica. Has the time from which the earlier ones count as late.
    Takeover(WallMillis),
    /// Has the time of the deletion.
    Tombstone(WallMillis),
    Transaction,
}

impl Due {
    /// Takes the expiry and the time of deletion, as a listing reports them.
    #[must_use]
    #[inline]
    pub fn of((expires_at, deleted_at): (Option<WallMillis>, Option<WallMillis>)) -> Option<Due> {
        match expires_at {
            Some(..=LOCKED_PRESENT) => Some(Due::Transaction),
            Some(at) => Some(Due::Expiry(at)),
            None => deleted_at.map(Due::Tombstone),
        }
    }

    /// The work of the replica with this index in the preference list. Only the first replica
    /// keeps track of tombstones and recovers transactions.
    #[must_use]
    #[inline]
    pub fn for_replica(self, rank: usize) -> Option<Due> {
        match self {
            _ if rank == 0 => Some(self),
            Due::Expiry(at) => Some(Due::Takeover(at.saturating_add(TAKEOVER_AFTER * rank as u64))),
            Due::Takeover(_) | Due::Tombstone(_) | Due::Transaction => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct DueQueue {
    keys: BTreeSet<(WallMillis, Key)>,
    bytes: usize,
    bytes_max: usize,
    /// From this time on, keys may be missing.
    horizon: Option<WallMillis>,
    /// The earliest time that the running refill adds.
    refill_from: Option<WallMillis>,
    /// The last key that the current pass has taken.
    cursor: Option<(WallMillis, Key)>,
}

impl DueQueue {
    fn insert(&mut self, at: WallMillis, key: &Key) {
        if self.horizon.is_none_or(|horizon| at <= horizon) && self.keys.insert((at, key.clone())) {
            self.bytes += bytes_of(key);
        }
        while self.bytes > self.bytes_max
            && let Some((at, key)) = self.keys.pop_last()
        {
            (self.bytes, self.horizon) = (self.bytes - bytes_of(&key), Some(at));
        }
    }

    /// Takes the next key that is due by `end`, or ends the pass. A key that returns after a failure
    /// waits for the next pass, so that it cannot starve the later keys.
    pub(super) fn pop_until(&mut self, end: WallMillis) -> Option<Key> {
        let rest = (self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.cursor = self.keys.range(rest).next().filter(|(at, _)| *at <= end).cloned();
        self.keys
            .take(self.cursor.as_ref()?)
            .map(|(_, key)| key)
            .inspect(|key| self.bytes -= bytes_of(key))
    }

    pub(super) fn pop_after(&mut self, start: WallMillis) -> Option<Key> {
        self.keys.last().filter(|(at, _)| *at > start)?;
        self.keys.pop_last().map(|(_, key)| key).inspect(|key| self.bytes -= bytes_of(key))
    }

    /// For how long the first key has been due at `now`.
    pub(super) fn lag(&self, now: WallMillis) -> u64 {
        self.keys.first().map(|(at, _)| *at).or(self.horizon).map_or(0, |at| now.saturating_sub(at))
    }

    /// Returns whether a listing must add missing keys that are due by `end`.
    pub(super) fn begin_refill(&mut self, end: WallMillis) -> bool {
        self.refill_from =
            self.horizon.take_if(|at| *at <= end && self.bytes <= self.bytes_max / 2);
        self.refill_from.is_some()
    }
}

/// The index of the ranges of which this node is a replica.
#[derive(Clone, Debug)]
pub struct SweepIndex {
    pub(super) expiries: DueQueue,
    pub(super) takeovers: DueQueue,
    pub(super) tombstones: DueQueue,
    pub(super) transactions: DueQueue,
    pub(super) bytes_max: usize,
}

impl SweepIndex {
    /// The index takes about `bytes_max` at most, plus a quarter for takeovers. So do the keys that
    /// the sweep has taken from it.
    #[must_use]
    pub fn new(bytes_max: usize) -> SweepIndex {
        let queue =
            |eighths| DueQueue { bytes_max: bytes_max / 8 * eighths, ..DueQueue::default() };
        SweepIndex {
            expiries: queue(3),
            takeovers: queue(2),
            tombstones: queue(4),
            transactions: queue(1),
            bytes_max,
        }
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.expiries.bytes + self.takeovers.bytes + self.tombstones.bytes + self.transactions.bytes
    }

    /// Call it for each change of a row, before the replica answers another listing.
    pub fn change(&mut self, key: &Key, old: Option<Due>, new: Option<Due>) {
        if let Some((queue, at)) = old.map(|old| self.queue(old))
            && queue.keys.remove(&(at, key.clone()))
        {
            queue.bytes -= bytes_of(key);
        }
        if let Some((queue, at)) = new.map(|new| self.queue(new)) {
            queue.insert(at, key);
        }
    }

    /// Schedules a search for commit markers in a record whose row may hide them.
    pub fn inspect(&mut self, key: &Key, due: Option<Due>) {
        if hides_commit_markers(key, due) {
            self.transactions.insert(0, key);
        }
    }

    /// Adds a listed row, if it is among those that a full queue has left out.
    pub(super) fn refill(&mut self, key: &Key, due: Due) {
        let (queue, at) = self.queue(due);
        if queue.refill_from.is_some_and(|from| at >= from) {
            queue.insert(at, key);
        }
    }

    fn queue(&mut self, due: Due) -> (&mut DueQueue, WallMillis) {
        match due {
            Due::Expiry(at) => (&mut self.expiries, at),
            Due::Takeover(at) => (&mut self.takeovers, at),
            Due::Tombstone(at) => (&mut self.tombstones, at),
            Due::Transaction => (&mut self.transactions, 0),
        }
    }
}
