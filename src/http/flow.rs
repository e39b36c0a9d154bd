//! `/flow`: the flow records (trace events) in memory as JSON Lines, oldest first.
//!
//! The response holds the newest [`RECORDS_MAX`] records at most. The query parameters `request`
//! and `key` filter them; records about the whole node are always included. `since` and `until` are
//! microseconds since the Unix epoch. `after` skips records up to that sequence number, but only if
//! the parameter `life` equals the node's current incarnation.
//!
//! `/flow/spans`: the spans in memory that ended at `since` or later, in the same form. With
//! `failed`, a list of span ids with commas, it has only the last failed try of each.

use super::HttpState;
use axum::{
    extract::{Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::Deserialize;
use simpledynamo_actors::flow::{Filter, Span, request_id, span_id};
use tokio::task::spawn_blocking;

/// The limit on trace records per response. This many are about 5 MB, and take the node's thread
/// tens of milliseconds to format.
const RECORDS_MAX: usize = 16_384;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FlowQuery {
    request: Option<String>,
    key: Option<String>,
    since: u64,
    until: u64,
    life: u64,
    after: u64,
    most: Option<usize>,
}

impl FlowQuery {
    fn filter(&self) -> Result<Filter, String> {
        Ok(Filter {
            request: self.request.as_deref().map(request_id).transpose()?,
            key: self.key.as_deref().map(str::parse).transpose()?,
            since: self.since,
            until: self.until,
            incarnation: self.life,
            after: self.after,
            limit: self.most.unwrap_or(RECORDS_MAX).min(RECORDS_MAX),
        })
    }
}

pub(super) async fn records(
    State(state): State<HttpState>,
    Query(query): Query<FlowQuery>,
) -> Response {
    match query.filter() {
        Err(what) => (StatusCode::BAD_REQUEST, format!("{what}\n")).into_response(),
        Ok(filter) => {
            let kind = [(header::CONTENT_TYPE, "application/x-ndjson")];
            (kind, state.node.flow.lines(&filter)).into_response()
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SpanQuery {
    since: u64,
    failed: Option<String>,
}

pub(super) async fn spans(
    State(state): State<HttpState>,
    Query(SpanQuery { since, failed }): Query<SpanQuery>,
) -> Response {
    let ids = failed.map(|ids| ids.split(',').map(|id| span_id(id).ok_or(())).collect());
    let Ok(ids) = ids.transpose() else {
        return (StatusCode::BAD_REQUEST, "a span id has 16 hex digits\n").into_response();
    };
    let lines = move || {
        let log = &state.node.spans;
        let spans = ids.map_or_else(|| log.ended_since(since), |ids| log.last_failures(&ids));
        spans.iter().filter(|span| span.ended() >= since).map(Span::to_line).collect()
    };
    let lines: Result<String, _> = spawn_blocking(lines).await;
    let kind = [(header::CONTENT_TYPE, "application/x-ndjson")];
    lines.map_or_else(|_| super::unavailable(), |lines| (kind, lines).into_response())
}
