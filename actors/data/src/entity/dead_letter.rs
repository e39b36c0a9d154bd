//! Dead letters: messages, timers and jobs that have failed too often.
//!
//! They are the fields of one hash, so they are replicated, counted and backed up like any data.
//! The transaction that adds a dead letter also removes the message from its entity.

use super::{DeliveryKind, SpanId};
use crate::{
    types::packed::{Packer, Unpacker},
    value::{Value, WallMillis},
};
use bytes::Bytes;

/// The hash in database 0 that maps each dead letter's id to its [encoding](DeadLetter::pack).
/// `HDEL` drops a dead letter.
pub const DEAD_LETTERS: &str = "@entities/dead-letters";

/// The start of the error for a dead letter that can only be dropped.
pub const NOT_RETRYABLE: &str = "ERR this dead letter cannot be retried";

/// The `period` of a dead letter without a `body`, whose `timer` has the payload.
const HAS_PAYLOAD: u64 = u64::MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub kind: DeliveryKind,
    /// The stored key of the sending entity.
    pub from: Bytes,
    /// The stored key of the receiving entity or of the job.
    pub to: Bytes,
    /// The name of the message or job.
    pub message: Bytes,
    /// `None` if the message cannot be retried: its sender was told that it failed, or it is too
    /// large.
    pub body: Option<Bytes>,
    /// The error of the last try.
    pub reason: String,
    pub tries: u64,
    /// The time of the last try.
    pub at: WallMillis,
    pub span: SpanId,
    pub parent: SpanId,
    /// The name of a timer, or of the message that answers an ask. Otherwise empty. See also
    /// `DeadLetter::forbid_retry`.
    pub timer: Bytes,
    /// The period of a repeating timer in milliseconds, or 0.
    pub period: u64,
}

impl DeadLetter {
    /// The field in [`DEAD_LETTERS`].
    #[must_use]
    pub fn id(&self) -> String {
        self.span.to_string()
    }

    /// Removes the `body`, because every release retries a dead letter that has one. The payload
    /// moves into fields that only a retry uses.
    pub(crate) fn forbid_retry(&mut self) {
        if let Some(body) = self.body.take() {
            self.timer = body;
            self.period = HAS_PAYLOAD;
        }
    }

    /// The message's body, for display. `None` if it was too large to keep.
    #[must_use]
    pub fn payload(&self) -> Option<&Bytes> {
        self.body.as_ref().or((self.period == HAS_PAYLOAD).then_some(&self.timer))
    }

    pub(crate) fn without_payload(self) -> DeadLetter {
        match self.body {
            None if self.period == HAS_PAYLOAD => {
                DeadLetter { timer: Bytes::new(), period: 0, ..self }
            }
            _ => DeadLetter { body: None, ..self },
        }
    }

    #[must_use]
    pub fn pack(&self) -> Value {
        let mut to = Packer::default();
        to.number(self.kind as u64);
        [&self.from, &self.to, &self.message, &self.timer].into_iter().for_each(|it| to.bytes(it));
        to.bytes(self.reason.as_bytes());
        [self.tries, self.at, self.span.0, self.parent.0, self.period]
            .into_iter()
            .for_each(|number| to.number(number));
        to.number(self.body.is_some().into());
        self.body.iter().for_each(|body| to.bytes(body));
        to.into_value()
    }

    #[must_use]
    pub fn read(packed: Bytes) -> Option<DeadLetter> {
        let mut input = Unpacker::from(packed);
        let letter = DeadLetter {
            kind: DeliveryKind::read_from(&mut input)?,
            from: input.bytes()?,
            to: input.bytes()?,
            message: input.bytes()?,
            timer: input.bytes()?,
            reason: String::from_utf8(input.bytes()?.to_vec()).ok()?,
            tries: input.number()?,
            at: input.number()?,
            span: SpanId(input.number()?),
            parent: SpanId(input.number()?),
            period: input.number()?,
            body: match input.number()? {
                0 => None,
                1 => Some(input.bytes()?),
                _ => return None,
            },
        };
        input.end(letter)
    }
}

/// Checks that any bytes are refused, or are the only encoding of a dead letter.
pub fn fuzz(bytes: &[u8]) {
    let letter = DeadLetter::read(Bytes::copy_from_slice(bytes));
    assert!(letter.is_none_or(|it| *it.pack() == *bytes), "a dead letter has two encodings");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_never_changes_and_damage_causes_no_panic() {
        let stored = b"\x04\x01f\x01t\x01M\x01n\x01r\x04\x05\x06\x07\x08\x01\x01b";
        let letter = DeadLetter {
            kind: DeliveryKind::Timer,
            from: "f".into(),
            to: "t".into(),
            message: "M".into(),
            body: Some("b".into()),
            reason: "r".to_owned(),
            tries: 4,
            at: 5,
            span: SpanId(6),
            parent: SpanId(7),
            timer: "n".into(),
            period: 8,
        };
        assert_eq!(DeadLetter::read(Bytes::from_static(stored)), Some(letter));
        for at in 0..stored.len() {
            fuzz(&stored[..at]);
            (0..=255).for_each(|byte| fuzz(&[&stored[..at], &[byte], &stored[at + 1..]].concat()));
        }
    }
}
