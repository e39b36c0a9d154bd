//! A run: its stored state, and the entity type of a workflow.

use super::{
    DescribeRun, Workflow, WorkflowError, WorkflowErrorKind,
    events::CancellationState,
    executor::RunResult,
    messages::{
        self, Await, Cancel, Join, Leave, ReadProgress, Replied, Resume, Retry, RunEnded,
        SendSignal, Start, Terminate,
    },
};
use crate::entity::{
    DecodeWithout, Entity, EntityType, MessageType, ShowViaSerialize, Takes, Tied, ViaHandle,
    ViaLook, check_decoding, decode_without,
    encoding::{Reencode, read_json, reencode},
    job::EncodedJobAnswer,
    message_types::typed,
    shown,
};
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;
use std::{marker::PhantomData, time::Duration};

/// The state of one run of the workflow `W`, as the conditions of a test see it.
#[derive(Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Run<W> {
    pub(super) state: RunState,
    #[serde(skip)]
    of: PhantomData<fn(W)>,
}

/// The state of a run of any workflow. It has the layout of release 0.7.0, whose nodes read it during
/// an upgrade. Anything else is in the journal's header.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunState {
    /// JSON. `None` before the start.
    pub(super) input: Option<String>,
    /// A random number for each start. A restart increments its lower half.
    pub(super) generation: u64,
    pub(super) began: WallMillis,
    /// The versions of the workflow that have begun the generation, and that have continued it last.
    pub(super) first_version: u64,
    pub(super) version: u64,
    /// The place of the first result that no replay has taken, or 0 until a replay commits.
    pub(super) first_unseen: u64,
    pub(super) cancellation: CancellationState,
    pub(super) waiters: Vec<Await>,
    pub(super) stuck: Option<Stuck>,
    pub(super) end: Option<RunEnd>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stuck {
    pub(super) cause: String,
    pub(super) since: WallMillis,
    pub(super) counted_until: WallMillis,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RunEnd {
    pub(super) at: WallMillis,
    pub(super) result: RunResult,
}

/// Where a run stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RunStatus {
    /// The run does not exist, or has only got signals.
    NotStarted,
    /// The run waits for a step.
    Running,
    /// The function has panicked, hangs or does not fit the journal. The run continues after a fix.
    Stuck,
    /// The function has returned its output.
    Completed,
    /// The function has returned an error.
    Failed,
    /// The function has returned the error of the run's cancellation, or the run was terminated.
    Cancelled,
}

impl RunState {
    /// Where the run stands.
    #[must_use]
    pub fn status(&self) -> RunStatus {
        match self.end.as_ref().map(|end| &end.result) {
            Some(Ok(_)) => RunStatus::Completed,
            Some(Err(error))
                if error.kind == WorkflowErrorKind::Cancelled && self.is_cancel_requested() =>
            {
                RunStatus::Cancelled
            }
            Some(Err(_)) => RunStatus::Failed,
            None if self.stuck.is_some() => RunStatus::Stuck,
            None if self.input.is_some() => RunStatus::Running,
            None => RunStatus::NotStarted,
        }
    }

    /// Why the run is stuck.
    #[must_use]
    pub fn stuck_cause(&self) -> Option<&str> {
        Some(&self.stuck.as_ref()?.cause)
    }

    pub(super) fn is_cancel_requested(&self) -> bool {
        self.cancellation != CancellationState::None
    }

    pub(super) fn next_generation(&self) -> u64 {
        let (run, restarts) = (self.generation >> 32, self.generation as u32);
        run << 32 | u64::from(restarts.wrapping_add(1))
    }

    pub(super) fn is_open(&self) -> bool {
        self.input.is_some() && self.end.is_none()
    }
}

impl<W: Workflow> Run<W> {
    /// Where the run stands.
    #[must_use]
    pub fn status(&self) -> RunStatus {
        self.state.status()
    }

    /// Why the run is stuck.
    #[must_use]
    pub fn stuck_cause(&self) -> Option<&str> {
        self.state.stuck_cause()
    }

    /// What the function has returned. `None` before the run's end.
    ///
    /// # Panics
    /// If the output is not that of `W`.
    #[must_use]
    pub fn output(&self) -> Option<Result<W::Output, WorkflowError>> {
        self.try_output().map(|output| output.unwrap_or_else(|why| panic!("{why}")))
    }

    /// Whether another run has taken the key of the `earlier` one, whose retention had passed.
    #[doc(hidden)]
    #[must_use]
    pub fn replaces(&self, earlier: &Run<W>) -> bool {
        // A restart by release 0.7.0 changes the whole generation.
        let age = Duration::from_millis(self.state.began.saturating_sub(earlier.state.began));
        self.state.generation >> 32 != earlier.state.generation >> 32 && age >= W::RETENTION
    }

    #[doc(hidden)]
    #[must_use]
    pub fn try_output(&self) -> Option<Result<Result<W::Output, WorkflowError>, String>> {
        let unreadable = |why| format!("the output of {} cannot be read: {why}", W::NAME);
        Some(match &self.state.end.as_ref()?.result {
            Ok(json) => read_json(json.as_bytes()).map(Ok).map_err(unreadable),
            Err(error) => Ok(Err(error.clone())),
        })
    }
}

impl<W> Default for Run<W> {
    fn default() -> Run<W> {
        Run { state: RunState::default(), of: PhantomData }
    }
}

/// Implements `Entity` and `Takes` like `entity!`, which cannot declare a generic type.
macro_rules! run_messages {
    ($($message:ty as $name:expr, via $via:ident);+) => {
        impl<W: Workflow> Entity for Run<W> {
            const NAME: &'static str = W::NAME;
            const VERSION: u64 = 1;
            const HAS_FIXED_LAYOUT: bool = true;

            fn entity_type() -> EntityType {
                let messages = vec![$(typed::<$message>(MessageType {
                    has_fallback: run_messages!(@has_fallback $via),
                    show_body: ShowViaSerialize::show_body(&&Tied::<Self, $message>::NEW),
                    ..run_messages!(@$via Tied::<Self, $message>::NEW)
                })),+];
                EntityType { name: W::NAME, version: Self::VERSION, messages, show: shown::<Self> }
            }

            fn from_older(_: u64, _: &[u8]) -> Option<Self> {
                None
            }
        }

        $(impl<W: Workflow> Takes<$message> for Run<W> {
            const MESSAGE: &'static str = $name;
            const CHECK_DECODING: fn(&[u8]) -> Result<bool, String> = check_decoding::<$message>;
            const DECODE_WITHOUT: DecodeWithout<$message> = decode_without::<$message>;
            const REENCODE: Reencode<$message> = reencode;
        })+
    };
    (@has_fallback handle) => { true };
    (@has_fallback look) => { false };
    (@handle $tied:expr) => { ViaHandle::message_type(&&&$tied) };
    (@look $tied:expr) => { ViaLook::message_type(&&$tied) };
}

run_messages!(
    Start<W::Input> as "Start", via handle;
    SendSignal as "Signal", via handle;
    Cancel as "Cancel", via handle;
    Terminate as "Terminate", via handle;
    Resume as "Resume", via handle;
    Retry as "Retry", via handle;
    Await as "Await", via handle;
    Join as messages::JOIN, via handle;
    Leave as messages::LEAVE, via handle;
    EncodedJobAnswer as messages::JOB_ENDED, via handle;
    Replied as messages::REPLIED, via handle;
    RunEnded as messages::RUN_ENDED, via handle;
    DescribeRun as "DescribeRun", via look;
    ReadProgress as "ReadProgress", via look
);
