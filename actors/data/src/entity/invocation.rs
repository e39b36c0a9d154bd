//! Invocations: the messages that a client's command carries.

use super::{ASK, ATOMIC, BodyForm, CALL, DELETE, DeliveryKind, LOOK, SpanId, topics::PUBLISH};
use crate::{operation::Command, types::packed};
use bytes::Bytes;

/// One message from a client to an entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invocation {
    pub span: SpanId,
    /// For the later messages of an atomic call, the span of the first.
    pub parent: SpanId,
    pub kind: DeliveryKind,
    pub key: Bytes,
    pub message: Bytes,
    pub body: Bytes,
    pub form: BodyForm,
}

impl Invocation {
    /// The messages of a command that get spans: its [`invocations`], or its publication to a topic.
    #[must_use]
    pub fn traced(command: &Command) -> Vec<Invocation> {
        let Command::Call(call) = command else { return Vec::new() };
        if packed::first(&call.args) != Some(PUBLISH.as_bytes()) {
            return invocations(command);
        }
        let args = call.args().unwrap_or_default();
        let [_, key, _, json] = args.as_slice() else { return Vec::new() };
        vec![Invocation {
            span: SpanId(call.seed),
            parent: SpanId::NONE,
            kind: DeliveryKind::Ask,
            key: key.clone(),
            message: "Publish".into(),
            body: json.clone(),
            form: BodyForm::Json,
        }]
    }
}

/// Decodes the messages of an ask, a look or an atomic call. Empty for any other command.
#[must_use]
pub fn invocations(command: &Command) -> Vec<Invocation> {
    let Command::Call(call) = command else { return Vec::new() };
    // The router asks this of every command, so others must not be unpacked.
    if !packed::first(&call.args).is_some_and(has_invocations) {
        return Vec::new();
    }
    parse(&call.args().unwrap_or_default(), SpanId(call.seed)).0
}

fn has_invocations(command: &[u8]) -> bool {
    [ASK, LOOK, CALL, ATOMIC].iter().any(|known| command == known.as_bytes())
}

/// Returns the messages in `args`, and their idempotency key.
pub(crate) fn parse(args: &[Bytes], span: SpanId) -> (Vec<Invocation>, Option<&Bytes>) {
    let Some((name, rest)) = args.split_first() else { return (Vec::new(), None) };
    if !has_invocations(name) {
        return (Vec::new(), None);
    }
    let kind = if name == LOOK { DeliveryKind::Look } else { DeliveryKind::Ask };
    let form = if name == CALL { BodyForm::Json } else { BodyForm::Binary };
    let (messages, id) = rest.as_chunks::<3>();
    let invocation = |([key, message, body], index): (&[Bytes; 3], u64)| {
        // Handlers number their messages from 0, so these count from the other end.
        let (span, parent) =
            if index == 0 { (span, SpanId::NONE) } else { (span.child(!index), span) };
        let (key, message, body) = (key.clone(), message.clone(), body.clone());
        Invocation { span, parent, kind, key, message, body, form }
    };
    (messages.iter().zip(0..).map(invocation).collect(), id.first())
}

/// Returns the idempotency key of an ask or an atomic call.
#[must_use]
pub fn idempotency_id(command: &Command) -> Option<Bytes> {
    let Command::Call(call) = command else { return None };
    parse(&call.args()?, SpanId::NONE).1.cloned()
}

#[must_use]
pub fn is_atomic(command: &Command) -> bool {
    has_name(command, ATOMIC)
}

#[must_use]
pub fn is_delete(command: &Command) -> bool {
    has_name(command, DELETE)
}

fn has_name(command: &Command, name: &str) -> bool {
    let Command::Call(call) = command else { return false };
    call.args().is_some_and(|args| args.first().is_some_and(|first| first == name))
}
