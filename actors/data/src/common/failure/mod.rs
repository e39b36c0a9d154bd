//! Refusals: why a message to an entity was not handled, as a value and as a text.
//!
//! RESP, stored answers, dead letters and peers carry only the text. It states its kind by its error
//! code, or as `REFUSED KEY: MARK REASON`. Users choose both the key and a handler's reason, so the
//! separator is escaped in a key, and each reason follows a mark. Release 0.7.0 reads the same
//! marks, so they never change, and a new one would be taken for a handler's own text.

#[cfg(test)]
mod tests;

use super::{error_code::ErrorCode, legacy};
use std::fmt;

/// The kind of a failed message, by which a caller chooses its reaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum FailureKind {
    /// The handler has called `cx.refuse`.
    Refused,
    /// The handler has panicked, timed out or exceeded a limit, or a value could not be encoded or
    /// decoded.
    HandlerFailed,
    /// The entity has handled another message with the same idempotency key.
    IdempotencyKeyReused,
    /// No running node's program has the entity type, the message, or the version of the state.
    UnknownType,
    /// Too much work is waiting. Retry after a pause.
    Busy,
    /// Too few nodes answer, or they are starting or stopping. Retry later.
    Unavailable,
    /// The replicas' disks are nearly full.
    DiskFull,
    /// The fencing token of the sending singleton is outdated.
    Fenced,
    /// The message may have been handled, or may still be. With any other kind, it had no effect.
    OutcomeUnknown,
    /// Any other cause, such as a missing permission or a message that cannot be serialized.
    Other,
}

/// The error of a transaction that another node may be able to run.
pub const UNKNOWN_AT_NODE: &str =
    "REFUSED - not applied: this node does not know the type of the entity, or the message for it";
/// The error of a write whose token is no longer in the token key.
pub const OUTDATED: &str = "REFUSED - not applied: the fencing token of the singleton is outdated";
/// The error for the repetition of a handled message whose reply the entity has not kept.
pub const REPLY_DROPPED: &str =
    "REFUSED - the message was already handled, and its reply was too large to keep";

/// A stored error is cut to this many characters, because a panic message can have any length.
pub const STORED_CHARS_MAX: usize = 1_000;

const PREFIX: &str = "REFUSED ";
const SEPARATOR: &str = ": ";
/// Stands in place of the key in a text that concerns no single entity.
const NO_KEY: &str = "- ";

const MARKS: [(FailureKind, &str); 4] = [
    (FailureKind::Refused, "its handler refuses: "),
    (FailureKind::HandlerFailed, "its handler has failed: "),
    (FailureKind::IdempotencyKeyReused, "another message was already handled with the id "),
    (FailureKind::UnknownType, "not applied: no node that was asked knows this entity type"),
];

/// The failure of a message. `Display` writes its text, and [`Refusal::parse`] reads one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal<S = String> {
    pub kind: FailureKind,
    /// The entity's key, escaped as in the text. `None` if the failure concerns no single entity.
    pub key: Option<S>,
    /// The text after the mark. Without a key, it may be a whole error with its code.
    pub reason: S,
}

impl Refusal {
    /// The failure of a message at the entity `key`. `kind` must be one that has a mark.
    #[must_use]
    pub fn at(key: impl fmt::Display, kind: FailureKind, reason: impl fmt::Display) -> Refusal {
        debug_assert!(mark(kind).is_some(), "{kind:?} concerns no single entity");
        Refusal { kind, key: Some(escape(key)), reason: reason.to_string() }
    }

    /// A failure at the caller's own side. `kind` must be `Busy`, `Unavailable` or `Other`.
    #[must_use]
    pub fn local(kind: FailureKind, reason: impl fmt::Display) -> Refusal {
        use FailureKind::{Busy, Other, Unavailable};
        debug_assert!(matches!(kind, Busy | Unavailable | Other), "only a node knows {kind:?}");
        Refusal { kind, key: None, reason: reason.to_string() }
    }

    /// The text for an answer or a dead letter. It is cut, and keeps its kind.
    #[must_use]
    pub fn shortened(&self) -> String {
        const KEY_CHARS_MAX: usize = STORED_CHARS_MAX / 2;
        let mut text = self.to_string();
        if text.chars().nth(STORED_CHARS_MAX).is_some() {
            let key = self.key.as_ref().map(|key| format!("{key:.KEY_CHARS_MAX$}"));
            text = Refusal { key, ..self.clone() }.to_string();
        }
        format!("{text:.STORED_CHARS_MAX$}")
    }
}

impl<'a> Refusal<&'a str> {
    /// Reads any error that a message can get.
    #[must_use]
    pub fn parse(text: &'a str) -> Refusal<&'a str> {
        let rest = text.strip_prefix(PREFIX).filter(|rest| !rest.starts_with(NO_KEY));
        let Some((key, rest)) = rest.and_then(|rest| rest.split_once(SEPARATOR)) else {
            return Refusal { kind: kind_without_key(text), key: None, reason: text };
        };
        let found = MARKS.iter().find_map(|(kind, mark)| Some((*kind, rest.strip_prefix(mark)?)));
        let (kind, reason) = found.unwrap_or_else(|| (legacy::failure::kind_of_reason(rest), rest));
        Refusal { kind, key: Some(key), reason }
    }

    /// The argument of `cx.refuse`, if the handler has refused the message.
    #[must_use]
    pub fn handlers_text(&self) -> Option<&'a str> {
        (self.kind == FailureKind::Refused).then_some(self.reason)
    }

    /// The error for a reader who knows that it concerns the entity `key`. `None` if it does not.
    #[must_use]
    pub fn without_key(&self, key: &str) -> Option<String> {
        if self.key? != escape(key) {
            return None;
        }
        Some(match self.kind {
            FailureKind::Refused | FailureKind::HandlerFailed => self.reason.to_owned(),
            // The other marks are the beginning of a sentence.
            kind => format!("{}{}", mark(kind).unwrap_or_default(), self.reason),
        })
    }

    #[must_use]
    pub fn into_owned(self) -> Refusal {
        Refusal {
            kind: self.kind,
            key: self.key.map(str::to_owned),
            reason: self.reason.to_owned(),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refusal { kind, key, reason } = self;
        match (key, kind) {
            (Some(key), _) => {
                write!(f, "{PREFIX}{key}{SEPARATOR}{}{reason}", mark(*kind).unwrap_or_default())
            }
            (None, _) if Refusal::parse(reason).kind == *kind => f.write_str(reason),
            (None, FailureKind::Busy) => write!(f, "{} - not applied: {reason}", ErrorCode::Busy),
            (None, FailureKind::Unavailable) => {
                write!(f, "{} - not applied: {reason}", ErrorCode::NoQuorum)
            }
            // The reason begins with a user's name, which looks like a code.
            (None, _) => write!(f, "ERR {reason}"),
        }
    }
}

fn mark(kind: FailureKind) -> Option<&'static str> {
    MARKS.iter().find(|(marked, _)| *marked == kind).map(|(_, mark)| *mark)
}

fn escape(key: impl fmt::Display) -> String {
    let key = key.to_string().replace(SEPARATOR, ":\\x20");
    match key.strip_prefix(NO_KEY) {
        Some(rest) => format!("-\\x20{rest}"),
        None => key,
    }
}

fn kind_without_key(text: &str) -> FailureKind {
    match ErrorCode::of(text) {
        // These texts have no variable part, so each is its own mark.
        Some(ErrorCode::Refused) => match text {
            UNKNOWN_AT_NODE => FailureKind::UnknownType,
            OUTDATED => FailureKind::Fenced,
            REPLY_DROPPED => FailureKind::OutcomeUnknown,
            _ => legacy::failure::kind_without_key(text),
        },
        Some(ErrorCode::Busy) => FailureKind::Busy,
        Some(ErrorCode::NoQuorum | ErrorCode::Loading) => FailureKind::Unavailable,
        Some(ErrorCode::Oom) => FailureKind::DiskFull,
        Some(ErrorCode::Unknown) => FailureKind::OutcomeUnknown,
        Some(ErrorCode::WrongType | ErrorCode::BusyKey) | None => FailureKind::Other,
    }
}
