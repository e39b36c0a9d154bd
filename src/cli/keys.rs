//! `get`, `set`, `del`: one command through the client port of the first node that answers.
//!
//! A node that does not answer PING is passed over. Once the command is sent, only `get` may be
//! tried at another node: a write without an answer may have taken place or may still, so it is
//! reported as what it is.

use super::{
    Failure,
    client::{Client, GREETING_TIME, Reply},
    out,
};
use crate::{common::printable::quoted, config::Cluster};
use clap::Args;
use simpledynamo_data::value::database::Database;
use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

/// What a node may need beyond the deadline to send its answer.
const SPARE: Duration = Duration::from_secs(1);

/// Which of the 16 databases is meant.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct InDatabase {
    /// The key is in this database, 0 to 15.
    #[arg(long, value_name = "N", default_value_t)]
    pub(super) db: Database,
}

/// `get`
#[derive(Args, Debug)]
pub(super) struct GetArguments {
    #[command(flatten)]
    place: InDatabase,
    /// Which key.
    key: String,
}

/// `set`
#[derive(Args, Debug)]
pub(super) struct SetArguments {
    #[command(flatten)]
    place: InDatabase,
    /// Which key.
    key: String,
    /// Its new value.
    #[arg(allow_hyphen_values = true)]
    value: String,
}

/// `del`
#[derive(Args, Debug)]
pub(super) struct DelArguments {
    #[command(flatten)]
    place: InDatabase,
    /// Which key.
    key: String,
}

/// `call`
#[derive(Args, Debug)]
pub(super) struct CallArguments {
    /// The entity: its type, a slash, and its name.
    key: String,
    /// The message's name.
    message: String,
    /// The message's fields as JSON; a message without fields needs none.
    #[arg(allow_hyphen_values = true)]
    fields: Option<String>,
}

/// Prints the value and a line end: byte by byte as it is, but to a terminal as `redis-cli` does, in quotes with
/// escapes, for a terminal obeys what it is sent.
pub(super) async fn get(cluster: &Cluster, arguments: &GetArguments) -> Result<(), Failure> {
    let command = [b"GET".as_slice(), arguments.key.as_bytes()];
    match ask(cluster, arguments.place, &command, true).await? {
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

/// Prints OK.
pub(super) async fn set(cluster: &Cluster, arguments: &SetArguments) -> Result<(), Failure> {
    let command = [b"SET".as_slice(), arguments.key.as_bytes(), arguments.value.as_bytes()];
    match ask(cluster, arguments.place, &command, false).await? {
        Reply::Simple(text) => Ok(out::line(text)?),
        other => unexpected(&other),
    }
}

/// Prints how many keys were deleted: 1 or 0.
pub(super) async fn del(cluster: &Cluster, arguments: &DelArguments) -> Result<(), Failure> {
    let command = [b"DEL".as_slice(), arguments.key.as_bytes()];
    match ask(cluster, arguments.place, &command, false).await? {
        Reply::Integer(count) => Ok(out::line(count)?),
        other => unexpected(&other),
    }
}

/// Prints the reply.
pub(super) async fn call(cluster: &Cluster, arguments: &CallArguments) -> Result<(), Failure> {
    let CallArguments { key, message, fields } = arguments;
    let mut command = vec![b"DYNAMO".as_slice(), b"CALL", key.as_bytes(), message.as_bytes()];
    command.extend(fields.as_ref().map(String::as_bytes));
    match ask(cluster, InDatabase { db: Database::ZERO }, &command, false).await? {
        Reply::Bulk(Some(reply)) => Ok(out::line(String::from_utf8_lossy(&reply))?),
        other => unexpected(&other),
    }
}

fn unexpected(reply: &Reply) -> Result<(), Failure> {
    let Reply::Error(text) = reply else {
        return Err(Failure::new(format!("the node answered {reply:?}: is this port a dynamo?")));
    };
    Err(Failure::new(text))
}

async fn ask(
    cluster: &Cluster,
    InDatabase { db }: InDatabase,
    command: &[&[u8]],
    repeat: bool,
) -> Result<Reply, Failure> {
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    let mut silent = Vec::new();
    for node in &cluster.nodes {
        let mut client = match Client::connect(node, password).await {
            Ok(client) => client,
            Err(error) => {
                silent.push(format!("\n  {} at {}: {error}", node.id, node.client));
                continue;
            }
        };
        if db != Database::ZERO
            && let Err(error) = client.select(db, GREETING_TIME).await
        {
            silent.push(format!("\n  {} at {}: {error}", node.id, node.client));
            continue;
        }
        match client.call(command, cluster.deadline + SPARE).await {
            Ok(Reply::Error(text)) if text.starts_with("LOADING") => {
                silent.push(format!("\n  {} at {}: {text}", node.id, node.client));
            }
            Ok(reply) => return Ok(reply),
            Err(error) if repeat => {
                silent.push(format!("\n  {} at {}: {error}", node.id, node.client));
            }
            Err(error) => {
                return Err(Failure::new(format!(
                    "the outcome is unknown: node {} took the command and did not answer \
                     ({error}); read the key to see",
                    node.id
                )));
            }
        }
    }
    let said = silent.concat();
    let why = if ["WRONGPASS", "NOAUTH", "ERR AUTH"].iter().any(|it| said.contains(it)) {
        "no node takes this password, or lack of one; give the ring's in DYNAMO_PASSWORD or `password`"
    } else if said.contains("LOADING") {
        "no node is ready yet; `dynamo status` tells more"
    } else {
        "no node answers; `dynamo status` tells more, `dynamo up` starts them"
    };
    Err(Failure::new(format!("{why}{said}")))
}
