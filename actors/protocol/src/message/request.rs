//! A client's operation on its way from a router to a coordinator, and back.

use crate::{
    command::{Command, Reply},
    record::{Key, dedup::OpId},
    time::WallMillis,
};
use serde::{Deserialize, Serialize};

/// A client's operation on its way to a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Request {
    /// Its name, the same in every attempt.
    pub op: OpId,
    /// Counts attempts from 1.
    pub attempt: u32,
    /// All operations of this router on this key with a smaller seq are over.
    pub done_below: u64,
    /// Write the outcome even where the command changes nothing, because another coordinator may
    /// still apply it: set from the second attempt of a command that can write.
    pub record: bool,
    /// Which key.
    pub key: Key,
    /// What to do.
    pub command: Command,
    /// Milliseconds left until the router gives up; the receiver counts on its own clock.
    pub patience: u32,
    /// The time after which no coordinator takes it up: the exactly-once record may have been collected with its tombstone.
    /// By the steady clock of the node that holds the request; whoever sends it on puts it into the receiver's time.
    pub expires: WallMillis,
}

/// What became of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Answer {
    /// Which operation.
    pub op: OpId,
    /// Which attempt.
    pub attempt: u32,
    /// Its end.
    pub outcome: Outcome,
}

/// The end of one attempt at one coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// It took place, on a chosen state.
    Done {
        /// For the client.
        reply: Reply,
        /// Whether the register remembers it: then no other attempt can apply it again.
        recorded: bool,
    },
    /// This coordinator never proposed it and never will.
    NotProposed(Reason),
    /// This coordinator proposed it and cannot tell whether it was or will be chosen.
    Unknown,
    /// Applied before by another attempt; the result was too large to keep.
    ResultLost,
}

impl Outcome {
    /// Its name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Outcome::Done { .. } => "done",
            Outcome::NotProposed(reason) => reason.name(),
            Outcome::Unknown => "outcome unknown",
            Outcome::ResultLost => "result lost",
        }
    }
}

/// Why a coordinator did not propose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reason {
    /// No quorum of replicas answered in time.
    NoQuorum,
    /// Too much waits here already.
    Overloaded,
    /// This node lost its data and has not yet copied it back.
    Learning,
    /// The register says that the operation's router has finished with it.
    Stale,
    /// This node is no replica of the key, by its own configuration.
    NotReplica,
    /// This node does not know the type of the entity, or the message for it.
    Unsupported,
}

impl Reason {
    /// In a few words.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Reason::NoQuorum => "no quorum",
            Reason::Overloaded => "overloaded",
            Reason::Learning => "learning",
            Reason::Stale => "stale",
            Reason::NotReplica => "not a replica",
            Reason::Unsupported => "unknown entity or message",
        }
    }
}
