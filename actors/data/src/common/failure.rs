//! Failure classification: writes the error texts of messages to entities, and reads their kinds.
//!
//! A text is the only carrier of a kind, in replies, in stored answers and between versions. An
//! entity's text is `REFUSED KEY: REASON`, and users choose both the key and a handler's reason. The
//! writers therefore escape the separator in a key, and mark a reason that would be read as another
//! kind. All other texts are those of release 0.6.0, which does neither.

use super::error_code::ErrorCode;
use std::fmt::Display;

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
    /// Too few nodes answer, or they are starting, stopping or not yet upgraded. Retry later.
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

/// The error during a rolling upgrade, while some nodes may not support entities.
pub const DISABLED: &str = "REFUSED - not applied: entities are disabled until every node has reported a version that supports them";
/// The reason for a refusal during a rolling upgrade, while some nodes may not support tables.
pub const TABLES_DISABLED: &str =
    "tables are disabled until every node has reported a version that supports them";
/// The same for typed jobs, and for the asks of workflows.
pub const TYPED_JOBS_DISABLED: &str = "typed jobs and workflows are disabled until every node has reported a version that supports them";
/// The error of a transaction that another node may be able to run.
pub const UNKNOWN_AT_NODE: &str =
    "REFUSED - not applied: this node does not know the type of the entity, or the message for it";
/// The error of a write whose token is no longer in the token key.
pub const OUTDATED: &str = "REFUSED - not applied: the fencing token of the singleton is outdated";
/// The error for the repetition of a handled message whose reply the entity has not kept.
pub const REPLY_DROPPED: &str =
    "REFUSED - the message was already handled, and its reply was too large to keep";

/// The errors that a caller's own program gives to a message.
pub const NO_ANSWER: &str = "no answer in time";
pub const NODE_ENDED: &str = "the node has ended";
pub const NODE_STOPPING: &str = "this node is stopping";
/// Follows a number.
pub const TELLS_FULL: &str = "MiB of earlier messages are waiting: call `flush` first";
/// Precedes a key.
pub const EARLIER_TELL: &str = "an earlier tell to ";

const PREFIX: &str = "REFUSED ";
const SEPARATOR: &str = ": ";
/// Stands in place of the key in a text that concerns no single entity.
const NO_KEY: &str = "- ";
const REFUSAL_MARK: &str = "its handler refuses: ";
const FAILURE_MARK: &str = "its handler has failed: ";
pub(crate) const ID_REUSED: &str = "another message was already handled with the id ";
/// Ends that reason up to release 0.4.0.
const OLD_ID_ADVICE: &str = "\": give each message its own id";
pub(crate) const UNKNOWN_TYPE: &str = "not applied: no node that was asked knows this entity type";

/// The beginnings of the released reasons for a failed handler, in which `*` stands for any text. A
/// new reason needs no entry, because it gets the [`FAILURE_MARK`].
const HANDLER_FAILURES: [&str; 31] = [
    "* panicked",
    "* takes longer than 1 s",
    "* waits for longer than 1 s in its dry run",
    "* could not get a thread in time",
    "* overflows its stack of ",
    "* needs more than * MiB of memory",
    "* ends its process",
    "* crashed a node, ",
    "* blocked a node for ",
    "the message * cannot be decoded: ",
    "its state of version * cannot be read as version ",
    "its state cannot be encoded: ",
    "its reply cannot be encoded: ",
    "an outgoing message cannot be encoded: ",
    "a publication cannot be encoded: ",
    "\"*\" is not a valid job name: ",
    "\"*\" is not a valid timer name: ",
    "the timer \"*\" needs a period of ",
    "it would have more than * pending messages and timers",
    "a receiver's key would have more than ",
    "the entity would have * bytes: ",
    "its handler has returned `Unloaded` ",
    "a `Look` cannot change a table",
    "it asks for rows, and has none",
    "its reads in turn take longer than ",
    "it reads rows * times in turn: ",
    "it * more than * rows: divide the work",
    "a row of the table ",
    "a key of the table ",
    "the table * has keys of the type ",
    "an entity has at most * tables",
];

/// The meaning of an error text. It has the distinctions that the runtime needs beyond the kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureText<'a> {
    /// With the argument of `cx.refuse`.
    Refusal(&'a str),
    /// With the reason.
    HandlerFailure(&'a str),
    IdReused {
        /// Whether the node compares whole bodies, as up to release 0.4.0.
        is_by_bytes: bool,
    },
    UnknownType,
    Busy,
    Unavailable,
    /// The message uses tables or typed jobs before every node supports them.
    TablesDisabled,
    /// The same for another feature.
    FeatureDisabled,
    DiskFull,
    Fenced,
    /// The repeated message was handled, but its reply is lost.
    ReplyDropped,
    OutcomeUnknown,
    Other,
}

impl<'a> FailureText<'a> {
    /// The only reader of these texts.
    #[must_use]
    pub fn read(text: &'a str) -> FailureText<'a> {
        match ErrorCode::of(text) {
            Some(ErrorCode::Refused) => match split(text) {
                Some((_, reason)) => FailureText::of_reason(reason),
                None => FailureText::without_key(text),
            },
            Some(ErrorCode::Busy) => FailureText::Busy,
            Some(ErrorCode::NoQuorum | ErrorCode::Loading) => FailureText::Unavailable,
            Some(ErrorCode::Oom) => FailureText::DiskFull,
            Some(ErrorCode::Unknown) => FailureText::OutcomeUnknown,
            Some(ErrorCode::WrongType | ErrorCode::BusyKey) => FailureText::Other,
            None => FailureText::of_caller(text),
        }
    }

    fn of_reason(reason: &'a str) -> FailureText<'a> {
        if let Some(own) = reason.strip_prefix(REFUSAL_MARK) {
            FailureText::Refusal(own)
        } else if let Some(why) = reason.strip_prefix(FAILURE_MARK) {
            FailureText::HandlerFailure(why)
        } else if reason.starts_with(ID_REUSED) {
            FailureText::IdReused { is_by_bytes: reason.ends_with(OLD_ID_ADVICE) }
        } else if reason.starts_with(UNKNOWN_TYPE) {
            FailureText::UnknownType
        } else if reason == TABLES_DISABLED || reason == TYPED_JOBS_DISABLED {
            FailureText::TablesDisabled
        } else if begins_like(
            reason,
            "it remembers * ids, and no more until all nodes are upgraded",
        ) {
            FailureText::FeatureDisabled
        } else if HANDLER_FAILURES.iter().any(|pattern| begins_like(reason, pattern)) {
            FailureText::HandlerFailure(reason)
        } else {
            FailureText::Refusal(reason)
        }
    }

    fn without_key(text: &str) -> FailureText<'a> {
        match text {
            DISABLED => FailureText::Unavailable,
            UNKNOWN_AT_NODE => FailureText::UnknownType,
            OUTDATED => FailureText::Fenced,
            REPLY_DROPPED => FailureText::ReplyDropped,
            _ if begins_like(text, "REFUSED - not applied: * are disabled until every node") => {
                FailureText::FeatureDisabled
            }
            _ => FailureText::Other,
        }
    }

    fn of_caller(text: &str) -> FailureText<'a> {
        match text {
            NO_ANSWER | NODE_ENDED | NODE_STOPPING => FailureText::Unavailable,
            _ if text.starts_with(EARLIER_TELL) => FailureText::Unavailable,
            _ if text
                .split_once(' ')
                .is_some_and(|(size, rest)| rest == TELLS_FULL && size.parse::<u64>().is_ok()) =>
            {
                FailureText::Busy
            }
            _ => FailureText::Other,
        }
    }

    #[must_use]
    pub fn kind(self) -> FailureKind {
        match self {
            FailureText::Refusal(_) => FailureKind::Refused,
            FailureText::HandlerFailure(_) => FailureKind::HandlerFailed,
            FailureText::IdReused { .. } => FailureKind::IdempotencyKeyReused,
            FailureText::UnknownType => FailureKind::UnknownType,
            FailureText::Busy => FailureKind::Busy,
            FailureText::Unavailable
            | FailureText::TablesDisabled
            | FailureText::FeatureDisabled => FailureKind::Unavailable,
            FailureText::DiskFull => FailureKind::DiskFull,
            FailureText::Fenced => FailureKind::Fenced,
            FailureText::ReplyDropped | FailureText::OutcomeUnknown => FailureKind::OutcomeUnknown,
            FailureText::Other => FailureKind::Other,
        }
    }

    /// The argument of `cx.refuse`, if the handler has refused the message.
    #[must_use]
    pub fn refusal(self) -> Option<&'a str> {
        if let FailureText::Refusal(own) = self { Some(own) } else { None }
    }
}

/// Returns the escaped key and the reason.
fn split(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix(PREFIX).filter(|rest| !rest.starts_with(NO_KEY))?.split_once(SEPARATOR)
}

/// Whether `text` begins with `pattern`, in which `*` stands for any text.
fn begins_like(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = parts.next().and_then(|first| text.strip_prefix(first));
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// The error of an entity, for a reason whose beginning the runtime has chosen.
#[must_use]
pub fn at_entity(key: impl Display, reason: impl Display) -> String {
    let key = key.to_string().replace(SEPARATOR, ":\\x20");
    match key.strip_prefix(NO_KEY) {
        Some(rest) => format!("{PREFIX}-\\x20{rest}{SEPARATOR}{reason}"),
        None => format!("{PREFIX}{key}{SEPARATOR}{reason}"),
    }
}

/// The error for a handler's call of `cx.refuse(own)`.
#[must_use]
pub fn refusal(key: impl Display, own: &str) -> String {
    let is_plain = FailureText::of_reason(own) == FailureText::Refusal(own);
    at_entity(key, format_args!("{}{own}", if is_plain { "" } else { REFUSAL_MARK }))
}

/// The error for a failed handler.
pub(crate) fn handler_failure(key: impl Display, why: &str) -> String {
    let is_plain = FailureText::of_reason(why) == FailureText::HandlerFailure(why);
    at_entity(key, format_args!("{}{why}", if is_plain { "" } else { FAILURE_MARK }))
}

/// Changes a text that begins with a user's name if it would be read as any kind but `Other`.
#[must_use]
pub fn other(text: String) -> String {
    if FailureText::read(&text) == FailureText::Other { text } else { format!("ERR {text}") }
}

/// Cuts an error to `chars_max` characters, which must be a few hundred, and keeps its kind.
pub(crate) fn shortened(text: &str, chars_max: usize) -> String {
    let cut = |text: &str, chars: usize| String::from_iter(text.chars().take(chars));
    let is_long = text.chars().nth(chars_max).is_some();
    let Some((key, reason)) = split(text).filter(|_| is_long) else { return cut(text, chars_max) };
    let key = cut(key, chars_max / 2);
    let room = chars_max.saturating_sub(at_entity(&key, "").chars().count());
    // Only a marked reason can exceed the room, and its mark alone decides the kind.
    let text = match FailureText::of_reason(reason) {
        FailureText::Refusal(own) => refusal(&key, &cut(own, room)),
        FailureText::HandlerFailure(why) => handler_failure(&key, &cut(why, room)),
        _ => at_entity(&key, reason),
    };
    cut(&text, chars_max)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entity::{EntityTypes, unknown_message};
    use proptest::{collection::vec, prelude::*, sample::select};

    #[test]
    fn released_texts_have_their_kinds() {
        use FailureKind::*;
        for (text, kind) in [
            ("REFUSED cart/a: it is closed: try again", Refused),
            ("REFUSED cart/a:b: ", Refused),
            ("REFUSED cart/a: Add panicked at src/main.rs:1:2:\nno", HandlerFailed),
            ("REFUSED cart/a: Add takes longer than 1 s, so it was abandoned", HandlerFailed),
            ("REFUSED cart/a: it writes more than 8 MiB of rows: divide the work", HandlerFailed),
            (
                "REFUSED cart/a: another message was already handled with the id \"1\": each \
                 message needs its own id",
                IdempotencyKeyReused,
            ),
            (&unknown_message(b"cart/a", b"Add", EntityTypes::NONE), UnknownType),
            (UNKNOWN_AT_NODE, UnknownType),
            ("BUSY - not applied: too many requests are waiting at this node, try again", Busy),
            ("256 MiB of earlier messages are waiting: call `flush` first", Busy),
            ("NOQUORUM 1-2-3 not applied: too few of the key's replicas answered", Unavailable),
            ("LOADING the node is starting", Unavailable),
            ("no answer in time", Unavailable),
            (DISABLED, Unavailable),
            (&DISABLED.replace("entities", "topics"), Unavailable),
            (&at_entity("cart/a", TABLES_DISABLED), Unavailable),
            ("OOM command not allowed", DiskFull),
            (OUTDATED, Fenced),
            ("REFUSED - the sender has cancelled the message", Other),
            ("NOPERM BUSY", Other),
            ("REFUSED", Other),
            ("", Other),
        ] {
            assert_eq!(FailureText::read(text).kind(), kind, "{text}");
        }
    }

    #[test]
    fn only_an_ambiguous_text_differs_from_its_released_wording() {
        assert_eq!(refusal("cart/a:b", "sold: out"), "REFUSED cart/a:b: sold: out");
        assert_eq!(handler_failure("cart/a", "Add panicked"), "REFUSED cart/a: Add panicked");
        assert_eq!(refusal("cart/a: b", "no"), "REFUSED cart/a:\\x20b: no");
        let marked = "REFUSED cart/a: its handler refuses: Add panicked";
        assert_eq!(refusal("cart/a", "Add panicked"), marked);
    }

    /// Texts that are built from the parts that the reader looks for.
    fn hostile() -> impl Strategy<Value = String> {
        let known = [
            PREFIX,
            SEPARATOR,
            ":",
            " ",
            NO_KEY,
            "-",
            REFUSAL_MARK,
            FAILURE_MARK,
            ID_REUSED,
            OLD_ID_ADVICE,
            UNKNOWN_TYPE,
            TABLES_DISABLED,
            DISABLED,
            OUTDATED,
            REPLY_DROPPED,
            NO_ANSWER,
            EARLIER_TELL,
            "BUSY ",
            "UNKNOWN ",
        ];
        let long = (0..500_usize).prop_map(|length| "é".repeat(length));
        let part = prop_oneof![
            4 => select(known.to_vec()).prop_map(str::to_owned),
            2 => (select(HANDLER_FAILURES.to_vec()), long.clone())
                .prop_map(|(pattern, filler)| pattern.replace('*', &filler)),
            1 => long,
            1 => ".{0,8}",
        ];
        vec(part, 0..4).prop_map(|parts| parts.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn no_key_or_text_of_a_user_forges_a_kind(key in hostile(), text in hostile()) {
            let key = format!("{key}/");
            let refused = refusal(&key, &text);
            prop_assert_eq!(FailureText::read(&refused), FailureText::Refusal(&text));
            let failed = handler_failure(&key, &text);
            prop_assert_eq!(FailureText::read(&failed), FailureText::HandlerFailure(&text));
            let unknown = unknown_message(key.as_bytes(), text.as_bytes(), EntityTypes::NONE);
            prop_assert_eq!(FailureText::read(&unknown), FailureText::UnknownType);
            for error in [refused, failed, unknown] {
                let short = shortened(&error, 400);
                prop_assert!(short.chars().count() <= 400);
                let kind = FailureText::read(&error).kind();
                prop_assert_eq!(FailureText::read(&short).kind(), kind, "{}", short);
            }
            let local = other(text);
            prop_assert_eq!(FailureText::read(&local), FailureText::Other);
        }
    }
}
