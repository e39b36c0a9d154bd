//! Recent requests of all nodes, and the sequence diagram of one request.
//!
//! Both are built from the flow records in the nodes' memory ([`crate::flow`]). The merging runs on
//! a blocking thread, so that it does not delay the actors.
//!
//! Under load, memory holds a second of records or less. `dynamo flow` reads older records from the
//! files, if they were written.

use super::super::{HttpState, client};
use crate::{
    config::Node,
    flow::{Diagram, RequestSummary, RequestTrace, TraceIndex, diagram, display_key},
};
use axum::{
    Json,
    extract::{Path, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::future::join_all;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use simpledynamo_actors::flow::{Filter, request_id};
use simpledynamo_protocol::record::dedup::OpId;
use std::time::Duration;
use tokio::{
    task::{JoinError, spawn_blocking},
    time::timeout,
};

const REQUESTS_PER_NODE: usize = 40;
/// The limit on trace records fetched from one node. A request causes far fewer there, even if it
/// is retried at every replica.
const RECORDS_PER_NODE: usize = 4_096;
/// Allowance for clock skew between nodes.
const SLACK_MICROS: u64 = 1_000_000;
/// The smaller allowance for clock skew in a query that filters only by time, and therefore matches
/// many records.
const NEAR_MICROS: u64 = 50_000;
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The names under which flow records show the variants of `TxnStep`.
const TRANSACTION_STEPS: [&str; 9] =
    ["LOOK", "VOTE", "PEEK", "INSPECT", "PIECE", "SETTLE", "FINISH", "APPLY", "FORGET"];

#[derive(Serialize)]
struct RequestRow {
    id: String,
    node: u32,
    /// Unix microseconds.
    began: u64,
    command: String,
    /// Non-printable and non-ASCII bytes are escaped.
    key: String,
    /// Microseconds; `None` while the request is in progress.
    took: Option<u64>,
    outcome: String,
    attempts: u64,
    /// Whether this is an internal step of a transaction, and not a client's command.
    is_step: bool,
}

impl From<RequestSummary> for RequestRow {
    fn from(summary: RequestSummary) -> RequestRow {
        RequestRow {
            id: summary.request.to_string(),
            node: summary.request.router.0,
            began: summary.began,
            is_step: TRANSACTION_STEPS.contains(&summary.command.as_str()),
            command: summary.command,
            key: display_key(&summary.key).into_owned(),
            took: summary.took,
            outcome: summary.outcome,
            attempts: summary.attempts,
        }
    }
}

/// The response of `/view/requests`.
#[derive(Serialize)]
struct RequestList {
    /// Newest first.
    requests: Vec<RequestRow>,
    /// Nodes that did not answer.
    silent: Vec<u32>,
}

/// `/view/requests/own`: this node's command and reply records, as JSON Lines.
pub(super) async fn own(State(state): State<HttpState>) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/x-ndjson")];
    // Each request has two trace records: its command and its reply.
    (kind, state.node.flow.requests(2 * REQUESTS_PER_NODE)).into_response()
}

/// Serves `/view/requests`: the recent requests of all nodes.
pub(super) async fn recent(State(state): State<HttpState>) -> Response {
    let own = || state.node.flow.requests(2 * REQUESTS_PER_NODE);
    let (texts, silent) = gather(&state, "/view/requests/own", own).await;
    let requests = spawn_blocking(move || {
        let index = read(&texts);
        // Skip requests whose command is unknown because newer trace records have overwritten it.
        let complete = index.summaries().into_iter().filter(|summary| !summary.command.is_empty());
        // The nodes and this page poll these keys, which would crowd out the clients' requests.
        let complete = complete.filter(|summary| !summary.key.starts_with("@entities/"));
        let mut requests: Vec<_> = complete.map(RequestRow::from).collect();
        requests.reverse();
        requests
    });
    match requests.await {
        Ok(requests) => Json(RequestList { requests, silent }).into_response(),
        Err(_) => broken(),
    }
}

/// Serves `/view/request/ID`: the [`Diagram`] of one request.
pub(super) async fn request(State(state): State<HttpState>, Path(id): Path<String>) -> Response {
    let id = match request_id(&id) {
        Ok(id) => id,
        Err(what) => return (StatusCode::BAD_REQUEST, format!("{what}\n")).into_response(),
    };
    // First find the request's key and time, which narrow the second query.
    let filter = Filter { request: Some(id), limit: RECORDS_PER_NODE, ..Filter::default() };
    let path = format!("/flow?request={id}&most={RECORDS_PER_NODE}");
    let (texts, _) = gather(&state, &path, || state.node.flow.lines(&filter)).await;
    let Ok(summary) = spawn_blocking(move || read(&texts).summary(id)).await else {
        return broken();
    };
    let Some(summary) = summary else { return forgotten(id) };
    let since = summary.began.saturating_sub(SLACK_MICROS);
    let until = summary.began + summary.took.unwrap_or(0) + SLACK_MICROS;
    let filter = Filter { key: summary.key.parse().ok(), since, until, ..filter };
    let mut path = format!("{path}&since={since}&until={until}");
    if filter.key.is_some() {
        path.push_str("&key=");
        path.extend(utf8_percent_encode(&summary.key, NON_ALPHANUMERIC));
    }
    let (texts, silent) = gather(&state, &path, || state.node.flow.lines(&filter)).await;
    let (traced, silent) = match trace(texts.clone(), id).await {
        Ok(Some(traced)) if traced.needs_search_by_time() => {
            let near = SLACK_MICROS - NEAR_MICROS;
            let (since, until) = (since.saturating_add(near), until - near);
            let path = format!("/flow?most={RECORDS_PER_NODE}&since={since}&until={until}");
            let filter = Filter { since, until, limit: RECORDS_PER_NODE, ..Filter::default() };
            let (more, silent) = gather(&state, &path, || state.node.flow.lines(&filter)).await;
            (trace([texts, more].concat(), id).await, silent)
        }
        other => (other, silent),
    };
    match traced {
        Ok(Some(traced)) => Json(with_silent(diagram(&traced), &silent)).into_response(),
        Ok(None) => forgotten(id),
        Err(_) => broken(),
    }
}

async fn trace(texts: Vec<String>, id: OpId) -> Result<Option<RequestTrace>, JoinError> {
    spawn_blocking(move || read(&texts).trace(id)).await
}

fn with_silent(mut drawn: Diagram, silent: &[u32]) -> Diagram {
    let notes = silent.iter().map(|node| format!("the records of node {node}: it does not answer"));
    drawn.missing.extend(notes);
    drawn
}

/// Fetches `path` from all peers, and calls `own` for this node. Also returns the ids of the peers
/// that did not answer.
async fn gather(
    state: &HttpState,
    path: &str,
    own: impl FnOnce() -> Vec<u8>,
) -> (Vec<String>, Vec<u32>) {
    let me = state.settings.me;
    let nodes = state.settings.nodes.borrow().clone();
    let peers = nodes.iter().filter(|node| node.id != me);
    let passwords = &state.settings.users.passwords();
    let pending = peers.map(async |node: &Node| {
        let text = timeout(PEER_TIMEOUT, client::get(node, path, passwords)).await;
        text.ok().and_then(Result::ok).ok_or(node.id.0)
    });
    let answers = join_all(pending).await;
    let mut texts = vec![String::from_utf8_lossy(&own()).into_owned()];
    let mut silent = Vec::new();
    for answer in answers {
        match answer {
            Ok(text) => texts.push(text),
            Err(node) => silent.push(node),
        }
    }
    (texts, silent)
}

fn read(texts: &[String]) -> TraceIndex {
    let mut index = TraceIndex::default();
    texts.iter().for_each(|text| index.read(text));
    index
}

fn forgotten(id: OpId) -> Response {
    let what = format!(
        "no reachable node has request {id} in memory: its records may be in the files, see \
         `dynamo flow --request {id}`\n"
    );
    (StatusCode::NOT_FOUND, what).into_response()
}

fn broken() -> Response {
    (StatusCode::INTERNAL_SERVER_ERROR, "the records could not be merged\n").into_response()
}
