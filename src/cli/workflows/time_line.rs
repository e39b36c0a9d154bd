//! `workflows show`: one run, with its steps as a Gantt chart.

use super::{RunKey, no_run, status_name};
use crate::{
    cli::{
        Failure,
        entity_faults::{date, shown},
        entity_report::{due, duration, print_json},
        out::{self, BOLD, PLAIN},
        view_client::ViewClient,
    },
    flow::wrap::cut,
    http::{hex, run_report::StepsPage},
};
use simpledynamo_actors::entity::workflow::{RunDescription, RunStatus, StepDescription, StepKind};
use std::ops::Range;

const BAR_COLUMNS: u64 = 30;
const NAME_COLUMNS_MAX: usize = 32;

pub(super) async fn run(views: &ViewClient<'_>, key: &RunKey, json: bool) -> Result<(), Failure> {
    let path = format!("/view/run?key={}", hex::encode(key.whole.as_bytes()));
    let mut page: StepsPage = views.get(&key.workflow, &path).await?;
    while let Some(cursor) = page.next {
        let mut later: StepsPage =
            views.get(&key.workflow, &format!("{path}&cursor={cursor}")).await?;
        if later.run.began != page.run.began {
            return Err(Failure::new("the run has restarted while its steps were read; try again"));
        }
        later.run.steps.splice(..0, page.run.steps);
        page = later;
    }
    let run = page.run;
    if run.status == RunStatus::NotStarted && run.waiting_signals.is_empty() {
        return Err(no_run(key));
    }
    if json {
        return print_json(&run);
    }
    out::line(facts(key, &run).join("\n"))?;
    chart(&run).into_iter().try_for_each(out::line)?;
    let is_tried = |step: &StepDescription| matches!(step.kind, StepKind::Job | StepKind::Ask);
    if run.steps.iter().any(|step| step.ended.is_none() && is_tried(step)) {
        out::hint(&format!("`dynamo entities show {key}` has the tries and errors of open steps"));
    }
    if run.can_retry {
        out::hint(&format!("`dynamo workflows retry {key}` goes on from the failed step"));
    }
    Ok(())
}

fn one_line(text: &str) -> String {
    shown(&text.replace('\n', " "))
}

fn facts(key: &RunKey, run: &RunDescription) -> Vec<String> {
    let is_cancelling = run.is_cancel_requested && run.ended.is_none();
    let cancelling = if is_cancelling { ", cancelling" } else { "" };
    let began = run.began.map(|at| format!(", version {}, began {} UTC", run.version, date(at)));
    let status = status_name(run.status);
    let title = format!("{BOLD}{key}{PLAIN}: {status}{cancelling}{}", began.unwrap_or_default());
    let signals = Some(run.waiting_signals.join(", ")).filter(|it| !it.is_empty());
    let error = if run.status == RunStatus::Stuck { "cause" } else { "error" };
    let parts = [
        ("input", &run.input),
        ("progress", &run.progress),
        ("output", &run.output),
        (error, &run.error),
        ("signals that wait for a step", &signals),
    ];
    let parts = parts
        .into_iter()
        .filter_map(|(name, text)| Some(format!("{name}: {}", one_line(text.as_ref()?))));
    [title].into_iter().chain(parts).collect()
}

/// Draws the part of `whole` that `span` covers. Even an instant takes one column.
fn bar(span: &Range<u64>, whole: &Range<u64>, mark: char) -> String {
    let length = u128::from(whole.end.saturating_sub(whole.start).max(1));
    let column =
        |at: u64| u128::from(at.saturating_sub(whole.start)) * u128::from(BAR_COLUMNS) / length;
    let first = column(span.start).min(u128::from(BAR_COLUMNS) - 1);
    let columns = first..column(span.end).max(first + 1);
    (0..BAR_COLUMNS).map(|at| if columns.contains(&at.into()) { mark } else { '·' }).collect()
}

fn outcome(step: &StepDescription, now: u64) -> String {
    let target = match step.kind {
        StepKind::Job | StepKind::Sleep => String::new(),
        _ => format!("{}: ", step.target),
    };
    let state = match (&step.error, step.ended, step.deadline) {
        (Some(error), ..) if !step.is_dropped => error.clone(),
        (None, Some(_), _) => {
            step.result.clone().filter(|it| it != "null").unwrap_or("done".to_owned())
        }
        _ if step.is_dropped => "dropped".to_owned(),
        _ if step.is_unsent => "not sent yet".to_owned(),
        (_, _, Some(at)) if step.kind == StepKind::Sleep => format!("open, {}", due(at, now)),
        (_, _, Some(at)) => format!("open, time-out {}", due(at, now)),
        (_, _, None) => "open".to_owned(),
    };
    let tries = step.tries.filter(|tries| *tries > 0).map(|tries| format!("; tries: {tries}"));
    let last_error = step.last_error.as_ref().map(|error| format!(", last error: {error}"));
    one_line(&[target, state, tries.unwrap_or_default(), last_error.unwrap_or_default()].concat())
}

fn chart(run: &RunDescription) -> Vec<String> {
    let Some(began) = run.began.filter(|_| !run.steps.is_empty()) else { return Vec::new() };
    let end = run.ended.unwrap_or(run.now);
    let whole = began..run.steps.iter().filter_map(|step| step.ended).fold(end, u64::max);
    let names = Vec::from_iter(run.steps.iter().map(|it| cut(&shown(&it.name), NAME_COLUMNS_MAX)));
    let width = names.iter().map(|name| name.chars().count()).fold("STEP".len(), usize::max);
    let line = |[name, kind, at, took, bar, outcome]: [&str; 6]| {
        format!("{name:<width$}  {kind:<8} {at:>7} {took:>7}  {bar}  {outcome}")
    };
    let length = duration(whole.end.saturating_sub(began));
    let axis = format!("0{length:>0$}", BAR_COLUMNS as usize - 1);
    let titles = format!("{BOLD}{}{PLAIN}", line(["STEP", "KIND", "AT", "TOOK", &axis, "OUTCOME"]));
    let rows = run.steps.iter().zip(&names).map(|(step, name)| {
        let span = step.began..step.ended.unwrap_or(end);
        line([
            name,
            step.kind.name(),
            &duration(step.began.saturating_sub(began)),
            &duration(span.end.saturating_sub(span.start)),
            &bar(&span, &whole, if step.ended.is_some() { '█' } else { '░' }),
            &outcome(step, run.now),
        ])
    });
    [titles].into_iter().chain(rows).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_to_scale_and_visible_whatever_the_clocks_say() {
        let drawn = |start, end, whole_end| {
            let bar = bar(&(start..end), &(100..whole_end), '#');
            assert_eq!(bar.chars().count() as u64, BAR_COLUMNS);
            (bar.chars().position(|it| it == '#').unwrap(), bar.matches('#').count())
        };
        assert_eq!(drawn(200, 300, 400), (10, 10));
        assert_eq!(drawn(400, 400, 400), (29, 1));
        assert_eq!(drawn(0, u64::MAX, 400), (0, 30));
        assert_eq!(drawn(300, 200, 400), (20, 1));
        assert_eq!(drawn(100, 100, 0), (0, 1));
    }
}
