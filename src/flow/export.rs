//! Trace export for Mermaid, Perfetto, ShiViz and JSON.
//!
//! - **Mermaid**: a `sequenceDiagram`, which GitHub and many editors render.
//! - **Perfetto**: a JSON array of trace events for ui.perfetto.dev. A node is a process, an actor
//!   is a thread, and a message is an arrow between two slices. A slice must precede its arrows,
//!   and arrow ids are integers. Times are microseconds since the Unix epoch.
//! - **ShiViz**: its regular expression, an empty line, then two lines per event. A host is one
//!   incarnation of a node, such as `5554.17`. Its clock must count from 1 without gaps, so events
//!   are renumbered.
//! - **JSON**: the original records in diagram order, one per line.

use super::{
    diagram::{Arrow, Diagram, Note, Row, micros},
    entities::message_label,
    lanes::participant,
    line::{FlowLine, display_key},
    stories::Story,
    trace_index::RequestTrace,
    wrap::wrap,
};
use serde_json::{Value, json};
use simpledynamo_actors::flow::{Actor, Event, RecordId};
use std::collections::BTreeMap;

/// The pattern with which ShiViz parses the output of [`shiviz`].
pub const SHIVIZ_PATTERN: &str = r"(?<host>\S*) (?<clock>{.*})\n(?<event>.*)";
/// The width at which a note in Mermaid wraps.
const NOTE_COLUMNS: usize = 60;

#[must_use]
pub fn mermaid(diagram: &Diagram) -> String {
    let mut text = String::from("sequenceDiagram\n");
    for (at, column) in diagram.columns.iter().enumerate() {
        // A label that starts with `wrap:` would be a directive.
        let label = plain(&column.label).replace(':', "#58;");
        text.push_str(&format!("    participant p{at} as {label}\n"));
    }
    for row in &diagram.rows {
        match row {
            Row::Arrow(Arrow { at, from, to, label, lost, travel }) => {
                let arrow = if travel.is_some() { "->>" } else { "-x" };
                let why = if lost.is_empty() { String::new() } else { format!(", {lost}") };
                let label = plain(&format!("{label}{why}"));
                text.push_str(&format!("    p{from}{arrow}p{to}: {label} ({})\n", micros(*at)));
            }
            Row::Note(Note { at, column, label, bad: _ }) => {
                let lines: Vec<_> = wrap(label, NOTE_COLUMNS).into_iter().map(plain).collect();
                let label = lines.join("<br/>");
                text.push_str(&format!("    Note over p{column}: {label} ({})\n", micros(*at)));
            }
        }
    }
    text
}

/// Escapes the characters that are special in Mermaid.
fn plain(text: &str) -> String {
    let mut plain = String::new();
    for c in text.chars() {
        match c {
            '#' | ';' | '<' | '>' | '"' | '&' | '\\' | '%' | '$' | '`' | '{' | '}' => {
                plain.push_str(&format!("#{};", u32::from(c)));
            }
            c => plain.push(c),
        }
    }
    plain
}

#[must_use]
pub fn perfetto(stories: &[Story], traces: &[RequestTrace]) -> Value {
    let mut events = Vec::new();
    story_slices(stories, &mut events);
    let mut arrows: BTreeMap<RecordId, usize> = BTreeMap::new();
    let mut threads = BTreeMap::new();
    for (at, trace) in traces.iter().enumerate() {
        request_slice(trace, at, &mut events);
        for line in &trace.lines {
            let actor = actor_of(line);
            threads.insert((line.node, tid(actor)), actor);
            events.push(slice(line, actor));
            let Some(message) = line.message.filter(|_| !line.is_local()) else { continue };
            let next = arrows.len() + 1;
            let id = *arrows.entry(message).or_insert(next);
            let ends = match line.event {
                Event::Send => json!({"ph": "s"}),
                Event::Receive => json!({"ph": "f", "bp": "e"}),
                _ => continue,
            };
            let mut arrow = json!({
                "name": line.kind, "cat": "message", "id": id,
                "pid": line.node, "tid": tid(actor), "ts": line.wall,
            });
            if let (Value::Object(arrow), Value::Object(ends)) = (&mut arrow, ends) {
                arrow.extend(ends);
            }
            events.push(arrow);
        }
    }
    for ((node, thread), actor) in &threads {
        let metadata = |what: &str, name: String| {
            json!({
                "name": what, "cat": "__metadata", "ph": "M", "pid": node, "tid": thread, "ts": 0,
                "args": {"name": name},
            })
        };
        events.push(metadata("process_name", format!("node {node}")));
        events.push(metadata("thread_name", actor.name().to_owned()));
    }
    Value::Array(events)
}

/// Adds a Perfetto slice for each try of a message. Each entity is a thread of process 0.
fn story_slices(stories: &[Story], events: &mut Vec<Value>) {
    let mut threads = BTreeMap::new();
    for span in stories.iter().flat_map(|story| &story.spans) {
        let next = threads.len() + 1;
        let thread = *threads.entry(participant(&span.to)).or_insert(next);
        events.push(json!({
            "name": message_label(span), "cat": "entity", "ph": "X",
            "pid": 0, "tid": thread, "ts": span.began, "dur": span.took.max(1),
            "args": {"from": span.from, "outcome": span.outcome.name(), "reason": span.reason},
        }));
    }
    for (name, thread) in threads {
        for (what, name) in [("process_name", "entities"), ("thread_name", &name)] {
            events.push(json!({
                "name": what, "cat": "__metadata", "ph": "M", "pid": 0, "tid": thread, "ts": 0,
                "args": {"name": name},
            }));
        }
    }
}

/// Adds a Perfetto slice that spans a request from command to reply, on a separate track.
fn request_slice(trace: &RequestTrace, at: usize, events: &mut Vec<Value>) {
    let of = |event| trace.lines.iter().find(|line| line.event == event);
    let (Some(command), Some(reply)) = (of(Event::Command), of(Event::Reply)) else { return };
    let took = reply.handling.saturating_add(command.admission_wait());
    events.push(json!({
        "name": format!("{} {}", command.kind, display_key(&command.key)), "cat": "request", "ph": "X",
        "pid": command.node, "tid": 100 + at, "ts": command.arrival(), "dur": took.max(1),
        "args": {"request": trace.request.to_string(), "outcome": reply.reason},
    }));
}

fn slice(line: &FlowLine, actor: Actor) -> Value {
    json!({
        "name": format!("{} {}", line.event.name(), line.kind).trim_end(), "cat": "flow", "ph": "X",
        "pid": line.node, "tid": tid(actor), "ts": line.wall, "dur": 1, "args": line,
    })
}

/// The actor that produced a record.
fn actor_of(line: &FlowLine) -> Actor {
    let here = |address: &super::line::ActorAddress| address.node == line.node;
    let first = if line.event == Event::Receive { line.to } else { line.from };
    first.filter(here).or(line.to.filter(here)).map_or(Actor::Router, |address| address.actor)
}

fn tid(actor: Actor) -> usize {
    Actor::ALL.iter().position(|other| *other == actor).unwrap_or(0) + 1
}

#[must_use]
pub fn shiviz(trace: &RequestTrace) -> String {
    let mut text = format!("{SHIVIZ_PATTERN}\n\n");
    let mut clocks: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
    let mut sent: BTreeMap<RecordId, BTreeMap<String, u64>> = BTreeMap::new();
    for line in &trace.lines {
        let host = format!("{}.{}", line.node, line.incarnation);
        let mut clock = clocks.remove(&host).unwrap_or_default();
        *clock.entry(host.clone()).or_default() += 1;
        let came = line.message.filter(|_| line.event == Event::Receive);
        for (other, time) in came.and_then(|message| sent.get(&message)).into_iter().flatten() {
            let known = clock.entry(other.clone()).or_default();
            *known = (*known).max(*time);
        }
        if let Some(message) = line.message.filter(|_| line.event == Event::Send) {
            sent.insert(message, clock.clone());
        }
        text.push_str(&format!("{host} {}\n{}\n", json!(clock), event(line)));
        clocks.insert(host, clock);
    }
    text
}

fn event(line: &FlowLine) -> String {
    let mut text = line.event.name().to_owned();
    let stamp = line.stamp();
    let key = if line.key.is_empty() { String::new() } else { format!("key={}", line.key) };
    let route = match (line.from, line.to) {
        (Some(from), Some(to)) => format!("{from} → {to}"),
        _ => String::new(),
    };
    for word in [line.kind.as_str(), key.as_str(), stamp.as_str(), line.reason.as_str(), &route] {
        if !word.is_empty() {
            text.push(' ');
            text.push_str(word);
        }
    }
    text
}

/// Formats a trace's records as JSON Lines, without the inferred ones.
#[must_use]
pub fn lines(trace: &RequestTrace) -> String {
    let recorded = trace.lines.iter().filter(|line| !line.inferred);
    let lines = recorded.filter_map(|line| serde_json::to_string(line).ok());
    lines.map(|line| line + "\n").collect()
}
