//! Spans: one record for each try of a message to an entity or remote actor, linked by cause.
//!
//! A handler may run several times for one message. The node that initiated the message therefore
//! records the span, once it knows the outcome.

use serde::{Deserialize, Serialize};
use simpledynamo_data::entity::{DeliveryKind, SpanId};
use simpledynamo_protocol::{names, record::dedup::OpId, ring::NodeId};
use std::fmt;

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
    pub kind: DeliveryKind,
    /// The key of the sending entity, job or [remote actor](ActorKey). Empty for a client.
    pub from: String,
    /// The key of the receiving entity, topic, job or remote actor.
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

const ACTOR_PREFIX: &str = "@actor/";

/// A remote actor as the sender or receiver of a span: `@actor/5554/printer`.
#[derive(Clone, Copy, Debug)]
pub struct ActorKey<'a> {
    pub node: NodeId,
    pub name: &'a str,
}

impl<'a> ActorKey<'a> {
    #[must_use]
    pub fn parse(key: &'a str) -> Option<ActorKey<'a>> {
        let (node, name) = key.strip_prefix(ACTOR_PREFIX)?.split_once('/')?;
        Some(ActorKey { node: NodeId(node.parse().ok()?), name })
    }

    /// Whether a filter such as `printer` or `5554/printer` selects the actor.
    #[must_use]
    pub fn matches(self, filter: &str) -> bool {
        match filter.split_once('/') {
            Some((node, name)) => name == self.name && node.parse::<u32>() == Ok(self.node.0),
            None => filter == self.name,
        }
    }
}

impl fmt::Display for ActorKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ACTOR_PREFIX}{}/{}", self.node.0, self.name)
    }
}

/// A span in the flow files. Fields may be added, but are never renamed or redefined.
#[derive(Serialize, Deserialize)]
struct SpanJson {
    v: u32,
    event: String,
    wall: u64,
    node: u32,
    span: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<String>,
    kind: String,
    from: String,
    to: String,
    name: String,
    took: u64,
    outcome: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reason: String,
}

/// Parses a span id, which has 16 hex digits.
#[must_use]
pub fn span_id(text: &str) -> Option<SpanId> {
    let is_id = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    u64::from_str_radix(text, 16).ok().filter(|_| is_id).map(SpanId)
}

impl Span {
    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn ended(&self) -> u64 {
        self.began.saturating_add(self.took)
    }

    /// Encodes the span as one line of JSON, with its newline.
    #[must_use]
    pub fn to_line(&self) -> String {
        let json = SpanJson {
            v: super::VERSION,
            event: "span".to_owned(),
            wall: self.began,
            node: self.node.0,
            span: self.id.to_string(),
            parent: (self.parent != SpanId::NONE).then(|| self.parent.to_string()),
            request: self.request.map(|request| request.to_string()),
            kind: self.kind.name().to_owned(),
            from: self.from.clone(),
            to: self.to.clone(),
            name: self.message.clone(),
            took: self.took,
            outcome: self.outcome.name().to_owned(),
            reason: self.reason.clone(),
        };
        serde_json::to_string(&json).unwrap_or_default() + "\n"
    }

    /// Whether a line of a flow file is a span instead of a flow record.
    #[must_use]
    pub fn is_line(line: &str) -> bool {
        line.starts_with(r#"{"v":1,"event":"span","#)
    }

    #[must_use]
    pub fn from_line(line: &str) -> Option<Span> {
        let json: SpanJson = serde_json::from_str(line).ok()?;
        Some(Span {
            id: span_id(&json.span)?,
            parent: json.parent.map_or(Some(SpanId::NONE), |parent| span_id(&parent))?,
            kind: DeliveryKind::ALL.into_iter().find(|kind| kind.name() == json.kind)?,
            from: json.from,
            to: json.to,
            message: json.name,
            outcome: json.outcome.parse().ok()?,
            reason: json.reason,
            node: NodeId(json.node),
            began: json.wall,
            took: json.took,
            request: json.request.as_deref().map(super::request_id).transpose().ok()?,
        })
    }
}

/// The line in the message log: `1797913846514000 - "order/7" → "stock/cup" send Reserve, span
/// 5c0e…, caused by 91d2… (handled)`.
impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Span { id, parent, kind, from, to, message, outcome, reason, began, .. } = self;
        match self.request {
            Some(request) => write!(f, "{began} {request} ")?,
            None => write!(f, "{began} - ")?,
        }
        if from.is_empty() {
            f.write_str("client")?
        } else {
            write!(f, "{from:?}")?
        }
        write!(f, " → {to:?} {} {}, span {id}", kind.name(), message.escape_debug())?;
        if *parent != SpanId::NONE {
            write!(f, ", caused by {parent}")?;
        }
        if reason.is_empty() {
            write!(f, " ({})", outcome.name())
        } else {
            write!(f, " ({}: {reason:?})", outcome.name())
        }
    }
}
