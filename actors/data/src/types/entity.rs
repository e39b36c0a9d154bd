//! Stored entities: the state, the outbox, the timers and the idempotency keys.

use super::packed::{Packer, Unpacker};
use crate::value::{NEVER, WallMillis};
use bytes::Bytes;
use std::collections::VecDeque;

/// An undelivered message to another entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The receiver's key.
    pub to: Bytes,
    pub message: Bytes,
    pub body: Bytes,
}

/// A delayed message to the entity itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timer {
    /// The earliest time of delivery.
    pub at: WallMillis,
    pub message: Bytes,
    pub body: Bytes,
}

/// The result of a message with an idempotency key, kept to answer repetitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyRecord {
    pub id: Bytes,
    /// When the message was handled.
    pub at: WallMillis,
    pub reply: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEntity {
    /// The version of the entity type that wrote the state.
    pub version: u64,
    pub state: Bytes,
    /// In order of delivery.
    pub outbox: VecDeque<OutgoingMessage>,
    /// Unordered.
    pub timers: Vec<Timer>,
    /// Oldest first.
    pub idempotency: VecDeque<IdempotencyRecord>,
}

impl StoredEntity {
    /// Creates a job (a handler's deferred side effect): an entity with one timer, due now.
    pub(crate) fn job(now: WallMillis, body: Bytes) -> StoredEntity {
        let next_attempt = Timer { at: now, message: Bytes::new(), body: Bytes::new() };
        StoredEntity { state: body, timers: vec![next_attempt], ..StoredEntity::default() }
    }

    /// Returns the time of the earliest timer, or 0 (due at once) if the outbox has a message.
    fn due(&self) -> WallMillis {
        let first = self.timers.iter().map(|timer| timer.at).min().unwrap_or(NEVER);
        if self.outbox.is_empty() { first } else { 0 }
    }

    /// Always returns 1, because an entity exists even if its state is empty.
    pub(super) fn len(&self) -> usize {
        1
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        to.fixed64(self.due());
        to.number(self.version);
        to.bytes(&self.state);
        to.number(self.outbox.len() as u64);
        for OutgoingMessage { to: key, message, body } in &self.outbox {
            [key, message, body].into_iter().for_each(|part| to.bytes(part));
        }
        to.number(self.timers.len() as u64);
        for Timer { at, message, body } in &self.timers {
            to.fixed64(*at);
            [message, body].into_iter().for_each(|part| to.bytes(part));
        }
        to.number(self.idempotency.len() as u64);
        for IdempotencyRecord { id, at, reply } in &self.idempotency {
            to.fixed64(*at);
            [id, reply].into_iter().for_each(|part| to.bytes(part));
        }
    }

    pub(super) fn read_from(mut from: Unpacker) -> Option<StoredEntity> {
        let due = from.fixed64()?;
        let (version, state) = (from.number()?, from.bytes()?);
        let mut entity = StoredEntity { version, state, ..StoredEntity::default() };
        for _ in 0..from.number()? {
            let (to, message, body) = (from.bytes()?, from.bytes()?, from.bytes()?);
            entity.outbox.push_back(OutgoingMessage { to, message, body });
        }
        for _ in 0..from.number()? {
            let (at, message, body) = (from.fixed64()?, from.bytes()?, from.bytes()?);
            entity.timers.push(Timer { at, message, body });
        }
        for _ in 0..from.number()? {
            let (at, id, reply) = (from.fixed64()?, from.bytes()?, from.bytes()?);
            entity.idempotency.push_back(IdempotencyRecord { id, at, reply });
        }
        from.end(entity).filter(|entity| entity.due() == due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::{Value, entity_due};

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
        entity.timers.push(Timer { at: 258, message: "T".into(), body: "b".into() });
        let stored = bytes(&entity);
        assert_eq!(
            &stored[..],
            b"\x02\x01\0\0\0\0\0\0\x02\x01s\0\x01\x02\x01\0\0\0\0\0\0\x01T\x01b\0"
        );
        assert_eq!(entity_due(&stored), Some(258));
        assert_eq!(StoredEntity::read_from(Unpacker::new(&stored)), Some(entity.clone()));
        let (id, reply) = ("i".into(), "r".into());
        entity.idempotency.push_back(IdempotencyRecord { id, at: 1, reply });
        assert!(bytes(&entity).ends_with(b"\x01\x01\0\0\0\0\0\0\0\x01i\x01r"));
        let (to, message, body) = ("k/n".into(), "M".into(), "".into());
        entity.outbox.push_back(OutgoingMessage { to, message, body });
        let stored = bytes(&entity);
        assert_eq!(&stored[8..16], b"\x02\x01s\x01\x03k/n");
        assert_eq!(
            (entity_due(&stored), StoredEntity::read_from(Unpacker::new(&stored))),
            (Some(0), Some(entity))
        );
    }
}
