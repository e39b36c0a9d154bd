//! The error of a step, and of a run.

use crate::entity::{JobFailure, JobFailureKind, JobId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// An error's text is cut to this many characters, because the journal stores it.
pub(super) const TEXT_CHARS_MAX: usize = 1_000;

/// Why a step or a run has no result.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WorkflowError {
    /// The kind of the error.
    pub kind: WorkflowErrorKind,
    /// The name of the step. Empty for an error of the function itself.
    pub step: String,
    /// The text of the refusal or failure. Empty after a time-out or a cancellation.
    pub reason: String,
    /// Whether the step may have had its effect, so that it needs compensation.
    pub may_have_run: bool,
    /// The step's job, by whose id an outside service may know it.
    pub job: Option<JobId>,
}

/// The kind of a [`WorkflowError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum WorkflowErrorKind {
    /// A handler has called `cx.refuse`, a job has returned a permanent error, or a workflow's key has
    /// another input.
    Refused,
    /// A handler or all tries of a job have failed, or the function has made the error itself.
    Failed,
    /// The time of [`Step::within`](super::Step::within) has passed.
    TimedOut,
    /// The run was cancelled or terminated.
    Cancelled,
}

impl WorkflowError {
    /// An error of the function itself. `?` and `into` make one from a text, too.
    pub fn new(reason: impl fmt::Display) -> WorkflowError {
        WorkflowError::of_kind(WorkflowErrorKind::Failed, &reason.to_string())
    }

    pub(super) fn of_kind(kind: WorkflowErrorKind, reason: &str) -> WorkflowError {
        let reason = format!("{reason:.TEXT_CHARS_MAX$}");
        WorkflowError { kind, step: String::new(), reason, may_have_run: false, job: None }
    }

    pub(super) fn of_job(id: JobId, failure: &JobFailure) -> WorkflowError {
        let error = match failure.kind {
            JobFailureKind::Cancelled => WorkflowError::of_kind(WorkflowErrorKind::Cancelled, ""),
            JobFailureKind::Permanent => {
                WorkflowError::of_kind(WorkflowErrorKind::Refused, &failure.reason)
            }
            JobFailureKind::Exhausted | JobFailureKind::ResultLost => WorkflowError::new(failure),
        };
        WorkflowError { may_have_run: failure.may_have_run(), job: Some(id), ..error }
    }
}

impl From<&str> for WorkflowError {
    fn from(reason: &str) -> WorkflowError {
        WorkflowError::new(reason)
    }
}

impl From<String> for WorkflowError {
    fn from(reason: String) -> WorkflowError {
        WorkflowError::new(reason)
    }
}

impl fmt::Display for WorkflowError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WorkflowError { kind, step, reason, .. } = self;
        let verb = match kind {
            WorkflowErrorKind::Refused => "was refused",
            WorkflowErrorKind::Failed => "has failed",
            WorkflowErrorKind::TimedOut => "has timed out",
            WorkflowErrorKind::Cancelled => "was cancelled",
        };
        match (step.is_empty(), reason.is_empty()) {
            (true, true) => write!(f, "the run {verb}"),
            (true, false) => f.write_str(reason),
            (false, true) => write!(f, "the step {step:?} {verb}"),
            (false, false) => write!(f, "the step {step:?} {verb}: {reason}"),
        }
    }
}

impl std::error::Error for WorkflowError {}
