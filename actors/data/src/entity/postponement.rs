//! Postponement: a stored message waits while its receiver is full.
//!
//! The record has only the time of the next try. The node that runs the deliveries measures the
//! wait, and passes it to each delivery as an argument.

use super::SpanId;
use crate::{
    common::splitmix,
    frame::Frame,
    operation::{Command, TypedCommand},
    value::{Key, WallMillis, database::Database},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `KEY`: see [`read_receivers`].
pub(crate) const RECEIVERS: &str = "entity|receivers";

const OPTION: &[u8] = b"waits:";
/// The mean pause is the wait so far divided by this, so it prolongs a wait by a small part.
const PAUSE_DIVISOR: u64 = 4;
/// The bounds of the mean pause, in milliseconds.
const PAUSE_MIN: u64 = 50;
const PAUSE_MAX: u64 = 4_000;

/// The wait of a postponed message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The time since its first postponement.
    pub millis: u64,
    /// Whether it should become a dead letter, because its receiver waits for its sender.
    pub is_deadlocked: bool,
}

impl Wait {
    /// The time of the next try. The pauses vary, so that the senders of a burst take turns.
    pub(crate) fn next_try(self, span: SpanId, now: WallMillis) -> WallMillis {
        let mean = (self.millis / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX);
        now + mean / 2 + splitmix::nth(span.0, now) % mean
    }
}

/// The argument for [`deliver`](super::deliver) with the waits of the sender's messages.
#[must_use]
pub fn option(waits: impl IntoIterator<Item = (SpanId, Wait)>) -> Bytes {
    let waits = Vec::from_iter(waits.into_iter().map(|(span, wait)| (span.0, wait)));
    [OPTION, &postcard::to_vec(&waits).unwrap_or_default()].concat().into()
}

pub(crate) fn waits(options: &[Bytes]) -> BTreeMap<SpanId, Wait> {
    let encoded = options.iter().find_map(|option| option.strip_prefix(OPTION));
    let waits: Option<Vec<(u64, Wait)>> = encoded.and_then(|it| postcard::from_bytes(it).ok());
    waits.into_iter().flatten().map(|(span, wait)| (SpanId(span), wait)).collect()
}

/// An entity to which an outbox has messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receiver {
    pub key: Bytes,
    /// Whether the first of these messages has been tried, and has stayed.
    pub is_awaited: bool,
}

impl Receiver {
    pub(crate) fn into_frame(self) -> Frame {
        Frame::Array(vec![Frame::bulk(&self.key), Frame::Int(self.is_awaited.into())])
    }

    /// Decodes the reply to [`read_receivers`].
    #[must_use]
    pub fn read_all(reply: Frame) -> Option<Vec<Receiver>> {
        let read = |frame: Frame| {
            let [Frame::Bulk(key), Frame::Int(flag)] = &frame.into_parts()?[..] else {
                return None;
            };
            Some(Receiver { key: Bytes::copy_from_slice(key), is_awaited: *flag == 1 })
        };
        reply.into_parts()?.into_iter().map(read).collect()
    }
}

/// Builds the command that lists the [`Receiver`]s of the entity with this stored key.
#[must_use]
pub fn read_receivers(entity: &Key) -> Command {
    Command::Call(TypedCommand::new(&[RECEIVERS.as_bytes(), Database::of(entity).1], 0))
}
