//! `dead-letters`: lists, retries and drops dead letters. Only one page of them is in memory.

use super::{
    Failure,
    entity_faults::{date, shown},
    out::{self, BOLD, PLAIN},
};
use crate::{
    client::supervision::{DeadLetterRow, HashCursor, SupervisionClient},
    common::{plural::plural, printable::printable_json},
    config::Cluster,
    flow::entities::short_reason,
};
use clap::{Args, Subcommand};
use simpledynamo_data::entity::{DEAD_LETTERS, NOT_RETRYABLE, jobs};
use std::time::Duration;

/// Time allowed beyond the deadline for a reply to arrive.
const REPLY_GRACE: Duration = Duration::from_secs(5);
/// The most dead letters whose failure is reported one by one.
const REPORTED_MAX: u64 = 20;
/// The length at which `--json` cuts a payload.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct DeadLettersArguments {
    /// Print a JSON array, with one dead letter per line.
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    action: Option<DeadLettersAction>,
}

#[derive(Debug, Subcommand)]
enum DeadLettersAction {
    /// Send dead letters again. One that fails again returns to the list.
    Retry(ChosenLetters),
    /// Delete dead letters.
    Drop(ChosenLetters),
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct ChosenLetters {
    /// The ids, as `dynamo dead-letters` lists them.
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// All dead letters.
    #[arg(long)]
    all: bool,
}

pub(super) async fn connect(cluster: &Cluster) -> Result<SupervisionClient, Failure> {
    let limit = cluster.deadline + REPLY_GRACE;
    let connected = SupervisionClient::connect(&cluster.nodes, &cluster.passwords(), limit).await;
    connected.map_err(|error| Failure::new(error.to_string()))
}

pub(super) async fn run(
    cluster: &Cluster,
    arguments: &DeadLettersArguments,
) -> Result<(), Failure> {
    let client = &mut connect(cluster).await?;
    let hash = DEAD_LETTERS.as_bytes();
    let (command, verb, chosen): ([&[u8]; 2], _, _) = match &arguments.action {
        None => {
            let listed = list(client, arguments.json).await;
            return listed
                .or_else(|failure| if failure.output_closed { Ok(()) } else { Err(failure) });
        }
        Some(DeadLettersAction::Drop(ChosenLetters { all: true, .. })) => {
            let count = client.count(DEAD_LETTERS).await?;
            client.integer(&[b"DEL", hash]).await?.map_err(Failure::new)?;
            return Ok(out::line(format!("dropped {}", plural(count, "dead letter")))?);
        }
        Some(DeadLettersAction::Drop(chosen)) => ([b"HDEL", hash], "dropped", chosen),
        Some(DeadLettersAction::Retry(chosen)) => ([b"DYNAMO", b"RETRY"], "retried", chosen),
    };
    let mut tally = LetterTally::default();
    let ended = apply(client, command, chosen, &mut tally).await;
    out::line(format!("{verb} {}", plural(tally.applied, "dead letter")))?;
    if tally.skipped > 0 {
        out::note(format!(
            "{} cannot be retried, but can be dropped",
            plural(tally.skipped, "dead letter")
        ));
    }
    ended?;
    match tally.failed {
        0 => Ok(()),
        failed => Err(Failure::new(format!("{} failed", plural(failed, "dead letter")))),
    }
}

#[derive(Default)]
struct LetterTally {
    applied: u64,
    skipped: u64,
    failed: u64,
}

/// Sends `command` with each chosen id.
async fn apply(
    client: &mut SupervisionClient,
    [name, argument]: [&[u8]; 2],
    chosen: &ChosenLetters,
    tally: &mut LetterTally,
) -> Result<(), Failure> {
    let mut ids: Vec<_> = chosen.ids.iter().map(|id| id.clone().into_bytes()).collect();
    let mut cursor = if chosen.all { HashCursor::Start } else { HashCursor::End };
    loop {
        for id in ids {
            let why = match client.integer(&[name, argument, &id]).await? {
                // Another client has removed it since the scan.
                Ok(0) if chosen.all => continue,
                Ok(0) => "there is no such dead letter".to_owned(),
                Ok(_) => {
                    tally.applied += 1;
                    continue;
                }
                Err(why) if chosen.all && why.starts_with(NOT_RETRYABLE) => {
                    tally.skipped += 1;
                    continue;
                }
                Err(why) => why,
            };
            tally.failed += 1;
            if tally.failed <= REPORTED_MAX {
                out::note(format!("{}: {why}", shown(&String::from_utf8_lossy(&id))));
            }
        }
        let Some(fields) = client.page(DEAD_LETTERS, &mut cursor).await? else { return Ok(()) };
        ids = fields.into_iter().map(|(id, _)| id).collect();
    }
}

async fn list(client: &mut SupervisionClient, json: bool) -> Result<(), Failure> {
    let line = |[id, at, message, from, to, tries, reason]: [&str; 7]| {
        format!("{id:<16}  {at:<19}  {message:<18} {from:<18} {to:<18} {tries:>5}  {reason}")
    };
    let (mut cursor, mut count) = (HashCursor::Start, 0_u64);
    while let Some(fields) = client.page(DEAD_LETTERS, &mut cursor).await? {
        let mut letters: Vec<_> =
            fields.into_iter().map(|it| DeadLetterRow::new(it, PAYLOAD_BYTES_MAX)).collect();
        letters.sort_by_key(|letter| letter.at);
        let mut lines = Vec::new();
        for letter in letters {
            count += 1;
            if json {
                lines.push(format!(
                    "{}{}",
                    if count == 1 { '[' } else { ',' },
                    printable_json(&serde_json::json!(letter).to_string())
                ));
                continue;
            }
            if count == 1 {
                let titles = line(["ID", "AT (UTC)", "MESSAGE", "FROM", "TO", "TRIES", "REASON"]);
                lines.push(format!("{BOLD}{titles}{PLAIN}"));
            }
            let DeadLetterRow {
                id,
                at,
                kind,
                from,
                to,
                message,
                tries,
                reason,
                retryable,
                payload,
            } = letter;
            let reason =
                short_reason(&reason, &to) + if retryable { "" } else { " (cannot be retried)" };
            // A job's key only repeats its name and its sender.
            let to = if jobs::is_job(to.as_bytes()) { "-".to_owned() } else { to };
            let [id, message, from, to] =
                [id, format!("{kind} {message}"), from, to].map(|it| shown(&it));
            lines.push(line([&id, &date(at), &message, &from, &to, &tries.to_string(), &reason]));
            lines.extend(payload.map(|payload| format!("  payload: {}", shown(&payload.text))));
        }
        if !lines.is_empty() {
            out::line(lines.join("\n"))?;
        }
    }
    match (json, count) {
        (true, 0) => out::line("[]")?,
        (true, _) => out::line("]")?,
        (false, 0) => out::note("no dead letters"),
        (false, _) => {}
    }
    Ok(())
}
