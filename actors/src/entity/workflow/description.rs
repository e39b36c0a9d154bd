//! Descriptions: a run and its steps as the command line and the page show them.

use super::{
    RunState, RunStatus, StepKind,
    error::TEXT_CHARS_MAX,
    header::{HEADER, Header},
    journal::{Journal, SIGNALS, STEPS, WaitingSignal},
    legacy,
    retry::last_kept_place,
    step_record::{ReleaseKind, StepRecord, StopReason},
};
use crate::entity::encoding;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use simpledynamo_protocol::time::WallMillis;

/// The most steps in one description.
const STEPS_SHOWN_MAX: usize = 500;
const RESULT_CHARS_MAX: usize = 200;

/// Reads a [`RunDescription`] with up to `count` steps, after the first `skip`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DescribeRun {
    /// The number of steps to leave out.
    pub skip: usize,
    /// The number of steps to show, up to 500.
    pub count: usize,
}

/// A run. Times are Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDescription {
    /// Where the run stands.
    pub status: RunStatus,
    /// The highest version of the workflow that has continued the run.
    pub version: u64,
    /// The time of the start, or of the last restart.
    pub began: Option<WallMillis>,
    /// The time of the end.
    pub ended: Option<WallMillis>,
    /// The clock of the node that has answered.
    pub now: WallMillis,
    /// The input as JSON, cut to 1,000 characters.
    pub input: Option<String>,
    /// The whole output as JSON.
    pub output: Option<String>,
    /// The error of the run, or the cause for which it is stuck.
    pub error: Option<String>,
    /// Whether the run was asked to cancel.
    pub is_cancel_requested: bool,
    /// The names of the signals that no step has taken.
    pub waiting_signals: Vec<String>,
    /// The number of all steps.
    pub step_count: usize,
    /// The requested steps, in the order of their starts.
    pub steps: Vec<StepDescription>,
    /// The JSON that the function has last set as its progress.
    #[serde(default)]
    pub progress: Option<String>,
    /// Whether the run has failed, and can be retried.
    #[serde(default)]
    pub can_retry: bool,
}

/// A step of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepDescription {
    /// The name that the function has given it.
    pub name: String,
    /// What the step does.
    pub kind: StepKind,
    /// The key of the job, the entity or the other run, or the name of the signal.
    pub target: String,
    /// The time of the start.
    pub began: WallMillis,
    /// `None` while the step is open.
    pub ended: Option<WallMillis>,
    /// The end of a sleep, or the time-out.
    pub deadline: Option<WallMillis>,
    /// Whether the function has dropped the step, for example as the loser of a race.
    pub is_dropped: bool,
    /// The result like JSON, cut to 200 characters.
    pub result: Option<String>,
    /// The error.
    pub error: Option<String>,
    /// Whether the step waits for room, or for the end of a cancelled step.
    #[serde(default)]
    pub is_unsent: bool,
    /// The tries of a job that has ended without a result.
    #[serde(default)]
    pub tries: Option<u64>,
    /// The error of the last try of a job that was cancelled or has timed out.
    #[serde(default)]
    pub last_error: Option<String>,
}

/// A run in a list. It needs no row of the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// Where the run stands.
    pub status: RunStatus,
    /// The time of the start, or of the last restart.
    pub began: Option<WallMillis>,
    /// The time of the end.
    pub ended: Option<WallMillis>,
    /// The error of the run, or the cause for which it is stuck.
    pub error: Option<String>,
}

impl RunState {
    /// Describes the run without its steps.
    #[must_use]
    pub fn summary(&self) -> RunSummary {
        let error = self.end.as_ref().and_then(|end| end.result.as_ref().err());
        RunSummary {
            status: self.status(),
            began: self.input.as_ref().map(|_| self.began),
            ended: self.end.as_ref().map(|end| end.at),
            error: error.map(ToString::to_string).or(self.stuck_cause().map(str::to_owned)),
        }
    }

    /// The output as JSON, once the run has completed.
    #[must_use]
    pub fn output_json(&self) -> Option<&str> {
        self.end.as_ref()?.result.as_deref().ok()
    }
}

impl RunDescription {
    pub(super) fn new(
        run: &RunState,
        journal: Journal,
        DescribeRun { skip, count }: DescribeRun,
        now: WallMillis,
    ) -> RunDescription {
        let RunSummary { status, began, ended, error } = run.summary();
        let shown = journal.steps.iter().skip(skip).take(count.min(STEPS_SHOWN_MAX));
        RunDescription {
            status,
            version: run.version,
            began,
            ended,
            now,
            input: run.input.as_ref().map(|input| format!("{input:.TEXT_CHARS_MAX$}")),
            output: run.output_json().map(str::to_owned),
            error,
            is_cancel_requested: run.is_cancel_requested(),
            step_count: journal.steps.len(),
            steps: shown.map(StepDescription::new).collect(),
            can_retry: status == RunStatus::Failed && last_kept_place(run, &journal, None).is_ok(),
            waiting_signals: journal.signals.into_values().map(|signal| signal.name).collect(),
            progress: journal.header.progress,
        }
    }
}

/// Formats a row of a run as JSON, which its bytes alone do not allow. `None` for other rows.
#[must_use]
pub fn run_row_json(table: &str, version: i64, row: &[u8]) -> Option<String> {
    fn whole<T: DeserializeOwned>(row: &[u8]) -> Option<T> {
        // A row that ends like a schema has one further byte.
        postcard::take_from_bytes(row).ok().filter(|(_, rest)| rest.len() <= 1).map(|(row, _)| row)
    }
    let json = match version {
        1 if table == STEPS.name() => {
            serde_json::to_string(&StepDescription::new(&legacy::step(1, row)?))
        }
        2 if table == STEPS.name() => serde_json::to_string(&StepDescription::new(&whole(row)?)),
        2 if table == SIGNALS.name() => serde_json::to_string(&whole::<WaitingSignal>(row)?),
        1 if table == HEADER.name() => serde_json::to_string(&whole::<Header>(row)?),
        _ => return None,
    };
    json.ok()
}

impl StepDescription {
    fn new(step: &StepRecord) -> StepDescription {
        let result = step.end.as_ref().map(|end| end.result.as_ref());
        let show = |bytes: &bytes::Bytes| match step.kind {
            StepKind::Job | StepKind::Ask | StepKind::Look => {
                encoding::to_json(bytes, RESULT_CHARS_MAX)
            }
            StepKind::Signal | StepKind::Workflow => Some(String::from_utf8_lossy(bytes).into()),
            StepKind::Send | StepKind::Sleep => None,
        };
        let shown = result.and_then(Result::ok).filter(|it| !it.is_empty()).and_then(show);
        let tries = step.end.as_ref().and_then(|end| end.tries.as_ref());
        StepDescription {
            name: step.name.clone(),
            kind: step.kind,
            target: format!("{:.TEXT_CHARS_MAX$}", step.target),
            began: step.began,
            ended: step.end.as_ref().map(|end| end.arrival.at),
            deadline: step.deadline,
            is_dropped: step.is_released_as(ReleaseKind::Dropped)
                || step.is_stopped_as(StopReason::Dropped),
            result: shown.map(|text| format!("{text:.RESULT_CHARS_MAX$}")),
            error: result.and_then(Result::err).map(ToString::to_string),
            is_unsent: step.is_unsent,
            tries: tries.map(|tries| tries.count),
            last_error: tries.map(|tries| tries.last_error.clone()).filter(|it| !it.is_empty()),
        }
    }
}
