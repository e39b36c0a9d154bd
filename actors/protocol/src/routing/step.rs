//! What a router wants done, and what a client may be told.

use crate::{
    command::Reply,
    message::{Query, Reason, Request},
    record::{ballot::Stamp, dedup::OpId},
    ring::NodeId,
    time::Time,
};

/// What the router wants done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this to a coordinator.
    Ask {
        /// The coordinator's node, perhaps the router's own.
        to: NodeId,
        /// The attempt.
        request: Request,
        /// Why, where nothing else tells: a read is left to a coordinator, a connection is new.
        why: Option<&'static str>,
    },
    /// Ask a replica what it holds, for a read; its answer goes to [`Routing::told`](super::Routing::told).
    Query {
        /// Which node, perhaps the router's own.
        to: NodeId,
        /// For this operation.
        op: OpId,
        /// The question.
        query: Query,
        /// The first question of the read.
        first: bool,
    },
    /// The operation is over.
    Finish {
        /// Which.
        op: OpId,
        /// What the client is told.
        verdict: Verdict,
        /// The state on which replicas agree, where the operation is a read that this router has made itself; the least where
        /// they hold nothing.
        agreed: Option<Stamp>,
    },
    /// No answer came within the time-out.
    TimedOut {
        /// For this operation.
        op: OpId,
        /// From this node.
        node: NodeId,
        /// In this part.
        by: Asked,
        /// To what was sent then.
        sent: Time,
    },
}

/// As what a node is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    /// For an operation.
    Coordinator,
    /// For a read, what it holds.
    Replica,
}

/// What the client may be told: exactly one of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It took place; for a read, this is the value.
    Reply(Reply),
    /// It certainly did not take place.
    NotApplied(Reason),
    /// It certainly did not take place: the disks of these nodes are nearly full, and without them the key takes no new
    /// value. Said before an operation is taken.
    NoRoom(Vec<NodeId>),
    /// It may or may not have taken place, or may yet.
    Unknown,
}
