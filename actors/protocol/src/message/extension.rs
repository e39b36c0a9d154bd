//! Extensions: the message types that are newer than release 0.3.0.
//!
//! Programs may match [`Message`] exhaustively, so it cannot get further variants. In memory, an
//! extension is therefore its encoded body inside a [`ClientsAnswer`] to no query. On the wire, in
//! the log and for faults, it has its own tag and name.

use super::{ClientsAnswer, Message, MessageKind, QueryId, QueryResult};
use crate::record::Value;
use serde::{Serialize, de::DeserializeOwned};

/// No node reaches this incarnation.
pub(super) const INCARNATION: u64 = u64::MAX;

pub(super) fn wrap(tag: u16, payload: Value) -> Message {
    let result = QueryResult { rows: vec![(payload, 0)], ..QueryResult::default() };
    ClientsAnswer { id: QueryId { incarnation: INCARNATION, n: tag.into() }, result }.into()
}

pub(super) fn encode<K: MessageKind + Serialize>(body: &K) -> Message {
    encode_as(K::TAG, body)
}

pub(super) fn encode_as(tag: u16, body: &impl Serialize) -> Message {
    // postcard fails only for a sequence of unknown length, which no message has.
    let bytes = postcard::serialize_with_flavor(body, Vec::with_capacity(128));
    wrap(tag, bytes.unwrap_or_default().into())
}

pub(super) fn payload(message: &Message) -> &[u8] {
    let Message::ClientsAnswer(answer) = message else { return &[] };
    answer.result.rows.first().map_or(&[], |(payload, _)| payload)
}

impl Message {
    /// Decodes a message of a type that has no variant, such as [`RemoteCall`](super::RemoteCall).
    /// Returns `None` if the message has another type, or is malformed.
    #[must_use]
    pub fn extension<K: MessageKind + DeserializeOwned>(&self) -> Option<K> {
        let is_extension =
            matches!(self, Message::ClientsAnswer(it) if it.id.incarnation == INCARNATION);
        (is_extension && self.tag() == K::TAG).then(|| postcard::from_bytes(payload(self)).ok())?
    }
}
