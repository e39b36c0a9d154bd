//! Failure reports: the steps of a failing run, its entities' states, and a diagram of messages.

use super::{Entities, Failure, Scenario, WALL_START, findings::RunFinding, schedule::RunSchedule};
use crate::flow;
use simpledynamo_actors::flow::{Span, SpanOutcome};
use simpledynamo_data::entity::{DeliveryKind, SpanId, invocations, names};
use simpledynamo_protocol::{
    checker::{
        entities::{SerialStep, describe_operation, serialize},
        entity_trace::{EntityTrace, HandlerRun},
        history::History,
    },
    ring::NodeId,
};
use std::{collections::BTreeSet, fmt::Write, time::Duration};

/// The most requests and faults that a report lists, and the most messages that it draws.
const LINES_MAX: usize = 60;
/// The number of a span's children that are searched for a timer or an answer.
const CHILDREN_MAX: u64 = 16;

pub(super) fn scripted(scenario: &Scenario, finding: &RunFinding) -> Failure {
    report(scenario, finding, "Steps:", Vec::new())
}

/// `schedule` is what shrinking has left of `original`.
pub(super) fn generated(
    scenario: &Scenario,
    finding: &RunFinding,
    schedule: &RunSchedule,
    original: &RunSchedule,
) -> Failure {
    let RunSchedule { seed, replication, sessions, faults } = schedule;
    let heading = format!(
        "Seed {seed}, {} replication, shrunk to {} of {} sessions and {} of {} faults:",
        replication.name(),
        sessions.len(),
        original.sessions.len(),
        faults.len(),
        original.faults.len(),
    );
    let faults =
        faults.iter().map(|fault| (scenario.schedule_start + fault.start, fault.to_string()));
    report(scenario, finding, &heading, faults.collect())
}

fn report(
    scenario: &Scenario,
    finding: &RunFinding,
    heading: &str,
    mut lines: Vec<(Duration, String)>,
) -> Failure {
    scenario.is_checked.set(true);
    let history = scenario.history();
    let trace = history.trace.clone().unwrap_or_default();
    let mut steps = serialize(&history, &trace).unwrap_or_default();
    steps.truncate(finding.steps.unwrap_or(usize::MAX));
    let end = finding.at.unwrap_or(u64::MAX);
    lines.extend(scenario.describe_deploys());
    for operation in &history.operations {
        let line = format!(
            "{}: {}",
            scenario.relay.sender_name(operation),
            describe_operation(history.entities, operation)
        );
        lines.push((Duration::from_micros(operation.call), line));
    }
    lines.retain(|(at, _)| *at <= Duration::from_micros(end));
    lines.sort_by_key(|(at, _)| *at);

    let mut text = format!("{}\n", finding.title);
    text.extend(finding.detail.lines().map(|line| format!("{line}\n")));
    let _ = writeln!(text, "\n{heading}");
    let omitted = lines.len().saturating_sub(LINES_MAX);
    if omitted > 0 {
        let _ = writeln!(text, "  ({omitted} earlier steps)");
    }
    for (at, line) in lines.iter().skip(omitted) {
        let _ = writeln!(text, "  {:7.3} s  {line}", at.as_secs_f64());
    }
    if !steps.is_empty() {
        let states = format!("{:?}", Entities::after(history.entities, &steps));
        let states = if states.is_empty() { "  (no entity exists)\n" } else { &states };
        let _ = write!(text, "\nStates:\n{states}");
    }
    if !(steps.is_empty() && scenario.spans().is_empty()) {
        let _ = write!(text, "\n{}", diagram(scenario, &history, &trace, &steps, end));
    }
    let _ = write!(text, "\n{}", history.replay);
    Failure { text }
}

pub(super) fn diagram_of(scenario: &Scenario) -> String {
    let history = scenario.history();
    let trace = history.trace.clone().unwrap_or_default();
    diagram(scenario, &history, &trace, &serialize(&history, &trace).unwrap_or_default(), u64::MAX)
}

/// Draws the messages that took effect, in their serial order, and the jobs, remote calls,
/// publications and failed messages that began before `end`.
fn diagram(
    scenario: &Scenario,
    history: &History,
    trace: &EntityTrace,
    steps: &[SerialStep],
    end: u64,
) -> String {
    let wall = |at: u64| (WALL_START * 1_000).saturating_add(at);
    let recorded = scenario.spans();
    let mut spans = Vec::new();
    for run in steps.iter().filter_map(|step| trace.runs.get(step.run?)) {
        let own = recorded.iter().find(|span| span.id == run.span && span.id != SpanId::NONE);
        let own = own.map(|span| (span.parent, span.kind, span.from.clone()));
        let (parent, kind, from) = own.unwrap_or_else(|| origin(history, trace, run));
        spans.push(Span {
            id: run.span,
            parent,
            kind,
            from,
            to: run.key.to_string(),
            message: run.message.to_owned(),
            outcome: if run.reply.is_ok() { SpanOutcome::Handled } else { SpanOutcome::Refused },
            reason: run.reply.clone().err().unwrap_or_default(),
            node: NodeId::default(),
            began: wall(run.at),
            took: 0,
            request: None,
        });
    }
    let drawn: BTreeSet<SpanId> = spans.iter().map(|span| span.id).collect();
    spans.extend(recorded.into_iter().filter(|span| {
        let entity = names(span.to.as_bytes()).and_then(|(name, _)| history.entities.find(name));
        let is_shown = entity.is_none() || span.outcome != SpanOutcome::Handled;
        is_shown && !drawn.contains(&span.id) && span.began <= wall(end)
    }));
    spans.sort_by_key(|span| span.began);
    spans.drain(..spans.len().saturating_sub(LINES_MAX));
    let diagram = flow::entities::diagram(&spans);
    // The heading names one request, and a date that means nothing in simulated time.
    flow::text::draw(&diagram).replacen(&flow::text::heading(&diagram), "", 1)
}

/// Infers a message's parent, kind and sender. Its span is missing if its node crashed in time.
fn origin(
    history: &History,
    trace: &EntityTrace,
    run: &HandlerRun,
) -> (SpanId, DeliveryKind, String) {
    let mut sent = history.operations.iter().flat_map(|operation| invocations(&operation.command));
    if let Some(sent) = sent.find(|sent| sent.span == run.span) {
        return (sent.parent, sent.kind, String::new());
    }
    let inferred = trace.runs.iter().find_map(|parent| {
        let kind = match parent.caused.iter().find(|caused| caused.span == run.span) {
            Some(caused) => caused.kind,
            None if (0..CHILDREN_MAX).all(|index| parent.span.child(index) != run.span) => {
                return None;
            }
            None if parent.key == run.key => DeliveryKind::Timer,
            None => DeliveryKind::Answer,
        };
        Some((parent.span, kind, parent.key.to_string()))
    });
    inferred.unwrap_or((SpanId::NONE, DeliveryKind::Send, String::new()))
}
