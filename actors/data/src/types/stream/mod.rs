//! The Redis stream type, with its consumer groups.
//!
//! A stream is four ordered maps: entries, groups, consumers and pending entries. The last two are
//! shared by all groups, and their keys start with a group's number.

mod encoding;
mod groups;

pub use groups::{Consumer, Delivery, Group};

use super::{
    ordered_map::OrderedMap,
    tree::{ScanOrder, TreeResult},
};
use bytes::Bytes;
use std::{
    borrow::Cow,
    fmt,
    ops::{RangeBounds, RangeInclusive},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Usually a Unix time in milliseconds.
    pub millis: u64,
    /// The sequence number within the millisecond.
    pub number: u64,
}

impl EntryId {
    pub const FIRST: EntryId = EntryId { millis: 0, number: 0 };
    pub const LAST: EntryId = EntryId { millis: u64::MAX, number: u64::MAX };
    pub const ALL: RangeInclusive<EntryId> = EntryId::FIRST..=EntryId::LAST;

    #[must_use]
    pub fn next(self) -> Option<EntryId> {
        match self.number.checked_add(1) {
            Some(number) => Some(EntryId { number, ..self }),
            None => self.millis.checked_add(1).map(|millis| EntryId { millis, number: 0 }),
        }
    }

    #[must_use]
    pub fn previous(self) -> Option<EntryId> {
        match self.number.checked_sub(1) {
            Some(number) => Some(EntryId { number, ..self }),
            None => self.millis.checked_sub(1).map(|millis| EntryId { millis, number: u64::MAX }),
        }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.millis, self.number)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Stream {
    /// Each entry is a list of alternating fields and values.
    entries: OrderedMap<EntryId, Vec<Bytes>>,
    /// The id of the first entry. Every read by a group needs it, so it is kept outside the pages.
    first: Option<EntryId>,
    /// The largest id ever assigned.
    last_id: EntryId,
    /// The largest id ever deleted by `XDEL`.
    max_deleted_id: EntryId,
    /// The number of entries ever added.
    entries_added: u64,
    groups: OrderedMap<Bytes, Group>,
    /// The number that the next new group gets.
    next_group: u64,
    consumers: OrderedMap<(u64, Bytes), Consumer>,
    /// The pending entries lists: entries that were delivered but not acknowledged.
    pending: OrderedMap<(u64, EntryId), Delivery>,
}

impl Stream {
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[must_use]
    pub fn first(&self) -> Option<EntryId> {
        self.first
    }

    /// Deletes an entry and updates `max_deleted_id`. Returns whether the entry existed.
    pub fn delete(&mut self, id: EntryId) -> TreeResult<bool> {
        let was_there = self.entries.remove(&id)?.is_some();
        if was_there {
            self.max_deleted_id = self.max_deleted_id.max(id);
        }
        if self.first == Some(id) {
            self.update_first()?;
        }
        Ok(was_there)
    }

    /// Removes the oldest entries. As in Redis, trimming does not update `max_deleted_id`.
    pub fn trim(&mut self, count: usize) -> TreeResult<()> {
        if count == 0 {
            return Ok(());
        }
        self.entries.remove_first(count)?;
        self.update_first()
    }

    fn update_first(&mut self) -> TreeResult<()> {
        self.first = self.map_range(.., ScanOrder::Ascending, 1, |id, _| id)?.pop();
        Ok(())
    }

    /// Whether an entry at or after `from` was deleted, which makes counting from there unreliable.
    #[must_use]
    pub fn has_gap_after(&self, from: EntryId) -> bool {
        let Some(first) = self.first else { return false };
        self.max_deleted_id > EntryId::FIRST && self.max_deleted_id >= first.max(from)
    }

    /// Counts the entries ever added with ids up to `id`. `None` if the count cannot be derived.
    #[must_use]
    pub fn count_up_to(&self, id: EntryId) -> Option<u64> {
        if self.entries_added == 0 {
            return Some(0);
        }
        let length = self.entries.len() as u64;
        if length == 0 && id < self.last_id {
            return Some(self.entries_added);
        }
        if id == self.last_id {
            return Some(self.entries_added);
        }
        if id > self.last_id {
            return None;
        }
        let first = self.first?;
        let has_no_gap = self.max_deleted_id == EntryId::FIRST || self.max_deleted_id < first;
        if has_no_gap && id < first {
            Some(self.entries_added - length.min(self.entries_added))
        } else if has_no_gap && id == first {
            Some(self.entries_added - length.min(self.entries_added) + 1)
        } else {
            None
        }
    }

    /// Counts the entries in a range, up to `max`. The range must not end before it starts.
    pub fn count(&self, ids: impl RangeBounds<EntryId>, max: usize) -> TreeResult<usize> {
        self.entries.count(ids, max)
    }

    /// Maps the ids and fields of the first `max` entries of a range in this order. The range must
    /// not end before it starts.
    pub fn map_range<T>(
        &self,
        ids: impl RangeBounds<EntryId>,
        order: ScanOrder,
        max: usize,
        mut map: impl FnMut(EntryId, &[Bytes]) -> T,
    ) -> TreeResult<Vec<T>> {
        self.entries.map_range(ids, order, max, |id, fields| map(*id, fields))
    }

    pub fn map_all<T>(&self, map: impl FnMut(EntryId, &[Bytes]) -> T) -> TreeResult<Vec<T>> {
        self.map_range(.., ScanOrder::Ascending, usize::MAX, map)
    }

    /// An entry's alternating fields and values.
    pub fn get(&self, id: EntryId) -> TreeResult<Option<Cow<'_, [Bytes]>>> {
        Ok(self.entries.get(&id)?.map(|fields| match fields {
            Cow::Borrowed(fields) => Cow::Borrowed(&fields[..]),
            Cow::Owned(fields) => Cow::Owned(fields),
        }))
    }

    /// Adds a new entry, whose id must be above [`Stream::last_id`].
    pub fn append(&mut self, id: EntryId, fields: Vec<Bytes>) -> TreeResult<()> {
        self.restore(id, fields)?;
        self.last_id = id;
        self.entries_added = self.entries_added.saturating_add(1);
        Ok(())
    }

    /// Inserts an entry without updating the counters.
    pub fn restore(&mut self, id: EntryId, fields: Vec<Bytes>) -> TreeResult<()> {
        self.entries.insert(id, fields)?;
        self.first = Some(self.first.map_or(id, |first| first.min(id)));
        Ok(())
    }

    #[must_use]
    pub fn last_id(&self) -> EntryId {
        self.last_id
    }

    #[must_use]
    pub fn max_deleted_id(&self) -> EntryId {
        self.max_deleted_id
    }

    #[must_use]
    pub fn entries_added(&self) -> u64 {
        self.entries_added
    }

    pub fn set_counters(&mut self, last_id: EntryId, max_deleted_id: EntryId, entries_added: u64) {
        (self.last_id, self.max_deleted_id, self.entries_added) =
            (last_id, max_deleted_id, entries_added);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(millis: u64, number: u64) -> EntryId {
        EntryId { millis, number }
    }

    #[test]
    fn ids_follow_each_other() {
        assert_eq!(id(1, u64::MAX).next(), Some(id(2, 0)));
        assert_eq!(id(2, 0).previous(), Some(id(1, u64::MAX)));
        assert_eq!(EntryId::LAST.next(), None);
        assert_eq!(EntryId::FIRST.previous(), None);
    }
}
