//! A kind: the due times of one entity type or job name.
//!
//! The invariant: each stored entry before [`Overflow::from`] is in memory, or has failed and awaits
//! its [retry](Overflow::retry). A kind without an overflow has all its entries in memory.

use super::{DueChange, DueEntry, counts::DueCounts};
use simpledynamo_data::entity::SpanId;
use simpledynamo_protocol::{record::Key, time::WallMillis};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The memory of an entry apart from its key, with its state in the outbox once it is due.
pub(super) const ENTRY_BYTES: usize = 512;
/// A kind counts one future time for this many bytes of its share. An entry that is not due uses
/// less than half of its [`ENTRY_BYTES`], which leaves the space.
const SHARE_PER_TIME: usize = 256;

/// An entry's place in the order of its kind.
pub(super) type Place = (WallMillis, Key);
pub(super) type Changes = BTreeMap<Key, DueChange>;

#[derive(Clone, Copy, Debug)]
pub(super) struct LastProgress {
    /// The entity's next outgoing message.
    pub(super) next: Option<SpanId>,
    /// When that message or the due time last changed.
    pub(super) changed: Instant,
    pub(super) is_suspect: bool,
}

#[derive(Debug, Default)]
pub(super) struct Kind {
    entries: BTreeMap<Place, LastProgress>,
    bytes: usize,
    /// The number of due `entries`.
    due: usize,
    /// The last result of [`Kind::first_future`].
    pub(super) next: Option<WallMillis>,
    overflow: Option<Box<Overflow>>,
}

/// The entries of a kind that are only in the store.
#[derive(Debug)]
struct Overflow {
    from: Place,
    /// When the first failed entry left the memory. Once `from` has passed that time, a refill
    /// starts over at the earliest entry. A retry thus queues behind the work that was due before.
    retry: Option<WallMillis>,
    /// Stands in for that of each entry. It has the earliest change, and is suspect if any was.
    progress: LastProgress,
    /// Counts all entries of the kind, also those in memory.
    counts: DueCounts,
}

/// The circumstances in which a kind asks for a refill.
#[derive(Clone, Copy)]
pub(super) struct Outlook {
    pub(super) horizon: WallMillis,
    /// The entries before this time may become due before a refill ends.
    pub(super) soon: WallMillis,
    pub(super) share: usize,
    /// Whether the last refill is old enough for one that is not urgent.
    pub(super) has_rested: bool,
}

/// The earliest entries of a kind among the rows that a refill has visited, as they are now.
#[derive(Debug)]
pub(super) struct Earliest {
    /// The entries before this place are left out. `None` if the refill starts over.
    start: Option<Place>,
    /// The entries from this place on are left out.
    end: Option<Place>,
    places: BTreeSet<Place>,
    bytes: usize,
    bytes_max: usize,
    counts: DueCounts,
}

fn bytes_of(key: &Key) -> usize {
    ENTRY_BYTES + key.len()
}

/// The first possible place at a time.
fn start_of(at: WallMillis) -> Place {
    (at, Key::from(""))
}

/// Whether entries of these `bytes` still fill their share without the last one. A share is thus
/// never empty, and is full after a refill, however long the keys are.
fn is_spare(last: Option<&Place>, bytes: usize, share: usize) -> bool {
    last.is_some_and(|(_, key)| bytes - bytes_of(key) >= share)
}

fn report(changes: &mut Option<Changes>, key: &Key, change: DueChange) {
    if let Some(changes) = changes {
        changes.insert(key.clone(), change);
    }
}

impl LastProgress {
    fn due_at(self, at: WallMillis) -> DueEntry {
        DueEntry { at, changed: self.changed, is_suspect: self.is_suspect }
    }
}

impl Kind {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn has_overflow(&self) -> bool {
        self.overflow.is_some()
    }

    /// The number of due entries, also of those that are not in memory.
    pub(super) fn due_count(&self) -> u64 {
        self.overflow.as_ref().map_or(0, |overflow| overflow.counts.due()).max(self.due as u64)
    }

    /// Whether [`Kind::due_count`] is exact for every horizon from `first` to `last`.
    pub(super) fn is_counted(&self, first: WallMillis, last: WallMillis) -> bool {
        self.overflow.as_ref().is_none_or(|overflow| overflow.counts.covers(first, last))
    }

    pub(super) fn advance_counts(&mut self, horizon: WallMillis) {
        self.overflow.iter_mut().for_each(|overflow| overflow.counts.advance(horizon));
    }

    pub(super) fn due_entries(
        &self,
        horizon: WallMillis,
    ) -> impl Iterator<Item = (&Key, DueEntry)> {
        let due = self.entries.range(..start_of(horizon));
        due.map(|((at, key), progress)| (key, progress.due_at(*at)))
    }

    /// The first due time from `at` on, or a lower bound if that entry is not in memory.
    pub(super) fn first_from(&self, at: WallMillis) -> Option<WallMillis> {
        let bound = self.overflow.as_ref().map(|overflow| overflow.from.0);
        self.first_kept_from(at).or(bound.filter(|bound| *bound >= at))
    }

    /// The first time in memory that is not due.
    pub(super) fn first_future(&self, horizon: WallMillis) -> Option<WallMillis> {
        if self.due == self.entries.len() { None } else { self.first_kept_from(horizon) }
    }

    fn first_kept_from(&self, at: WallMillis) -> Option<WallMillis> {
        self.entries.range(start_of(at)..).next().map(|((at, _), _)| *at)
    }

    /// Whether the failed entries are next, and have room beside the due ones.
    fn must_start_over(&self, outlook: Outlook) -> bool {
        let is_next = |it: &Overflow| it.retry.is_some_and(|retry| it.from.0 >= retry);
        outlook.has_rested
            && self.overflow.as_deref().is_some_and(is_next)
            && self.due * ENTRY_BYTES <= outlook.share / 2
    }

    pub(super) fn needs_refill(&self, outlook: Outlook) -> bool {
        let Outlook { horizon, soon, share, has_rested } = outlook;
        let Some(overflow) = &self.overflow else { return false };
        let runs_out = self.bytes <= share / 2 && overflow.from.0 < soon;
        // More than half of the entries in memory may wait for one slow receiver.
        let is_held_up = self.bytes < share && overflow.from.0 < horizon;
        runs_out
            || self.must_start_over(outlook)
            || (has_rested && (is_held_up || !self.is_counted(horizon, soon)))
    }

    /// Returns `None` if all entries are in memory.
    pub(super) fn begin_refill(&mut self, outlook: Outlook) -> Option<Earliest> {
        let starts_over = self.must_start_over(outlook);
        let overflow = self.overflow.as_mut()?;
        overflow.retry.take_if(|_| starts_over);
        Some(Earliest {
            start: (!starts_over).then(|| overflow.from.clone()),
            end: None,
            places: BTreeSet::new(),
            bytes: 0,
            bytes_max: outlook.share,
            counts: DueCounts::new(outlook.horizon, outlook.share / SHARE_PER_TIME),
        })
    }
}

/// A kind that is being changed, with the parts of the index that must follow it.
pub(super) struct KindUpdate<'a> {
    pub(super) kind: &'a mut Kind,
    /// The entries before this time are due.
    pub(super) horizon: WallMillis,
    pub(super) share: usize,
    pub(super) changes: &'a mut Option<Changes>,
}

impl KindUpdate<'_> {
    pub(super) fn insert(&mut self, place: Place, progress: LastProgress) {
        // Outgoing messages have no order among each other, and need not wait for failed ones.
        let may_pass = place.0 == 0 && self.kind.bytes < self.share;
        match &mut self.kind.overflow {
            None => self.keep(place, progress),
            Some(overflow) => {
                overflow.counts.insert(place.0);
                if may_pass || place < overflow.from {
                    self.keep(place, progress);
                }
            }
        }
    }

    pub(super) fn remove(&mut self, place: &Place) -> Option<LastProgress> {
        let kept = self.take(place, DueChange::Done);
        let Some(overflow) = &mut self.kind.overflow else { return kept };
        overflow.counts.remove(place.0);
        let is_suspect = overflow.progress.is_suspect && place.0 < self.horizon;
        kept.or(Some(LastProgress { is_suspect, ..overflow.progress }))
    }

    /// A failed entry leaves the memory if other due ones wait for its space.
    pub(super) fn note_failure(&mut self, place: &Place, is_suspect: bool) {
        let Kind { entries, overflow, .. } = &mut *self.kind;
        let progress = entries.get_mut(place).or(overflow.as_mut().map(|it| &mut it.progress));
        progress.into_iter().for_each(|progress| progress.is_suspect |= is_suspect);
        if let Some(overflow) = overflow.as_mut().filter(|_| entries.contains_key(place))
            && (overflow.from.0 < self.horizon || overflow.retry.is_some())
        {
            overflow.retry.get_or_insert(self.horizon);
            self.leave_to_store(place);
        }
    }

    fn keep(&mut self, (at, key): Place, mut progress: LastProgress) {
        progress.is_suspect &= at < self.horizon;
        if at < self.horizon {
            self.kind.due += 1;
            report(self.changes, &key, DueChange::Due(progress.due_at(at)));
        }
        self.kind.bytes += bytes_of(&key);
        let old = self.kind.entries.insert((at, key), progress);
        debug_assert!(old.is_none(), "an entry at {at} was added twice");
    }

    fn take(&mut self, place: &Place, change: DueChange) -> Option<LastProgress> {
        let progress = self.kind.entries.remove(place)?;
        let (at, key) = place;
        if *at < self.horizon {
            self.kind.due -= 1;
            report(self.changes, key, change);
        }
        self.kind.bytes -= bytes_of(key);
        Some(progress)
    }

    fn leave_to_store(&mut self, place: &Place) {
        let left = self.take(place, DueChange::Evicted);
        if let Some((left, overflow)) = left.zip(self.kind.overflow.as_mut()) {
            overflow.progress.changed = overflow.progress.changed.min(left.changed);
            overflow.progress.is_suspect |= left.is_suspect;
        }
    }

    /// Evicts the latest entries beyond the share.
    pub(super) fn evict(&mut self) {
        while let Some((last, &progress)) = self.kind.entries.last_key_value()
            && is_spare(Some(last), self.kind.bytes, self.share)
        {
            let last = last.clone();
            let Kind { entries, overflow, .. } = &mut *self.kind;
            let overflow = overflow.get_or_insert_with(|| {
                let mut counts = DueCounts::new(self.horizon, self.share / SHARE_PER_TIME);
                entries.keys().for_each(|(at, _)| counts.insert(*at));
                let progress = LastProgress { next: None, ..progress };
                Box::new(Overflow { from: last.clone(), retry: None, progress, counts })
            });
            if last < overflow.from {
                overflow.from = last.clone();
            }
            self.leave_to_store(&last);
        }
    }

    /// Reports the entries between the earlier horizon and this one.
    pub(super) fn pass(&mut self, earlier: WallMillis) {
        let passed = start_of(earlier.min(self.horizon))..start_of(earlier.max(self.horizon));
        for ((at, key), progress) in self.kind.entries.range(passed) {
            if earlier < self.horizon {
                self.kind.due += 1;
                report(self.changes, key, DueChange::Due(progress.due_at(*at)));
            } else {
                self.kind.due -= 1;
                report(self.changes, key, DueChange::Done);
            }
        }
        // A clock that is set back must not postpone the retries.
        if let Some(overflow) = &mut self.kind.overflow {
            overflow.retry = overflow.retry.map(|retry| retry.min(self.horizon));
        }
    }

    /// Fills the share with the result of a refill.
    pub(super) fn merge(&mut self, Earliest { start, mut end, places, counts, .. }: Earliest) {
        if start.is_none() {
            let future = self.kind.entries.range(start_of(self.horizon)..);
            for place in Vec::from_iter(future.map(|(place, _)| place.clone())) {
                self.leave_to_store(&place);
            }
        }
        let Some(mut overflow) = self.kind.overflow.take() else { return };
        overflow.counts = counts;
        overflow.counts.advance(self.horizon);
        // An eviction during the scan may have left a gap before its start.
        if start.is_some_and(|start| overflow.from < start) {
            self.kind.overflow = Some(overflow);
            return;
        }
        for place in places {
            if self.kind.entries.contains_key(&place) {
                continue;
            }
            if self.kind.bytes >= self.share {
                end = Some(place);
                break;
            }
            self.keep(place, overflow.progress);
        }
        if end.is_some() || overflow.retry.is_some() {
            overflow.from = end.unwrap_or(start_of(WallMillis::MAX));
            overflow.progress.is_suspect &=
                overflow.from.0 < self.horizon || overflow.retry.is_some();
            self.kind.overflow = Some(overflow);
        }
    }
}

impl Earliest {
    pub(super) fn insert(&mut self, place: Place) {
        self.counts.insert(place.0);
        let is_before = self.start.as_ref().is_some_and(|start| place < *start);
        if is_before || self.end.as_ref().is_some_and(|end| place >= *end) {
            return;
        }
        self.bytes += bytes_of(&place.1);
        self.places.insert(place);
        while is_spare(self.places.last(), self.bytes, self.bytes_max) {
            self.end = self.places.pop_last().inspect(|(_, key)| self.bytes -= bytes_of(key));
        }
    }

    pub(super) fn remove(&mut self, place: &Place) {
        self.counts.remove(place.0);
        if self.places.remove(place) {
            self.bytes -= bytes_of(&place.1);
        }
    }

    pub(super) fn advance_counts(&mut self, horizon: WallMillis) {
        self.counts.advance(horizon);
    }
}
