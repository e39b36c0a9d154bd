//! Histories: the operations that clients issued, with their times and outcomes.
//!
//! A history is the checker's only input. Each [`Operation`] is an interval from call to return.
//! One operation precedes another only if it returned before the other was called (Herlihy & Wing,
//! TOPLAS '90, §2). The exchange format is one JSON object per line, with keys and values as
//! escaped ASCII:
//!
//! ```json
//! {"client":3,"key":"x","command":{"IncrBy":1},"call":120,"returned":412,"outcome":{"Reply":{"Int":7}}}
//! ```
//!
//! All times must come from one clock. Equal times count as overlapping, so a coarse clock can hide
//! a violation, but cannot cause a false one.

use crate::{
    checker::entity_trace::EntityTrace,
    command::{Command, Reply},
    record::Key,
};
use serde::{Deserialize, Serialize};
use simpledynamo_data::entity::EntityTypes;
use std::{fmt, sync::Arc};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client's id. A client has one operation in flight, apart from those it has abandoned.
    pub client: u32,
    pub key: Key,
    pub command: Command,
    /// Call time, in microseconds since the start of the history.
    pub call: u64,
    /// Return time, in microseconds, or `None` if no answer came. For an unknown outcome it is the
    /// time at which the client gave up: the operation may still take effect later.
    pub returned: Option<u64>,
    pub outcome: Outcome,
}

/// The result of an operation, as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation took effect between call and return, with this reply.
    Reply(Reply),
    /// The operation had no effect, and never will.
    NotApplied,
    /// The operation may have taken effect, may take effect later, or may never.
    Unknown,
}

impl Operation {
    /// The `client` of operations that a test sends one by one.
    pub const SINGLE_CLIENT: u32 = u32::MAX;
    /// The `client` of the operations of job functions.
    pub const JOB_CLIENT: u32 = u32::MAX - 1;

    #[must_use]
    pub fn client_name(&self) -> String {
        match self.client {
            Operation::SINGLE_CLIENT => "the test".to_owned(),
            Operation::JOB_CLIENT => "a job".to_owned(),
            client => format!("client {client}"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → {}", self.command, self.outcome)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Reply(Reply::Ok) => f.write_str("OK"),
            Outcome::Reply(Reply::Nil) => f.write_str("nil"),
            Outcome::Reply(Reply::Int(number)) => write!(f, "{number}"),
            Outcome::Reply(Reply::Bulk(value)) => write!(f, "\"{value}\""),
            Outcome::Reply(Reply::Packed(value)) => write!(f, "{value}"),
            Outcome::Reply(Reply::Txn(reply)) => write!(f, "{reply:?}"),
            Outcome::Reply(Reply::Status(text) | Reply::Error(text)) => f.write_str(text),
            Outcome::NotApplied => f.write_str("not applied"),
            Outcome::Unknown => f.write_str("unknown"),
        }
    }
}

/// Operations of many clients on many keys, in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub operations: Vec<Operation>,
    #[serde(skip)]
    pub entities: EntityTypes,
    /// The runs of the entities' handlers, if a simulator has recorded them.
    #[serde(skip)]
    pub trace: Option<Arc<EntityTrace>>,
    /// The seed and the command that repeat the run, for reports. May be empty.
    #[serde(skip)]
    pub replay: String,
}

impl History {
    /// Counts the operations by outcome: (reply, not applied, unknown).
    #[must_use]
    pub fn outcomes(&self) -> (usize, usize, usize) {
        let count = |wanted: fn(&Outcome) -> bool| {
            self.operations.iter().filter(|operation| wanted(&operation.outcome)).count()
        };
        (
            count(|outcome| matches!(outcome, Outcome::Reply(_))),
            count(|outcome| matches!(outcome, Outcome::NotApplied)),
            count(|outcome| matches!(outcome, Outcome::Unknown)),
        )
    }
}

impl FromIterator<Operation> for History {
    fn from_iter<I: IntoIterator<Item = Operation>>(operations: I) -> Self {
        History { operations: operations.into_iter().collect(), ..History::default() }
    }
}

impl Extend<Operation> for History {
    fn extend<I: IntoIterator<Item = Operation>>(&mut self, operations: I) {
        self.operations.extend(operations);
    }
}
