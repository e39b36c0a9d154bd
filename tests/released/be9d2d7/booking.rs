//! The workflow that wrote the journals in the archives of be9d2d7.

use serde::{Deserialize, Serialize};
use simpledynamo::{Job, Signal, Workflow, WorkflowCx, WorkflowError};
use std::time::Duration;

/// No node of the recording had its function.
pub(crate) const BOOK: Job<String, String> = Job::new("book");
/// Its function failed in the recording.
pub(crate) const PAY: Job<String, String> = Job::new("pay");
pub(crate) const GO: Signal<String> = Signal::new("go");

const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);

pub(crate) struct Booking;

/// The input of a run, which tells where the recording has left it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Plan {
    /// It has taken the signal "first", and the signal "second" waits behind its job.
    Signals,
    /// It waits for its child, which has this plan's job open.
    Parent,
    Child,
    /// It has failed, and can be retried.
    Failed,
    /// It has dropped its child, which compensates. Its own compensation is unsent.
    Unsent,
    Compensating,
}

impl Workflow for Booking {
    const NAME: &str = "booking";
    const RETENTION: Duration = CENTURY;
    type Input = Plan;
    type Output = String;

    async fn run(cx: WorkflowCx, plan: Plan) -> Result<String, WorkflowError> {
        let key = &cx.key;
        match plan {
            Plan::Signals => {
                let first = cx.signal("first", GO).within(CENTURY).await?;
                cx.set_progress(&first);
                cx.job("book", BOOK, key).await?;
                Ok(format!("{first} {}", cx.signal("second", GO).await?))
            }
            Plan::Parent => cx.workflow::<Self>("child", "child", Plan::Child).await,
            Plan::Child => cx.job("book", BOOK, key).await,
            Plan::Failed => cx.job("pay", PAY, key).await,
            Plan::Unsent => {
                let child = cx.workflow::<Self>("child", "compensating", Plan::Compensating);
                cx.race(child, cx.signal("abort", GO)).await;
                cx.shielded().job("undo", BOOK, key).await
            }
            Plan::Compensating => {
                let cancelled = cx.signal("never", GO).await;
                cx.shielded().job("undo", BOOK, key).await?;
                cancelled
            }
        }
    }
}
