//! The error of a message to a remote actor.

use crate::api::Failed;
use simpledynamo_protocol::{message::RemoteErrorKind, record::Key};
use std::fmt;

/// The failure of a message to a remote actor. Its text names the actor, message and node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteError {
    pub(super) kind: RemoteErrorKind,
    pub(super) target: Key,
    pub(super) to: Destination,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Node(u32),
    /// A whole multicast has failed.
    AllNodes,
    Singleton,
}

impl RemoteError {
    /// The reason, which also says whether the message
    /// [may be handled](RemoteErrorKind::may_be_handled).
    #[must_use]
    pub fn kind(&self) -> &RemoteErrorKind {
        &self.kind
    }
}

impl fmt::Display for RemoteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RemoteError { kind, target, to } = self;
        match (to, kind) {
            (Destination::Node(node), _) => write!(f, "{target} to node {node}: {kind}"),
            (Destination::AllNodes, _) => write!(f, "{target} to all nodes: {kind}"),
            (Destination::Singleton, RemoteErrorKind::UnknownActor) => {
                write!(f, "{target} to the singleton: no node has held this name")
            }
            (Destination::Singleton, RemoteErrorKind::Unreachable) => {
                write!(f, "{target} to the singleton: no holder was reachable in time")
            }
            (Destination::Singleton, _) => write!(f, "{target} to the singleton: {kind}"),
        }
    }
}

impl std::error::Error for RemoteError {}

impl From<RemoteError> for Failed {
    fn from(error: RemoteError) -> Failed {
        if error.kind.may_be_handled() { Failed::Unknown } else { Failed::other(error.to_string()) }
    }
}
