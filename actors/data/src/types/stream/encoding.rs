//! The stored formats of a stream.
//!
//! The packed form nests consumers and pending entries in their groups. The paged form has the
//! counters in its header, and four trees:
//!
//! | tree | key | value |
//! |---|---|---|
//! | entries | id | number of strings, fields and values |
//! | groups | name | group number, last id, entries read |
//! | consumers | group number, name | seen, active, number of pending entries |
//! | pending entries | group number, id | consumer, time, number of deliveries |
//!
//! Numbers are 8 big-endian bytes in keys, and varints elsewhere.

use super::{Consumer, Delivery, EntryId, Group, Stream};
use crate::{
    types::{
        Form, Pageable,
        ordered_map::{Codec, OrderedMap},
        packed::{Packer, Unpacker},
        tree::{Pager, Tree, TreeResult},
    },
    value::{CollectionType, Datum},
};
use bytes::Bytes;
use std::{collections::BTreeMap, rc::Rc};

fn read_id(from: &mut Unpacker) -> Option<EntryId> {
    Some(EntryId { millis: from.number()?, number: from.number()? })
}

fn write_id(id: EntryId, to: &mut Packer) {
    to.number(id.millis);
    to.number(id.number);
}

/// An optional number is stored plus one, so that a stored 0 means `None`.
fn write_optional(number: Option<u64>, to: &mut Packer) {
    to.number(number.map_or(0, |number| number.saturating_add(1)));
}

fn read_fields(from: &mut Unpacker) -> Option<Vec<Bytes>> {
    let (parts, capacity) = from.count()?;
    let mut fields = Vec::with_capacity(capacity.min(64));
    for _ in 0..parts {
        fields.push(from.bytes()?);
    }
    Some(fields)
}

fn write_fields(fields: &[Bytes], to: &mut Packer) {
    to.number(fields.len() as u64);
    fields.iter().for_each(|field| to.bytes(field));
}

fn read_position(from: &mut Unpacker, number: u64) -> Option<Group> {
    Some(Group { number, last_id: read_id(from)?, entries_read: from.number()?.checked_sub(1) })
}

fn write_position(group: &Group, to: &mut Packer) {
    write_id(group.last_id, to);
    write_optional(group.entries_read, to);
}

fn read_times(from: &mut Unpacker) -> Option<Consumer> {
    Some(Consumer { seen: from.number()?, active: from.number()?.checked_sub(1), pending: 0 })
}

fn write_times(consumer: &Consumer, to: &mut Packer) {
    to.number(consumer.seen);
    write_optional(consumer.active, to);
}

fn read_delivery(from: &mut Unpacker) -> Option<Delivery> {
    Some(Delivery { consumer: from.bytes()?, at: from.number()?, times: from.number()? })
}

fn write_delivery(delivery: &Delivery, to: &mut Packer) {
    to.bytes(&delivery.consumer);
    to.number(delivery.at);
    to.number(delivery.times);
}

fn read_counters(from: &mut Unpacker) -> Option<Stream> {
    let (last_id, max_deleted_id) = (read_id(from)?, read_id(from)?);
    Some(Stream { last_id, max_deleted_id, entries_added: from.number()?, ..Stream::default() })
}

impl Stream {
    /// The last id of a stored stream, in either format. `None` if the datum is not a stream.
    #[must_use]
    pub fn stored_last_id(datum: &Datum) -> Option<EntryId> {
        match datum.committed() {
            Datum::Packed { kind: CollectionType::Stream, .. }
            | Datum::Paged { kind: CollectionType::Stream, .. } => {
                read_id(&mut Unpacker::new(datum.value()?))
            }
            _ => None,
        }
    }

    pub(in crate::types) fn read_from(mut from: Unpacker) -> Option<Stream> {
        let counters = read_counters(&mut from)?;
        let mut entries = BTreeMap::new();
        for _ in 0..from.number()? {
            let id = read_id(&mut from)?;
            if entries.last_key_value().is_some_and(|(last, _)| *last >= id) {
                return None;
            }
            entries.insert(id, read_fields(&mut from)?);
        }
        let (mut groups, mut consumers) = (BTreeMap::new(), BTreeMap::new());
        let (mut pending, next_group) = (BTreeMap::new(), from.number()?);
        for number in 0..next_group {
            let mut is_repeated =
                groups.insert(from.bytes()?, read_position(&mut from, number)?).is_some();
            for _ in 0..from.number()? {
                let (name, consumer) = (from.bytes()?, read_times(&mut from)?);
                is_repeated |= consumers.insert((number, name), consumer).is_some();
            }
            for _ in 0..from.number()? {
                let (id, mut delivery) = (read_id(&mut from)?, read_delivery(&mut from)?);
                let owner = (number, delivery.consumer);
                consumers.get_mut(&owner)?.pending += 1;
                delivery.consumer = owner.1;
                is_repeated |= pending.insert((number, id), delivery).is_some();
            }
            if is_repeated {
                return None;
            }
        }
        from.end(Stream {
            first: entries.first_key_value().map(|(id, _)| *id),
            entries: OrderedMap(Form::Packed(entries)),
            groups: OrderedMap(Form::Packed(groups)),
            next_group,
            consumers: OrderedMap(Form::Packed(consumers)),
            pending: OrderedMap(Form::Packed(pending)),
            ..counters
        })
    }

    pub(in crate::types) fn write_to(&self, to: &mut Packer) {
        write_id(self.last_id, to);
        write_id(self.max_deleted_id, to);
        to.number(self.entries_added);
        let (
            Form::Packed(entries),
            Form::Packed(groups),
            Form::Packed(consumers),
            Form::Packed(pending),
        ) = (&self.entries.0, &self.groups.0, &self.consumers.0, &self.pending.0)
        else {
            write_id(self.first.unwrap_or_default(), to);
            to.number(self.next_group);
            return;
        };
        to.number(entries.len() as u64);
        for (id, fields) in entries {
            write_id(*id, to);
            write_fields(fields, to);
        }
        to.number(groups.len() as u64);
        for (name, group) in groups {
            to.bytes(name);
            write_position(group, to);
            let consumers = consumers.range(group.consumer_keys());
            to.number(consumers.clone().count() as u64);
            let mut pending_count = 0;
            for ((_, name), consumer) in consumers {
                to.bytes(name);
                write_times(consumer, to);
                pending_count += consumer.pending as u64;
            }
            to.number(pending_count);
            for ((_, id), delivery) in pending.range(group.pending_keys(EntryId::ALL)) {
                write_id(*id, to);
                write_delivery(delivery, to);
            }
        }
    }
}

impl Pageable for Stream {
    fn open(mut header: Unpacker, trees: Vec<Tree>) -> Option<Stream> {
        let [entries, groups, consumers, pending] = trees.try_into().ok()?;
        let counters = read_counters(&mut header)?;
        let (first, next_group) = (read_id(&mut header)?, header.number()?);
        header.end(Stream {
            first: (!entries.is_empty()).then_some(first),
            entries: OrderedMap(Form::Paged(entries)),
            groups: OrderedMap(Form::Paged(groups)),
            next_group,
            consumers: OrderedMap(Form::Paged(consumers)),
            pending: OrderedMap(Form::Paged(pending)),
            ..counters
        })
    }

    fn trees(&self) -> Vec<&Tree> {
        let (entries, groups) = (self.entries.0.paged(), self.groups.0.paged());
        let trees = [entries, groups, self.consumers.0.paged(), self.pending.0.paged()];
        trees.into_iter().flatten().collect()
    }

    fn to_paged(&self, pager: &Rc<Pager>) -> TreeResult<Stream> {
        Ok(Stream {
            entries: self.entries.to_paged(pager)?,
            groups: self.groups.to_paged(pager)?,
            consumers: self.consumers.to_paged(pager)?,
            pending: self.pending.to_paged(pager)?,
            ..*self
        })
    }
}

fn encode(write: impl FnOnce(&mut Packer)) -> Bytes {
    let mut to = Packer::default();
    write(&mut to);
    to.into_bytes()
}

fn decode<T>(bytes: &Bytes, read: impl FnOnce(&mut Unpacker) -> Option<T>) -> Option<T> {
    let mut from = Unpacker::from(bytes.clone());
    let value = read(&mut from)?;
    from.end(value)
}

impl Codec for EntryId {
    fn encode(&self) -> Bytes {
        [self.millis.to_be_bytes(), self.number.to_be_bytes()].concat().into()
    }

    fn decode(bytes: &Bytes) -> Option<EntryId> {
        let ([millis, number], []) = bytes.as_chunks() else { return None };
        Some(EntryId { millis: u64::from_be_bytes(*millis), number: u64::from_be_bytes(*number) })
    }
}

impl Codec for Vec<Bytes> {
    fn encode(&self) -> Bytes {
        encode(|to| write_fields(self, to))
    }

    fn decode(bytes: &Bytes) -> Option<Vec<Bytes>> {
        decode(bytes, read_fields)
    }
}

impl Codec for Group {
    fn encode(&self) -> Bytes {
        encode(|to| {
            to.number(self.number);
            write_position(self, to);
        })
    }

    fn decode(bytes: &Bytes) -> Option<Group> {
        decode(bytes, |from| from.number().and_then(|number| read_position(from, number)))
    }
}

impl Codec for Consumer {
    fn encode(&self) -> Bytes {
        encode(|to| {
            write_times(self, to);
            to.number(self.pending as u64);
        })
    }

    fn decode(bytes: &Bytes) -> Option<Consumer> {
        decode(bytes, |from| {
            let times = read_times(from)?;
            Some(Consumer { pending: usize::try_from(from.number()?).ok()?, ..times })
        })
    }
}

impl Codec for Delivery {
    fn encode(&self) -> Bytes {
        encode(|to| write_delivery(self, to))
    }

    fn decode(bytes: &Bytes) -> Option<Delivery> {
        decode(bytes, read_delivery)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_encoding_is_stable() {
        let (id, consumer) = (EntryId { millis: 5, number: 1 }, Bytes::from("c"));
        let mut stream = Stream { entries_added: 1, ..Stream::default() };
        stream.append(id, vec!["f".into(), "v".into()]).unwrap();
        let group = stream.create_group(&"g".into(), id, Some(2)).unwrap();
        let touch = |one: &mut Consumer| (one.seen, one.active) = (7, Some(7));
        stream.update_consumer(group, &consumer, touch).unwrap();
        stream.set_delivery(group, id, Delivery { consumer, at: 7, times: 1 }).unwrap();
        let golden = b"\x05\x01\0\0\x02\x01\x05\x01\x02\x01f\x01v\x01\x01g\x05\x01\x03\x01\x01c\x07\x08\x01\x05\x01\x01c\x07\x01";
        assert_eq!(encode(|to| stream.write_to(to)), golden[..]);
        let read = Stream::read_from(Bytes::from(&golden[..]).into()).unwrap();
        assert_eq!(format!("{read:?}"), format!("{stream:?}"));
    }
}
