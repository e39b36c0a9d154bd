//! OpenTelemetry export: an `ExportTraceServiceRequest` in the JSON encoding of OTLP.
//!
//! Each node is a resource. A story is a trace with one span for each try of a message. A request
//! is a trace with one span from command to reply, a child span for each message between nodes, and
//! an event for each decision. In OTLP's JSON, ids are hex and 64-bit numbers are strings.

use super::{
    diagram::{Row, diagram},
    entities::message_label,
    stories::Story,
    trace_index::{RequestTrace, is_failure},
};
use serde_json::{Value, json};
use simpledynamo_actors::flow::{Span, SpanOutcome};
use simpledynamo_data::{
    common::splitmix,
    entity::{DeliveryKind, SpanId},
};
use std::collections::BTreeMap;

/// Values of the enums `SpanKind` and `StatusCode`.
const KIND_INTERNAL: u8 = 1;
const KIND_SERVER: u8 = 2;
const KIND_CONSUMER: u8 = 5;
const STATUS_ERROR: u8 = 2;
/// Earlier tries get child ids from this index on, which no real message has.
const FIRST_TRY_INDEX: u64 = 1 << 62;

type SpansByNode = BTreeMap<u32, Vec<Value>>;

#[must_use]
pub fn export(stories: &[Story], requests: &[RequestTrace]) -> Value {
    let mut by_node = SpansByNode::new();
    stories.iter().for_each(|story| add_story(story, &mut by_node));
    requests.iter().for_each(|trace| add_request(trace, &mut by_node));
    let resources = by_node.into_iter().map(|(node, spans)| {
        let service =
            [("service.name", "simpledynamo"), ("service.instance.id", &node.to_string())];
        let scope = json!({"name": "simpledynamo", "version": env!("CARGO_PKG_VERSION")});
        json!({
            "resource": {"attributes": attributes(&service)},
            "scopeSpans": [{"scope": scope, "spans": spans}],
        })
    });
    json!({"resourceSpans": resources.collect::<Vec<_>>()})
}

fn add_story(story: &Story, by_node: &mut SpansByNode) {
    // The spans of untraced messages have no id, and OTLP forbids an id of zeros.
    let or_derived = |id: SpanId| if id == SpanId::NONE { id.child(story.began()) } else { id };
    let trace = trace_id(or_derived(story.root));
    // The last try has the message's id, which its effects name as their parent.
    let mut later_tries: BTreeMap<SpanId, u64> = BTreeMap::new();
    story.spans.iter().for_each(|span| *later_tries.entry(span.id).or_default() += 1);
    for span in &story.spans {
        let Span { from, to, message, reason, .. } = span;
        let later = later_tries.get_mut(&span.id).map_or(0, |count| {
            *count -= 1;
            *count
        });
        let id =
            if later == 0 { or_derived(span.id) } else { span.id.child(FIRST_TRY_INDEX + later) };
        let is_call = matches!(span.kind, DeliveryKind::Ask | DeliveryKind::Look);
        let request = span.request.map(|request| request.to_string()).unwrap_or_default();
        let exported = json!({
            "traceId": trace,
            "spanId": id.to_string(),
            "parentSpanId": parent_id(Some(span.parent).filter(|id| later_tries.contains_key(id))),
            "name": message_label(span),
            "kind": if is_call { KIND_SERVER } else { KIND_CONSUMER },
            "startTimeUnixNano": nanos(span.began),
            "endTimeUnixNano": nanos(span.ended()),
            "attributes": attributes(&[
                ("dynamo.message.id", &span.id.to_string()),
                ("dynamo.message.kind", span.kind.name()),
                ("dynamo.message.name", message),
                ("dynamo.from", from),
                ("dynamo.to", to),
                ("dynamo.outcome", span.outcome.name()),
                ("dynamo.request", &request),
            ]),
            "status": status((span.outcome != SpanOutcome::Handled).then_some(reason)),
        });
        by_node.entry(span.node.0).or_default().push(exported);
    }
}

fn add_request(trace: &RequestTrace, by_node: &mut SpansByNode) {
    let (drawn, op) = (diagram(trace), trace.request);
    let root = SpanId(op.router.0.into()).child(op.incarnation).child(op.seq);
    let node = |column: usize| drawn.columns.get(column).map_or(0, |column| column.node);
    let (mut events, mut last) = (Vec::new(), 0);
    for (row, index) in drawn.rows.iter().zip(0..) {
        match row {
            Row::Note(note) => {
                last = note.at.max(last);
                events.push(json!({
                    "timeUnixNano": nanos(drawn.began + note.at),
                    "name": note.label,
                    "attributes": attributes(&[("dynamo.node", &node(note.column).to_string())]),
                }));
            }
            // The client's two arrows are the ends of the root span.
            Row::Arrow(arrow) if arrow.from == 0 || arrow.to == 0 => {}
            Row::Arrow(arrow) => {
                let arrived = drawn.began + arrow.at;
                by_node.entry(node(arrow.from)).or_default().push(json!({
                    "traceId": trace_id(root),
                    "spanId": root.child(index).to_string(),
                    "parentSpanId": root.to_string(),
                    "name": arrow.label,
                    "kind": KIND_INTERNAL,
                    "startTimeUnixNano": nanos(arrived.saturating_sub(arrow.travel.unwrap_or(0))),
                    "endTimeUnixNano": nanos(arrived),
                    "attributes": attributes(&[("dynamo.to", &node(arrow.to).to_string())]),
                    "status": status(arrow.travel.is_none().then_some(&arrow.lost)),
                }));
            }
        }
    }
    let (command, key) = drawn.title.split_once(' ').unwrap_or(("request", ""));
    let outcome = if drawn.took.is_some() { &drawn.outcome } else { "not answered" };
    by_node.entry(op.router.0).or_default().push(json!({
        "traceId": trace_id(root),
        "spanId": root.to_string(),
        "name": command,
        "kind": KIND_SERVER,
        "startTimeUnixNano": nanos(drawn.began),
        "endTimeUnixNano": nanos(drawn.began.saturating_add(drawn.took.unwrap_or(last))),
        "attributes": attributes(&[
            ("db.operation.name", command),
            ("dynamo.key", key),
            ("dynamo.outcome", outcome),
            ("dynamo.request", &drawn.request),
        ]),
        "events": events,
        "status": status(is_failure(outcome).then_some(outcome)),
    }));
}

fn trace_id(root: SpanId) -> String {
    format!("{root}{:016x}", splitmix::nth(root.0, 1))
}

fn parent_id(parent: Option<SpanId>) -> String {
    parent.filter(|id| *id != SpanId::NONE).map(|id| id.to_string()).unwrap_or_default()
}

fn nanos(micros: u64) -> String {
    micros.saturating_mul(1_000).to_string()
}

/// Omits empty values.
fn attributes(pairs: &[(&str, &str)]) -> Value {
    let pairs = pairs.iter().filter(|(_, value)| !value.is_empty());
    pairs.map(|(key, value)| json!({"key": key, "value": {"stringValue": value}})).collect()
}

fn status(error: Option<&str>) -> Value {
    error.map_or_else(|| json!({}), |error| json!({"code": STATUS_ERROR, "message": error}))
}
