//! The codec of stored entities and jobs, in data format 13.
//!
//! The parts follow each other in this order. Times have eight bytes, and other numbers are varints.
//!
//! | part | contents |
//! |---|---|
//! | due time | The earliest time below, so that a replica finds due work without decoding. |
//! | marker | An [`EntityMarker`]. |
//! | leases | The [claims and leases](leases), if the marker says so. Without them, the format is 12. |
//! | state | The type's version, and the state. |
//! | lists | The messages, the [entries](entries) and the idempotency records. |
//! | extension | Whether the entity has ended, `spilled_until`, and the other fields of the lists. |
//! | tables | The idempotency tables if the marker says so, and the directory of a paged entity. |
//!
//! Names and bodies are [interned](Interner), and the parent span of a message is stored as its XOR
//! with the previous one. [`legacy`] reads the forms without these savings.

mod entries;
mod leases;
mod legacy;
#[cfg(test)]
mod tests;

pub use leases::StoredLeases;

use super::{DeliveryState, IdempotencyRecord, JobProgress, OutgoingMessage, StoredEntity, heads};
use crate::{
    types::{
        delivery_kind::DeliveryKind,
        interner::Interner,
        packed::{Packer, Unpacker},
        span_id::SpanId,
        tables::{self, Directory, IdempotencyTables},
    },
    value::{Datum, EntityMarker, NEVER, Value, WallMillis, entity_due},
};
use bytes::Bytes;
use entries::Entry;
use std::collections::VecDeque;

/// More than the encoding adds to the byte strings of an entity, a message, an entry or a record.
const OVERHEAD_BYTES: usize = 96;
/// More than the present form adds to a [`legacy`] one: once, and for each message or entry.
const GROWTH_BYTES: usize = 8;
/// The bytes by which a message grows when it gets a backoff, until the year 2109.
const BACKOFF_BYTES: u32 = 5;

impl StoredEntity {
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

    /// The size limit of a stored header, where `max` is that of handlers. An entity in a legacy
    /// form grows when it is written, and a full one must still be restored and do its work. So
    /// must a full job, which grows by its progress, and a full sender, which grows by its backoffs.
    #[must_use]
    pub fn header_bytes_max(header: &Value, max: usize) -> usize {
        if header.len() <= max {
            return max;
        }
        let Some(entity) = StoredEntity::from_header(header) else { return max };
        let progress: usize = leases::sizes(&entity).map(|bytes| bytes + OVERHEAD_BYTES).sum();
        max + GROWTH_BYTES * (1 + entity.pending()) + entity.idempotency.len() + progress
    }

    /// The [size](StoredEntity::size), if it exceeds `max` bytes.
    pub(crate) fn size_above(&self, max: usize) -> Option<usize> {
        let messages = self.outbox.iter();
        let directory = self.tables.iter().flat_map(|tables| tables.directory().keys());
        let sizes = messages
            .map(|it| it.to.len() + it.message.len() + it.body.len() + it.answer.len())
            .chain(entries::sizes(self))
            .chain(leases::sizes(self))
            .chain(self.idempotency.iter().map(|it| it.id.len() + it.reply.len()))
            .chain(directory.map(String::len))
            .chain(self.idempotency_tables.expiries().map(|_| 0))
            .chain([self.state.len()]);
        if sizes.map(|bytes| bytes + OVERHEAD_BYTES).sum::<usize>() <= max {
            return None;
        }
        let bytes = self.size();
        (bytes > max).then_some(bytes)
    }

    /// The size of the encoding without the messages' backoffs, so that a full sender can postpone
    /// all of them. [`StoredEntity::header_bytes_max`] has space for those.
    pub(crate) fn size(&self) -> usize {
        let mut to = Packer::default();
        self.write_to(&mut to);
        to.into_bytes().len().saturating_sub(self.backoff_bytes())
    }

    pub(crate) fn backoff_bytes(&self) -> usize {
        let further_bytes = |it: &OutgoingMessage| it.not_before.checked_ilog2().unwrap_or(0) / 7;
        self.outbox.iter().map(|it| further_bytes(it).min(BACKOFF_BYTES) as usize).sum()
    }

    pub(crate) fn write_to(&self, to: &mut Packer) {
        let (outbox, entries) = entries::flatten(self);
        let has_idempotency_tables = !self.idempotency_tables.is_empty();
        let has_leases = !self.claims.is_empty() || self.job_progress.is_some();
        to.fixed64(self.due_with(&outbox, &entries));
        to.raw(&EntityMarker { is_compact: true, has_idempotency_tables, has_leases }.encode());
        if has_leases {
            leases::write(self, to);
        }
        to.number(self.version);
        to.bytes(&self.state);

        let mut strings = Interner::default();
        to.number(outbox.len() as u64);
        for outgoing in outbox.iter() {
            to.bytes(&outgoing.to);
            strings.write(to, &outgoing.message);
            strings.write(to, &outgoing.body);
        }
        to.number(entries.len() as u64);
        for entry in &entries {
            to.fixed64(entry.at);
            strings.write(to, &entry.message);
            strings.write(to, &entry.body);
        }
        to.number(self.idempotency.len() as u64);
        for record in &self.idempotency {
            to.fixed64(record.at);
            to.bytes(&record.id);
            to.bytes(&record.reply);
        }

        to.number(self.has_ended.into());
        to.number(self.spilled_until);
        let mut previous = 0;
        for OutgoingMessage { kind, answer, not_before, delivery, .. } in outbox.iter() {
            to.number(*kind as u64);
            to.bytes(answer);
            to.number(*not_before);
            let parent = SpanId(delivery.parent.0 ^ previous);
            write_delivery(to, DeliveryState { parent, ..*delivery });
            previous = delivery.parent.0;
        }
        for entry in &entries {
            to.bytes(&entry.name);
            to.number(entry.period);
            write_delivery(to, entry.delivery);
        }
        for record in &self.idempotency {
            to.number(record.digest);
        }

        if has_idempotency_tables {
            self.idempotency_tables.write_to(to);
        }
        if let Some(tables) = &self.tables {
            tables.write_directory(to);
        }
    }

    pub(in crate::types) fn read_from(from: Unpacker) -> Option<StoredEntity> {
        let (entity, directory) = StoredEntity::read_header(from)?;
        directory.is_none().then_some(entity)
    }

    /// Decodes an entity without its tables, and their directory if one follows.
    pub(crate) fn read_header(mut from: Unpacker) -> Option<(StoredEntity, Option<Directory>)> {
        let marker = EntityMarker::split(from.unread()).map(|(marker, _)| marker);
        let stored_due = from.fixed64()?;
        let mut entity = StoredEntity::default();
        if let Some(marker) = marker {
            from.skip(&marker.encode());
            if marker.has_leases {
                let StoredLeases { claims, progress } = StoredLeases::read_from(&mut from)?;
                entity.claims = claims;
                entity.set_job_progress(progress);
            }
        }
        let entries = match marker {
            Some(EntityMarker { is_compact: true, .. }) => read_compact(&mut entity, &mut from),
            Some(_) => legacy::read_extended(&mut entity, &mut from),
            None => legacy::read_plain(&mut entity, &mut from),
        }?;
        let has_idempotency_tables = marker.is_some_and(|it| it.has_idempotency_tables);
        let mut directory = None;
        if has_idempotency_tables {
            entity.idempotency_tables = IdempotencyTables::read_from(&mut from)?;
        }
        if has_idempotency_tables || from.end(()).is_none() {
            let tables = tables::read_directory(from)?;
            let is_valid =
                if tables.is_empty() { has_idempotency_tables } else { !entity.has_ended };
            directory = Some(is_valid.then_some(tables)?);
        }
        if entity.due_with(&entity.outbox, &entries) != stored_due {
            return None;
        }
        entries::restore(&mut entity, entries)?;
        Some((entity, directory))
    }

    fn set_job_progress(&mut self, progress: JobProgress) {
        self.job_progress = (progress != JobProgress::default()).then(|| Box::new(progress));
    }

    /// The due time for the stored outbox and entries. It also covers the next expiry of an
    /// idempotency table, which an idle entity must notice.
    fn due_with(&self, outbox: &VecDeque<OutgoingMessage>, entries: &[Entry]) -> WallMillis {
        if outbox.front().is_some_and(|first| first.not_before == 0) {
            return 0;
        }
        if self.job_progress.as_ref().is_some_and(|progress| progress.is_held()) {
            return NEVER;
        }
        let messages = heads(outbox).map(|(_, outgoing)| outgoing.not_before);
        let times = entries.iter().map(|entry| entry.at).chain(messages);
        times.chain(self.idempotency_tables.expiries()).min().unwrap_or(NEVER)
    }
}

fn write_delivery(to: &mut Packer, DeliveryState { span, parent, failures }: DeliveryState) {
    to.number(span.0);
    to.number(parent.0);
    to.number(failures);
}

fn read_delivery(from: &mut Unpacker) -> Option<DeliveryState> {
    Some(DeliveryState {
        span: SpanId(from.number()?),
        parent: SpanId(from.number()?),
        failures: from.number()?,
    })
}

fn read_compact(entity: &mut StoredEntity, from: &mut Unpacker) -> Option<Vec<Entry>> {
    let mut strings = Interner::default();
    let mut entries = read_lists(entity, from, |from| strings.read(from))?;
    read_extension(entity, &mut entries, from)?;
    let mut previous = 0;
    for outgoing in &mut entity.outbox {
        outgoing.delivery.parent.0 ^= previous;
        previous = outgoing.delivery.parent.0;
    }
    Some(entries)
}

/// Reads the state and the lists. `string` reads a name or a body.
fn read_lists(
    entity: &mut StoredEntity,
    from: &mut Unpacker,
    mut string: impl FnMut(&mut Unpacker) -> Option<Bytes>,
) -> Option<Vec<Entry>> {
    entity.version = from.number()?;
    entity.state = from.bytes()?;
    for _ in 0..from.number()? {
        entity.outbox.push_back(OutgoingMessage {
            to: from.bytes()?,
            message: string(from)?,
            body: string(from)?,
            ..OutgoingMessage::default()
        });
    }
    let mut entries = Vec::new();
    for _ in 0..from.number()? {
        entries.push(Entry {
            at: from.fixed64()?,
            message: string(from)?,
            body: string(from)?,
            ..Entry::default()
        });
    }
    for _ in 0..from.number()? {
        entity.idempotency.push_back(IdempotencyRecord {
            at: from.fixed64()?,
            id: from.bytes()?,
            reply: from.bytes()?,
            digest: 0,
        });
    }
    Some(entries)
}

fn read_extension(
    entity: &mut StoredEntity,
    entries: &mut [Entry],
    from: &mut Unpacker,
) -> Option<()> {
    entity.has_ended = from.number().filter(|flag| *flag <= 1)? == 1;
    entity.spilled_until = from.number()?;
    for outgoing in &mut entity.outbox {
        outgoing.kind = DeliveryKind::read_from(from)?;
        outgoing.answer = from.bytes()?;
        outgoing.not_before = from.number()?;
        outgoing.delivery = read_delivery(from)?;
    }
    for entry in entries {
        entry.name = from.bytes()?;
        entry.period = from.number()?;
        entry.delivery = read_delivery(from)?;
    }
    for record in &mut entity.idempotency {
        record.digest = from.number()?;
    }
    Some(())
}

/// Whether an encoded entity may have a subscription. The test skips the state, and allocates
/// nothing. Only the time of a subscription's entry in a message or a reply causes a false positive.
#[must_use]
pub fn may_subscribe(entity: &[u8]) -> bool {
    let after_state = || {
        // The plain form has no subscriptions.
        let (marker, mut rest) = entity_due(entity).and(EntityMarker::split(entity))?;
        if marker.has_leases {
            (_, rest) = postcard::take_from_bytes::<&[u8]>(rest).ok()?;
        }
        let (_version_and_state, rest) = postcard::take_from_bytes::<(u64, &[u8])>(rest).ok()?;
        Some(rest)
    };
    let time = entries::SUBSCRIPTION_AT.to_le_bytes();
    after_state().is_some_and(|rest| memchr::memmem::find(rest, &time).is_some())
}
