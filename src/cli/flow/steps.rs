//! Protocol steps: the requests that carry messages to entities, which `flow` shows on request.
//!
//! A transaction serves many messages, so its requests name none. They are found by key and time.

use crate::flow::{
    RequestSummary,
    stories::{SpanIndex, Story},
};
use simpledynamo_actors::flow::{ActorKey, CONTINUED, ShortKey, Span};
use simpledynamo_data::dispatch::table;
use simpledynamo_protocol::record::dedup::OpId;
use std::collections::BTreeSet;

/// Steps are shown for this many tries of a story.
pub(super) const TRIES_MAX: usize = 20;

/// Recognizes the requests that the entity runtime makes.
pub(super) struct StepFilter {
    /// The start of the keys of each entity type, as in flow records.
    prefixes: BTreeSet<String>,
}

impl StepFilter {
    pub(super) fn new(spans: &SpanIndex) -> StepFilter {
        let types = spans.entity_types().into_iter().chain(["@entities", "@job"]);
        StepFilter {
            prefixes: types.map(|name| name.as_bytes().escape_ascii().to_string()).collect(),
        }
    }

    pub(super) fn is_step(&self, RequestSummary { command, key, .. }: &RequestSummary) -> bool {
        let is_entity = key.split_once('/').is_some_and(|(name, _)| self.prefixes.contains(name));
        // A record names a client's own command in upper case, and a message as it was declared.
        let spec = table::find(command.as_bytes()).filter(|spec| table::label(spec) == command);
        // An outbox waits for an entity's earlier writes with `GETEX`, which no client can use there.
        let is_step = command == "GETEX" || spec.is_none_or(|spec| spec.group == "entity");
        is_entity && (key.starts_with('@') || is_step)
    }
}

/// The keys of a span's sender and receiver, as in flow records. No request carries a call to a
/// remote actor, so that has no keys.
pub(super) fn keys_of(span: &Span) -> impl Iterator<Item = String> {
    let keys = [&span.from, &span.to].into_iter().filter(|key| !key.is_empty());
    let has_steps = ActorKey::parse(&span.to).is_none();
    let keys = keys.filter(move |key| has_steps && ActorKey::parse(key).is_none());
    keys.map(|key| ShortKey::of(key.as_bytes()).to_string())
}

/// The requests among `summaries` that carried the story's first [`TRIES_MAX`] tries.
pub(super) fn requests_of(story: &Story, summaries: &[RequestSummary]) -> Vec<OpId> {
    let is_complete = |request| {
        summaries.iter().any(|summary| summary.request == request && summary.outcome != CONTINUED)
    };
    let tries = story.spans.iter().take(TRIES_MAX).map(|span| {
        let has_transaction = !span.request.is_some_and(is_complete);
        (span, keys_of(span).filter(|_| has_transaction).collect())
    });
    let tries: Vec<(_, Vec<_>)> = tries.collect();
    let carried = summaries.iter().filter(|summary| {
        tries.iter().any(|(span, keys)| {
            span.request == Some(summary.request)
                || summary.request.router == span.node
                    && (span.began..=span.ended()).contains(&summary.began)
                    && keys.contains(&summary.key)
        })
    });
    carried.map(|summary| summary.request).collect()
}
