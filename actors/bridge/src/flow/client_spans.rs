//! Spans of the asks, looks, atomic calls and publications of clients, jobs and remote actors.
//!
//! The router records them when their request ends. If a transaction continues the request, the
//! router only notes the start, and the last request or the transaction records the spans.

use super::{Span, SpanLog, SpanOutcome, span_log::SpanText};
use simpledynamo_data::common::error_code::may_have_applied;
use simpledynamo_data::{
    entity::{Invocation, SpanId},
    operation::Command,
};
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use std::ops::Range;

/// The reason in the reply record of a request whose messages a transaction continues.
pub const CONTINUED: &str = "continued";

/// The messages of one command.
pub struct ClientSpans {
    /// The id that the front end gave the command.
    id: SpanId,
    messages: Vec<Invocation>,
}

impl ClientSpans {
    /// Returns `None` if the command has no message from a client, or flow records are off.
    pub fn of(log: &SpanLog, command: &Command) -> Option<ClientSpans> {
        let Command::Call(call) = command else { return None };
        let messages = if log.is_on() { Invocation::traced(command) } else { Vec::new() };
        (!messages.is_empty()).then(|| ClientSpans { id: SpanId(call.seed()), messages })
    }

    pub fn is_sampled(&self) -> bool {
        self.id.is_sampled()
    }

    /// Notes the command's first request, for the spans that are recorded later.
    pub fn defer(&self, log: &SpanLog, request: OpId, began: u64) {
        if self.id != SpanId::NONE {
            log.update_start(self.id, |start| _ = start.request.get_or_insert((request, began)));
        }
    }

    /// Records the final outcome. `time` is in microseconds since the Unix epoch, and `error` is
    /// the text for the client.
    pub fn record(
        &self,
        log: &SpanLog,
        node: NodeId,
        request: Option<OpId>,
        time: Range<u64>,
        error: Option<&str>,
    ) {
        let outcome = match error {
            None => SpanOutcome::Handled,
            Some(text) if may_have_applied(text) => SpanOutcome::Unknown,
            Some(_) => SpanOutcome::Refused,
        };
        for Invocation { span: id, parent, kind, key, message, .. } in &self.messages {
            let span = Span {
                id: *id,
                parent: *parent,
                kind: *kind,
                from: String::new(),
                to: String::new(),
                message: String::new(),
                outcome,
                reason: String::new(),
                node,
                began: time.start,
                took: time.end.saturating_sub(time.start),
                request,
            };
            let (to, message) = (String::from_utf8_lossy(key), String::from_utf8_lossy(message));
            let reason = error.unwrap_or_default();
            let text = SpanText { from: "", to: &to, message: &message, reason };
            log.record_parts(span, &text, Some(self.id));
        }
    }
}
