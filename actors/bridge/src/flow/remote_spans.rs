//! Spans of the calls to remote actors.
//!
//! The node that learns a call's outcome records it. For a `send` that is the sender. For a
//! `do_send` it is the receiver, unless the message cannot leave.

use super::{Span, SpanLog, SpanOutcome, span::ActorKey, span_log::SpanText};
use simpledynamo_base::common::clock::Clock;
use simpledynamo_data::entity::{DeliveryKind, SpanId};
use simpledynamo_protocol::{
    message::{CallContext, RemoteErrorKind},
    record::Key,
    ring::NodeId,
};
use std::{cell::RefCell, fmt::Write, sync::Arc};

thread_local! {
    /// The receiver's key, so that a span needs no allocation.
    static BUFFER: RefCell<String> = const { RefCell::new(String::new()) };
}

pub struct RemoteSpans {
    pub log: SpanLog,
    pub clock: Clock,
    pub me: NodeId,
}

/// A call whose outcome is not known yet.
pub struct OpenSpan {
    spans: Arc<RemoteSpans>,
    context: CallContext,
    kind: DeliveryKind,
    target: Key,
    to: NodeId,
    /// Microseconds since the Unix epoch.
    began: u64,
}

impl RemoteSpans {
    /// Gives a call its span id.
    pub fn new_context(&self, origin: &CallContext) -> CallContext {
        if !self.log.is_on() {
            return CallContext::default();
        }
        CallContext { span: self.log.new_id_below(SpanId(origin.parent)).0, ..origin.clone() }
    }

    /// Returns `None` for an untraced call.
    pub fn open(
        self: &Arc<Self>,
        context: &CallContext,
        kind: DeliveryKind,
        target: &Key,
        to: NodeId,
    ) -> Option<OpenSpan> {
        (SpanId(context.span) != SpanId::NONE).then(|| OpenSpan {
            spans: self.clone(),
            context: context.clone(),
            kind,
            target: target.clone(),
            to,
            began: self.clock.wall_micros(),
        })
    }
}

impl OpenSpan {
    pub fn finish(self, error: Option<&RemoteErrorKind>) {
        let RemoteSpans { log, clock, me } = &*self.spans;
        let outcome = match error {
            None => SpanOutcome::Handled,
            Some(error) if error.may_be_handled() => SpanOutcome::Unknown,
            Some(_) => SpanOutcome::Refused,
        };
        let span = Span {
            id: SpanId(self.context.span),
            parent: SpanId(self.context.parent),
            kind: self.kind,
            from: String::new(),
            to: String::new(),
            message: String::new(),
            outcome,
            reason: String::new(),
            node: *me,
            began: self.began,
            took: clock.wall_micros().saturating_sub(self.began),
            request: None,
        };
        let from = String::from_utf8_lossy(self.context.sender.as_deref().unwrap_or_default());
        let target = String::from_utf8_lossy(&self.target);
        let (name, message) = target.rsplit_once('/').unwrap_or_default();
        // An error's details can quote the message, which is never recorded.
        let reason = error.map_or("", RemoteErrorKind::summary);
        BUFFER.with_borrow_mut(|to| {
            to.clear();
            // Writing to a string does not fail.
            let _ = write!(to, "{}", ActorKey { node: self.to, name });
            let text = SpanText { from: &from, to: to.as_str(), message, reason };
            log.record_parts(span, &text, None);
        });
    }
}
