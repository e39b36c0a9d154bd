//! The error of a message to a remote actor.

use crate::api::Failed;
use simpledynamo_protocol::{message::RemoteErrorKind, record::Key};
use std::fmt;

/// The failure of a message to a remote actor. Its text names the actor, message and node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteError {
    pub(super) kind: RemoteErrorKind,
    pub(super) target: Key,
    /// `None` if a whole multicast has failed.
    pub(super) node: Option<u32>,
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
        match self.node {
            Some(node) => write!(f, "{} to node {node}: {}", self.target, self.kind),
            None => write!(f, "{} to all nodes: {}", self.target, self.kind),
        }
    }
}

impl std::error::Error for RemoteError {}

impl From<RemoteError> for Failed {
    fn from(error: RemoteError) -> Failed {
        if error.kind.may_be_handled() {
            Failed::Unknown
        } else {
            Failed::NotHandled(error.to_string())
        }
    }
}
