//! Stored entities: the state, the outbox, the timers and the idempotency keys.
//!
//! An entity that uses a field of data format 5 has the *extended* encoding: a marker after the due
//! time, and those fields at the end. Any other entity keeps the encoding that all versions read.
//!
//! The *compact* encoding of data format 9 is the extended one with another marker. It interns the
//! names and bodies of messages and timers, and has each message's parent span as the XOR with
//! the previous one.
//!
//! An entity with [tables](super::tables) is paged, in data format 11. Its header is any of these
//! encodings, followed by the directory.
//!
//! In data format 12, a further bit in the marker announces the list of the
//! [idempotency tables](super::tables::IdempotencyTables). It precedes the directory, which may then
//! be empty.

use super::interner::Interner;
use super::{
    delivery_kind::DeliveryKind,
    packed::{Packer, Unpacker},
    span_id::SpanId,
    tables::{self, Directory, IdempotencyTables, StoredTables},
    tree::TreeResult,
};
use crate::value::{Datum, EntityMarker, NEVER, Value, WallMillis};
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};

pub use super::tables::IdempotencyRecord;

/// More than the encoding adds to the byte strings of an entity, a message, a timer or a record.
const OVERHEAD_BYTES: usize = 96;

/// The trace context and the failed tries of a stored message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryState {
    pub span: SpanId,
    pub parent: SpanId,
    pub failures: u64,
}

/// An undelivered message to another entity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The receiver's key.
    pub to: Bytes,
    pub message: Bytes,
    pub body: Bytes,
    pub kind: DeliveryKind,
    /// For an ask, the name of the sender's message that takes the reply.
    pub answer: Bytes,
    /// The end of the backoff after a failure, or 0.
    pub not_before: WallMillis,
    pub delivery: DeliveryState,
}

/// A delayed message to the entity itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timer {
    /// The earliest time of delivery.
    pub at: WallMillis,
    pub message: Bytes,
    pub body: Bytes,
    /// Empty unless the timer can be cancelled.
    pub name: Bytes,
    /// The period of a repeating timer in milliseconds, or 0.
    pub period: u64,
    pub delivery: DeliveryState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEntity {
    /// The version of the entity type that wrote the state.
    pub version: u64,
    pub state: Bytes,
    /// In order of delivery.
    pub outbox: VecDeque<OutgoingMessage>,
    /// In the order in which they were set, which is that of timers with equal times.
    pub timers: Vec<Timer>,
    /// Oldest first.
    pub idempotency: VecDeque<IdempotencyRecord>,
    /// Lists the further records, which are rows of `tables`.
    pub idempotency_tables: IdempotencyTables,
    /// Until this time, further idempotency records may exist under keys of their own.
    pub spilled_until: WallMillis,
    /// Whether the entity has no state. It is stored only for its outbox or its records.
    pub has_ended: bool,
    /// Whether the entity has the compact encoding.
    pub is_compact: bool,
    /// `None` without any row.
    pub tables: Option<StoredTables>,
}

impl DeliveryState {
    fn write_to(self, to: &mut Packer) {
        [self.span.0, self.parent.0, self.failures].into_iter().for_each(|it| to.number(it));
    }

    fn read_from(from: &mut Unpacker) -> Option<DeliveryState> {
        let (span, parent) = (SpanId(from.number()?), SpanId(from.number()?));
        Some(DeliveryState { span, parent, failures: from.number()? })
    }
}

impl StoredEntity {
    /// Creates a job (a handler's deferred side effect): an entity with one timer, due now.
    pub(crate) fn job(now: WallMillis, body: Bytes, delivery: DeliveryState) -> StoredEntity {
        let next_attempt = Timer { at: now, delivery, ..Timer::default() };
        StoredEntity { state: body, timers: vec![next_attempt], ..StoredEntity::default() }
    }

    /// Decodes the committed contents of a key, without their tables.
    #[must_use]
    pub fn without_tables(stored: &Datum) -> Option<StoredEntity> {
        StoredEntity::from_header(stored.entity_header()?)
    }

    /// Decodes a [`Datum::entity_header`].
    #[must_use]
    pub fn from_header(header: &Value) -> Option<StoredEntity> {
        Some(StoredEntity::read_header(Unpacker::new(header))?.0)
    }

    /// An entity that does not exist.
    pub(crate) fn absent() -> StoredEntity {
        StoredEntity { has_ended: true, ..StoredEntity::default() }
    }

    /// Removes the state, the rows and the timers. Outgoing messages and idempotency records stay.
    pub(crate) fn end(&mut self) -> TreeResult<()> {
        (self.version, self.state, self.has_ended) = (0, Bytes::new(), true);
        self.timers.clear();
        self.tables = self.tables.take().map(StoredTables::cleared).transpose()?.flatten();
        Ok(())
    }

    /// Whether [`StoredEntity::drop_expired_records`] would drop a table.
    pub(crate) fn has_expired_table(&self, now: WallMillis) -> bool {
        self.idempotency_tables.expiries().any(|at| at <= now)
    }

    pub(crate) fn drop_expired_records(&mut self, now: WallMillis) -> TreeResult<()> {
        self.idempotency.retain(|record| record.expires_at() > now);
        self.idempotency_tables.drop_expired(&mut self.tables, now)
    }

    /// The first message to each receiver, with its position. Later ones must wait for it.
    pub(crate) fn outbox_heads(&self) -> impl Iterator<Item = (usize, &OutgoingMessage)> {
        let mut receivers = BTreeSet::new();
        self.outbox.iter().enumerate().filter(move |(_, it)| receivers.insert(&it.to))
    }

    /// The due timer that must fire first, with its position.
    pub(crate) fn next_timer(&self, now: WallMillis) -> Option<(usize, &Timer)> {
        let due = self.timers.iter().enumerate().filter(|(_, timer)| timer.at <= now);
        due.min_by_key(|(_, timer)| timer.at)
    }

    /// Returns when the next timer or message is due. A message without a backoff is due at 0.
    #[must_use]
    pub fn next_message_due(&self) -> WallMillis {
        if self.outbox.front().is_some_and(|first| first.not_before == 0) {
            return 0;
        }
        let messages = self.outbox_heads().map(|(_, outgoing)| outgoing.not_before);
        self.timers.iter().map(|timer| timer.at).chain(messages).min().unwrap_or(NEVER)
    }

    /// Also covers the next expiry of an idempotency table, which an idle entity must notice.
    fn due(&self) -> WallMillis {
        self.idempotency_tables.expiries().fold(self.next_message_due(), WallMillis::min)
    }

    /// Always returns 1, because an entity exists even if its state is empty.
    pub(super) fn len(&self) -> usize {
        1
    }

    /// The size of the rows that are not in stored pages.
    pub(crate) fn changed_row_bytes(&self) -> usize {
        self.tables.as_ref().map_or(0, |tables| tables.tree().root().unsealed_bytes())
    }

    /// The size of the encoding, if it exceeds `max` bytes.
    pub(crate) fn size_above(&self, max: usize) -> Option<usize> {
        let messages = self.outbox.iter();
        let directory = self.tables.iter().flat_map(|tables| tables.directory().keys());
        let bound = messages
            .map(|it| it.to.len() + it.message.len() + it.body.len() + it.answer.len())
            .chain(self.timers.iter().map(|it| it.message.len() + it.body.len() + it.name.len()))
            .chain(self.idempotency.iter().map(|it| it.id.len() + it.reply.len()))
            .chain(directory.map(String::len))
            .chain(std::iter::repeat_n(0, self.idempotency_tables.expiries().count()))
            .chain([self.state.len()]);
        if bound.clone().map(|bytes| bytes + OVERHEAD_BYTES).sum::<usize>() <= max {
            return None;
        }
        // Bodies that share their memory could expand to gigabytes.
        if let Some(bytes) = Some(bound.sum()).filter(|bytes| bytes / 2 > max && !self.is_compact) {
            return Some(bytes);
        }
        let mut to = Packer::default();
        self.write_to(&mut to);
        Some(to.into_value().len()).filter(|bytes| *bytes > max)
    }

    pub(crate) fn is_extended(&self) -> bool {
        let untraced = DeliveryState::default();
        let is_plain_message = |it: &OutgoingMessage| {
            (it.kind, it.not_before, it.delivery) == (DeliveryKind::Send, 0, untraced)
        };
        let is_plain_timer =
            |it: &Timer| it.name.is_empty() && it.period == 0 && it.delivery == untraced;
        self.has_ended
            || self.is_compact
            || self.spilled_until != 0
            || !self.idempotency_tables.is_empty()
            || !self.outbox.iter().all(is_plain_message)
            || !self.timers.iter().all(is_plain_timer)
            || self.idempotency.iter().any(|record| record.digest != 0)
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        let is_extended = self.is_extended();
        to.fixed64(self.due());
        if is_extended {
            let has_idempotency_tables = !self.idempotency_tables.is_empty();
            to.raw(&EntityMarker { is_compact: self.is_compact, has_idempotency_tables }.encode());
        }
        to.number(self.version);
        to.bytes(&self.state);
        to.number(self.outbox.len() as u64);
        let mut strings = Interner::default();
        let mut write = |to: &mut Packer, part: &Bytes| {
            if self.is_compact { strings.write(to, part) } else { to.bytes(part) }
        };
        for OutgoingMessage { to: key, message, body, .. } in &self.outbox {
            to.bytes(key);
            [message, body].into_iter().for_each(|part| write(to, part));
        }
        to.number(self.timers.len() as u64);
        for Timer { at, message, body, .. } in &self.timers {
            to.fixed64(*at);
            [message, body].into_iter().for_each(|part| write(to, part));
        }
        to.number(self.idempotency.len() as u64);
        for IdempotencyRecord { id, at, reply, .. } in &self.idempotency {
            to.fixed64(*at);
            [id, reply].into_iter().for_each(|part| to.bytes(part));
        }
        if is_extended {
            self.write_extension(to);
        }
        if let Some(tables) = &self.tables {
            tables.write_directory(to);
        }
    }

    fn write_extension(&self, to: &mut Packer) {
        to.number(self.has_ended.into());
        to.number(self.spilled_until);
        let mut previous = 0;
        for OutgoingMessage { kind, answer, not_before, delivery, .. } in &self.outbox {
            to.number(*kind as u64);
            to.bytes(answer);
            to.number(*not_before);
            DeliveryState { parent: SpanId(delivery.parent.0 ^ previous), ..*delivery }
                .write_to(to);
            previous = if self.is_compact { delivery.parent.0 } else { 0 };
        }
        for Timer { name, period, delivery, .. } in &self.timers {
            to.bytes(name);
            to.number(*period);
            delivery.write_to(to);
        }
        self.idempotency.iter().for_each(|record| to.number(record.digest));
        if !self.idempotency_tables.is_empty() {
            self.idempotency_tables.write_to(to);
        }
    }

    pub(super) fn read_from(from: Unpacker) -> Option<StoredEntity> {
        let (entity, directory) = StoredEntity::read_header(from)?;
        directory.is_none().then_some(entity)
    }

    /// Decodes an entity without its tables, and their directory if one follows.
    pub(crate) fn read_header(mut from: Unpacker) -> Option<(StoredEntity, Option<Directory>)> {
        let due = from.fixed64()?;
        let marker = EntityMarker::ALL.into_iter().find(|marker| from.skip(&marker.encode()));
        let is_extended = marker.is_some();
        let EntityMarker { is_compact, has_idempotency_tables } = marker.unwrap_or_default();
        let (version, state) = (from.number()?, from.bytes()?);
        let mut entity = StoredEntity { version, state, is_compact, ..StoredEntity::default() };
        let mut strings = Interner::default();
        let mut read =
            |from: &mut Unpacker| if is_compact { strings.read(from) } else { from.bytes() };
        for _ in 0..from.number()? {
            let (to, message, body) = (from.bytes()?, read(&mut from)?, read(&mut from)?);
            entity.outbox.push_back(OutgoingMessage { to, message, body, ..Default::default() });
        }
        for _ in 0..from.number()? {
            let (at, message, body) = (from.fixed64()?, read(&mut from)?, read(&mut from)?);
            entity.timers.push(Timer { at, message, body, ..Timer::default() });
        }
        for _ in 0..from.number()? {
            let (at, id, reply) = (from.fixed64()?, from.bytes()?, from.bytes()?);
            entity.idempotency.push_back(IdempotencyRecord { id, at, reply, digest: 0 });
        }
        if is_extended {
            entity.read_extension(&mut from)?;
        }
        if has_idempotency_tables {
            entity.idempotency_tables = IdempotencyTables::read_from(&mut from)?;
        }
        let is_valid = |directory: &Directory| match directory.is_empty() {
            true => has_idempotency_tables,
            false => !entity.has_ended,
        };
        let directory = match from.end(()).filter(|()| !has_idempotency_tables) {
            Some(()) => None,
            None => Some(tables::read_directory(from).filter(is_valid)?),
        };
        (entity.due() == due && entity.is_extended() == is_extended).then_some((entity, directory))
    }

    fn read_extension(&mut self, from: &mut Unpacker) -> Option<()> {
        self.has_ended = from.number().filter(|flag| *flag <= 1)? == 1;
        self.spilled_until = from.number()?;
        let mut previous = 0;
        for it in &mut self.outbox {
            (it.kind, it.answer) = (DeliveryKind::read_from(from)?, from.bytes()?);
            (it.not_before, it.delivery) = (from.number()?, DeliveryState::read_from(from)?);
            it.delivery.parent.0 ^= previous;
            previous = if self.is_compact { it.delivery.parent.0 } else { 0 };
        }
        for it in &mut self.timers {
            (it.name, it.period) = (from.bytes()?, from.number()?);
            it.delivery = DeliveryState::read_from(from)?;
        }
        for record in &mut self.idempotency {
            record.digest = from.number()?;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{types::tree::Paging, value::entity_due};

    fn bytes(entity: &StoredEntity) -> Value {
        let mut to = Packer::default();
        entity.write_to(&mut to);
        to.into_value()
    }

    /// Existing data directories contain these bytes.
    #[test]
    fn stored_form_never_changes() {
        let mut entity = StoredEntity { version: 2, state: "s".into(), ..StoredEntity::default() };
        assert_eq!(entity_due(&bytes(&entity)), None);
        entity.timers.push(Timer {
            at: 258,
            message: "T".into(),
            body: "b".into(),
            ..Timer::default()
        });
        let stored = bytes(&entity);
        assert_eq!(
            &stored[..],
            b"\x02\x01\0\0\0\0\0\0\x02\x01s\0\x01\x02\x01\0\0\0\0\0\0\x01T\x01b\0"
        );
        assert_eq!(entity_due(&stored), Some(258));
        assert_eq!(StoredEntity::read_from(Unpacker::new(&stored)), Some(entity.clone()));
        let (id, reply) = ("i".into(), "r".into());
        entity.idempotency.push_back(IdempotencyRecord { id, at: 1, reply, digest: 0 });
        assert!(bytes(&entity).ends_with(b"\x01\x01\0\0\0\0\0\0\0\x01i\x01r"));
        let (to, message, body) = ("k/n".into(), "M".into(), "".into());
        entity.outbox.push_back(OutgoingMessage { to, message, body, ..Default::default() });
        let stored = bytes(&entity);
        assert_eq!(&stored[8..16], b"\x02\x01s\x01\x03k/n");
        assert_eq!(
            (entity_due(&stored), StoredEntity::read_from(Unpacker::new(&stored))),
            (Some(0), Some(entity))
        );
    }

    #[test]
    fn extended_form_never_changes() {
        let delivery = DeliveryState { span: SpanId(4), parent: SpanId(2), failures: 1 };
        let ask = OutgoingMessage {
            to: "k/n".into(),
            message: "M".into(),
            body: "b".into(),
            kind: DeliveryKind::Ask,
            answer: "A".into(),
            not_before: 9,
            delivery,
        };
        let timer = Timer { at: 10, name: "t".into(), period: 7, delivery, ..Timer::default() };
        let entity = StoredEntity {
            outbox: [ask].into(),
            timers: vec![timer],
            idempotency: [IdempotencyRecord { digest: 5, ..Default::default() }].into(),
            spilled_until: 6,
            ..StoredEntity::absent()
        };
        let stored = bytes(&entity);
        assert!(stored.starts_with(b"\x09\0\0\0\0\0\0\0\x80\0\0\0\x01\x03k/n"));
        assert!(stored.ends_with(b"\x01\x06\0\x01A\x09\x04\x02\x01\x01t\x07\x04\x02\x01\x05"));
        check_round_trip(entity);
    }

    #[test]
    fn compact_form_never_changes() {
        let delivery = DeliveryState { span: SpanId(4), parent: SpanId(6), failures: 0 };
        let outbox = [("x", "a"), ("y", "ba"), ("z", "a")].map(|(to, body)| OutgoingMessage {
            to: to.into(),
            message: "M".into(),
            body: body.into(),
            delivery,
            ..Default::default()
        });
        let entity = StoredEntity { outbox: outbox.into(), is_compact: true, ..Default::default() };
        let stored = bytes(&entity);
        assert!(
            stored[8..]
                .starts_with(b"\x81\0\0\0\x03\x01x\0\x01M\0\x01a\x01y\x01\x02\x01b\x01z\x01\x03")
        );
        assert!(stored.ends_with(b"\x04\x06\0\x02\0\0\x04\0\0\x02\0\0\x04\0\0"));
        check_round_trip(entity);
    }

    #[test]
    fn the_form_with_idempotency_tables_never_changes() {
        let mut entity = StoredEntity::absent();
        let record = IdempotencyRecord { id: "i".into(), at: 2, reply: "r".into(), digest: 5 };
        entity.idempotency_tables.insert(&mut entity.tables, &record, Paging::DEFAULT).unwrap();
        let stored = bytes(&entity);
        let expected = b"\x82\xee\x36\0\0\0\0\0\x82\0\0\0\0\0\0\x01\0\x01\0\x82\xdd\xdb\x01\x01\0";
        assert_eq!(&stored[..], expected);
        let row = entity.tables.as_ref().unwrap().tree().get(b"~000000\0i").unwrap();
        assert_eq!(row.unwrap(), b"\x02\x05\0\0\0\0\0\0\0r"[..]);
        assert_eq!(StoredEntity::read_from(Unpacker::new(&stored)), None, "it has no tree");
        for (at, byte) in (0..stored.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut damaged = stored.to_vec();
            damaged[at] = byte;
            let read = StoredEntity::read_header(Unpacker::new(&damaged[..].into()));
            let Some((read, directory)) = read else { continue };
            assert_eq!(directory, Some(Directory::new()));
            assert_eq!([&bytes(&read)[..], &[0]].concat(), damaged, "two encodings");
        }
    }

    fn check_round_trip(entity: StoredEntity) {
        let stored = bytes(&entity);
        for (at, byte) in (0..stored.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut damaged = stored.to_vec();
            damaged[at] = byte;
            let read = StoredEntity::read_from(Unpacker::new(&damaged[..].into()));
            assert!(read.is_none_or(|read| *bytes(&read) == *damaged), "two encodings");
        }
        assert_eq!(entity.size_above(stored.len()), None);
        assert_eq!(entity.size_above(stored.len() - 1), Some(stored.len()));
        assert_eq!(StoredEntity::read_from(Unpacker::new(&stored)), Some(entity));
    }
}
