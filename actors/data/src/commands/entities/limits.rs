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

/// The part of an outbox that can leave while a message waits.
#[derive(Clone, Copy)]
pub(super) struct Draining<'a> {
    /// The number of last outgoing messages that the waiting message would add.
    pub(super) added: usize,
    /// The receiver whose messages queue behind the waiting one.
    pub(super) blocked: Option<&'a [u8]>,
}

/// Why `next` cannot be stored. The cause is [`RefusalCause::Full`] if draining would help.
pub(super) fn excess(
    next: &StoredEntity,
    Draining { added, blocked }: Draining<'_>,
    bytes_max: usize,
) -> Option<(String, RefusalCause)> {
    let why = exceeded_limit(next, bytes_max)?;
    let earlier = next.outbox.len().saturating_sub(added);
    let stays =
        |(index, it): &(usize, &OutgoingMessage)| *index >= earlier || blocked == Some(&it.to[..]);
    let outbox = next.outbox.iter().enumerate().filter(stays).map(|(_, it)| it.clone()).collect();
    // A claim is an outgoing job that leaves with its answer, or at its first renewal.
    let drained = StoredEntity { outbox, claims: Vec::new(), ..next.clone() };
    Some(match exceeded_limit(&drained, bytes_max) {
        Some(_) => (why, RefusalCause::Failure),
        None => (format!("its outbox must drain first, because {why}"), RefusalCause::Full),
    })
}
