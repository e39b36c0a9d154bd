//! Consumer groups of a stream: their positions, consumers and pending entries.

use super::{EntryId, Stream};
use crate::types::tree::{ScanOrder, TreeResult, try_each};
use bytes::Bytes;
use std::{
    borrow::Cow,
    ops::{Range, RangeInclusive},
};

/// A copy of a group's position. It also identifies the group in the methods of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// Stands for the name, which may be long, in the keys of consumers and pending entries.
    pub(super) number: u64,
    /// The last delivered id.
    pub last_id: EntryId,
    /// How many entries were ever added with ids up to `last_id`. `None` if deleted entries make
    /// the count unknown.
    pub entries_read: Option<u64>,
}

/// The state of a pending entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub consumer: Bytes,
    /// The time of the last delivery, in Unix milliseconds.
    pub at: u64,
    pub times: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// The time of the last read or claim attempt, in Unix milliseconds.
    pub seen: u64,
    /// The time of the last read or claim that returned entries.
    pub active: Option<u64>,
    pub(super) pending: usize,
}

impl Consumer {
    /// The number of the consumer's pending entries.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending
    }
}

impl Group {
    pub(super) fn consumer_keys(self) -> Range<(u64, Bytes)> {
        (self.number, Bytes::new())..(self.number.saturating_add(1), Bytes::new())
    }

    pub(super) fn pending_keys(
        self,
        ids: RangeInclusive<EntryId>,
    ) -> RangeInclusive<(u64, EntryId)> {
        (self.number, *ids.start())..=(self.number, *ids.end())
    }
}

/// A range of ids must not end before it starts.
impl Stream {
    #[must_use]
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// All groups, sorted by name.
    pub fn groups(&self) -> TreeResult<Vec<(Bytes, Group)>> {
        let copy = |name: &Bytes, group: &Group| (name.clone(), *group);
        self.groups.map_range(.., ScanOrder::Ascending, usize::MAX, copy)
    }

    pub fn group(&self, name: &Bytes) -> TreeResult<Option<Group>> {
        Ok(self.groups.get(name)?.map(Cow::into_owned))
    }

    /// Creates a group without consumers. It replaces a group with the same name.
    pub fn create_group(
        &mut self,
        name: &Bytes,
        last_id: EntryId,
        entries_read: Option<u64>,
    ) -> TreeResult<Group> {
        self.remove_group(name)?;
        let group = Group { number: self.next_group, last_id, entries_read };
        self.next_group = self.next_group.saturating_add(1);
        self.set_position(name, group).map(|()| group)
    }

    /// Stores the changed copy of the group with this name.
    pub fn set_position(&mut self, name: &Bytes, group: Group) -> TreeResult<()> {
        self.groups.insert(name.clone(), group).map(drop)
    }

    /// Returns whether the group existed.
    pub fn remove_group(&mut self, name: &Bytes) -> TreeResult<bool> {
        let Some(group) = self.groups.remove(name)? else { return Ok(false) };
        self.consumers.remove_range(group.consumer_keys())?;
        self.pending.remove_range(group.pending_keys(EntryId::ALL))?;
        Ok(true)
    }

    pub fn consumer_count(&self, group: Group) -> TreeResult<usize> {
        self.consumers.count(group.consumer_keys(), usize::MAX)
    }

    /// A group's consumers, sorted by name.
    pub fn consumers(&self, group: Group) -> TreeResult<Vec<(Bytes, Consumer)>> {
        let copy = |(_, name): &(u64, Bytes), consumer: &Consumer| (name.clone(), *consumer);
        self.consumers.map_range(group.consumer_keys(), ScanOrder::Ascending, usize::MAX, copy)
    }

    pub fn consumer(&self, group: Group, name: &Bytes) -> TreeResult<Option<Consumer>> {
        Ok(self.consumers.get(&(group.number, name.clone()))?.map(Cow::into_owned))
    }

    /// Changes a consumer, and creates it first if it does not exist.
    pub fn update_consumer(
        &mut self,
        group: Group,
        name: &Bytes,
        change: impl FnOnce(&mut Consumer),
    ) -> TreeResult<()> {
        self.consumers.update((group.number, name.clone()), change)
    }

    /// Removes a consumer and its pending entries. Returns the number of those entries.
    pub fn remove_consumer(&mut self, group: Group, name: &Bytes) -> TreeResult<usize> {
        let ids = self.pending_of(group, name, EntryId::ALL, usize::MAX, |id, _| Some(id))?;
        try_each(&ids, |id| self.pending.remove(&(group.number, *id)).map(drop))?;
        self.consumers.remove(&(group.number, name.clone()))?;
        Ok(ids.len())
    }

    /// Counts a group's pending entries, up to `max`.
    pub fn pending_count(&self, group: Group, max: usize) -> TreeResult<usize> {
        self.pending.count(group.pending_keys(EntryId::ALL), max)
    }

    /// Maps the first `max` pending entries of a range in this order.
    pub fn map_pending<T>(
        &self,
        group: Group,
        ids: RangeInclusive<EntryId>,
        order: ScanOrder,
        max: usize,
        mut map: impl FnMut(EntryId, &Delivery) -> T,
    ) -> TreeResult<Vec<T>> {
        self.pending.map_range(group.pending_keys(ids), order, max, |(_, id), one| map(*id, one))
    }

    /// Scans the pending entries of a range until `select` has returned `max` results.
    pub fn filter_pending<T>(
        &self,
        group: Group,
        ids: RangeInclusive<EntryId>,
        max: usize,
        mut select: impl FnMut(EntryId, &Delivery) -> Option<T>,
    ) -> TreeResult<Vec<T>> {
        self.pending.filter_map(group.pending_keys(ids), max, |(_, id), one| select(*id, one))
    }

    /// Like [`Stream::filter_pending`], for the entries of one consumer. The scan also passes over
    /// those of the others, but ends once it has selected all that the consumer has.
    pub fn pending_of<T>(
        &self,
        group: Group,
        consumer: &Bytes,
        ids: RangeInclusive<EntryId>,
        max: usize,
        mut select: impl FnMut(EntryId, &Delivery) -> Option<T>,
    ) -> TreeResult<Vec<T>> {
        let owned = self.consumer(group, consumer)?.map_or(0, |consumer| consumer.pending);
        self.filter_pending(group, ids, max.min(owned), |id, delivery| {
            if delivery.consumer == consumer { select(id, delivery) } else { None }
        })
    }

    pub fn delivery(&self, group: Group, id: EntryId) -> TreeResult<Option<Delivery>> {
        Ok(self.pending.get(&(group.number, id))?.map(Cow::into_owned))
    }

    /// Adds or replaces a pending entry. Its consumer is created if it does not exist.
    pub fn set_delivery(&mut self, group: Group, id: EntryId, new: Delivery) -> TreeResult<()> {
        let consumer = new.consumer.clone();
        match self.pending.insert((group.number, id), new)? {
            Some(old) if old.consumer == consumer => return Ok(()),
            Some(old) => self.release(group, old)?,
            None => {}
        }
        let count = |owner: &mut Consumer| owner.pending = owner.pending.saturating_add(1);
        self.consumers.update((group.number, consumer), count)
    }

    /// Removes a pending entry. Returns whether it was pending.
    pub fn acknowledge(&mut self, group: Group, id: EntryId) -> TreeResult<bool> {
        let Some(old) = self.pending.remove(&(group.number, id))? else { return Ok(false) };
        self.release(group, old).map(|()| true)
    }

    /// Subtracts a former pending entry from its consumer's count.
    fn release(&mut self, group: Group, old: Delivery) -> TreeResult<()> {
        let count = |owner: &mut Consumer| owner.pending = owner.pending.saturating_sub(1);
        self.consumers.update((group.number, old.consumer), count)
    }
}
