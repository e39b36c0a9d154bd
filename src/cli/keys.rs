//! `get`, `set`, `del` and `call`: send one command to the first node that answers.
//!
//! Nodes that do not answer PING are skipped. Once the command is sent, only `get` is retried at
//! another node. An unanswered write may still take effect, so its outcome is reported as unknown.

use super::{
    Failure,
    client::{CONNECT_TIMEOUT, Client, Reply, WRONG_PASSWORD},
    out,
};
use crate::{
    common::{printable::quoted, program_name::in_hints},
    config::Cluster,
};
use clap::Args;
use serde::de::IgnoredAny;
use simpledynamo_data::value::database::Database;
use simpledynamo_data::{
    common::error_code::ErrorCode,
    entity::{FailureKind, Refusal},
};
use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

/// Time allowed beyond the deadline for the reply to arrive.
const REPLY_GRACE: Duration = Duration::from_secs(1);

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct InDatabase {
    /// Database of the key, 0 to 15.
    #[arg(long, value_name = "N", default_value_t)]
    pub(super) db: Database,
}

#[derive(Args, Debug)]
pub(super) struct GetArguments {
    #[command(flatten)]
    database: InDatabase,
    /// The key to read.
    key: String,
}

#[derive(Args, Debug)]
pub(super) struct SetArguments {
    #[command(flatten)]
    database: InDatabase,
    /// The key to set.
    key: String,
    /// The new value.
    #[arg(allow_hyphen_values = true)]
    value: String,
}

#[derive(Args, Debug)]
pub(super) struct DelArguments {
    #[command(flatten)]
    database: InDatabase,
    /// The key to delete.
    key: String,
}

#[derive(Args, Debug)]
pub(super) struct CallArguments {
    /// The entity, as TYPE/NAME.
    key: String,
    /// The name of the message.
    message: String,
    /// The message's fields as JSON; omit for a message without fields.
    #[arg(allow_hyphen_values = true)]
    fields: Option<String>,
    /// An idempotency key: for an hour, a repetition returns the first reply and has no effect.
    #[arg(long)]
    id: Option<String>,
}

/// Prints the raw value and a newline. On a terminal the value is quoted and escaped, as
/// `redis-cli` does, so that it cannot inject escape sequences.
pub(super) async fn get(cluster: &Cluster, arguments: &GetArguments) -> Result<(), Failure> {
    let command = [b"GET".as_slice(), arguments.key.as_bytes()];
    match send(cluster, arguments.database, &command, true).await? {
        Reply::Bulk(Some(value)) if io::stdout().is_terminal() => Ok(out::line(quoted(&value))?),
        Reply::Bulk(Some(value)) => {
            let mut to = io::stdout().lock();
            Ok(to.write_all(&value).and_then(|()| to.write_all(b"\n")).and_then(|()| to.flush())?)
        }
        Reply::Bulk(None) => {
            Err(Failure::new(format!("there is no key {}", quoted(arguments.key.as_bytes()))))
        }
        other => unexpected(&other),
    }
}

pub(super) async fn set(cluster: &Cluster, arguments: &SetArguments) -> Result<(), Failure> {
    let command = [b"SET".as_slice(), arguments.key.as_bytes(), arguments.value.as_bytes()];
    match send(cluster, arguments.database, &command, false).await? {
        Reply::Simple(text) => Ok(out::line(text)?),
        other => unexpected(&other),
    }
}

/// Deletes a key, and prints the number of deleted keys: 1 or 0.
pub(super) async fn del(cluster: &Cluster, arguments: &DelArguments) -> Result<(), Failure> {
    let command = [b"DEL".as_slice(), arguments.key.as_bytes()];
    match send(cluster, arguments.database, &command, false).await? {
        Reply::Integer(count) => Ok(out::line(count)?),
        other => unexpected(&other),
    }
}

pub(super) async fn call(cluster: &Cluster, arguments: &CallArguments) -> Result<(), Failure> {
    let CallArguments { key, message, fields, id } = arguments;
    if let Some(Err(why)) = fields.as_deref().filter(|it| !it.is_empty()).map(json) {
        return Err(Failure::new(format!("the message cannot be decoded: {why}")));
    }
    let mut command = vec![b"DYNAMO".as_slice(), b"CALL", key.as_bytes(), message.as_bytes()];
    command.extend(fields.as_ref().map(String::as_bytes));
    command.extend(id.iter().flat_map(|id| [b"ID", id.as_bytes()]));
    match send(cluster, InDatabase { db: Database::ZERO }, &command, false).await? {
        Reply::Bulk(Some(reply)) => Ok(out::line(String::from_utf8_lossy(&reply))?),
        Reply::Error(text) if Refusal::parse(&text).kind == FailureKind::UnknownType => {
            let hint = in_hints("`dynamo entities` lists the types and their messages");
            Err(Failure::new(format!("{text}\n{hint}")))
        }
        other => unexpected(&other),
    }
}

/// Checks that an argument is JSON.
pub(super) fn json(text: &str) -> Result<String, String> {
    let advice = "a string needs its own quotes, as in '\"text\"'";
    serde_json::from_str::<IgnoredAny>(text)
        .map_err(|why| format!("it is no JSON ({why}); {advice}"))?;
    Ok(text.to_owned())
}

pub(super) fn unexpected<T>(reply: &Reply) -> Result<T, Failure> {
    let Reply::Error(text) = reply else {
        return Err(Failure::new(format!("unexpected reply {reply:?}: is this a dynamo node?")));
    };
    Err(Failure::new(text))
}

pub(super) async fn send(
    cluster: &Cluster,
    InDatabase { db }: InDatabase,
    command: &[&[u8]],
    may_retry: bool,
) -> Result<Reply, Failure> {
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    let mut failures = Vec::new();
    for node in &cluster.nodes {
        let mut client = match Client::connect(node, password).await {
            Ok(client) => client,
            Err(error) => {
                failures.push(format!("\n  {} at {}: {error}", node.id, node.client));
                continue;
            }
        };
        if db != Database::ZERO
            && let Err(error) = client.select(db, CONNECT_TIMEOUT).await
        {
            failures.push(format!("\n  {} at {}: {error}", node.id, node.client));
            continue;
        }
        match client.call(command, cluster.deadline + REPLY_GRACE).await {
            Ok(Reply::Error(text)) if ErrorCode::Loading.matches(&text) => {
                failures.push(format!("\n  {} at {}: {text}", node.id, node.client));
            }
            Ok(reply) => return Ok(reply),
            Err(error) if may_retry => {
                failures.push(format!("\n  {} at {}: {error}", node.id, node.client));
            }
            Err(error) => {
                return Err(Failure::new(format!(
                    "the outcome is unknown: node {} was sent the command but did not answer \
                     ({error}); read the key to check",
                    node.id
                )));
            }
        }
    }
    let details = failures.concat();
    let why = if ["WRONGPASS", "NOAUTH", "ERR AUTH"].iter().any(|it| details.contains(it)) {
        WRONG_PASSWORD
    } else if details.contains("LOADING") {
        "no node is ready yet; see `dynamo status`"
    } else {
        "no node answers; see `dynamo status`, or start them with `dynamo up`"
    };
    Err(Failure::new(format!("{why}{details}")))
}
