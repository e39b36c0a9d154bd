//! `workflows list`: the runs of one workflow or of all, by status.

use super::status_name;
use crate::{
    cli::{
        Failure,
        entity_faults::{date, shown},
        entity_report::{duration, print_json},
        out::{self, BOLD, PLAIN},
        view_client::ViewClient,
    },
    http::{
        hex,
        run_report::{RunRow, RunsPage},
    },
};
use clap::Args;
use simpledynamo_actors::entity::workflow::RunSummary;
use std::io;

const STATUSES: [&str; 6] = ["running", "stuck", "completed", "failed", "cancelled", "not-started"];

#[derive(Args, Debug)]
pub(super) struct ListArguments {
    /// Only the runs of this workflow.
    pub(super) workflow: Option<String>,
    /// Only the runs with this status.
    #[arg(long, value_parser = STATUSES)]
    status: Option<String>,
    /// End the search at this many runs. It finds them in the order of the ring, not of their starts.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    limit: usize,
    /// Print a JSON array.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    views: &ViewClient<'_>,
    known: &[String],
    ListArguments { workflow, status, limit, json }: &ListArguments,
) -> Result<(), Failure> {
    let filter = status.as_ref().map(|status| format!("&status={status}")).unwrap_or_default();
    let mut runs = Vec::new();
    for workflow in known.iter().filter(|it| workflow.as_ref().is_none_or(|chosen| chosen == *it)) {
        let first = format!("/view/runs?workflow={}{filter}", hex::encode(workflow.as_bytes()));
        let mut path = Some(first.clone());
        while let Some(next) = path.filter(|_| runs.len() <= *limit) {
            let page: RunsPage = views.get(workflow, &next).await?;
            runs.extend(page.runs);
            path = page.next.map(|cursor| format!("{first}&cursor={cursor}"));
        }
    }
    let is_cut = runs.len() > *limit;
    // A scan may return a key twice.
    runs.sort_by(|a, b| a.run.cmp(&b.run));
    runs.dedup_by(|a, b| a.run == b.run && a.summary.began == b.summary.began);
    runs.sort_by_key(|row| row.summary.began);
    runs.truncate(*limit);
    match (json, runs.is_empty()) {
        (true, _) => print_json(&runs)?,
        (false, true) if !is_cut => out::note("no runs"),
        (false, _) => print_table(&runs)?,
    }
    if is_cut {
        out::note(format!(
            "the search has ended at {limit} runs; raise --limit, or choose a --status"
        ));
    }
    Ok(())
}

fn print_table(runs: &[RunRow]) -> io::Result<()> {
    let line = |[run, status, began, took, error]: [&str; 5]| {
        format!("{run:<28} {status:<11} {began:<19} {took:>8}  {error}").trim_end().to_owned()
    };
    out::line(format!("{BOLD}{}{PLAIN}", line(["RUN", "STATUS", "BEGAN (UTC)", "TOOK", "ERROR"])))?;
    runs.iter().try_for_each(
        |RunRow { run, summary: RunSummary { status, began, ended, error } }| {
            let took =
                began.zip(*ended).map(|(began, ended)| duration(ended.saturating_sub(began)));
            out::line(line([
                &shown(run),
                &status_name(*status),
                began.map(date).as_deref().unwrap_or("-"),
                took.as_deref().unwrap_or("-"),
                &shown(&error.as_deref().unwrap_or_default().replace('\n', " ")),
            ]))
        },
    )
}
