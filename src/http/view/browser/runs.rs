//! `/view/runs`: one page of a workflow's runs. `/view/run`: one run, with one page of its steps.
//!
//! No index has the runs by status, so a list reads the state of each run.

use super::{
    BrowseError, Browsed, HttpState, UserCommands, bytes, decode, entity, listing, respond,
};
use crate::{
    common::printable::quoted,
    http::run_report::{RunRow, RunsPage, StepsPage},
    users::User,
};
use axum::{
    Extension,
    extract::{Query, State},
    http::StatusCode,
    response::Response,
};
use futures::future::try_join_all;
use serde::Deserialize;
use simpledynamo_actors::entity::{
    self as encoding,
    payload::clipped,
    workflow::{DescribeRun, RunDescription, RunState, RunStatus},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// A page ends once it has this many runs.
const PAGE_RUNS: usize = 50;
/// The same for the time of a search, so that other requests get their turn.
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// The length at which a list cuts a key or an error.
const TEXT_BYTES_MAX: usize = 1_024;
/// More steps with the longest texts would exceed the size that a client accepts.
const PAGE_STEPS: usize = 200;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RunsQuery {
    /// In hex.
    workflow: String,
    status: Option<RunStatus>,
    cursor: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct StepsQuery {
    /// `WORKFLOW/KEY`, in hex.
    key: String,
    /// The number of steps to skip.
    #[serde(default)]
    cursor: usize,
}

pub(in crate::http) async fn runs(
    State(state): State<HttpState>,
    Extension(user): Extension<Arc<User>>,
    Query(query): Query<RunsQuery>,
) -> Response {
    respond(&state, list(&state, user, query)).await
}

pub(in crate::http) async fn run(
    State(state): State<HttpState>,
    Extension(user): Extension<Arc<User>>,
    Query(query): Query<StepsQuery>,
) -> Response {
    respond(&state, describe(&state, user, query)).await
}

async fn list(state: &HttpState, user: Arc<User>, query: RunsQuery) -> Browsed<RunsPage> {
    let literal = decode("workflow", &query.workflow)?.into_iter().flat_map(|byte| [b'\\', byte]);
    let pattern = Vec::from_iter(literal.chain(*b"/*"));
    let commands = &UserCommands::open(state, user, None).await?;
    let has_groups = !state.node.ring.get().groups().is_empty();
    let began = Instant::now();
    let mut page = RunsPage { runs: Vec::new(), next: query.cursor };
    loop {
        let (keys, next) = listing::scan(commands, &pattern, page.next, has_groups).await?;
        let rows = try_join_all(keys.iter().map(|key| row(commands, key))).await?;
        let is_wanted = |row: &RunRow| query.status.is_none_or(|it| it == row.summary.status);
        page.runs.extend(rows.into_iter().flatten().filter(is_wanted));
        page.next = next;
        if page.next.is_none() || page.runs.len() >= PAGE_RUNS || began.elapsed() > SEARCH_TIME {
            return Ok(page);
        }
    }
}

/// `None` if the key holds no entity, or one that has ended.
async fn row(commands: &UserCommands, key: &[u8]) -> Browsed<Option<RunRow>> {
    let stored = match entity::header(commands, key).await {
        Err(BrowseError(StatusCode::CONFLICT, _)) => None,
        stored => stored?.filter(|it| !it.has_ended),
    };
    let Some(stored) = stored else { return Ok(None) };
    let run: RunState = encoding::decode(&stored.state)
        .map_err(|why| BrowseError::invalid(format!("{} holds no run: {why}", quoted(key))))?;
    let mut summary = run.summary();
    summary.error = summary.error.map(|error| clipped(&error, TEXT_BYTES_MAX));
    Ok(Some(RunRow { run: clipped(&String::from_utf8_lossy(key), TEXT_BYTES_MAX), summary }))
}

async fn describe(state: &HttpState, user: Arc<User>, query: StepsQuery) -> Browsed<StepsPage> {
    let key = decode("key", &query.key)?;
    let commands = UserCommands::open(state, user, None).await?;
    let request = DescribeRun { skip: query.cursor, count: PAGE_STEPS };
    // Unlike `DYNAMO CALL`, a look needs no permission to write.
    let body = postcard::to_vec(&request).map_err(|_| BrowseError::unexpected())?;
    let reply = commands.call(&[b"DYNAMO", b"LOOK", &key, b"DescribeRun", &body]).await?;
    let run: RunDescription =
        encoding::decode(bytes(&reply)?).map_err(|_| BrowseError::unexpected())?;
    let end = query.cursor.saturating_add(run.steps.len());
    let next = (!run.steps.is_empty() && end < run.step_count).then(|| end.to_string());
    Ok(StepsPage { run, next })
}
