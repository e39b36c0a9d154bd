//! The sequence diagram of messages between entities, built from their [`Span`]s.
//!
//! Each entity has a lane, as have the clients and the jobs of one name. A message is an arrow, and
//! a failed try is a note with its reason. A message is caused by the last arrow into its sender's
//! lane, unless its label names another cause: `send Reserve, caused by [1]`.

use super::{
    diagram::{Arrow, Column, Diagram, Note, Row},
    lanes::{Lanes, participant},
    wrap::cut,
};
use crate::common::{plural::plural, printable::printable};
use simpledynamo_actors::flow::{ActorKey, Span, SpanOutcome};
use simpledynamo_data::{
    common::failure::Refusal,
    entity::{DeliveryKind, SpanId},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
};

/// A long diagram has this many tries from its start, from its end, and among the failures between.
const TRIES_AT_START: usize = 80;
const TRIES_AT_END: usize = 80;
const FAILURES_BETWEEN: usize = 40;
const NAME_CHARS_MAX: usize = 40;
const REASON_CHARS_MAX: usize = 400;

/// Draws spans, which may be in any order and belong to any number of causal trees.
#[must_use]
pub fn diagram(spans: &[Span]) -> Diagram {
    let tries = in_causal_order(spans);
    let Some(first) = tries.first() else {
        let title = "no messages".to_owned();
        return Diagram { title, outcome: "none".to_owned(), took: Some(0), ..Diagram::default() };
    };
    let drawn = select(&tries);
    let lanes = Lanes::new(drawn.iter().flat_map(|(_, it)| [&*it.span.from, &*it.span.to]));
    let columns = lanes.labels().map(|label| Column { node: 0, label }).collect();
    let began = first.start;
    let ended = tries.iter().map(Try::end).max().unwrap_or(began);
    let roots = tries.iter().filter(|it| it.cause.is_none() && it.number == 1);
    let title = match roots.clone().count() {
        1 => format!("{} {}", message_label(first.span), participant(&first.span.to)),
        _ => plural(tries.iter().filter(|it| it.number == 1).count(), "message"),
    };
    let orphans = roots.filter(|it| !starts_story(it.span)).count();
    let missing = (orphans > 0).then(|| format!("the cause of {}", plural(orphans, "message")));
    Diagram {
        request: first.span.id.to_string(),
        title,
        outcome: worst(spans).map_or("", |span| span.outcome.name()).to_owned(),
        took: Some(ended - began),
        began,
        columns,
        rows: rows(&drawn, &lanes, began),
        missing: missing.into_iter().collect(),
    }
}

/// Clients send without a cause, and so does a remote actor outside its handlers.
fn starts_story(span: &Span) -> bool {
    span.from.is_empty() || span.parent == SpanId::NONE && ActorKey::parse(&span.from).is_some()
}

/// Returns the span with the worst outcome among the last tries of all messages.
#[must_use]
pub fn worst(spans: &[Span]) -> Option<&Span> {
    let mut last: BTreeMap<_, &Span> = BTreeMap::new();
    for span in spans {
        let known = last.entry((span.id, &span.to)).or_insert(span);
        // A message is not tried after it was handled, whatever the nodes' clocks say.
        let order = |span: &Span| (span.outcome == SpanOutcome::Handled, span.began);
        if order(span) >= order(known) {
            *known = span;
        }
    }
    let severity = |span: &Span| match span.outcome {
        SpanOutcome::Handled => 0,
        SpanOutcome::Failed => 1,
        SpanOutcome::Unknown => 2,
        SpanOutcome::Refused => 3,
        SpanOutcome::DeadLetter => 4,
    };
    last.into_values().max_by_key(|span| (severity(span), Reverse(span.began)))
}

/// `ask Hold`, `timer Expire`.
#[must_use]
pub fn message_label(span: &Span) -> String {
    format!("{} {}", span.kind.name(), cut(&printable(&span.message), NAME_CHARS_MAX))
}

/// Returns the reason for a failure at the entity `to` as one printable line, without the prefix
/// that repeats the entity's key.
#[must_use]
pub fn short_reason(reason: &str, to: &str) -> String {
    let reason = Refusal::parse(reason).without_key(to).unwrap_or_else(|| reason.to_owned());
    cut(&printable(&reason.replace('\n', " ")), REASON_CHARS_MAX)
}

/// One try of a message.
struct Try<'a> {
    span: &'a Span,
    /// 1 for the first try.
    number: usize,
    /// The span's start, or its cause's if clock skew makes that later.
    start: u64,
    /// The message's parent, if its span is known.
    cause: Option<SpanId>,
}

impl Try<'_> {
    fn end(&self) -> u64 {
        self.start.saturating_add(self.span.took)
    }
}

/// Sorts spans by time, but never before their causes.
fn in_causal_order(spans: &[Span]) -> Vec<Try<'_>> {
    let known: BTreeSet<SpanId> = spans.iter().map(|span| span.id).collect();
    let cause = |span: &Span| {
        Some(span.parent).filter(|id| *id != SpanId::NONE && *id != span.id && known.contains(id))
    };
    let mut children: BTreeMap<SpanId, Vec<(usize, &Span)>> = BTreeMap::new();
    let mut ready = BinaryHeap::new();
    for (at, span) in spans.iter().enumerate() {
        match cause(span) {
            Some(parent) => children.entry(parent).or_default().push((at, span)),
            None => ready.push(Reverse((span.began, at))),
        }
    }
    let (mut tries, mut failures) = (Vec::new(), BTreeMap::new());
    while let Some(Reverse((start, at))) = ready.pop() {
        let Some(span) = spans.get(at) else { continue };
        let number = failures.remove(&(span.id, &span.to)).unwrap_or(0) + 1;
        if span.outcome != SpanOutcome::Handled && span.id != SpanId::NONE {
            failures.insert((span.id, &span.to), number);
        }
        tries.push(Try { span, number, start, cause: cause(span) });
        for (at, child) in children.remove(&span.id).unwrap_or_default() {
            ready.push(Reverse((child.began.max(start), at)));
        }
    }
    tries
}

/// Returns the tries to draw, each with the number of tries that are omitted before it.
fn select<'a>(tries: &'a [Try<'a>]) -> Vec<(usize, &'a Try<'a>)> {
    let is_long = tries.len() > TRIES_AT_START + FAILURES_BETWEEN + TRIES_AT_END;
    let between = TRIES_AT_START..tries.len().saturating_sub(TRIES_AT_END);
    let (mut drawn, mut omitted, mut failures) = (Vec::new(), 0, 0);
    for (at, it) in tries.iter().enumerate() {
        if is_long && between.contains(&at) {
            if it.span.outcome == SpanOutcome::Handled || failures == FAILURES_BETWEEN {
                omitted += 1;
                continue;
            }
            failures += 1;
        }
        drawn.push((std::mem::take(&mut omitted), it));
    }
    drawn
}

fn rows(drawn: &[(usize, &Try<'_>)], lanes: &Lanes, began: u64) -> Vec<Row> {
    let tags = cause_tags(drawn, lanes);
    let mut rows = Vec::new();
    for (omitted, it) in drawn {
        let Try { span, number, .. } = **it;
        let (from, to) = (lanes.of(&span.from), lanes.of(&span.to));
        let (start, end) = (it.start - began, it.end() - began);
        let arrow = |at, from, to, label| {
            (at, Row::Arrow(Arrow { at, travel: Some(0), from, to, label, lost: String::new() }))
        };
        let note = |at, column, label, bad| (at, Row::Note(Note { at, column, label, bad }));
        if *omitted > 0 {
            rows.push(note(start, 0, format!("{} not drawn", plural(*omitted, "message")), false));
        }
        let mut label = message_label(span);
        if lanes.is_shared(from) && span.from != span.to {
            label += &format!(" from {}", participant(&span.from));
        }
        if lanes.is_shared(to) {
            label += &format!(" to {}", participant(&span.to));
        }
        if let Some(tag) = tags.of_causes.get(&span.id) {
            label += &format!(" [{tag}]");
        }
        if number > 1 {
            label += &format!(", try {number}");
        } else if let Some(tag) = tags.of_effects.get(&span.id) {
            label += &format!(", caused by [{tag}]");
        }
        rows.push(arrow(start, from, to, label));
        if span.outcome != SpanOutcome::Handled {
            rows.push(note(end, to, failure_label(span, number), true));
        }
        // The reply to an entity's ask is a message with its own span.
        let has_reply = matches!(span.kind, DeliveryKind::Ask | DeliveryKind::Look)
            && (span.from.is_empty() || span.from.starts_with('@'));
        match span.outcome {
            SpanOutcome::Handled if has_reply => rows.push(arrow(end, to, from, "reply".into())),
            SpanOutcome::Refused if has_reply => rows.push(arrow(end, to, from, "refused".into())),
            _ => {}
        }
    }
    rows.sort_by_key(|(at, _)| *at);
    rows.into_iter().map(|(_, row)| row).collect()
}

fn failure_label(span: &Span, number: usize) -> String {
    let message = cut(&printable(&span.message), NAME_CHARS_MAX);
    let reason = short_reason(&span.reason, &span.to);
    match span.outcome {
        SpanOutcome::DeadLetter => format!("{message} is dead letter {}: {reason}", span.id),
        SpanOutcome::Unknown => format!("{message} has an unknown outcome: {reason}"),
        SpanOutcome::Failed => format!("try {number} of {message} failed: {reason}"),
        SpanOutcome::Handled | SpanOutcome::Refused => {
            format!("{message} {}: {reason}", span.outcome.name())
        }
    }
}

/// The numbers that link a message to its cause where the order of the arrows does not.
#[derive(Default)]
struct CauseTags {
    of_causes: BTreeMap<SpanId, usize>,
    of_effects: BTreeMap<SpanId, usize>,
}

fn cause_tags(drawn: &[(usize, &Try<'_>)], lanes: &Lanes) -> CauseTags {
    let mut tags = CauseTags::default();
    let (mut last_received, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for (_, Try { span, number, cause, .. }) in drawn {
        let last = last_received.get(&lanes.of(&span.from));
        if let Some(cause) = cause.filter(|id| *number == 1 && seen.contains(id))
            && last != Some(&cause)
            && !span.from.is_empty()
        {
            let next = tags.of_causes.len() + 1;
            tags.of_effects.insert(span.id, *tags.of_causes.entry(cause).or_insert(next));
        }
        last_received.insert(lanes.of(&span.to), span.id);
        seen.insert(span.id);
    }
    tags
}
