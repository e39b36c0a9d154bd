//! A stream: entries in the order of their ids, and groups of consumers that share them out.

use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use std::{collections::BTreeMap, fmt, ops::RangeBounds};

/// The name of an entry: a time in milliseconds, and a number among those of that time. `Display`: `5-1`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Milliseconds since the Unix epoch, as a rule.
    pub millis: u64,
    /// Counts the entries of that millisecond.
    pub number: u64,
}

impl EntryId {
    /// The smallest id.
    pub const FIRST: EntryId = EntryId { millis: 0, number: 0 };
    /// The largest id.
    pub const LAST: EntryId = EntryId { millis: u64::MAX, number: u64::MAX };

    /// The id after this one; none after the last.
    #[must_use]
    pub fn next(self) -> Option<EntryId> {
        match self.number.checked_add(1) {
            Some(number) => Some(EntryId { number, ..self }),
            None => self.millis.checked_add(1).map(|millis| EntryId { millis, number: 0 }),
        }
    }

    /// The id before this one; none before the first.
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

/// A stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Fields and values in turn, by id.
    pub entries: BTreeMap<EntryId, Vec<Bytes>>,
    /// The largest id ever given.
    pub last: EntryId,
    /// The largest id ever deleted.
    pub deleted: EntryId,
    /// Entries ever added.
    pub added: u64,
    /// Groups by name.
    pub groups: BTreeMap<Bytes, Group>,
}

/// A group of consumers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The last id delivered.
    pub last: EntryId,
    /// How many entries of the stream lie up to it; none where that cannot be told.
    pub read: Option<u64>,
    /// What was delivered and not acknowledged.
    pub pending: BTreeMap<EntryId, Delivery>,
    /// Its consumers by name.
    pub consumers: BTreeMap<Bytes, Consumer>,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// To whom.
    pub consumer: Bytes,
    /// When last, milliseconds since the Unix epoch.
    pub at: u64,
    /// How often.
    pub times: u64,
}

/// A consumer of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Consumer {
    /// When it last asked for anything, milliseconds since the Unix epoch.
    pub seen: u64,
    /// When it last got anything; none: never.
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

    /// Entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether it has none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The first id in use; that of the last entry ever where there is none.
    #[must_use]
    pub fn first(&self) -> Option<EntryId> {
        self.entries.first_key_value().map(|(id, _)| *id)
    }

    /// Removes an entry. Returns whether it was there.
    pub fn delete(&mut self, id: EntryId) -> bool {
        let was_there = self.entries.remove(&id).is_some();
        if was_there {
            self.deleted = self.deleted.max(id);
        }
        was_there
    }

    /// Whether an entry above `from` was deleted, so that entries cannot be counted from there.
    #[must_use]
    pub fn has_gap_after(&self, from: EntryId) -> bool {
        let Some(first) = self.first() else { return false };
        self.deleted > EntryId::FIRST && self.deleted >= first.max(from)
    }

    /// How many entries lie up to `id`, counted since the stream began; none where that cannot be told.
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

    /// Entries of a range of ids.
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
        // One more than the count, so that 0 is none.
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
            // The name of its consumer is kept once.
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

    /// The pending entries of one consumer.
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
