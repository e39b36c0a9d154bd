//! Trace context propagation: links the messages of a remote actor or job to their cause.

use simpledynamo_actors::flow::stored_key;
use simpledynamo_data::entity::SpanId;
use simpledynamo_protocol::{message::CallContext, record::Key};
use std::cell::Cell;

thread_local! {
    /// The span of the remote call whose handler runs on this thread.
    static CURRENT: Cell<SpanId> = const { Cell::new(SpanId::NONE) };
}

/// Sets the current span until it is dropped.
pub(super) struct SpanGuard {
    previous: SpanId,
}

impl SpanGuard {
    pub(super) fn enter(span: SpanId) -> SpanGuard {
        SpanGuard { previous: CURRENT.replace(span) }
    }
}

impl Drop for SpanGuard {
    fn drop(&mut self) {
        CURRENT.set(self.previous);
    }
}

/// The sender and the cause of the messages that pass through one `Ring`.
pub(crate) struct SpanOrigin {
    pub(crate) sender: Key,
    parent: SpanId,
}

impl SpanOrigin {
    pub(crate) fn new(sender: &str, parent: SpanId) -> SpanOrigin {
        SpanOrigin { sender: stored_key(sender).as_str().into(), parent }
    }

    pub(crate) fn parent(&self) -> SpanId {
        let current = CURRENT.get();
        if current == SpanId::NONE { self.parent } else { current }
    }

    pub(super) fn context(&self) -> CallContext {
        CallContext { span: 0, parent: self.parent().0, sender: Some(self.sender.clone()) }
    }
}

/// A clone captures the current span. actix has no hook around a handler's futures, but they cannot
/// borrow the actor, so they own a handle that the handler has cloned.
impl Clone for SpanOrigin {
    fn clone(&self) -> SpanOrigin {
        SpanOrigin { sender: self.sender.clone(), parent: self.parent() }
    }
}
