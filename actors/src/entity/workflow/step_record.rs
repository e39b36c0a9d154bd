//! Step records: the rows of a journal.

use super::{WorkflowError, input::InputDigest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;

/// The position of a taken result in the order of its run, from 1. The start has the place 0.
pub(super) type Place = u64;

/// A child that has not answered this long after its step's drop or deadline is given up.
const CHILD_PATIENCE: WallMillis = 60_000;

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "each is named like its method of `WorkflowCx`")]
pub enum StepKind {
    Job,
    Ask,
    Send,
    Sleep,
    Signal,
    Workflow,
    Look,
}

impl StepKind {
    /// The name in messages for users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StepKind::Job => "job",
            StepKind::Ask => "ask",
            StepKind::Send => "send",
            StepKind::Sleep => "sleep",
            StepKind::Signal => "signal",
            StepKind::Workflow => "workflow",
            StepKind::Look => "look",
        }
    }

    /// Whether the run ends the step itself, and awaits no answer.
    pub(super) fn is_wait(self) -> bool {
        matches!(self, StepKind::Sleep | StepKind::Signal)
    }
}

#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct StepRecord {
    pub(super) name: String,
    pub(super) kind: StepKind,
    /// The key of the job, the entity or the other run, or the name of the signal.
    pub(super) target: String,
    pub(super) input: InputDigest,
    /// The input with which the step began, if a deploy has given it another.
    pub(super) former_input: Option<InputDigest>,
    /// The place of the result that has led to the step.
    pub(super) after: Place,
    pub(super) matching: Matching,
    pub(super) began: WallMillis,
    pub(super) deadline: Option<WallMillis>,
    /// Whether the step's message has yet to enter the outbox.
    pub(super) is_unsent: bool,
    /// Whether the step may have had its effect before the run was retried.
    pub(super) has_run_before: bool,
    /// Whether the function held the step while the run's cancellation was pending.
    pub(super) meets_cancellation: bool,
    pub(super) stop: Option<Stop>,
    pub(super) release: Option<Release>,
    pub(super) end: Option<StepEnd>,
    pub(super) taken: Option<Taken>,
}

/// How a replay finds the step of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Matching {
    /// Every replay must claim the row, unless `Workflow::EDITED` has its name.
    Strict,
    /// A deploy has removed the step. Only a step with its input can claim the row again.
    Removed,
    /// Release 0.7.0 has written the row, and no committed replay has claimed it since.
    Legacy {
        /// The number of the step whose result was revealed before this one began, or 0.
        cause: u64,
    },
}

/// The withdrawal of a step. An ask, and a job or a child that was sent, still end with their answers.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Stop {
    pub(super) reason: StopReason,
    pub(super) after: Place,
    pub(super) at: WallMillis,
    /// Whether the step has ended without the answer of its child, which may still come.
    pub(super) is_given_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum StopReason {
    Dropped,
    TimedOut,
    Cancelled,
}

/// The function has let go of the step's future without its result.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Release {
    pub(super) kind: ReleaseKind,
    pub(super) after: Place,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum ReleaseKind {
    Dropped,
    Detached,
}

impl ReleaseKind {
    pub(super) fn verb(self) -> &'static str {
        match self {
            ReleaseKind::Dropped => "drops",
            ReleaseKind::Detached => "detaches",
        }
    }
}

/// The position of an event in the order of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct Arrival {
    pub(super) at: WallMillis,
    /// Counts the results and signals of the run.
    pub(super) number: u64,
}

impl Arrival {
    /// A deadline follows the results and signals of its millisecond.
    pub(super) fn of_deadline(at: WallMillis) -> Arrival {
        Arrival { at, number: u64::MAX }
    }
}

#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct StepEnd {
    pub(super) arrival: Arrival,
    /// JSON for a signal or a workflow, and otherwise the encoding of entities.
    pub(super) result: Result<Bytes, WorkflowError>,
    /// The version of the workflow that has stored the result, or 0 for release 0.7.0.
    pub(super) version: u64,
    pub(super) tries: Option<Tries>,
}

/// The tries of a job that has no result.
#[derive(Clone, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Tries {
    pub(super) count: u64,
    /// Empty if no try has failed, or if the step's error has this text.
    pub(super) last_error: String,
}

/// The function has got the step's result.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
pub(super) struct Taken {
    pub(super) place: Place,
    /// The function's `cx.now()` from then on.
    pub(super) at: WallMillis,
    /// Whether the result was ready at its first poll after the previous place, as in release 0.7.0.
    pub(super) is_immediate: bool,
}

impl StepRecord {
    pub(super) fn is_stopped_as(&self, reason: StopReason) -> bool {
        self.stop.is_some_and(|stop| stop.reason == reason)
    }

    pub(super) fn is_released_as(&self, kind: ReleaseKind) -> bool {
        self.release.is_some_and(|release| release.kind == kind)
    }

    /// Whether the step has been sent, and awaits its answer.
    pub(super) fn is_in_flight(&self) -> bool {
        self.end.is_none() && !self.is_unsent && !self.kind.is_wait()
    }

    /// The stop of a step that may still have its effect.
    pub(super) fn pending_stop(&self) -> Option<Stop> {
        self.stop.filter(|_| self.is_in_flight())
    }

    /// When a stopped child's step ends without an answer. A cancellation alone sets no such time.
    pub(super) fn given_up_at(&self) -> Option<WallMillis> {
        let stop = self.pending_stop().filter(|_| self.kind == StepKind::Workflow)?;
        let since = match stop.reason {
            StopReason::Dropped | StopReason::TimedOut => stop.at,
            StopReason::Cancelled => self.deadline?.max(stop.at),
        };
        Some(since.saturating_add(CHILD_PATIENCE))
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.stop.is_some_and(|stop| stop.is_given_up)
    }

    pub(super) fn error(&self) -> Option<&WorkflowError> {
        self.end.as_ref()?.result.as_ref().err()
    }

    pub(super) fn result_bytes(&self) -> usize {
        self.end.as_ref().and_then(|end| end.result.as_ref().ok()).map_or(0, Bytes::len)
    }

    /// About the size of the row.
    pub(super) fn bytes(&self) -> usize {
        const FIXED_BYTES: usize = 64;
        let error = self.error().map_or(0, |error| error.reason.len());
        let tries = self.end.as_ref().and_then(|end| end.tries.as_ref());
        let texts = self.name.len() + self.target.len() + error;
        let last_error = tries.map_or(0, |tries| tries.last_error.len());
        FIXED_BYTES + texts + last_error + self.input.bytes() + self.result_bytes()
    }
}
