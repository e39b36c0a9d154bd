//! The sequence diagram model of a trace, shared by the terminal, Mermaid and HTML renderers and
//! the web page.
//!
//! Each message is a row at the time it arrived, or at the time it was sent if it never arrived.
//! Each decision is also a row. Messages within a node are not arrows; a reply of the local replica
//! becomes a note.

use super::{
    line::{FlowLine, display_key},
    trace_index::{RequestSummary, RequestTrace},
};
use serde::Serialize;
use simpledynamo_actors::flow::{CONTINUED, Event, RecordId, STANDALONE};
use std::collections::BTreeMap;

/// The most steps that a command's diagram names.
const STEPS_MAX: usize = 24;
/// The most other commands of its batches that it names.
const COMMANDS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Diagram {
    pub request: String,
    /// The command and key: `SET greeting`.
    pub title: String,
    /// `done` or the failure reason; empty while unanswered.
    pub outcome: String,
    /// Microseconds from command to reply; `None` while unanswered.
    pub took: Option<u64>,
    /// Time of the first row, in microseconds since the Unix epoch.
    pub began: u64,
    /// From left to right, starting with the client.
    pub columns: Vec<Column>,
    pub rows: Vec<Row>,
    /// Descriptions of missing records.
    pub missing: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Column {
    /// The node id; 0 for a client, an entity or a job.
    pub node: u32,
    /// `client`, the node's id, or the name of the entity or job.
    pub label: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "row", rename_all = "lowercase")]
pub enum Row {
    Arrow(Arrow),
    Note(Note),
}

/// A message between two participants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Arrow {
    /// Microseconds since the first row.
    pub at: u64,
    /// Microseconds from send to receive; `None` if the message was not received.
    pub travel: Option<u64>,
    pub from: usize,
    pub to: usize,
    /// The message kind and a detail, for example `Accept v8` for version 8.
    pub label: String,
    /// Why the message did not arrive; empty if it did.
    pub lost: String,
}

/// A decision or local action of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Note {
    /// Microseconds since the first row.
    pub at: u64,
    pub column: usize,
    pub label: String,
    /// Whether something went wrong.
    pub bad: bool,
}

#[must_use]
pub fn diagram(trace: &RequestTrace) -> Diagram {
    let mut drawing = Drawing::new(trace);
    let mut steps = trace.steps.iter().take(STEPS_MAX).peekable();
    let mut others = trace.batched_with.iter().take(COMMANDS_MAX);
    let mut is_in_batch = false;
    for line in &trace.lines {
        while let Some(step) = steps.next_if(|step| is_in_batch && step.began <= line.wall) {
            drawing.step(step);
        }
        drawing.line(line);
        is_in_batch |= line.event == Event::Batch;
        if line.event == Event::Batch && line.bytes > 1 {
            for other in others.by_ref() {
                drawing.note(line, format!("with {}", other.label()), false);
            }
        }
    }
    steps.for_each(|step| drawing.step(step));
    if let Some(last) = trace.steps.iter().skip(STEPS_MAX).next_back() {
        let label = format!("{STEPS_MAX} of {} steps are shown", trace.steps.len());
        drawing.note_at(last.began, last.request.router.0, label, false);
    }
    drawing.diagram
}

struct Drawing<'a> {
    diagram: Diagram,
    columns: BTreeMap<u32, usize>,
    /// The receive or drop record of each message.
    outcomes: BTreeMap<RecordId, &'a FlowLine>,
    sent: BTreeMap<RecordId, &'a FlowLine>,
    admission_wait: u64,
}

impl<'a> Drawing<'a> {
    fn new(trace: &'a RequestTrace) -> Drawing<'a> {
        let (mut outcomes, mut sent) = (BTreeMap::new(), BTreeMap::new());
        for line in &trace.lines {
            let Some(message) = line.message else { continue };
            match line.event {
                Event::Receive | Event::Drop => {
                    outcomes.insert(message, line);
                }
                Event::Send => {
                    sent.insert(message, line);
                }
                _ => {}
            }
        }
        let client = Column { node: 0, label: "client".to_owned() };
        let delayed = trace.lines.iter().find(|line| line.admission_wait() > 0);
        let diagram = Diagram {
            request: trace.request.to_string(),
            began: delayed.or(trace.lines.first()).map_or(0, FlowLine::arrival),
            columns: vec![client],
            missing: trace.missing.clone(),
            ..Diagram::default()
        };
        let admission_wait = delayed.map_or(0, FlowLine::admission_wait);
        Drawing { diagram, columns: BTreeMap::new(), outcomes, sent, admission_wait }
    }

    fn column(&mut self, node: u32) -> usize {
        let columns = &mut self.diagram.columns;
        *self.columns.entry(node).or_insert_with(|| {
            columns.push(Column { node, label: node.to_string() });
            columns.len() - 1
        })
    }

    fn line(&mut self, line: &FlowLine) {
        match line.event {
            Event::Command => {
                self.diagram.title = format!("{} {}", line.kind, display_key(&line.key));
                let label = self.diagram.title.clone();
                self.client(line, true, label);
                if self.admission_wait > 0 {
                    let label = format!("waited {} for admission", micros(self.admission_wait));
                    self.note(line, label, false);
                }
            }
            Event::Reply => {
                self.diagram.took = Some(line.handling.saturating_add(self.admission_wait));
                self.diagram.outcome.clone_from(&line.reason);
                let answer = line.cause.and_then(|cause| self.sent.get(&cause));
                if line.reason == CONTINUED || answer.is_some_and(|it| it.reason == STANDALONE) {
                    // The client gets its reply only after the transaction's own requests.
                    self.note(line, "continues as a transaction".to_owned(), false);
                } else {
                    self.client(line, false, line.reason.clone());
                }
            }
            Event::Send if line.is_local() => self.local(line),
            Event::Send => self.sending(line),
            Event::Drop => self.drop(line),
            Event::Receive => self.receipt(line),
            _ => {
                if let Some((label, bad)) = decision(line) {
                    self.note(line, label, bad);
                }
            }
        }
    }

    fn at(&self, line: &FlowLine) -> u64 {
        line.wall.saturating_sub(self.diagram.began)
    }

    fn client(&mut self, line: &FlowLine, command: bool, label: String) {
        let at = line.arrival().saturating_sub(self.diagram.began);
        let column = self.column(line.node);
        let (from, to) = if command { (0, column) } else { (column, 0) };
        let lost = String::new();
        let arrow = Arrow { at, travel: Some(0), from, to, label, lost };
        self.diagram.rows.push(Row::Arrow(arrow));
    }

    fn arrow(&mut self, line: &FlowLine, travel: Option<u64>, lost: String) {
        let Some((from, to)) = line.from.zip(line.to) else { return };
        let at = self.at(line);
        let (from, to) = (self.column(from.node), self.column(to.node));
        let arrow = Arrow { at, travel, from, to, label: label(line), lost };
        self.diagram.rows.push(Row::Arrow(arrow));
    }

    /// Draws a sent message as lost, unless it has a receive or drop record.
    fn sending(&mut self, line: &FlowLine) {
        // The sender gets its column before any receiver does.
        self.column(line.node);
        let outcome = line.message.and_then(|message| self.outcomes.get(&message));
        match outcome.map(|outcome| outcome.event) {
            Some(Event::Receive | Event::Drop) => {}
            _ => self.arrow(line, None, "never received".to_owned()),
        }
    }

    fn drop(&mut self, line: &FlowLine) {
        self.arrow(line, None, line.reason.clone());
    }

    fn receipt(&mut self, line: &FlowLine) {
        let sent = line.message.and_then(|message| self.sent.get(&message));
        let travel = sent.map_or(0, |sent| line.wall.saturating_sub(sent.wall));
        self.arrow(line, Some(travel), String::new());
    }

    fn local(&mut self, line: &FlowLine) {
        let label = match line.kind.as_str() {
            "Request" => "coordinates locally".to_owned(),
            "Accepted" | "Promise" | "State" | "Refused" | "NoVote" => {
                format!("own {}{}", label(line), timing(line))
            }
            _ => return,
        };
        self.note(line, label, matches!(line.kind.as_str(), "Refused" | "NoVote"));
    }

    fn note(&mut self, line: &FlowLine, label: String, bad: bool) {
        self.note_at(line.wall, line.node, label, bad);
    }

    fn step(&mut self, step: &RequestSummary) {
        let end = step.took.map(|took| format!(": {} in {}", step.outcome, micros(took)));
        let label = format!("step {}{}", step.label(), end.unwrap_or_default());
        self.note_at(step.began, step.request.router.0, label, step.failed());
    }

    fn note_at(&mut self, wall: u64, node: u32, label: String, bad: bool) {
        let at = wall.saturating_sub(self.diagram.began);
        let column = self.column(node);
        self.diagram.rows.push(Row::Note(Note { at, column, label, bad }));
    }
}

/// Builds a short arrow label, such as `Accept v8`. The ballot appears in the diagram's notes.
fn label(line: &FlowLine) -> String {
    let mut label = line.kind.clone();
    // For a dropped message, `reason` says why it was dropped, which is not part of the label.
    let reason = if line.event == Event::Drop { "" } else { line.reason.as_str() };
    let version = || if line.version == 0 { String::new() } else { format!("v{}", line.version) };
    let rest = match line.kind.as_str() {
        "Request" if line.attempt > 1 => {
            format!("{reason} #{}", line.attempt).trim_start().to_owned()
        }
        "Request" | "Answer" | "NoVote" => reason.to_owned(),
        "State" if line.version == 0 => "nothing".to_owned(),
        "Prepare" | "Refused" => line.ballot.clone(),
        "Query" => String::new(),
        _ => version(),
    };
    if !rest.is_empty() {
        label.push(' ');
        label.push_str(&rest);
    }
    label
}

/// Formats the longer of the queueing and handling time as a suffix, if it is at least 1 ms.
fn timing(line: &FlowLine) -> String {
    match (line.queue, line.handling) {
        (0..1_000, 0..1_000) => String::new(),
        (queue, handling) if queue > handling => format!(", waited {}", micros(queue)),
        (_, handling) => format!(", took {}", micros(handling)),
    }
}

/// Returns the text of the note for a decision, and whether the decision indicates a problem.
fn decision(line: &FlowLine) -> Option<(String, bool)> {
    let to = line.to.map(|to| to.node).unwrap_or_default();
    let stamp = line.stamp();
    Some(match line.event {
        Event::Choose => (format!("asks {to}: {}", line.reason), false),
        Event::TimeOut => (format!("{to} silent for {}", micros(line.handling)), true),
        Event::Retry => (format!("tries {to}: attempt {}, {}", line.attempt, line.reason), true),
        Event::Suspect => (format!("suspects {to}"), true),
        Event::Trust => (format!("trusts {to} again"), false),
        Event::Round => match line.kind.as_str() {
            "Begin" => ("needs a ballot".to_owned(), false),
            "Prepare" => (format!("prepares {stamp}"), false),
            "Accept" => (format!("proposes {stamp}"), false),
            _ if stamp.is_empty() => ("asks the replicas".to_owned(), false),
            _ => (format!("asks all, expects {stamp}"), false),
        },
        Event::Join => ("joins the round".to_owned(), false),
        Event::Quorum => match line.kind.as_str() {
            "Prepare" => (format!("quorum: owns {}", line.ballot), false),
            "Accept" => (format!("quorum: {stamp} is chosen"), false),
            _ if stamp.is_empty() => ("quorum: no value".to_owned(), false),
            _ => (format!("quorum: {stamp}"), false),
        },
        Event::WriteBack => ("no agreement: writes back".to_owned(), true),
        Event::GiveUp => (format!("abandons {} {}", line.kind, line.ballot), true),
        Event::BackOff => (format!("backs off {}", micros(line.queue)), true),
        Event::Crash => (format!("crashes: {}", line.reason), true),
        Event::Batch if line.bytes > 1 => (format!("in a batch of {} commands", line.bytes), false),
        Event::Command
        | Event::Key
        | Event::Batch
        | Event::Reply
        | Event::Send
        | Event::Receive
        | Event::Drop
        | Event::Level
        | Event::Start
        | Event::Stop
        | Event::Lost => return None,
    })
}

/// Formats microseconds: `412 µs`, `8.3 ms`, `1.20 s`.
#[must_use]
pub fn micros(span: u64) -> String {
    match span {
        0..1_000 => format!("{span} µs"),
        1_000..100_000 => format!("{}.{} ms", span / 1_000, span % 1_000 / 100),
        100_000..1_000_000 => format!("{} ms", span / 1_000),
        _ => format!("{}.{:02} s", span / 1_000_000, span % 1_000_000 / 10_000),
    }
}
