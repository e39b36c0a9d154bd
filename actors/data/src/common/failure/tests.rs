//! Tests of the texts of refusals, also against the writer and the reader of release 0.7.0.

use super::{FailureKind::*, *};
use crate::common::legacy::failure::{HANDLER_FAILURES, begins_like};
use proptest::{collection::vec, prelude::*, sample::select};

/// A copy of that release's code, for the texts that cross between nodes.
mod released {
    use super::*;

    pub(super) const REFUSES: &str = "its handler refuses: ";
    pub(super) const HAS_FAILED: &str = "its handler has failed: ";
    pub(super) const DISABLED: [&str; 3] = [
        "tables are disabled until every node has reported a version that supports them",
        "typed jobs and workflows are disabled until every node has reported a version that supports them",
        "it remembers 4096 ids, and no more until all nodes are upgraded",
    ];
    const UNKNOWN_AT_NODE: &str = "REFUSED - not applied: this node does not know the type of the entity, or the message for it";
    const OUTDATED: &str = "REFUSED - not applied: the fencing token of the singleton is outdated";
    const REPLY_DROPPED: &str =
        "REFUSED - the message was already handled, and its reply was too large to keep";
    const FEATURE_DISABLED: &str = "REFUSED - not applied: * are disabled until every node";

    /// Returns the kind, and a handler's reason.
    pub(super) fn read(text: &str) -> (FailureKind, Option<&str>) {
        let rest = text.strip_prefix("REFUSED ").filter(|rest| !rest.starts_with("- "));
        if let Some((_, reason)) = rest.and_then(|rest| rest.split_once(": ")) {
            return of_reason(reason);
        }
        let kind = match (text.split(' ').next().unwrap(), text) {
            ("BUSY", _) => Busy,
            ("NOQUORUM" | "LOADING", _) => Unavailable,
            ("OOM", _) => DiskFull,
            ("UNKNOWN", _) | (_, REPLY_DROPPED) => OutcomeUnknown,
            (_, UNKNOWN_AT_NODE) => UnknownType,
            (_, OUTDATED) => Fenced,
            _ if begins_like(text, FEATURE_DISABLED) => Unavailable,
            _ => Other,
        };
        (kind, None)
    }

    fn of_reason(reason: &str) -> (FailureKind, Option<&str>) {
        if let Some(own) = reason.strip_prefix(REFUSES) {
            (Refused, Some(own))
        } else if let Some(why) = reason.strip_prefix(HAS_FAILED) {
            (HandlerFailed, Some(why))
        } else if reason.starts_with("another message was already handled with the id ") {
            (IdempotencyKeyReused, None)
        } else if reason.starts_with("not applied: no node that was asked knows this entity type") {
            (UnknownType, None)
        } else if DISABLED[..2].contains(&reason)
            || begins_like(reason, "it remembers * ids, and no more until all nodes are upgraded")
        {
            (Unavailable, None)
        } else if HANDLER_FAILURES.iter().any(|pattern| begins_like(reason, pattern)) {
            (HandlerFailed, Some(reason))
        } else {
            (Refused, Some(reason))
        }
    }

    pub(super) fn write(key: &str, (kind, mark): (FailureKind, &str), reason: &str) -> String {
        let mark = if of_reason(reason) == (kind, Some(reason)) { "" } else { mark };
        format!("REFUSED {}: {mark}{reason}", escape(key))
    }
}

#[test]
fn released_texts_have_their_kinds() {
    for (text, kind) in [
        ("REFUSED cart/a: it is closed: try again", Refused),
        ("REFUSED cart/a:b: ", Refused),
        ("REFUSED cart/a: Add panicked at src/main.rs:1:2:\nno", HandlerFailed),
        ("REFUSED cart/a: Add takes longer than 1 s, so it was abandoned", HandlerFailed),
        ("REFUSED cart/a: it writes more than 8 MiB of rows: divide the work", HandlerFailed),
        ("REFUSED - not applied: entities are disabled until every node has", Unavailable),
        ("NOQUORUM 1-2-3 not applied: too few of the key's replicas answered", Unavailable),
        ("LOADING the node is starting", Unavailable),
        ("OOM command not allowed", DiskFull),
        (UNKNOWN_AT_NODE, UnknownType),
        (OUTDATED, Fenced),
        (REPLY_DROPPED, OutcomeUnknown),
        ("REFUSED - the sender has cancelled the message", Other),
        ("NOPERM BUSY", Other),
        ("", Other),
    ] {
        assert_eq!([Refusal::parse(text).kind, released::read(text).0], [kind; 2], "{text}");
    }
}

/// Texts that are built from the parts that the readers look for.
fn hostile() -> impl Strategy<Value = String> {
    let mut known = vec![PREFIX, SEPARATOR, ":", " ", NO_KEY, "-", "BUSY ", "UNKNOWN "];
    known.extend([UNKNOWN_AT_NODE, OUTDATED, REPLY_DROPPED]);
    known.extend(MARKS.map(|(_, mark)| mark).into_iter().chain(released::DISABLED));
    let long = (0..900_usize).prop_map(|length| "é".repeat(length));
    let part = prop_oneof![
        4 => select(known).prop_map(str::to_owned),
        2 => (select(HANDLER_FAILURES.to_vec()), long.clone())
            .prop_map(|(pattern, filler)| pattern.replace('*', &filler)),
        1 => long,
        1 => ".{0,8}",
    ];
    vec(part, 0..4).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn no_key_or_text_of_a_user_forges_a_kind_in_either_release(key in hostile(), text in hostile()) {
        let kinds = |text: &str| [Refusal::parse(text).kind, released::read(text).0];
        for (kind, _) in MARKS {
            let refusal = Refusal::at(&key, kind, &text);
            let written = refusal.to_string();
            prop_assert_eq!(&Refusal::parse(&written).into_owned(), &refusal);
            let own = matches!(kind, Refused | HandlerFailed).then_some(&text[..]);
            prop_assert_eq!(released::read(&written), (kind, own));
            let short = refusal.shortened();
            prop_assert!(short.chars().count() <= STORED_CHARS_MAX);
            prop_assert_eq!(kinds(&short), [kind; 2]);
        }
        for kind in [Busy, Unavailable, Other] {
            prop_assert_eq!(kinds(&Refusal::local(kind, &text).to_string()), [kind; 2]);
        }
    }

    #[test]
    fn a_text_of_the_previous_release_keeps_its_meaning(key in hostile(), text in hostile()) {
        for form in [(Refused, released::REFUSES), (HandlerFailed, released::HAS_FAILED)] {
            let written = released::write(&key, form, &text);
            let read = Refusal::parse(&written);
            prop_assert_eq!((read.kind, read.reason), (form.0, &text[..]));
        }
        for any in [format!("REFUSED a/b: {text}"), text] {
            prop_assert_eq!(Refusal::parse(&any).kind, released::read(&any).0);
        }
    }
}
