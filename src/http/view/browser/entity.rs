//! `/view/entity`: the [report](crate::http::entity_report) on one entity, or `null` without one.
//!
//! An entity stores the number of a message's failed tries, but not their errors. These come from the
//! spans in the nodes' memory. A span may concern any key, so they need the permissions of `/flow`.

use super::{BrowseError, Browsed, HttpState, UserCommands, bytes, decode, respond, value};
use crate::{
    common::printable::quoted,
    http::{
        auth::Access,
        client,
        entity_report::{EntityReport, JobReport, PAYLOAD_BYTES_MAX, RowReport, TableReport, name},
    },
    users::User,
};
use axum::{
    Extension,
    extract::{Query, State},
    response::Response,
};
use futures::future::join_all;
use serde::Deserialize;
use simpledynamo_actors::{
    entity::payload::Payload,
    entity::workflow::run_row_json,
    flow::{Span, span_id},
};
use simpledynamo_data::{frame::Frame, types::StoredEntity, value::database::Database};
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use tokio::time::timeout;

/// The rows that a report has of each table.
const ROWS_PER_TABLE: usize = 10;
/// The most rows in a report, unless the entity has even more tables.
const ROWS_MAX: usize = 100;
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct EntityQuery {
    db: Option<String>,
    /// In hex.
    key: String,
    /// The only table whose rows are read, in hex.
    table: Option<String>,
    /// The position of the first row.
    #[serde(default)]
    from: usize,
}

pub(in crate::http) async fn entity(
    State(state): State<HttpState>,
    Extension(user): Extension<Arc<User>>,
    Query(query): Query<EntityQuery>,
) -> Response {
    respond(&state, read(&state, user, query)).await
}

/// Reads the entity at `key` without its rows.
pub(super) async fn header(commands: &UserCommands, key: &[u8]) -> Browsed<Option<StoredEntity>> {
    match commands.call(&[b"DYNAMO", b"INSPECT", key]).await? {
        Frame::Nil => Ok(None),
        Frame::Bulk(header) => {
            StoredEntity::from_header(&header).map(Some).ok_or_else(BrowseError::unexpected)
        }
        _ => Err(BrowseError::unexpected()),
    }
}

async fn read(
    state: &HttpState,
    user: Arc<User>,
    query: EntityQuery,
) -> Browsed<Option<EntityReport>> {
    let key = &decode("key", &query.key)?[..];
    let may_read_spans = Access::Keys.is_allowed(&user.rules());
    let commands = &UserCommands::open(state, user, query.db.as_deref()).await?;
    let Some(entity) = header(commands, key).await? else { return Ok(None) };
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX);
    let mut report = EntityReport::of(key, entity, state.settings.entities, now);
    add_tables(commands, key, &query, &mut report).await?;
    add_jobs(commands, &mut report).await;
    if may_read_spans {
        add_errors(state, &mut report).await;
    }
    if report.without_error().next().is_some() {
        report.warnings.push(match may_read_spans {
            true => "a last error is missing, because no running node has it in memory".to_owned(),
            false => format!("the last errors need {}", Access::Keys.needs()),
        });
    }
    Ok(Some(report))
}

async fn add_tables(
    commands: &UserCommands,
    key: &[u8],
    query: &EntityQuery,
    report: &mut EntityReport,
) -> Browsed<()> {
    let Some(mut tables) = value::tables(commands, key).await? else {
        report.warnings.push("the tables need permission to run DYNAMO ROWS".to_owned());
        return Ok(());
    };
    let mut rows_per_table = (ROWS_MAX / tables.len().max(1)).clamp(1, ROWS_PER_TABLE);
    if let Some(chosen) = &query.table {
        let chosen = decode("table", chosen)?;
        tables.retain(|table| table.name.as_bytes() == chosen);
        if tables.is_empty() {
            let why = format!("the entity has no rows in a table {}", quoted(&chosen));
            return Err(BrowseError::invalid(why));
        }
        rows_per_table = ROWS_MAX;
    }
    for table in tables {
        let first = query.from.min(table.rows);
        let row = |(position, [key, version, value]): (usize, [Frame; 3])| {
            let stored = bytes(&value)?;
            let Frame::Int(version) = version else { return Err(BrowseError::unexpected()) };
            let value = match run_row_json(&table.name, version, stored) {
                Some(json) => Payload::formatted(&json, stored, PAYLOAD_BYTES_MAX),
                None => Payload::of_value(stored, PAYLOAD_BYTES_MAX),
            };
            Ok(RowReport { position, key: name(bytes(&key)?), value })
        };
        let rows = value::rows(commands, key, &table.name, first, rows_per_table).await?;
        let rows = (first..).zip(rows).map(row).collect::<Browsed<_>>()?;
        let value::TableSummary { name, key_type, rows: count } = table;
        report.tables.push(TableReport { name, key_type, count, rows });
    }
    Ok(())
}

/// A job has a key of its own, in database 0, whose replicas may be down while the entity's are not.
async fn add_jobs(commands: &UserCommands, report: &mut EntityReport) {
    let (client, user) = (commands.client.clone(), Arc::clone(&commands.user));
    let commands = UserCommands { client, user, database: Database::ZERO };
    let added = join_all(report.jobs.items.iter_mut().map(|job| add_job(&commands, job))).await;
    if let Some(BrowseError(_, why)) = added.into_iter().find_map(Result::err) {
        report.warnings.push(format!("a job cannot be read: {why}"));
    }
}

async fn add_job(commands: &UserCommands, job: &mut JobReport) -> Browsed<()> {
    if let Some(record) = header(commands, &job.stored_key).await? {
        job.add_record(record);
    }
    Ok(())
}

/// Asks all nodes, because any of them may have made a try.
async fn add_errors(state: &HttpState, report: &mut EntityReport) {
    let ids = BTreeSet::from_iter(report.without_error().filter_map(|it| span_id(&it.id)));
    if ids.is_empty() {
        return;
    }
    let listed = Vec::from_iter(ids.iter().map(ToString::to_string));
    let path = format!("/flow/spans?failed={}", listed.join(","));
    let nodes = state.settings.nodes.borrow().clone();
    let passwords = state.settings.users.passwords();
    let peers = nodes.iter().filter(|node| node.id != state.settings.me);
    let pending =
        Vec::from_iter(peers.map(|it| timeout(PEER_TIMEOUT, client::get(it, &path, &passwords))));
    let mut spans = state.node.spans.last_failures(&ids);
    for lines in join_all(pending).await.into_iter().flatten().flatten() {
        spans.extend(lines.lines().filter_map(Span::from_line));
    }
    for tries in report.without_error() {
        let own = spans.iter().filter(|span| Some(span.id) == span_id(&tries.id));
        tries.last_error = own.max_by_key(|span| span.ended()).map(|span| span.reason.clone());
    }
}
