//! A run: its stored state, and the entity type of a workflow.

use super::{
    DescribeRun, Workflow, WorkflowError, WorkflowErrorKind,
    executor::RunResult,
    journal::from_json,
    messages::{Await, Cancel, Replied, Resume, RunEnded, SendSignal, Start, Terminate},
    replay::Cancellation,
};
use crate::entity::{
    DecodeWithout, Entity, EntityType, MessageType, ShowViaSerialize, Takes, Tied, ViaHandle,
    ViaLook, check_decoding, decode_without, job::EncodedJobAnswer, message_types::typed, shown,
};
use serde::{Deserialize, Serialize};
use simpledynamo_protocol::time::WallMillis;
use std::marker::PhantomData;

/// The state of one run of the workflow `W`, as the conditions of a test see it.
#[derive(Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Run<W> {
    pub(super) state: RunState,
    #[serde(skip)]
    of: PhantomData<fn(W)>,
}

/// The state of a run of any workflow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunState {
    /// JSON. `None` before the start.
    pub(super) input: Option<String>,
    /// A random number, which changes at each start and restart.
    pub(super) generation: u64,
    pub(super) began: WallMillis,
    /// The versions of the workflow that have begun the generation, and that have continued it last.
    pub(super) first_version: u64,
    pub(super) version: u64,
    /// The order of the first result that no replay has revealed.
    pub(super) first_unseen: u64,
    pub(super) cancellation: Cancellation,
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
    /// The function has panicked or does not fit the journal. The run continues after a fix.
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
        self.cancellation != Cancellation::None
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

    #[doc(hidden)]
    #[must_use]
    pub fn try_output(&self) -> Option<Result<Result<W::Output, WorkflowError>, String>> {
        let unreadable = |why| format!("the output of {} cannot be read: {why}", W::NAME);
        Some(match &self.state.end.as_ref()?.result {
            Ok(json) => from_json(json.as_bytes()).map(Ok).map_err(unreadable),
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
    ($($message:ty as $name:literal via $via:ident),+) => {
        impl<W: Workflow> Entity for Run<W> {
            const NAME: &'static str = W::NAME;
            const VERSION: u64 = 1;
            const HAS_FIXED_LAYOUT: bool = true;

            fn entity_type() -> EntityType {
                let messages = vec![$(typed::<$message>(MessageType {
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
        })+
    };
    (@handle $tied:expr) => { ViaHandle::message_type(&&&$tied) };
    (@look $tied:expr) => { ViaLook::message_type(&&$tied) };
}

run_messages!(
    Start<W::Input> as "Start" via handle,
    SendSignal as "Signal" via handle,
    Cancel as "Cancel" via handle,
    Terminate as "Terminate" via handle,
    Resume as "Resume" via handle,
    Await as "Await" via handle,
    EncodedJobAnswer as "JobEnded" via handle,
    Replied as "Replied" via handle,
    RunEnded as "RunEnded" via handle,
    DescribeRun as "DescribeRun" via look
);
