//! The limits of an entity's record, and whether a message that exceeds them should wait.
//!
//! An entity is *full* if a message would fit after its outbox has drained. Any other excess is a
//! failure of the message.

use crate::{
    entity::{RefusalCause, Room},
    types::entity::{OutgoingMessage, PENDING_MAX, StoredEntity},
};

/// The longest key of a receiver. It leaves room for a database prefix.
pub(super) const RECEIVER_BYTES_MAX: usize = 65_000;
/// A delivery can renumber the interned strings, which must not make the entity too large.
const RESERVE_BYTES_PER_ENTRY: usize = 4;
/// The space that stays free for an entity's messages to itself is at most a limit divided by this.
const HEADROOM_DIVISOR: usize = 4;

pub(super) fn exceeded_limit(entity: &StoredEntity, bytes_max: usize) -> Option<String> {
    if entity.pending() > PENDING_MAX {
        return Some(format!("it would have more than {PENDING_MAX} pending messages and timers"));
    }
    if entity.outbox.iter().any(|outgoing| outgoing.to.len() > RECEIVER_BYTES_MAX) {
        return Some(format!("a receiver's key would have more than {RECEIVER_BYTES_MAX} bytes"));
    }
    exceeded_size(entity, bytes_max)
}

pub(super) fn exceeded_size(entity: &StoredEntity, bytes_max: usize) -> Option<String> {
    let reserve = RESERVE_BYTES_PER_ENTRY * entity.pending();
    entity.size_above(bytes_max.saturating_sub(reserve)).map(|bytes| {
        let bytes = bytes + reserve;
        format!(
            "the entity would have {bytes} bytes: the largest value has {bytes_max} \
             (limits.value_bytes)"
        )
    })
}

pub(super) fn room(entity: &StoredEntity, bytes_max: usize) -> Room {
    let used = entity.size() + RESERVE_BYTES_PER_ENTRY * entity.pending();
    Room {
        bytes: bytes_max.saturating_sub(used),
        bytes_max,
        entries: PENDING_MAX.saturating_sub(entity.pending()),
        outbox: entity.outbox.len(),
    }
}

/// The outgoing messages and claims that an entity had before a message. They can leave while that
/// message waits.
#[derive(Clone, Copy)]
pub(super) struct Backlog<'a> {
    /// The entity's key.
    pub(super) key: &'a [u8],
    messages: usize,
    /// A claim leaves with its answer, or at its first renewal.
    claims: usize,
    /// The receiver whose messages cannot leave, because they queue behind the waiting one.
    blocked: Option<&'a [u8]>,
}

impl<'a> Backlog<'a> {
    pub(super) fn of(key: &'a [u8], entity: &StoredEntity) -> Backlog<'a> {
        Backlog { key, messages: entity.outbox.len(), claims: entity.claims.len(), blocked: None }
    }

    /// For a message that the entity's own outbox has held for `receiver`.
    pub(super) fn behind(self, receiver: &'a [u8]) -> Backlog<'a> {
        Backlog { blocked: Some(receiver), ..self }
    }

    /// Why the entity cannot be stored as `next`. The cause is [`RefusalCause::Full`] if it could
    /// without this backlog.
    pub(super) fn excess(
        self,
        next: &StoredEntity,
        bytes_max: usize,
    ) -> Option<(String, RefusalCause)> {
        let why =
            exceeded_limit(next, bytes_max).or_else(|| self.lacks_headroom(next, bytes_max))?;
        let stays = |(index, it): &(usize, &OutgoingMessage)| {
            *index >= self.messages || self.blocked == Some(&it.to[..])
        };
        let outbox = next.outbox.iter().enumerate().filter(stays).map(|(_, it)| it.clone());
        let claims = next.claims.iter().skip(self.claims).cloned().collect();
        let drained = StoredEntity { outbox: outbox.collect(), claims, ..next.clone() };
        Some(match exceeded_limit(&drained, bytes_max) {
            Some(_) => (why, RefusalCause::Failure),
            None => (format!("its outbox must drain first, because {why}"), RefusalCause::Full),
        })
    }

    /// The messages of an entity to itself cannot wait for each other, so their handlers need free
    /// space. A further one from outside must leave as much as the earlier ones take.
    fn lacks_headroom(self, next: &StoredEntity, bytes_max: usize) -> Option<String> {
        let is_to_itself = |it: &&OutgoingMessage| it.to == self.key;
        let mut new = next.outbox.iter().skip(self.messages);
        if self.blocked == Some(self.key) || !new.any(|it| is_to_itself(&it)) {
            return None;
        }
        let earlier = next.outbox.iter().take(self.messages).filter(is_to_itself);
        let entries = earlier.clone().count().min(PENDING_MAX / HEADROOM_DIVISOR);
        let bytes: usize = earlier.map(|it| it.body.len() + Room::ENTRY_BYTES).sum();
        let bytes = bytes.min(bytes_max / HEADROOM_DIVISOR);
        if next.pending() + entries > PENDING_MAX
            || exceeded_size(next, bytes_max - bytes).is_some()
        {
            return Some("its messages to itself need the remaining space".to_owned());
        }
        None
    }
}
