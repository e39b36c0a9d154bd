//! The Redis stream type, with its consumer groups.

use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use std::{collections::BTreeMap, fmt, ops::RangeBounds};

/// An entry id such as `5-1`.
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

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Each entry is a list of alternating fields and values.
    pub entries: BTreeMap<EntryId, Vec<Bytes>>,
    /// The largest id ever assigned.
    pub last: EntryId,
    /// The largest id ever deleted by `XDEL`.
    pub deleted: EntryId,
    /// The number of entries ever added.
    pub added: u64,
    pub groups: BTreeMap<Bytes, Group>,
}

/// A consumer group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The last delivered id.
    pub last: EntryId,
    /// The number of entries ever added up to `last_id`. `None` if deletions make it unknown.
    pub read: Option<u64>,
    /// The pending entries list: delivered but not acknowledged.
    pub pending: BTreeMap<EntryId, Delivery>,
    pub consumers: BTreeMap<Bytes, Consumer>,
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
    /// The time of the last attempt that returned entries.
    pub active: Option<u64>,
}

impl Stream {
    pub(super) fn read_from(mut from: Unpacker) -> Option<Stream> {
        let mut stream = Stream {
            last: EntryId::read(&mut from)?,
            deleted: EntryId::read(&mut from)?,
            added: from.number()?,
            ..Stream::default()
        };
        let (entries, _) = from.count()?;
        let entries = (0..entries).map(|_| {
            let id = EntryId::read(&mut from)?;
            let (parts, room) = from.count()?;
            let mut fields = Vec::with_capacity(room.min(64));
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
        self.last.write(to);
        self.deleted.write(to);
        to.number(self.added);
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

    /// The id of the first entry.
    #[must_use]
    pub fn first(&self) -> Option<EntryId> {
        self.entries.first_key_value().map(|(id, _)| *id)
    }

    /// Deletes an entry and records the gap. Returns whether the entry existed.
    pub fn delete(&mut self, id: EntryId) -> bool {
        let was_there = self.entries.remove(&id).is_some();
        if was_there {
            self.deleted = self.deleted.max(id);
        }
        was_there
    }

    /// Whether an entry at or after `from` was deleted, which makes counting from there unreliable.
    #[must_use]
    pub fn has_gap_after(&self, from: EntryId) -> bool {
        let Some(first) = self.first() else { return false };
        self.deleted > EntryId::FIRST && self.deleted >= first.max(from)
    }

    /// The number of entries ever added up to `id`. `None` if it cannot be derived.
    #[must_use]
    pub fn count_up_to(&self, id: EntryId) -> Option<u64> {
        if self.added == 0 {
            return Some(0);
        }
        let length = self.entries.len() as u64;
        if length == 0 && id < self.last {
            return Some(self.added);
        }
        if id == self.last {
            return Some(self.added);
        }
        if id > self.last {
            return None;
        }
        let first = self.first()?;
        let whole = self.deleted == EntryId::FIRST || self.deleted < first;
        if whole && id < first {
            Some(self.added - length.min(self.added))
        } else if whole && id == first {
            Some(self.added - length.min(self.added) + 1)
        } else {
            None
        }
    }

    pub fn range(
        &self,
        ids: impl RangeBounds<EntryId>,
    ) -> impl DoubleEndedIterator<Item = (&EntryId, &Vec<Bytes>)> {
        self.entries.range(ids)
    }
}

impl Group {
    fn read(from: &mut Unpacker) -> Option<Group> {
        let mut group = Group { last: EntryId::read(from)?, ..Group::default() };
        // Stored plus one, so that 0 means `None`.
        group.read = from.number()?.checked_sub(1);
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
        self.last.write(to);
        to.number(self.read.map_or(0, |read| read.saturating_add(1)));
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

    pub fn pending_of<'a>(
        &'a self,
        consumer: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = (&'a EntryId, &'a Delivery)> {
        self.pending.iter().filter(move |(_, pending)| pending.consumer == *consumer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(millis: u64, number: u64) -> EntryId {
        EntryId { millis, number }
    }

    #[test]
    fn a_stream_has_the_bytes_it_always_had() {
        let mut stream = Stream { last: id(5, 1), added: 2, ..Stream::default() };
        stream.entries.insert(id(5, 1), vec!["f".into(), "v".into()]);
        let mut group = Group { last: id(5, 1), read: Some(2), ..Group::default() };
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
