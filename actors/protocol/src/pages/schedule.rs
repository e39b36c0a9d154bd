//! Walk schedule: the keys of a replica that may lack pages or have garbage.
//!
//! The schedule is kept in memory. After a start, and whenever it overflows, a *scan* adds all keys
//! of the store's index of keys with pages.
//!
//! A key is *incomplete* if its record did not [follow](Record::follows) the stored one. Each such
//! event gets a number. A [`Barrier`] is passed once the events up to its number are resolved, so
//! later writes cannot prolong the wait for it.

use super::{PageStamp, Paging};
use crate::{
    record::{Key, Record},
    time::Time,
};
use simpledynamo_data::{common::splitmix, value::intent::TxnId};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

/// How long garbage outlives the record that dropped it, so that readers of an older root can
/// finish. Safety does not depend on this time.
pub const GARBAGE_DELAY: Duration = Duration::from_secs(10);

/// How often a long read renews its pin.
pub const PIN_EVERY: Duration = Duration::from_secs(2);

/// The most keys in each set. A scan adds keys up to half of this.
const KEYS_MAX: usize = 1 << 18;

/// The most pins. A read whose pin is dropped may have to start again.
const PINS_MAX: usize = 1 << 14;

/// The moment from which a caller waits for all incomplete keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Barrier(u64);

#[derive(Clone, Copy, Debug)]
struct Incomplete {
    /// The numbers of the oldest and the newest unresolved event.
    oldest: u64,
    newest: u64,
    /// The reservation that the last walk has met, and the start of the first walk that met it.
    reserved: Option<(TxnId, Barrier)>,
}

/// The set that a scan fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkKind {
    Copy,
    Collect,
    /// Like `Collect`, but only for the keys of ranges that the node has left.
    Discard,
}

#[derive(Clone, Copy, Debug)]
struct IndexScan {
    /// The event that caused the running scan, and the ring position that it has reached.
    running: Option<(u64, u64)>,
    /// The event that has made another scan necessary.
    requested: Option<u64>,
}

impl IndexScan {
    fn position(&mut self, keys: usize) -> Option<u64> {
        self.running = self.running.or_else(|| Some((self.requested.take()?, 0)));
        self.running.filter(|_| keys < KEYS_MAX / 2).map(|(_, position)| position)
    }
}

#[derive(Debug)]
pub struct WalkSchedule {
    paging: &'static Paging,
    events: u64,
    incomplete: BTreeMap<Key, Incomplete>,
    garbage: BTreeSet<Key>,
    incomplete_scan: IndexScan,
    garbage_scan: IndexScan,
    discard_scan: IndexScan,
    is_disk_full: bool,
    /// When each pin ends, by its key and the time when its root was read.
    pins: BTreeMap<(Key, u64), Time>,
}

impl WalkSchedule {
    /// `has_pages` tells whether the store's index has any key.
    #[must_use]
    pub fn new(paging: &'static Paging, has_pages: bool) -> WalkSchedule {
        let (incomplete, garbage, pins) = Default::default();
        let scan = IndexScan { running: None, requested: has_pages.then_some(0) };
        let (incomplete_scan, garbage_scan, is_disk_full) = (scan, scan, false);
        WalkSchedule {
            paging,
            events: 0,
            incomplete,
            garbage,
            incomplete_scan,
            garbage_scan,
            discard_scan: IndexScan { running: None, requested: None },
            is_disk_full,
            pins,
        }
    }

    /// While the disk is nearly full, all garbage is due at once.
    pub fn set_disk_full(&mut self, is_disk_full: bool) {
        self.is_disk_full = is_disk_full;
    }

    /// Notes that the replica replaces the record `old` by `new`. Returns whether a walk is due.
    pub fn replace(&mut self, key: &Key, old: Option<&Record>, new: Option<&Record>) -> bool {
        let has_gap = new.is_some_and(|new| !new.follows(old));
        let has_garbage = match new {
            Some(new) => self.leaves_garbage(key, old, new, has_gap),
            None => old.is_some_and(|old| old.datum.deleted_at().is_none()),
        };
        if has_gap {
            self.add_incomplete(key);
        }
        if has_garbage {
            self.add_garbage(key);
        }
        has_gap || has_garbage
    }

    fn leaves_garbage(&self, key: &Key, old: Option<&Record>, new: &Record, has_gap: bool) -> bool {
        let Some(root) = new.datum.root() else { return true };
        let mut written = new.new_page_bytes();
        if has_gap {
            let before = old.map_or(0, |old| old.stamp.version);
            let missed = usize::try_from(new.stamp.version.abs_diff(before)).unwrap_or(usize::MAX);
            written = written.saturating_add(missed.saturating_mul(self.paging.page_bytes));
        }
        let before = old.map_or(0, |old| old.datum.stored_bytes());
        let garbage = written.saturating_add(before).saturating_sub(root.bytes());
        self.is_due(key, new.stamp.into(), garbage, root.bytes())
    }

    /// Whether `garbage` more bytes make garbage collection due. That should happen whenever the
    /// garbage has reached half the size of the tree. Counting would need memory for each key, so a
    /// pseudorandom number decides, in proportion to the new garbage.
    fn is_due(&self, key: &Key, stamp: PageStamp, garbage: usize, tree_bytes: usize) -> bool {
        let garbage_min = 4 * self.paging.packed_bytes;
        let threshold = if self.is_disk_full { 1 } else { (tree_bytes / 2).max(garbage_min) };
        let mut seed = key.prefix() ^ stamp.version ^ stamp.round.rotate_left(32);
        garbage_min == 0 || splitmix::next(&mut seed) % (threshold as u64) < garbage as u64
    }

    /// Notes that a walk has stored `bytes` of pages, which a newer record may have dropped.
    pub fn copied(&mut self, key: &Key, stamp: PageStamp, bytes: usize, tree_bytes: usize) {
        if bytes > 0 && self.is_due(key, stamp, bytes, tree_bytes) {
            self.add_garbage(key);
        }
    }

    pub fn add_incomplete(&mut self, key: &Key) {
        self.events += 1;
        self.add_event(key, self.events);
    }

    fn add_event(&mut self, key: &Key, event: u64) {
        if self.incomplete.len() >= KEYS_MAX && !self.incomplete.contains_key(key) {
            self.incomplete_scan.requested.get_or_insert(event);
            return;
        }
        let new = Incomplete { oldest: event, newest: 0, reserved: None };
        let entry = self.incomplete.entry(key.clone()).or_insert(new);
        (entry.oldest, entry.newest) = (entry.oldest.min(event), self.events);
    }

    pub fn add_garbage(&mut self, key: &Key) {
        if self.garbage.len() < KEYS_MAX {
            self.garbage.insert(key.clone());
        } else {
            self.garbage_scan.requested = Some(0);
        }
    }

    /// Requests a search for the pages of ranges that the node has left. The removal of a record
    /// does not find them all: a replica may have copied pages that its own record lacks.
    pub fn request_discard_scan(&mut self) {
        self.discard_scan.requested = Some(0);
    }

    /// The ring position from which the index must be listed next, for a set that has space.
    pub fn scan_position(&mut self) -> Option<(WalkKind, u64)> {
        let scans = [
            (WalkKind::Copy, self.incomplete_scan.position(self.incomplete.len())),
            (WalkKind::Collect, self.garbage_scan.position(self.garbage.len())),
            (WalkKind::Discard, self.discard_scan.position(self.garbage.len())),
        ];
        scans.into_iter().find_map(|(kind, from)| Some((kind, from?)))
    }

    /// Adds the keys that a scan has listed. `next` is `None` at the end of the index.
    pub fn scanned(&mut self, kind: WalkKind, keys: &[Key], next: Option<u64>) {
        if kind != WalkKind::Copy {
            keys.iter().for_each(|key| self.add_garbage(key));
            let is_discard = kind == WalkKind::Discard;
            let scan = if is_discard { &mut self.discard_scan } else { &mut self.garbage_scan };
            scan.running = next.map(|position| (0, position));
        } else if let Some((event, _)) = self.incomplete_scan.running {
            self.events += 1;
            keys.iter().for_each(|key| self.add_event(key, event));
            self.incomplete_scan.running = next.map(|position| (event, position));
        }
    }

    #[must_use]
    pub fn barrier(&self) -> Barrier {
        Barrier(self.events)
    }

    /// Whether the selected keys have all pages that they lacked when the barrier was taken.
    pub fn has_passed(&self, Barrier(event): Barrier, select: impl Fn(&Key) -> bool) -> bool {
        let IndexScan { running, requested } = self.incomplete_scan;
        let mut scans = running.map(|(cause, _)| cause).into_iter().chain(requested);
        scans.all(|scan| scan > event)
            && !self.incomplete.iter().any(|(key, entry)| entry.oldest <= event && select(key))
    }

    #[must_use]
    pub fn is_incomplete(&self, key: &Key) -> bool {
        self.incomplete.contains_key(key)
    }

    /// The numbers of incomplete keys, and of keys that are due for garbage collection.
    #[must_use]
    pub fn backlog(&self) -> (usize, usize) {
        (self.incomplete.len(), self.garbage.len())
    }

    /// The next incomplete key after `last` that is not `busy`, in cyclic order.
    pub fn next_incomplete(&self, last: &Key, busy: &BTreeSet<Key>) -> Option<Key> {
        let later = self.incomplete.range::<Key, _>((Bound::Excluded(last), Bound::Unbounded));
        later.chain(&self.incomplete).map(|(key, _)| key).find(|key| !busy.contains(*key)).cloned()
    }

    /// Removes and returns the next key with garbage after `last` that is not `busy`.
    pub fn take_garbage(&mut self, last: &Key, busy: &BTreeSet<Key>) -> Option<Key> {
        let later = self.garbage.range::<Key, _>((Bound::Excluded(last), Bound::Unbounded));
        let key = later.chain(&self.garbage).find(|key| !busy.contains(*key))?.clone();
        self.garbage.take(&key)
    }

    /// Notes that the replica has all pages of a record that was read after the barrier `began`.
    ///
    /// If that record has a reservation, the replica may still lack pages of its draft. The events
    /// are then resolved only by a walk that no longer meets this reservation. Returns whether the
    /// previous walk has met the same one.
    pub fn completed(&mut self, key: &Key, began: Barrier, reservation: Option<TxnId>) -> bool {
        let Some(entry) = self.incomplete.get_mut(key) else { return false };
        match (reservation, entry.reserved) {
            (Some(txn), Some((earlier, _))) if txn == earlier => return true,
            (Some(txn), earlier) => {
                if let Some((_, Barrier(resolved))) = earlier {
                    entry.oldest = entry.oldest.max(resolved + 1);
                }
                entry.reserved = Some((txn, began));
            }
            (None, _) if entry.newest <= began.0 => drop(self.incomplete.remove(key)),
            (None, _) => (entry.oldest, entry.reserved) = (began.0 + 1, None),
        }
        false
    }

    /// Keeps the pages of a root that was read `age` ago, for [`GARBAGE_DELAY`] from now.
    pub fn pin(&mut self, now: Time, key: Key, age: Duration) {
        if self.pins.len() >= PINS_MAX {
            self.pins.retain(|_, until| *until > now);
        }
        if self.pins.len() < PINS_MAX {
            let read_at = now.since(Time::default()).saturating_sub(age).as_secs();
            self.pins.insert((key, read_at), now + GARBAGE_DELAY);
        }
    }

    /// Whether a reader may use a root that is older than a record that was read at `read_at`.
    #[must_use]
    pub fn is_pinned(&self, now: Time, key: &Key, read_at: Time) -> bool {
        let latest = (read_at.since(Time::default()) + PIN_EVERY).as_secs();
        let mut pins = self.pins.range((key.clone(), 0)..=(key.clone(), latest));
        pins.any(|(_, until)| *until > now)
    }
}
