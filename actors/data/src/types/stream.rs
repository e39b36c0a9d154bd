//! The Redis stream type, with its consumer groups.

use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use std::{collections::BTreeMap, fmt, ops::RangeBounds};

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

    fn read(from: &mut Unpacker) -> Option<EntryId> {
        Some(EntryId { millis: from.number()?, number: from.number()? })
    }

    fn write(self, to: &mut Packer) {
        to.number(self.millis);
        to.number(self.number);
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.millis, self.number)
    }
}

/// An entry's id, and its alternating fields and values.
pub type StreamEntry<'a> = (EntryId, &'a [Bytes]);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Each entry is a list of alternating fields and values.
    entries: BTreeMap<EntryId, Vec<Bytes>>,
    /// The largest id ever assigned.
    last_id: EntryId,
    /// The largest id ever deleted by `XDEL`.
    max_deleted_id: EntryId,
    /// The number of entries ever added.
    entries_added: u64,
    groups: BTreeMap<Bytes, Group>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The last delivered id.
    last_id: EntryId,
    /// How many entries were ever added with ids up to `last_id`. `None` if deleted entries make
    /// the count unknown.
    entries_read: Option<u64>,
    /// The pending entries list: delivered but not acknowledged.
    pending: BTreeMap<EntryId, Delivery>,
    consumers: BTreeMap<Bytes, Consumer>,
}

/// The state of a pending entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub consumer: Bytes,
    /// The time of the last delivery, in Unix milliseconds.
    pub at: u64,
    pub times: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// The time of the last read or claim attempt, in Unix milliseconds.
    pub seen: u64,
    /// The time of the last read or claim that returned entries.
    pub active: Option<u64>,
}

impl Stream {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Stream> {
        let mut stream = Stream {
            last_id: EntryId::read(&mut from)?,
            max_deleted_id: EntryId::read(&mut from)?,
            entries_added: from.number()?,
            ..Stream::default()
        };
        let (entries, _) = from.count()?;
        let entries = (0..entries).map(|_| {
            let id = EntryId::read(&mut from)?;
            let (parts, capacity) = from.count()?;
            let mut fields = Vec::with_capacity(capacity.min(64));
            for _ in 0..parts {
                fields.push(from.bytes()?);
            }
            Some((id, fields))
        });
        for entry in entries {
            let (id, fields) = entry?;
            if stream.entries.last_key_value().is_some_and(|(last, _)| *last >= id) {
                return None;
            }
            stream.entries.insert(id, fields);
        }
        let (groups, _) = from.count()?;
        for _ in 0..groups {
            let name = from.bytes()?;
            stream.groups.insert(name, Group::read(&mut from)?);
        }
        from.end(stream)
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        self.last_id.write(to);
        self.max_deleted_id.write(to);
        to.number(self.entries_added);
        to.number(self.entries.len() as u64);
        for (id, fields) in &self.entries {
            id.write(to);
            to.number(fields.len() as u64);
            for field in fields {
                to.bytes(field);
            }
        }
        to.number(self.groups.len() as u64);
        for (name, group) in &self.groups {
            to.bytes(name);
            group.write(to);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[must_use]
    pub fn first(&self) -> Option<EntryId> {
        self.entries.first_key_value().map(|(id, _)| *id)
    }

    /// Deletes an entry and updates `max_deleted_id`. Returns whether the entry existed.
    pub fn delete(&mut self, id: EntryId) -> bool {
        let was_there = self.entries.remove(&id).is_some();
        if was_there {
            self.max_deleted_id = self.max_deleted_id.max(id);
        }
        was_there
    }

    /// Whether an entry at or after `from` was deleted, which makes counting from there unreliable.
    #[must_use]
    pub fn has_gap_after(&self, from: EntryId) -> bool {
        let Some(first) = self.first() else { return false };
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
        let first = self.first()?;
        let has_no_gap = self.max_deleted_id == EntryId::FIRST || self.max_deleted_id < first;
        if has_no_gap && id < first {
            Some(self.entries_added - length.min(self.entries_added))
        } else if has_no_gap && id == first {
            Some(self.entries_added - length.min(self.entries_added) + 1)
        } else {
            None
        }
    }

    pub fn range(
        &self,
        ids: impl RangeBounds<EntryId>,
    ) -> impl DoubleEndedIterator<Item = StreamEntry<'_>> {
        self.entries.range(ids).map(|(id, fields)| (*id, &fields[..]))
    }

    #[must_use]
    pub fn get(&self, id: EntryId) -> Option<&[Bytes]> {
        self.entries.get(&id).map(Vec::as_slice)
    }

    /// Adds a new entry, whose id must be above [`Stream::last_id`].
    pub fn append(&mut self, id: EntryId, fields: Vec<Bytes>) {
        self.restore(id, fields);
        self.last_id = id;
        self.entries_added += 1;
    }

    /// Inserts an entry without updating the counters.
    pub fn restore(&mut self, id: EntryId, fields: Vec<Bytes>) {
        self.entries.insert(id, fields);
    }

    /// Removes the oldest entry. As in Redis, trimming does not update `max_deleted_id`.
    pub fn trim_first(&mut self) {
        self.entries.pop_first();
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

    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Group)> {
        self.groups.iter()
    }

    #[must_use]
    pub fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.get(name)
    }

    pub fn group_mut(&mut self, name: &[u8]) -> Option<&mut Group> {
        self.groups.get_mut(name)
    }

    pub fn insert_group(&mut self, name: Bytes, group: Group) {
        self.groups.insert(name, group);
    }

    /// Returns whether the group existed.
    pub fn remove_group(&mut self, name: &[u8]) -> bool {
        self.groups.remove(name).is_some()
    }
}

impl Group {
    fn read(from: &mut Unpacker) -> Option<Group> {
        let mut group = Group { last_id: EntryId::read(from)?, ..Group::default() };
        // The count is stored plus one, so that a stored 0 means `None`.
        group.entries_read = from.number()?.checked_sub(1);
        let (consumers, _) = from.count()?;
        for _ in 0..consumers {
            let name = from.bytes()?;
            let consumer = Consumer { seen: from.number()?, active: from.number()?.checked_sub(1) };
            group.consumers.insert(name, consumer);
        }
        let (pending, _) = from.count()?;
        for _ in 0..pending {
            let id = EntryId::read(from)?;
            let name = from.bytes()?;
            // Share the memory of the consumer's name.
            let (consumer, _) = group.consumers.get_key_value(&name)?;
            let consumer = consumer.clone();
            let one = Delivery { consumer, at: from.number()?, times: from.number()? };
            group.pending.insert(id, one);
        }
        Some(group)
    }

    fn write(&self, to: &mut Packer) {
        self.last_id.write(to);
        to.number(self.entries_read.map_or(0, |read| read.saturating_add(1)));
        to.number(self.consumers.len() as u64);
        for (name, consumer) in &self.consumers {
            to.bytes(name);
            to.number(consumer.seen);
            to.number(consumer.active.map_or(0, |active| active.saturating_add(1)));
        }
        to.number(self.pending.len() as u64);
        for (id, pending) in &self.pending {
            id.write(to);
            to.bytes(&pending.consumer);
            to.number(pending.at);
            to.number(pending.times);
        }
    }

    #[must_use]
    pub fn new(last_id: EntryId, entries_read: Option<u64>) -> Group {
        Group { last_id, entries_read, ..Group::default() }
    }

    #[must_use]
    pub fn last_id(&self) -> EntryId {
        self.last_id
    }

    #[must_use]
    pub fn entries_read(&self) -> Option<u64> {
        self.entries_read
    }

    pub fn set_position(&mut self, last_id: EntryId, entries_read: Option<u64>) {
        (self.last_id, self.entries_read) = (last_id, entries_read);
    }

    pub fn consumers(&self) -> impl ExactSizeIterator<Item = (&Bytes, &Consumer)> {
        self.consumers.iter()
    }

    #[must_use]
    pub fn has_consumer(&self, name: &[u8]) -> bool {
        self.consumers.contains_key(name)
    }

    /// Returns the consumer, and creates it if it does not exist.
    pub fn consumer_mut(&mut self, name: &Bytes) -> &mut Consumer {
        self.consumers.entry(name.clone()).or_default()
    }

    /// Removes a consumer and its pending entries. Returns the number of those entries.
    pub fn remove_consumer(&mut self, name: &[u8]) -> usize {
        self.consumers.remove(name);
        let before = self.pending.len();
        self.pending.retain(|_, delivery| delivery.consumer != name);
        before - self.pending.len()
    }

    #[must_use]
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub fn pending(
        &self,
        ids: impl RangeBounds<EntryId>,
    ) -> impl DoubleEndedIterator<Item = (EntryId, &Delivery)> {
        self.pending.range(ids).map(|(id, delivery)| (*id, delivery))
    }

    #[must_use]
    pub fn delivery(&self, id: EntryId) -> Option<&Delivery> {
        self.pending.get(&id)
    }

    /// Adds or replaces a pending entry. Its consumer must exist before the group is stored.
    pub fn set_delivery(&mut self, id: EntryId, delivery: Delivery) {
        self.pending.insert(id, delivery);
    }

    /// Removes a pending entry. Returns whether it was pending.
    pub fn acknowledge(&mut self, id: EntryId) -> bool {
        self.pending.remove(&id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(millis: u64, number: u64) -> EntryId {
        EntryId { millis, number }
    }

    #[test]
    fn stream_encoding_is_stable() {
        let mut stream = Stream { last_id: id(5, 1), entries_added: 2, ..Stream::default() };
        stream.entries.insert(id(5, 1), vec!["f".into(), "v".into()]);
        let mut group = Group { last_id: id(5, 1), entries_read: Some(2), ..Group::default() };
        group.consumers.insert("c".into(), Consumer { seen: 7, active: Some(7) });
        let pending = Delivery { consumer: "c".into(), at: 7, times: 1 };
        group.pending.insert(id(5, 1), pending);
        stream.groups.insert("g".into(), group);
        let mut to = Packer::default();
        stream.write_to(&mut to);
        let value = to.into_value();
        let golden = b"\x05\x01\0\0\x02\x01\x05\x01\x02\x01f\x01v\x01\x01g\x05\x01\x03\x01\x01c\x07\x08\x01\x05\x01\x01c\x07\x01";
        assert_eq!(&*value, golden);
        assert_eq!(Stream::read_from(Unpacker::new(&value)), Some(stream));
    }

    #[test]
    fn ids_follow_each_other() {
        assert_eq!(id(1, u64::MAX).next(), Some(id(2, 0)));
        assert_eq!(id(2, 0).previous(), Some(id(1, u64::MAX)));
        assert_eq!(EntryId::LAST.next(), None);
        assert_eq!(EntryId::FIRST.previous(), None);
    }
}
