//! Workflows: long processes that are written as one `async fn`, and survive every crash.
//!
//! A *run* of a workflow is an entity, and its *journal* is a table with a row for each step. A
//! handler stores its message there, and *replays* the function against the journal, unless its thread
//! still has the future. A new step starts a job or an ask through the outbox, and stays pending.
//! `docs/protocol/workflows.md` has the rules.

mod cache;
mod context;
mod counts;
mod description;
mod dispatch;
mod entity_calls;
mod error;
mod events;
mod executor;
mod handlers;
mod header;
mod input;
mod journal;
#[cfg(test)]
mod layout_tests;
mod legacy;
mod matching;
#[doc(hidden)]
pub mod messages;
mod progress;
mod replay;
mod reproduction;
mod retry;
mod run;
mod signal;
mod starts;
mod step;
mod step_record;
mod step_start;
#[cfg(test)]
mod tests;
mod waiters;

pub use context::WorkflowCx;
#[doc(hidden)]
pub use counts::{RunCount, RunCounts};
#[doc(hidden)]
pub use description::{DescribeRun, RunDescription, RunSummary, StepDescription, run_row_json};
pub use entity_calls::RunOutput;
pub use error::{WorkflowError, WorkflowErrorKind};
#[doc(hidden)]
pub use run::RunState;
pub use run::{Run, RunStatus};
pub use signal::Signal;
pub use step::Step;
#[doc(hidden)]
pub use step_record::StepKind;

use super::EntityType;
use serde::{Serialize, de::DeserializeOwned};
use std::time::Duration;

/// Whether an entity type is that of a workflow's runs.
#[doc(hidden)]
#[must_use]
pub fn is_workflow(entity: &EntityType) -> bool {
    entity.message(b"DescribeRun").is_some()
}

/// A workflow. `docs/workflows.md` in the repository is the guide.
///
/// ```
/// # use simpledynamo_actors::entity::{Job, workflow::{Workflow, WorkflowCx, WorkflowError}};
/// # use std::time::Duration;
/// const MAIL: Job<String, ()> = Job::new("mail");
///
/// struct Welcome;
///
/// impl Workflow for Welcome {
///     const NAME: &str = "welcome";
///     type Input = String;
///     type Output = ();
///
///     async fn run(cx: WorkflowCx, address: String) -> Result<(), WorkflowError> {
///         cx.job("greeting", MAIL, &address).await?;
///         cx.sleep("first week", Duration::from_hours(7 * 24)).await?;
///         cx.job("survey", MAIL, &address).await
///     }
/// }
/// ```
pub trait Workflow: 'static {
    /// The name of the entity type of its runs. It is stored, and so must never change.
    const NAME: &'static str;
    /// Raise it with each deploy that changes the steps. Once a version has continued a run, nodes
    /// with a lower one pass that run on.
    const VERSION: u64 = 1;
    /// The names of the steps that deploys have removed, or given another input. Runs that an older
    /// version has begun can then go on. Any other edit of their past steps makes them stuck.
    const EDITED: &'static [&'static str] = &[];
    /// How long a run keeps its output and its journal after its end. Its key is free afterwards.
    const RETENTION: Duration = Duration::from_hours(7 * 24);

    /// The argument of a run. It is stored as JSON.
    type Input: Serialize + DeserializeOwned + 'static;
    /// The result of a run. It is stored as JSON.
    type Output: Serialize + DeserializeOwned + 'static;

    /// The process. It can run again from its start for each result, so it must be deterministic and
    /// free of side effects, and may await only the steps of `cx`.
    fn run(
        cx: WorkflowCx,
        input: Self::Input,
    ) -> impl Future<Output = Result<Self::Output, WorkflowError>>;
}
