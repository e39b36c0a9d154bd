//! What clients are told where there is no reply: one text for each end of an operation.
//!
//! The first word is a contract with clients. `NOQUORUM`, `BUSY` and `OOM`: the operation was certainly not applied.
//! `UNKNOWN`: it may have been, or may yet be.

use crate::{
    messages::{Completed, Verdict},
    settings::KEY_BYTES_MAX,
};
use simpledynamo_data::{common::args::Failure, value::database::Database};
use simpledynamo_protocol::{
    command::Reply,
    message::Reason,
    record::{Key, dedup::OpId},
    ring::NodeId,
};

/// The error for a question that the node no longer answers.
pub const STOPPING: Failure =
    Failure::Borrowed("NOQUORUM - not applied: this node is stopping, ask another");

/// Whether a client's key may have so many bytes, and so many under the name that is stored. A node that was given any
/// other to store would have to end.
///
/// # Errors
/// Where it may not.
pub fn check_length(name: usize, stored: usize, most: usize) -> Result<(), Failure> {
    let most = most.min(KEY_BYTES_MAX - (stored - name));
    match name {
        0 => Err(format!("ERR key is empty: a key has 1 to {most} bytes").into()),
        long if long > most => {
            Err(format!("ERR key of {long} bytes: a key has 1 to {most} bytes").into())
        }
        _ => Ok(()),
    }
}

/// Whether a stored key is one: a script or a command on several keys may have made it up.
///
/// # Errors
/// Where it is none.
pub fn check_key(stored: &Key) -> Result<(), Failure> {
    check_length(Database::of(stored).1.len(), stored.len(), KEY_BYTES_MAX)
}

/// The reply to an operation that has ended, or why there is none. `None`: the node is stopping and has dropped the
/// operation.
///
/// # Errors
/// The text for the client.
pub fn told(completed: Option<Completed>, read: bool) -> Result<Reply, Failure> {
    let Some(Completed { op, verdict, .. }) = completed else {
        return Err(if read {
            STOPPING
        } else {
            "UNKNOWN - the outcome is not known: this node is stopping".into()
        });
    };
    match verdict {
        Verdict::Reply(reply) => Ok(reply),
        Verdict::NotApplied(reason) => Err(not_applied(Some(op), reason)),
        Verdict::NoRoom(nodes) => Err(no_room(&nodes)),
        Verdict::Unknown => Err(format!(
            "UNKNOWN {op} the outcome is not known: no answer in time, it may have been applied or may yet be"
        )
        .into()),
    }
}

/// The error for a command that was certainly not applied.
#[must_use]
pub fn not_applied(op: Option<OpId>, reason: Reason) -> Failure {
    let code = if reason == Reason::Overloaded { "BUSY" } else { "NOQUORUM" };
    let op = op.map_or_else(|| "-".to_owned(), |op| op.to_string());
    format!("{code} {op} not applied: {}", in_words(reason)).into()
}

/// The error for a value that no disk has room for. Redis has the same code for a full store.
fn no_room(nodes: &[NodeId]) -> Failure {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    let (disks, are) =
        if nodes.len() == 1 { ("disk of node", "is") } else { ("disks of nodes", "are") };
    format!(
        "OOM command not allowed: the {disks} {} {are} nearly full, so this key takes no new value; delete keys or free \
         room there, and writes go on by themselves",
        names.join(" and ")
    )
    .into()
}

fn in_words(reason: Reason) -> &'static str {
    match reason {
        Reason::NoQuorum => "too few of the key's replicas answered in time",
        Reason::Overloaded => "too many requests wait here, try again",
        Reason::Learning => {
            "a node that is needed is starting, or has lost data and does not vote yet"
        }
        Reason::Stale => "it was given up before a node came to it",
        Reason::Unsupported => {
            "no node that was asked knows the type of the entity, or the message for it"
        }
        Reason::NotReplica => "the nodes disagree about the ring, compare their cluster.toml",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_become_the_errors_that_clients_rely_on() {
        let op = OpId { router: NodeId(5554), incarnation: 17, seq: 203 };
        let text = |verdict| {
            told(Some(Completed { op, verdict, took: Default::default() }), false).unwrap_err()
        };
        let no_quorum = text(Verdict::NotApplied(Reason::NoQuorum));
        assert!(no_quorum.starts_with("NOQUORUM 5554-17-203 not applied: "), "{no_quorum}");
        let busy = text(Verdict::NotApplied(Reason::Overloaded));
        assert!(busy.starts_with("BUSY 5554-17-203 not applied: "), "{busy}");
        let full = text(Verdict::NoRoom(vec![NodeId(5558), NodeId(5560)]));
        assert!(
            full.starts_with("OOM command not allowed: the disks of nodes 5558 and 5560 are"),
            "{full}"
        );
        let unknown = text(Verdict::Unknown);
        assert!(unknown.starts_with("UNKNOWN 5554-17-203 the outcome is not known: "), "{unknown}");
    }
}
