//! Router output: the actions that a router requests, and the outcomes that a client can get.

use crate::{
    command::Reply,
    message::{Query, Reason, Request},
    record::{ballot::Stamp, dedup::OpId},
    ring::NodeId,
    time::Time,
};

/// An action that the caller must perform. Its target `to` may be this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send a request to a coordinator.
    Request {
        to: NodeId,
        request: Request,
        /// Why this attempt is sent, if it is a fallback or a resend. Shown in request traces.
        why: Option<&'static str>,
    },
    /// Query a replica for a quorum read. Pass the response to
    /// [`on_read_response`](super::Routing::on_read_response).
    Query { to: NodeId, op: OpId, query: Query, first: bool },
    Finish {
        op: OpId,
        verdict: Verdict,
        /// The ballot and version that a quorum read found; the default if there is no record.
        agreed: Option<Stamp>,
    },
    /// Report that `node` has not answered in time. The request was sent at `sent`.
    TimedOut { op: OpId, node: NodeId, role: PeerRole, sent: Time },
}

/// The role in which a node received a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRole {
    Coordinator,
    Replica,
}

/// The outcome of an operation, as reported to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The operation took effect, with this reply.
    Reply(Reply),
    /// The operation did not take effect, and never will.
    NotApplied(Reason),
    /// The operation was not attempted, because the disks of these replicas are nearly full.
    DiskFull(Vec<NodeId>),
    /// The operation may have taken effect, or may take effect later.
    Unknown,
}
