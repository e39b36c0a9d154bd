//! Unmarked failure texts, which release 0.7.0 sends, and which stored answers and dead letters have.
//!
//! That release marks a reason only if these patterns would misread it, so they must never change.

use crate::common::failure::FailureKind;

/// The beginnings of the reasons for a failed handler, in which `*` stands for any text.
pub(in crate::common) const HANDLER_FAILURES: [&str; 31] = [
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

/// The whole reasons of a node that has not yet heard the versions of its peers.
const DISABLED: [&str; 2] = [
    "tables are disabled until every node has reported a version that supports them",
    "typed jobs and workflows are disabled until every node has reported a version that supports them",
];
const IDS_FULL: &str = "it remembers * ids, and no more until all nodes are upgraded";

/// The kind of the text after `REFUSED KEY: `.
pub(in crate::common) fn kind_of_reason(reason: &str) -> FailureKind {
    if DISABLED.contains(&reason) || begins_like(reason, IDS_FULL) {
        FailureKind::Unavailable
    } else if HANDLER_FAILURES.iter().any(|pattern| begins_like(reason, pattern)) {
        FailureKind::HandlerFailed
    } else {
        FailureKind::Refused
    }
}

pub(in crate::common) fn kind_without_key(text: &str) -> FailureKind {
    if begins_like(text, "REFUSED - not applied: * are disabled until every node") {
        FailureKind::Unavailable
    } else {
        FailureKind::Other
    }
}

/// Whether `text` begins with `pattern`, in which `*` stands for any text.
pub(in crate::common) fn begins_like(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let rest = parts.next().and_then(|first| text.strip_prefix(first));
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}
