//! The errors of the library interface.

use crate::{config::ConfigError, server::ServeError};
use simpledynamo_actors::entity::Unwritable;
use simpledynamo_data::common::args::Failure;
use simpledynamo_data::common::error_code::may_have_applied;
use simpledynamo_data::entity::{FailureKind, Refusal};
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
    /// The message had no effect and never will. The text gives the reason, and [`Failed::kind`]
    /// classifies it.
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
        Failed::other(format!("the message cannot be serialized: {why}"))
    }
}

impl Failed {
    /// The kind of the failure. Neither an entity's name nor a handler's text can change it.
    #[must_use]
    pub fn kind(&self) -> FailureKind {
        match self {
            Failed::NotHandled(why) => Refusal::parse(why).kind,
            Failed::Unknown => FailureKind::OutcomeUnknown,
        }
    }

    /// The text that the handler has given to [`Cx::refuse`](crate::Cx::refuse). `None` for any other
    /// kind of failure.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        let Failed::NotHandled(why) = self else { return None };
        Refusal::parse(why).handlers_text()
    }

    /// A failure at the caller's own side. Its text gets the error code of `kind`.
    pub(super) fn local(kind: FailureKind, reason: impl fmt::Display) -> Failed {
        Failed::NotHandled(Refusal::local(kind, reason).to_string())
    }

    pub(super) fn other(reason: String) -> Failed {
        Failed::local(FailureKind::Other, reason)
    }

    /// Whether the write was refused because the fencing token of its
    /// [singleton](crate::Joining::singleton) is outdated. A retry cannot succeed.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.kind() == FailureKind::Fenced
    }

    /// Classifies an error text of the cluster.
    pub(crate) fn of(text: Failure) -> Failed {
        if may_have_applied(&text) { Failed::Unknown } else { Failed::NotHandled(text.into()) }
    }

    pub(super) fn node_ended() -> Failed {
        Failed::local(FailureKind::Unavailable, "the node has ended")
    }
}

#[cfg(test)]
mod tests {
    use crate::{Cx, Failed, Handle, entity, harness::Simulation};
    use serde::{Deserialize, Serialize};

    #[derive(Default, Serialize, Deserialize)]
    struct Echo(u64);
    #[derive(Serialize, Deserialize)]
    struct Fail(String);

    impl Handle<Fail> for Echo {
        type Reply = (u64, Result<(), String>);
        fn handle(&mut self, Fail(text): Fail, _: &mut Cx<Self>) -> Self::Reply {
            self.0 += 1;
            assert!(!text.ends_with("panic"), "{text}");
            (self.0, Err(text))
        }
    }

    entity!(Echo as "echo": Fail);

    #[test]
    fn the_error_of_a_handler_is_not_taken_for_an_error_code() {
        let simulation = Simulation::new().with::<Echo>().setup(|ring| async move {
            let echo = ring.get::<Echo>("a");
            let refusal = echo.ask(Fail("UNKNOWN panic".into())).await;
            assert!(matches!(refusal, Err(Failed::NotHandled(_))), "{refusal:?}");
            for (count, text) in [(1, "NOQUORUM x"), (2, "UNKNOWN x")] {
                assert_eq!(echo.ask(Fail(text.into())).await, Ok((count, Err(text.into()))));
            }
            Ok(())
        });
        let session = |ring: crate::Ring, _| async move {
            ring.get::<Echo>("b").ask(Fail("BUSY x".into())).await.map(drop)
        };
        simulation.sessions(3, session).allow_panics().seeds(1..=1).run().unwrap();
    }
}
