//! The subcommands of `workflows` that send a message to a run, or wait for its end.

use super::{RunKey, no_run, status_name};
use crate::{
    api::START_WAIT,
    cli::{
        Failure,
        client::Reply,
        entity_faults::shown,
        keys::{InDatabase, send, unexpected},
        out,
    },
    common::printable::printable_json,
    config::Cluster,
};
use simpledynamo_actors::entity::{
    decode,
    workflow::{RunState, RunStatus, RunSummary, messages::SendSignal},
};
use simpledynamo_data::{
    common::failure::{FailureKind, Refusal},
    entity::EntitySnapshot,
    value::database::Database,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const DATABASE: InDatabase = InDatabase { db: Database::ZERO };
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A wait fails once the run has been unreadable for this long. That outlasts a restart of all nodes.
const OUTAGE_MAX: Duration = Duration::from_mins(5);

/// Sends a message with its JSON and options, and returns whether the run has taken it.
async fn call(cluster: &Cluster, run: &RunKey, message: &[&str]) -> Result<bool, Failure> {
    let command = ["DYNAMO", "CALL", &run.whole].into_iter().chain(message.iter().copied());
    match send(cluster, DATABASE, &Vec::from_iter(command.map(str::as_bytes)), false).await? {
        Reply::Bulk(Some(reply)) => Ok(reply == b"true"),
        other => unexpected(&other),
    }
}

/// Reads the run's state. With `seen`, the reply is nil if that version stays for a second.
async fn watch(cluster: &Cluster, run: &RunKey, seen: Option<u64>) -> Result<Reply, Failure> {
    let seen = seen.map(|version| version.to_string());
    let command = ["DYNAMO", "WATCH", &run.whole].into_iter().chain(seen.as_deref());
    send(cluster, DATABASE, &Vec::from_iter(command.map(str::as_bytes)), true).await
}

/// Returns the version of the run's key, and its state.
fn state_of(reply: &Reply) -> Result<(u64, RunState), Failure> {
    let Reply::Bulk(Some(bytes)) = reply else { return unexpected(reply) };
    let Some(snapshot) = EntitySnapshot::read(&bytes[..].into()) else { return unexpected(reply) };
    let state = match snapshot.type_version {
        0 => RunState::default(),
        _ => decode(&snapshot.state)
            .map_err(|why| Failure::new(format!("the run cannot be read: {why}")))?,
    };
    Ok((snapshot.version, state))
}

async fn summary(cluster: &Cluster, run: &RunKey) -> Result<RunSummary, Failure> {
    Ok(state_of(&watch(cluster, run, None).await?)?.1.summary())
}

fn status_line(run: &RunKey, RunSummary { status, error, .. }: &RunSummary) -> String {
    let error = error.as_ref().map(|error| format!(": {}", shown(&error.replace('\n', " "))));
    let status = match status {
        RunStatus::NotStarted => "has not started".to_owned(),
        RunStatus::Running | RunStatus::Stuck => format!("is {}", status_name(*status)),
        RunStatus::Cancelled => "was cancelled".to_owned(),
        _ => format!("has {}", status_name(*status)),
    };
    format!("{run} {status}{}", error.unwrap_or_default())
}

/// Reports a message's success, which a failure of the following read must not hide.
async fn report(cluster: &Cluster, run: &RunKey, done: &str) {
    match summary(cluster, run).await {
        Ok(summary) => out::note(format!("{done}; {}", status_line(run, &summary))),
        Err(_) => out::note(done),
    }
}

pub(super) async fn start(cluster: &Cluster, run: &RunKey, input: &str) -> Result<(), Failure> {
    let is_new = call(cluster, run, &["Start", input]).await?;
    let done = if is_new { "started" } else { "the run has started before" };
    report(cluster, run, done).await;
    Ok(())
}

pub(super) async fn signal(
    cluster: &Cluster,
    run: &RunKey,
    (name, value): (&str, &str),
    id: Option<&str>,
) -> Result<(), Failure> {
    let body =
        serde_json::json!(SendSignal { name: name.to_owned(), json: value.to_owned() }).to_string();
    let mut message = vec!["Signal", &body];
    message.extend(id.into_iter().flat_map(|id| ["ID", id]));
    if !call(cluster, run, &message).await? {
        return Err(Failure::new(format!("{run} has ended, and takes no signal")));
    }
    report(cluster, run, "the signal is stored").await;
    Ok(())
}

/// Sends a message without fields, which only an open run takes.
pub(super) async fn order(cluster: &Cluster, run: &RunKey, message: &str) -> Result<(), Failure> {
    if !call(cluster, run, &[message]).await? {
        let summary = started(cluster, run).await?;
        let is_open = summary.began.is_some() && summary.ended.is_none();
        if !is_open || !call(cluster, run, &[message]).await? {
            let status = status_line(run, &summary);
            return Err(Failure::new(format!("the run is not open: {status}")));
        }
    }
    report(cluster, run, "done").await;
    Ok(())
}

/// Waits briefly for a run's start, which may still be in the outbox of a handler.
async fn started(cluster: &Cluster, run: &RunKey) -> Result<RunSummary, Failure> {
    let began = Instant::now();
    loop {
        let summary = summary(cluster, run).await?;
        if summary.began.is_some() || began.elapsed() >= START_WAIT {
            return Ok(summary);
        }
        sleep(RETRY_PAUSE).await;
    }
}

pub(super) async fn retry(cluster: &Cluster, run: &RunKey) -> Result<(), Failure> {
    if !call(cluster, run, &["Retry"]).await? {
        let status = status_line(run, &summary(cluster, run).await?);
        return Err(Failure::new(format!("only a failed run can be retried: {status}")));
    }
    report(cluster, run, "retried").await;
    Ok(())
}

pub(super) async fn wait(
    cluster: &Cluster,
    run: &RunKey,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    let late =
        |_| Failure::new(format!("{run} has not ended in time; see `dynamo workflows show {run}`"));
    let state =
        timeout(limit.unwrap_or(Duration::MAX), end_of(cluster, run)).await.map_err(late)??;
    let failed = || Failure::new(status_line(run, &state.summary()));
    Ok(out::line(printable_json(state.output_json().ok_or_else(failed)?))?)
}

async fn end_of(cluster: &Cluster, run: &RunKey) -> Result<RunState, Failure> {
    use FailureKind::{Busy, OutcomeUnknown, Unavailable};
    let mut seen = None;
    let mut cause = None;
    let mut outage: Option<Instant> = None;
    let mut start_deadline = Some(Instant::now() + START_WAIT);
    loop {
        let reply = watch(cluster, run, seen).await.and_then(|reply| match &reply {
            Reply::Error(text)
                if matches!(Refusal::parse(text).kind, Busy | Unavailable | OutcomeUnknown) =>
            {
                Err(Failure::new(text))
            }
            _ => Ok(reply),
        });
        let reply = match reply {
            Ok(reply) => reply,
            Err(failure) if outage.is_some_and(|began| began.elapsed() > OUTAGE_MAX) => {
                return Err(failure);
            }
            Err(failure) => {
                if outage.is_none() {
                    out::note(format!(
                        "the wait continues: {}",
                        shown(&failure.to_string().replace('\n', ""))
                    ));
                    outage = Some(Instant::now());
                }
                sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        outage = None;
        if !matches!(reply, Reply::Bulk(Some(_)) | Reply::Error(_)) {
            continue;
        }
        let (version, state) = state_of(&reply)?;
        let summary = state.summary();
        if summary.ended.is_some() {
            return Ok(state);
        } else if summary.began.is_none() {
            if start_deadline.is_none_or(|deadline| Instant::now() >= deadline) {
                return Err(no_run(run));
            }
            sleep(RETRY_PAUSE).await;
            continue;
        } else if summary.error.is_some() && summary.error != cause {
            out::note(format!("the wait continues: {}", status_line(run, &summary)));
        }
        seen = Some(version);
        start_deadline = None;
        cause = summary.error;
    }
}
