//! Client errors: the error text for each way in which an operation can fail.
//!
//! The first word is an `ErrorCode`, which tells clients whether a retry is safe.

use crate::{
    messages::{Completed, Verdict},
    settings::KEY_BYTES_MAX,
};
use simpledynamo_data::common::error_code::ErrorCode::{Busy, NoQuorum, Oom, Unknown};
use simpledynamo_data::{common::args::Failure, value::database::Database};
use simpledynamo_protocol::outcome::{CommandError, Outcome, Refusal, RefusalCause};
use simpledynamo_protocol::{
    command::Reply,
    message::Reason,
    record::{Key, dedup::OpId},
    ring::NodeId,
};

/// The error for a request that a stopping node has dropped.
pub const STOPPING: Failure =
    Failure::Borrowed("NOQUORUM - not applied: this node is stopping, ask another");

/// The error for a command that has waited too long for admission.
#[doc(hidden)]
pub const NOT_ADMITTED: Refusal = Refusal::new(
    RefusalCause::NotAdmitted,
    "BUSY - not applied: too many requests are waiting at this node, try again",
);

/// Checks a key's length. `name` is the length that the client sent, `stored` includes the database
/// prefix, and `most` is the configured limit. Storing an invalid key would be fatal for the node.
///
/// # Errors
/// If the key is too long, or its stored form is empty.
pub fn check_length(name: usize, stored: usize, most: usize) -> Result<(), Failure> {
    let most = most.min(KEY_BYTES_MAX - (stored - name));
    if name > most || stored == 0 {
        return Err(format!("ERR key of {name} bytes: a key has at most {most} bytes").into());
    }
    Ok(())
}

/// Checks the length of a stored key, which a script or multi-key command may have generated.
///
/// # Errors
/// If the key is too long, or its stored form is empty.
pub fn check_key(stored: &Key) -> Result<(), Failure> {
    check_length(Database::of(stored).1.len(), stored.len(), KEY_BYTES_MAX)
}

/// Converts a finished operation to its reply. `completed` is `None` if a stopping node has dropped
/// the operation.
///
/// # Errors
/// The error text for the client.
pub fn into_reply(completed: Option<Completed>, read: bool) -> Result<Reply, Failure> {
    into_outcome(completed, read).map_err(CommandError::into_text)
}

#[doc(hidden)]
#[inline]
pub fn into_outcome(completed: Option<Completed>, read: bool) -> Outcome<Reply> {
    const DROPPED: &str = "UNKNOWN - the outcome is not known: this node is stopping";
    let Some(Completed { op, verdict, .. }) = completed else {
        return Err(if read { STOPPING.into() } else { CommandError::unknown(DROPPED) });
    };
    match verdict {
        Verdict::Reply(reply) => Ok(reply),
        Verdict::NotApplied(reason) => Err(not_applied(Some(op), reason).into()),
        Verdict::DiskFull(nodes) => Err(disk_full(&nodes).into()),
        Verdict::Unknown => Err(CommandError::Unknown(format!(
            "{Unknown} {op} the outcome is not known: no answer in time, it may have been applied or may yet be"
        )
        .into())),
    }
}

/// The error for a command that was certainly not applied.
#[must_use]
pub fn not_applied(op: Option<OpId>, reason: Reason) -> Failure {
    let code = if reason == Reason::Overloaded { Busy } else { NoQuorum };
    let op = op.map_or_else(|| "-".to_owned(), |op| op.to_string());
    format!("{code} {op} not applied: {}", describe(reason)).into()
}

/// The error for a write to nearly full disks. Redis uses the same code when its memory is full.
fn disk_full(nodes: &[NodeId]) -> Failure {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    let list = match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    };
    let (disks, are) =
        if nodes.len() == 1 { ("disk of node", "is") } else { ("disks of nodes", "are") };
    format!(
        "{Oom} command not allowed: the {disks} {list} {are} nearly full, so this key takes no \
         new value; delete keys or free space there, and writes resume automatically"
    )
    .into()
}

fn describe(reason: Reason) -> &'static str {
    match reason {
        Reason::NoQuorum => "too few of the key's replicas answered in time",
        Reason::Overloaded => "too many requests are waiting at this node, try again",
        Reason::Learning => "a required node is starting, or has lost data and does not vote yet",
        Reason::Stale => "the request was abandoned before a node processed it",
        Reason::Unsupported => "no node that was asked knows this entity type or message",
        Reason::NotReplica => "the nodes disagree about the ring, compare their cluster.toml files",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_become_the_errors_that_clients_rely_on() {
        let op = OpId { router: NodeId(5554), incarnation: 17, seq: 203 };
        let text = |verdict| {
            into_reply(Some(Completed { op, verdict, took: Default::default() }), false)
                .unwrap_err()
        };
        let no_quorum = text(Verdict::NotApplied(Reason::NoQuorum));
        assert!(no_quorum.starts_with("NOQUORUM 5554-17-203 not applied: "), "{no_quorum}");
        let busy = text(Verdict::NotApplied(Reason::Overloaded));
        assert!(busy.starts_with("BUSY 5554-17-203 not applied: "), "{busy}");
        let full = text(Verdict::DiskFull(vec![NodeId(5558), NodeId(5560)]));
        assert!(
            full.starts_with("OOM command not allowed: the disks of nodes 5558 and 5560 are"),
            "{full}"
        );
        let one = text(Verdict::DiskFull(vec![NodeId(2)]));
        assert!(one.contains("the disk of node 2 is nearly"), "{one}");
        let three = text(Verdict::DiskFull(vec![NodeId(2), NodeId(1), NodeId(3)]));
        assert!(three.contains("the disks of nodes 2, 1 and 3 are nearly"), "{three}");
        let unknown = text(Verdict::Unknown);
        assert!(unknown.starts_with("UNKNOWN 5554-17-203 the outcome is not known: "), "{unknown}");
    }
}
