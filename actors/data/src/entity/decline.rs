//! Declines: a node's program cannot handle a message, and another node's may.
//!
//! A transaction reports a decline as its error, so that it has no effect. The text of a handler's
//! refusal starts with the entity's key, and so cannot be taken for one.

use super::UNKNOWN_AT_NODE;
use crate::{common::args::Failure, frame::Frame};

const NEWER_VALUE: &str = "REFUSED - this node lacks a part of a value: ";
const WOULD_FAIL: &str = "REFUSED - this node would fail the message: ";

/// The variants are ordered by how far the node has got. Each text is the error for a caller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Decline {
    /// The program lacks the entity type or the message. A stored message also gets this decline in
    /// place of the next one.
    UnknownMessage,
    /// The message, the state or a row has a field, variant or version that the program lacks.
    NewerValue(Failure),
    /// A value is undecodable in another way, or a timer needs tables before all nodes have them. If
    /// all nodes decline a stored message, its try is repeated as [`FINAL`](super::FINAL).
    WouldFail(Failure),
}

impl Decline {
    #[must_use]
    pub fn of(reply: &Frame) -> Option<Decline> {
        let Frame::Error(error) = reply else { return None };
        Decline::parse(error)
    }

    pub(crate) fn parse(error: &str) -> Option<Decline> {
        let after = |prefix| error.strip_prefix(prefix).map(|text| Failure::from(text.to_owned()));
        (after(NEWER_VALUE).map(Decline::NewerValue))
            .or_else(|| after(WOULD_FAIL).map(Decline::WouldFail))
            .or((error == UNKNOWN_AT_NODE).then_some(Decline::UnknownMessage))
    }

    /// The inverse of [`Decline::of`].
    #[must_use]
    pub fn into_error(self) -> Failure {
        match self {
            Decline::UnknownMessage => UNKNOWN_AT_NODE.into(),
            Decline::NewerValue(text) => format!("{NEWER_VALUE}{text}").into(),
            Decline::WouldFail(text) => format!("{WOULD_FAIL}{text}").into(),
        }
    }

    /// The error for a caller, unless only the command can name the cause.
    #[must_use]
    pub fn into_reason(self) -> Option<Failure> {
        match self {
            Decline::UnknownMessage => None,
            Decline::NewerValue(text) | Decline::WouldFail(text) => Some(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entity::{HandlerRefusal, RefusalCause};

    #[test]
    fn a_decline_survives_its_error_and_no_refusal_is_one() {
        for text in ["", "why", NEWER_VALUE, WOULD_FAIL, UNKNOWN_AT_NODE] {
            let reasons = [Decline::NewerValue(text.into()), Decline::WouldFail(text.into())];
            for decline in reasons.into_iter().chain([Decline::UnknownMessage]) {
                assert_eq!(Decline::parse(&decline.clone().into_error()), Some(decline));
            }
            let refusal = HandlerRefusal::new("cart", text, text, RefusalCause::Deliberate);
            assert_eq!(Decline::parse(&refusal.error.to_string()), None);
        }
    }
}
