//! `workflows`: lists the workflows of the running nodes, and operates their runs.

mod control;
mod list;
mod time_line;

use super::{
    ClusterPaths, Failure,
    entity_faults::shown,
    entity_report::print_json,
    keys::json,
    out::{self, BOLD, PLAIN},
    view_client::ViewClient,
};
use crate::{
    config::{Cluster, parse_time},
    http::Backlogs,
};
use clap::{Args, Subcommand};
use simpledynamo_actors::entity::workflow::RunStatus;
use std::{fmt, str::FromStr, time::Duration};

pub(super) const EXAMPLES: &str = "\
Examples:
  dynamo workflows                                   counts the stuck and the failed runs
  dynamo workflows start checkout/7 '{\"item\": \"cup\"}'
  dynamo workflows signal checkout/7 shipped '\"parcel-1\"'
  dynamo workflows wait checkout/7                   prints the output
  dynamo workflows list --status stuck
  dynamo workflows show checkout/7                   draws the steps on a time line
  dynamo workflows retry checkout/7                  goes on from the failed step";

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct WorkflowsArguments {
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    action: Option<WorkflowsAction>,
}

#[derive(Debug, Subcommand)]
enum WorkflowsAction {
    /// List runs, oldest first.
    List(list::ListArguments),
    /// Draw a run's steps on a time line.
    Show {
        #[arg(value_name = "WORKFLOW/KEY", help = RUN_HELP)]
        run: RunKey,
        /// Print a JSON object.
        #[arg(long)]
        json: bool,
    },
    /// Start a run, unless its key has one; exit code 1 if that one has another input.
    Start {
        #[arg(value_name = "WORKFLOW/KEY", help = RUN_HELP)]
        run: RunKey,
        /// The input as JSON.
        #[arg(allow_negative_numbers = true, default_value = "null", value_parser = json)]
        input: String,
        /// Then wait for the run's end, and print its output.
        #[arg(long)]
        wait: bool,
        /// With --wait: exit with 1 after this time, such as 60s. The run continues.
        #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "wait")]
        timeout: Option<Duration>,
    },
    /// Wait for a run's end and print its output as JSON; exit code 1 if it has failed or was cancelled.
    Wait {
        #[arg(value_name = "WORKFLOW/KEY", help = RUN_HELP)]
        run: RunKey,
        /// Exit with 1 after this time, such as 60s. The run continues.
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        timeout: Option<Duration>,
    },
    /// Send a signal. The run keeps it until a step waits for it.
    Signal {
        #[arg(value_name = "WORKFLOW/KEY", help = RUN_HELP)]
        run: RunKey,
        /// The name of the signal.
        name: String,
        /// Its value as JSON.
        #[arg(allow_negative_numbers = true, default_value = "null", value_parser = json)]
        value: String,
        /// An idempotency key: for an hour, a repetition has no effect.
        #[arg(long)]
        id: Option<String>,
    },
    /// Cancel a run: its open steps fail, and its function can compensate.
    Cancel(OneRun),
    /// End a run at once, without compensation.
    Terminate(OneRun),
    /// Replay a stuck run now, after a fix. It also continues by itself.
    Resume(OneRun),
    /// Reopen a failed run at its failed step. Successful steps keep their results.
    Retry(OneRun),
}

const RUN_HELP: &str = "The run: the name of its workflow, a slash, and its key";

#[derive(Args, Debug)]
struct OneRun {
    #[arg(value_name = "WORKFLOW/KEY", help = RUN_HELP)]
    run: RunKey,
}

#[derive(Clone, Debug)]
struct RunKey {
    workflow: String,
    /// `WORKFLOW/KEY`.
    whole: String,
}

impl FromStr for RunKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<RunKey, Self::Err> {
        let (workflow, _) =
            text.split_once('/').ok_or("a run is WORKFLOW/KEY, as in checkout/7")?;
        Ok(RunKey { workflow: workflow.to_owned(), whole: text.to_owned() })
    }
}

impl fmt::Display for RunKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shown(&self.whole))
    }
}

/// The name that the status has in JSON.
fn status_name(status: RunStatus) -> String {
    serde_json::json!(status).as_str().unwrap_or_default().to_owned()
}

fn no_run(run: &RunKey) -> Failure {
    Failure::new(format!("there is no run {run}: it has not started, or its retention has passed"))
}

impl WorkflowsAction {
    fn workflow(&self) -> Option<&String> {
        use WorkflowsAction::{Cancel, List, Resume, Retry, Show, Signal, Start, Terminate, Wait};
        match self {
            List(arguments) => arguments.workflow.as_ref(),
            Show { run, .. } | Start { run, .. } | Wait { run, .. } | Signal { run, .. } => {
                Some(&run.workflow)
            }
            Cancel(one) | Terminate(one) | Resume(one) | Retry(one) => Some(&one.run.workflow),
        }
    }
}

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    arguments: &WorkflowsArguments,
) -> Result<(), Failure> {
    let views = &ViewClient::new(cluster, paths).await?;
    let backlogs = Backlogs::of(views.pages(), cluster.ring().replicas());
    let Some(action) = &arguments.action else { return print_counts(&backlogs, arguments.json) };
    let known = Vec::from_iter(backlogs.workflows.into_keys());
    // A plain entity may have a message of the same name, such as `Cancel`.
    if let Some(unknown) = action.workflow().filter(|it| !known.contains(it)) {
        let why = format!("no running node has a workflow {unknown:?}; the nodes have {known:?}");
        return Err(Failure::new(why));
    }
    match action {
        WorkflowsAction::List(arguments) => list::run(views, &known, arguments).await,
        WorkflowsAction::Show { run, json } => time_line::run(views, run, *json).await,
        WorkflowsAction::Start { run, input, wait, timeout } => {
            control::start(cluster, run, input).await?;
            if *wait { control::wait(cluster, run, *timeout).await } else { Ok(()) }
        }
        WorkflowsAction::Wait { run, timeout } => control::wait(cluster, run, *timeout).await,
        WorkflowsAction::Signal { run, name, value, id } => {
            control::signal(cluster, run, (name, value), id.as_deref()).await
        }
        WorkflowsAction::Cancel(one) => control::order(cluster, &one.run, "Cancel").await,
        WorkflowsAction::Terminate(one) => control::order(cluster, &one.run, "Terminate").await,
        WorkflowsAction::Resume(one) => control::order(cluster, &one.run, "Resume").await,
        WorkflowsAction::Retry(one) => control::retry(cluster, &one.run).await,
    }
}

fn print_counts(Backlogs { workflows, .. }: &Backlogs, json: bool) -> Result<(), Failure> {
    if json {
        return print_json(workflows);
    }
    if workflows.is_empty() {
        out::note("no node has workflows: the nodes of a program that registers some have them");
        return Ok(());
    }
    out::line(format!("{BOLD}{:<24} {:>8} {:>12}{PLAIN}", "WORKFLOW", "STUCK", "EVER FAILED"))?;
    for (name, count) in workflows {
        out::line(format!("{:<24} {:>8} {:>12}", shown(name), count.stuck, count.failed))?;
    }
    Ok(())
}
