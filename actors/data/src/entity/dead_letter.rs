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
use std::mem;

/// The hash in database 0 that maps each dead letter's id to its [encoding](DeadLetter::pack).
/// `HDEL` drops a dead letter.
pub const DEAD_LETTERS: &str = "@entities/dead-letters";

/// The start of the error for a dead letter that can only be dropped.
pub const NOT_RETRYABLE: &str = "ERR this dead letter cannot be retried";

/// The stored period of a dead letter whose payload is only for display. That payload is stored in
/// the place of the name, because every release retries a dead letter that has a body.
const FOR_DISPLAY: u64 = u64::MAX;

/// The body of a dead letter's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeadLetterPayload {
    Retryable(Bytes),
    /// The sender was told that the message failed, which a retry would contradict.
    ForDisplay(Bytes),
    TooLarge,
}

impl DeadLetterPayload {
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Retryable(bytes) | Self::ForDisplay(bytes) => Some(bytes),
            Self::TooLarge => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub kind: DeliveryKind,
    /// The stored key of the sending entity.
    pub from: Bytes,
    /// The stored key of the receiving entity or of the job.
    pub to: Bytes,
    /// The name of the message or job.
    pub message: Bytes,
    pub payload: DeadLetterPayload,
    /// The error of the last try.
    pub reason: String,
    pub tries: u64,
    /// The time of the last try.
    pub at: WallMillis,
    pub span: SpanId,
    pub parent: SpanId,
    /// The name of the message that answers an ask, or empty.
    pub answer: Bytes,
    /// The name of a timer, or empty.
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

    pub(crate) fn forbid_retry(&mut self) {
        if let DeadLetterPayload::Retryable(body) = &self.payload {
            self.payload = DeadLetterPayload::ForDisplay(body.clone());
        }
    }

    pub(crate) fn without_payload(self) -> DeadLetter {
        DeadLetter { payload: DeadLetterPayload::TooLarge, ..self }
    }

    #[must_use]
    pub fn pack(&self) -> Value {
        let name = if self.kind == DeliveryKind::Timer { &self.timer } else { &self.answer };
        let (name, period, body) = match &self.payload {
            DeadLetterPayload::Retryable(body) => (name, self.period, Some(body)),
            DeadLetterPayload::ForDisplay(body) => (body, FOR_DISPLAY, None),
            DeadLetterPayload::TooLarge => (name, self.period, None),
        };
        let mut to = Packer::default();
        to.number(self.kind as u64);
        [&self.from, &self.to, &self.message, name].into_iter().for_each(|it| to.bytes(it));
        to.bytes(self.reason.as_bytes());
        [self.tries, self.at, self.span.0, self.parent.0, period]
            .into_iter()
            .for_each(|number| to.number(number));
        to.number(body.is_some().into());
        body.into_iter().for_each(|body| to.bytes(body));
        to.into_value()
    }

    #[must_use]
    pub fn read(packed: Bytes) -> Option<DeadLetter> {
        let mut input = Unpacker::from(packed);
        let mut letter = DeadLetter {
            kind: DeliveryKind::read_from(&mut input)?,
            from: input.bytes()?,
            to: input.bytes()?,
            message: input.bytes()?,
            answer: input.bytes()?,
            timer: Bytes::new(),
            reason: String::from_utf8(input.bytes()?.to_vec()).ok()?,
            tries: input.number()?,
            at: input.number()?,
            span: SpanId(input.number()?),
            parent: SpanId(input.number()?),
            period: input.number()?,
            payload: match input.number()? {
                0 => DeadLetterPayload::TooLarge,
                1 => DeadLetterPayload::Retryable(input.bytes()?),
                _ => return None,
            },
        };
        if letter.payload == DeadLetterPayload::TooLarge && letter.period == FOR_DISPLAY {
            letter.payload = DeadLetterPayload::ForDisplay(mem::take(&mut letter.answer));
            letter.period = 0;
        } else if letter.kind == DeliveryKind::Timer {
            letter.timer = mem::take(&mut letter.answer);
        }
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
            payload: DeadLetterPayload::Retryable("b".into()),
            reason: "r".to_owned(),
            tries: 4,
            at: 5,
            span: SpanId(6),
            parent: SpanId(7),
            answer: Bytes::new(),
            timer: "n".into(),
            period: 8,
        };
        assert_eq!(DeadLetter::read(Bytes::from_static(stored)), Some(letter));
        let answered = b"\0\x01f\x01t\x01M\x01b\x01r\x04\x05\x06\x07\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0";
        let payload = DeadLetter::read(Bytes::from_static(answered)).unwrap().payload;
        assert_eq!(payload, DeadLetterPayload::ForDisplay("b".into()));
        fuzz(answered);
        for at in 0..stored.len() {
            fuzz(&stored[..at]);
            (0..=255).for_each(|byte| fuzz(&[&stored[..at], &[byte], &stored[at + 1..]].concat()));
        }
    }
}
