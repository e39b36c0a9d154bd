//! The output of `flow`: the list, and the diagrams and exports in each format.

use super::{
    super::{
        Failure,
        out::{self, BOLD, PLAIN, RED},
    },
    Format,
};
use crate::{
    common::{date::utc, plural::plural},
    flow::{
        RequestSummary, RequestTrace, TraceIndex, critical_path::longest_wait, diagram,
        display_key, entities, export, html, lanes::participant, otlp, stories::Story, text,
        wrap::cut,
    },
};
use simpledynamo_actors::flow::{Span, SpanOutcome};
use std::time::Duration;

/// The width of a reason in the list.
const REASON_COLUMNS: usize = 120;

/// One entry of the list.
pub(super) enum FlowEntry {
    Request(RequestSummary),
    Story(Story),
}

impl FlowEntry {
    /// The time by which entries are sorted: a request's start, or a story's last message.
    pub(super) fn time(&self) -> u64 {
        match self {
            FlowEntry::Request(summary) => summary.began,
            FlowEntry::Story(story) => story.spans.last().map_or(0, |span| span.began),
        }
    }

    pub(super) fn line(&self, index: &TraceIndex, slow: Duration) -> String {
        match self {
            FlowEntry::Request(summary) => {
                let trace = is_slow(summary.took, slow).then(|| index.trace(summary.request));
                let wait = trace.flatten().as_ref().and_then(longest_wait);
                request_line(summary) + &wait.map(|wait| format!(", {wait}")).unwrap_or_default()
            }
            FlowEntry::Story(story) => story_line(story),
        }
    }
}

fn is_slow(micros: Option<u64>, threshold: Duration) -> bool {
    micros.is_some_and(|micros| Duration::from_micros(micros) >= threshold)
}

pub(super) fn list(
    entries: &[FlowEntry],
    index: &TraceIndex,
    slow: Duration,
) -> Result<(), Failure> {
    out::line(format!(
        "{BOLD}{:<28} {:<37} {:<12} {:<20} {:>9}  {}{PLAIN}",
        "began", "request", "command", "key", "took", "end"
    ))?;
    Ok(entries.iter().try_for_each(|entry| out::line(entry.line(index, slow)))?)
}

fn row(began: u64, [id, command, key, took]: [&str; 4], end: &str) -> String {
    let began = utc(began);
    let began = began.trim_end_matches(" UTC");
    format!("{began:<28} {id:<37} {command:<12} {key:<20} {took:>9}  {end}")
}

fn request_line(summary: &RequestSummary) -> String {
    let RequestSummary { request, began, command, key, took, outcome, attempts, .. } = summary;
    let took = took.map_or_else(|| "-".to_owned(), diagram::micros);
    let (begin, end) = if summary.failed() { (RED, PLAIN) } else { ("", "") };
    let outcome = match (outcome.is_empty(), command.is_empty()) {
        (false, _) => outcome,
        (true, false) => "not answered",
        (true, true) => "records lost",
    };
    let tries = if *attempts > 1 { format!(", {attempts} attempts") } else { String::new() };
    let cells = [&request.to_string(), command.as_str(), &display_key(key), &took];
    row(*began, cells, &format!("{begin}{outcome}{end}{tries}"))
}

fn story_line(story: &Story) -> String {
    let Some((first, worst)) = story.first().zip(entities::worst(&story.spans)) else {
        return String::new();
    };
    let is_handled = worst.outcome == SpanOutcome::Handled;
    let mut end = worst.outcome.name().to_owned();
    if story.message_count() > 1 {
        end += &format!(", {}", plural(story.message_count(), "message"));
    }
    if !is_handled {
        let culprit = if worst.id == first.id {
            String::new()
        } else {
            format!("{} to {}: ", entities::message_label(worst), participant(&worst.to))
        };
        let reason = cut(&entities::short_reason(&worst.reason, &worst.to), REASON_COLUMNS);
        end = format!("{RED}{end}{PLAIN}: {culprit}{reason}");
    } else if story.failed_tries() > 0 {
        end += &format!(", after {}", plural(story.failed_tries(), "failure"));
    }
    let took = diagram::micros(story.ended().saturating_sub(story.began()));
    let (id, message) = (first.id.to_string(), entities::message_label(first));
    row(story.began(), [&id, &message, &participant(&first.to), &took], &end)
}

fn request_text(trace: &RequestTrace, slow: Duration) -> String {
    let diagram = diagram::diagram(trace);
    let wait = is_slow(diagram.took, slow).then(|| longest_wait(trace)).flatten();
    text::draw(&diagram) + &wait.map(|wait| format!("slow: {wait}\n")).unwrap_or_default()
}

pub(super) fn write(
    stories: &[Story],
    traces: &[RequestTrace],
    format: Format,
    slow: Duration,
) -> Result<(), Failure> {
    let diagrams = || {
        let stories = stories.iter().map(|story| entities::diagram(&story.spans));
        stories.chain(traces.iter().map(diagram::diagram))
    };
    let joined = |each: Vec<String>| each.join("\n");
    let written = match format {
        Format::Text => {
            let stories = stories.iter().map(|story| text::draw(&entities::diagram(&story.spans)));
            joined(stories.chain(traces.iter().map(|trace| request_text(trace, slow))).collect())
        }
        Format::Mermaid => joined(diagrams().map(|diagram| export::mermaid(&diagram)).collect()),
        Format::Html => html::page(&diagrams().collect::<Vec<_>>()),
        Format::Otlp => otlp::export(stories, traces).to_string(),
        Format::Perfetto => export::perfetto(stories, traces).to_string(),
        Format::Shiviz => match traces {
            [trace] => export::shiviz(trace),
            _ => {
                return Err(Failure::usage(format!(
                    "--format shiviz writes one request but {} match: select it with --request ID",
                    traces.len()
                )));
            }
        },
        Format::Json => {
            let spans = stories.iter().flat_map(|story| &story.spans).map(Span::to_line);
            spans.chain(traces.iter().map(export::lines)).collect()
        }
    };
    Ok(out::line(written.trim_end_matches('\n'))?)
}
