//! The workflow that wrote the runs in the archives of release 0.7.0 (89226b3).

use crate::office::{
    CENTURY, DAY, DECLINED, DOOMED, Desk, FAILING, Note, RUNNING, Task, Vault, WAITING, beside,
};
use serde::{Deserialize, Serialize};
use simpledynamo::{Either, Signal, Workflow, WorkflowCx, WorkflowError};
use std::time::Duration;

/// The recording sent this signal to the runs that passed the deploy, after that deploy.
pub(crate) const DEPLOYED: Signal<()> = Signal::new("deployed");
pub(crate) const GO: Signal<String> = Signal::new("go");

/// Build 1 is version 1, and build 2 is version 2. Build 3 has only the fix for the stuck runs of
/// build 2, and wrote nothing.
pub(crate) struct Trip<const BUILD: u64>;

/// The input of a run, which tells where the recording has left it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Plan {
    WaitingJob,
    RunningJob,
    FailingJob,
    DetachedJob,
    Ask,
    Send,
    Sleep,
    Signal,
    TimeOut,
    Child,
    Race,
    Join,
    /// The journal has four failed steps.
    Failures,
    /// The run was cancelled, and waits for its shielded job.
    Compensating,
    Restarted,
    Completed,
    Failed,
    // These runs began in build 1.
    AddedStep,
    RemovedStep,
    RemovedOpenStep,
    RenamedStep,
    ChangedInputs,
    /// Stuck in build 2.
    ChangedKind,
    /// Stuck in build 2.
    Panicking,
}

/// Adds a note with the name of the step to the desk that has the run's key.
async fn note(cx: &WorkflowCx, step: &str) -> Result<u64, WorkflowError> {
    cx.ask::<Desk, _>(step, &cx.key, Note(step.to_owned())).await
}

fn describe<T>(result: Result<T, WorkflowError>) -> String {
    let Err(error) = result else { return "no error".to_owned() };
    format!("{} {:?}", error.step, error.kind)
}

impl<const BUILD: u64> Workflow for Trip<BUILD> {
    const NAME: &str = "trip";
    const VERSION: u64 = if BUILD == 1 { 1 } else { 2 };
    const RETENTION: Duration = CENTURY;
    type Input = Plan;
    type Output = String;

    async fn run(cx: WorkflowCx, plan: Plan) -> Result<String, WorkflowError> {
        let key = &cx.key;
        let go = || cx.signal("go", GO);
        match plan {
            Plan::WaitingJob => cx.job("job", WAITING, key).await,
            Plan::RunningJob => cx.job("job", RUNNING, key).await,
            Plan::FailingJob => cx.job("job", FAILING, key).within(CENTURY).await,
            Plan::DetachedJob => {
                cx.job("job", WAITING, key).detach();
                go().await
            }
            Plan::Ask => {
                let notes = cx.ask::<Vault, _>("ask", key, Note("asked".to_owned())).await?;
                Ok(format!("reply {notes}"))
            }
            Plan::Send => {
                cx.send::<Vault, _>("send", key, Note("sent".to_owned()));
                go().await
            }
            Plan::Sleep => {
                cx.sleep("sleep", DAY).await?;
                Ok("awake".to_owned())
            }
            Plan::Signal => go().await,
            Plan::TimeOut => Ok(describe(go().within(DAY).await)),
            Plan::Child => cx.workflow::<Self>("child", &beside(key, "inner"), Plan::Signal).await,
            Plan::Race => match cx.race(cx.sleep("sleep", CENTURY), go()).await {
                Either::Left(_) => Err("the sleep has won".into()),
                Either::Right(signal) => signal,
            },
            Plan::Join => {
                let (noted, result) = cx.join(note(&cx, "done"), cx.job("job", WAITING, key)).await;
                Ok(format!("{} {}", noted?, result?))
            }
            Plan::Failures => {
                let fragile = Task::Fragile("step".to_owned());
                let refused = cx.ask::<Desk, _>("refused", key, fragile).await;
                let reason = refused.clone().unwrap_err().reason;
                let panicked = cx.ask::<Desk, _>("panicked", key, Task::Panic).await;
                let declined = cx.job("declined", DECLINED, key).await;
                let doomed = cx.job("doomed", DOOMED, key).await;
                go().await?;
                let errors =
                    [describe(refused), describe(panicked), describe(declined), describe(doomed)];
                Ok(format!("{reason}: {}", errors.join(", ")))
            }
            Plan::Compensating => {
                let cancelled = go().await;
                cx.shielded().job("undo", WAITING, key).await?;
                cancelled
            }
            Plan::Restarted => {
                note(&cx, "before the restart").await?;
                cx.restart::<Self>(Plan::Signal).await
            }
            Plan::Completed => Ok("completed".to_owned()),
            Plan::Failed => Err("a planned failure".into()),
            Plan::AddedStep => {
                note(&cx, "first").await?;
                if BUILD >= 2 {
                    note(&cx, "added").await?;
                    if cx.first_version >= 2 {
                        note(&cx, "only in new runs").await?;
                    }
                }
                pass_deploy(&cx).await
            }
            Plan::RemovedStep => {
                if BUILD == 1 {
                    note(&cx, "removed").await?;
                }
                note(&cx, "kept").await?;
                pass_deploy(&cx).await
            }
            Plan::RemovedOpenStep => {
                if BUILD == 1 {
                    cx.job("job", WAITING, key).await?;
                }
                pass_deploy(&cx).await
            }
            Plan::RenamedStep => {
                note(&cx, if BUILD == 1 { "old name" } else { "new name" }).await?;
                pass_deploy(&cx).await
            }
            Plan::ChangedInputs => {
                let input = if BUILD == 1 { key } else { "the new input" }.to_owned();
                let job = cx.job("job", WAITING, &input);
                let sleep = cx.sleep("sleep", if BUILD == 1 { DAY } else { CENTURY });
                pass_deploy(&cx).await?;
                sleep.await?;
                job.await
            }
            Plan::ChangedKind => {
                if BUILD == 2 {
                    cx.sleep("changed", DAY).await?;
                } else {
                    note(&cx, "changed").await?;
                }
                pass_deploy(&cx).await
            }
            Plan::Panicking => {
                note(&cx, "first").await?;
                assert!(BUILD != 2, "a planned panic");
                pass_deploy(&cx).await
            }
        }
    }
}

async fn pass_deploy(cx: &WorkflowCx) -> Result<String, WorkflowError> {
    cx.signal("deployed", DEPLOYED).await?;
    note(cx, "deployed").await?;
    cx.signal("go", GO).await
}
