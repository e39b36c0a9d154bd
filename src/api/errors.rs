//! The errors of the library interface.

use crate::{config::ConfigError, server::ServeError};
use simpledynamo_actors::entity::Unwritable;
use simpledynamo_data::common::args::Failure;
use simpledynamo_data::common::error_code::may_have_applied;
use std::fmt;

/// The error of opening, joining or visiting a cluster. Its text says how to fix the problem.
#[derive(Debug)]
pub struct JoinError(pub(super) String);

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for JoinError {}

impl From<ConfigError> for JoinError {
    fn from(error: ConfigError) -> JoinError {
        JoinError(error.to_string())
    }
}

impl From<ServeError> for JoinError {
    fn from(error: ServeError) -> JoinError {
        JoinError(error.to_string())
    }
}

/// Why a message got no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failed {
    /// The message had no effect and never will. The text gives the reason.
    NotHandled(String),
    /// The message may have been handled, or may still be. See
    /// [`EntityRef::once`](crate::EntityRef::once) for safe retries.
    Unknown,
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failed::NotHandled(why) => write!(f, "not handled: {why}"),
            Failed::Unknown => f.write_str(
                "the outcome is unknown: the message may have been handled, or may still be",
            ),
        }
    }
}

impl std::error::Error for Failed {}

impl From<Unwritable> for Failed {
    fn from(Unwritable(why): Unwritable) -> Failed {
        Failed::NotHandled(format!("the message cannot be serialized: {why}"))
    }
}

impl Failed {
    /// Classifies an error text of the cluster.
    pub(crate) fn of(text: Failure) -> Failed {
        if may_have_applied(&text) { Failed::Unknown } else { Failed::NotHandled(text.into()) }
    }

    pub(super) fn node_ended() -> Failed {
        Failed::NotHandled("the node has ended".to_owned())
    }
}
