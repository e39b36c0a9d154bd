//! The messages of a run. Programs use a reference to the run, and the command line sends JSON.

use super::executor::RunResult;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The names of the messages that runs send to each other, or get as answers.
pub(super) const JOIN: &str = "Join";
pub(super) const LEAVE: &str = "Leave";
pub(super) const RUN_ENDED: &str = "RunEnded";
pub(super) const JOB_ENDED: &str = "JobEnded";
pub(super) const REPLIED: &str = "Replied";

/// Starts the run. The reply is false if it had started before with this input.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Start<I>(pub I);

/// The reply is false if the run has ended.
#[derive(Serialize, Deserialize)]
pub struct SendSignal {
    /// The name of the signal.
    pub name: String,
    /// Its value.
    pub json: String,
}

/// Fails the open steps, so that the function can compensate. The reply is false unless the run is
/// open.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Cancel;

/// Ends the run without its function. The reply is false unless the run was open.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Terminate;

/// Replays the run now. The reply is false unless the run was open.
#[derive(Serialize, Deserialize)]
pub struct Resume;

/// Reopens a failed run at its failed step. The reply is false unless the run had failed.
#[derive(Serialize, Deserialize)]
pub struct Retry;

/// Reads the JSON that the function has last set as its progress.
#[derive(Serialize, Deserialize)]
pub struct ReadProgress;

/// A [`Start`] with an [`Await`], so that a refused start does not get another run's output.
#[derive(Serialize, Deserialize)]
pub(super) struct Join {
    /// JSON.
    pub(super) input: String,
    /// `None` for a detached step.
    pub(super) waiter: Option<Await>,
    /// Whether the step has joined the run before, and is being retried.
    pub(super) is_retry: bool,
}

/// A step no longer needs the run. It still gets one [`RunEnded`].
#[derive(Serialize, Deserialize)]
pub(super) struct Leave {
    pub(super) waiter: Await,
    /// Whether the step may have started the run with a plain [`Start`], as in release 0.7.0.
    pub(super) is_owner: bool,
}

/// Asks for a [`RunEnded`] at the run's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Await {
    /// The key of the entity that waits, and the name of its message.
    pub(super) entity: String,
    pub(super) message: String,
    pub(super) step: Option<StepId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct RunEnded {
    /// It precedes the result, because an outbox shares the equal ends of its messages.
    pub(super) step: Option<StepId>,
    pub(super) key: String,
    pub(super) result: RunResult,
}

/// A step in the messages that answer it. A result for another generation of the run is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepId {
    pub(super) generation: u64,
    pub(super) index: usize,
}

impl StepId {
    pub(super) fn tag(self) -> String {
        format!("{:x}-{}", self.generation, self.index)
    }

    pub(super) fn of_tag(tag: &str) -> Option<StepId> {
        let (generation, index) = tag.split_once('-')?;
        let generation = u64::from_str_radix(generation, 16).ok()?;
        Some(StepId { generation, index: index.parse().ok()? })
    }
}

/// The answer to an ask with a tag, as the runtime assembles it.
#[derive(Serialize, Deserialize)]
pub(super) struct Replied {
    pub(super) from: String,
    pub(super) tag: String,
    pub(super) reply: Result<Bytes, String>,
}
