//! Spans: one record for each try of a message to an entity, linked by cause.
//!
//! A handler may run several times for one message. The node that initiated the message therefore
//! records the span, once it knows the outcome.

use parking_lot::Mutex;
use simpledynamo_data::{
    common::splitmix,
    entity::{MessageKind, SpanId},
};
use simpledynamo_protocol::{names, record::dedup::OpId, ring::NodeId};
use std::{collections::VecDeque, sync::Arc};

/// The number of spans that a node keeps in memory.
const SPANS_MAX: usize = 8_192;

names! {
    SpanOutcome {
        Handled = "handled",
        /// The message had no effect, and its sender was told so.
        Refused = "refused",
        /// The message had no effect, and will be tried again.
        Failed = "failed",
        DeadLetter = "dead letter",
        Unknown = "unknown",
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub id: SpanId,
    pub parent: SpanId,
    pub kind: MessageKind,
    /// The key of the sending entity or job. Empty for a client.
    pub from: String,
    /// The key of the receiving entity or job.
    pub to: String,
    /// The name of the message or job.
    pub message: String,
    pub outcome: SpanOutcome,
    /// The error, unless the message was handled.
    pub reason: String,
    pub node: NodeId,
    /// Microseconds since the Unix epoch.
    pub began: u64,
    /// Microseconds.
    pub took: u64,
    /// The request that carried the message, if it was a single one.
    pub request: Option<OpId>,
}

/// A node's recent spans. Cheap to clone, and usable from any thread.
#[derive(Clone, Debug, Default)]
pub struct SpanLog(Arc<Mutex<RecentSpans>>);

#[derive(Debug, Default)]
struct RecentSpans {
    spans: VecDeque<Span>,
    rng: u64,
}

impl SpanLog {
    /// `seed` must differ between nodes and between their incarnations.
    #[must_use]
    pub fn new(seed: u64) -> SpanLog {
        SpanLog(Arc::new(Mutex::new(RecentSpans { spans: VecDeque::new(), rng: seed })))
    }

    /// Returns the id for a client's message. With `keep`, all spans that it causes go to disk.
    #[must_use]
    pub fn new_id(&self, keep: bool) -> SpanId {
        SpanId::new(splitmix::next(&mut self.0.lock().rng), keep)
    }

    /// Returns the id for a message that the job `from` sends within its span `parent`.
    #[must_use]
    pub fn new_child_id(&self, parent: SpanId, _from: &str) -> SpanId {
        self.new_id(parent.is_sampled())
    }

    pub fn record(&self, span: Span) {
        let spans = &mut self.0.lock().spans;
        if spans.len() == SPANS_MAX {
            spans.pop_front();
        }
        spans.push_back(span);
    }

    /// The spans in memory, oldest first.
    #[must_use]
    pub fn recent(&self) -> Vec<Span> {
        self.0.lock().spans.iter().cloned().collect()
    }
}
