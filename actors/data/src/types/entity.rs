//! An entity as it is stored: its state, the letters that it has still to send, and its timers.

use super::packed::{Packer, Unpacker};
use crate::value::WallMillis;
use bytes::Bytes;
use std::collections::VecDeque;

/// A message to another entity that has not been delivered yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The other one's key.
    pub to: Bytes,
    /// The message's name.
    pub message: Bytes,
    /// Its body, in binary form.
    pub body: Bytes,
}

/// A message to the entity itself, for later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timer {
    /// Not before this time, Unix milliseconds.
    pub at: WallMillis,
    /// The message's name.
    pub message: Bytes,
    /// Its body, in binary form.
    pub body: Bytes,
}

/// A message that somebody gave an id, so that it is handled once however often it is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settled {
    /// Its id.
    pub id: Bytes,
    /// When it was handled, Unix milliseconds.
    pub at: WallMillis,
    /// The reply.
    pub reply: Bytes,
}

/// All that is stored of one entity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEntity {
    /// The version of its type that wrote the state.
    pub version: u64,
    /// The state, as the type writes it.
    pub state: Bytes,
    /// The first one leaves first.
    pub letters: VecDeque<OutgoingMessage>,
    /// In no order.
    pub timers: Vec<Timer>,
    /// In the order in which they were handled.
    pub settled: VecDeque<Settled>,
}

/// In place of a time: the entity has nothing to do.
const NEVER: WallMillis = WallMillis::MAX;

/// When the entity that is stored so has something to do by itself; none where it waits for messages only.
#[must_use]
pub fn due(stored: &[u8]) -> Option<WallMillis> {
    stored.first_chunk().copied().map(WallMillis::from_le_bytes).filter(|at| *at != NEVER)
}

impl StoredEntity {
    /// A job that may begin.
    pub(crate) fn job(now: WallMillis, body: Bytes) -> StoredEntity {
        let turn = Timer { at: now, message: Bytes::new(), body: Bytes::new() };
        StoredEntity { state: body, timers: vec![turn], ..StoredEntity::default() }
    }

    /// When it has something to do by itself: at once where it has letters.
    fn due(&self) -> WallMillis {
        let first = self.timers.iter().map(|timer| timer.at).min().unwrap_or(NEVER);
        if self.letters.is_empty() { first } else { 0 }
    }

    /// An entity is there even if its state is empty.
    pub(super) fn len(&self) -> usize {
        1
    }

    pub(super) fn write_to(&self, to: &mut Packer) {
        to.word(self.due());
        to.number(self.version);
        to.bytes(&self.state);
        to.number(self.letters.len() as u64);
        for OutgoingMessage { to: key, message, body } in &self.letters {
            [key, message, body].into_iter().for_each(|part| to.bytes(part));
        }
        to.number(self.timers.len() as u64);
        for Timer { at, message, body } in &self.timers {
            to.word(*at);
            [message, body].into_iter().for_each(|part| to.bytes(part));
        }
        to.number(self.settled.len() as u64);
        for Settled { id, at, reply } in &self.settled {
            to.word(*at);
            [id, reply].into_iter().for_each(|part| to.bytes(part));
        }
    }

    pub(super) fn read_from(mut from: Unpacker) -> Option<StoredEntity> {
        let due = from.word()?;
        let (version, state) = (from.number()?, from.bytes()?);
        let mut entity = StoredEntity { version, state, ..StoredEntity::default() };
        for _ in 0..from.number()? {
            let (to, message, body) = (from.bytes()?, from.bytes()?, from.bytes()?);
            entity.letters.push_back(OutgoingMessage { to, message, body });
        }
        for _ in 0..from.number()? {
            let (at, message, body) = (from.word()?, from.bytes()?, from.bytes()?);
            entity.timers.push(Timer { at, message, body });
        }
        for _ in 0..from.number()? {
            let (at, id, reply) = (from.word()?, from.bytes()?, from.bytes()?);
            entity.settled.push_back(Settled { id, at, reply });
        }
        from.end(entity).filter(|entity| entity.due() == due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::Value;

    fn bytes(entity: &StoredEntity) -> Value {
        let mut to = Packer::default();
        entity.write_to(&mut to);
        to.into_value()
    }

    /// Data directories hold these bytes.
    #[test]
    fn stored_form_never_changes() {
        let mut entity = StoredEntity { version: 2, state: "s".into(), ..StoredEntity::default() };
        assert_eq!(due(&bytes(&entity)), None);
        entity.timers.push(Timer { at: 258, message: "T".into(), body: "b".into() });
        let stored = bytes(&entity);
        assert_eq!(
            &stored[..],
            b"\x02\x01\0\0\0\0\0\0\x02\x01s\0\x01\x02\x01\0\0\0\0\0\0\x01T\x01b\0"
        );
        assert_eq!(due(&stored), Some(258));
        assert_eq!(StoredEntity::read_from(Unpacker::new(&stored)), Some(entity.clone()));
        let (id, reply) = ("i".into(), "r".into());
        entity.settled.push_back(Settled { id, at: 1, reply });
        assert!(bytes(&entity).ends_with(b"\x01\x01\0\0\0\0\0\0\0\x01i\x01r"));
        let (to, message, body) = ("k/n".into(), "M".into(), "".into());
        entity.letters.push_back(OutgoingMessage { to, message, body });
        let stored = bytes(&entity);
        assert_eq!(&stored[8..16], b"\x02\x01s\x01\x03k/n");
        assert_eq!(
            (due(&stored), StoredEntity::read_from(Unpacker::new(&stored))),
            (Some(0), Some(entity))
        );
    }
}
