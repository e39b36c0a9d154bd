//! Supervision client: reads and changes a cluster's dead letters and quarantine over RESP.
//!
//! Both are hashes, which are read page by page.

use super::{Client, Reply};
use crate::{Node, Secret};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::entity::payload::Payload;
use simpledynamo_data::entity::{
    DEAD_LETTERS, DeadLetter, DeadLetterPayload, QUARANTINE, jobs, names,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// The fields that one `HSCAN` asks for.
const PAGE_FIELDS: &[u8] = b"128";
/// A summary stops reading at this many dead letters, or after this time.
const SUMMARIZED_MAX: u64 = 2_000;
const SUMMARY_TIME: Duration = Duration::from_millis(500);
/// The time after which a summary fails.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(3);
/// The most dead letters, groups and quarantined message types in a summary.
const LISTED_MAX: usize = 50;
/// The length at which a summary cuts a payload.
const PAYLOAD_BYTES_MAX: usize = 1_024;
/// The most entities that a group names.
const NAMED_MAX: usize = 3;

/// A dead letter for display. The JSON is a stable interface: fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DeadLetterRow {
    pub id: String,
    /// Unix milliseconds.
    pub at: u64,
    pub kind: &'static str,
    pub from: String,
    pub to: String,
    pub message: String,
    pub tries: u64,
    pub reason: String,
    pub retryable: bool,
    /// `None` if the message was not kept.
    pub payload: Option<Payload>,
}

impl DeadLetterRow {
    pub fn new((id, packed): HashField, payload_bytes_max: usize) -> DeadLetterRow {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let id = text(&id);
        let Some(letter) = DeadLetter::read(packed.into()) else {
            let reason = "this version cannot read the dead letter".to_owned();
            return DeadLetterRow { id, kind: "unknown", reason, ..DeadLetterRow::default() };
        };
        let shown =
            |body: &[u8]| Payload::of_message(letter.kind, &letter.to, body, payload_bytes_max);
        DeadLetterRow {
            id,
            payload: letter.payload.bytes().map(|body| shown(body)),
            at: letter.at,
            kind: letter.kind.name(),
            from: text(&letter.from),
            to: text(&letter.to),
            message: text(&letter.message),
            tries: letter.tries,
            reason: letter.reason,
            retryable: matches!(letter.payload, DeadLetterPayload::Retryable(_)),
        }
    }

    /// The entity to blame: the receiver, or the sender of a job.
    fn entity(&self) -> &str {
        if jobs::is_job(self.to.as_bytes()) { &self.from } else { &self.to }
    }
}

/// A message type in quarantine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuarantineRow {
    /// `TYPE/MESSAGE`.
    pub message: String,
    pub entity: String,
    pub reason: String,
    pub node: u32,
    /// Unix milliseconds.
    pub at: u64,
}

/// The dead letters with the same entity type, message and reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeadLetterGroup {
    pub count: u64,
    pub kind: &'static str,
    pub message: String,
    /// The reason of one of them. Those of the others may differ in numbers and entity names.
    pub reason: String,
    /// The entities with the most dead letters.
    pub entities: Vec<String>,
    pub entity_count: usize,
}

/// A bounded summary of the dead letters and the quarantine. Fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EntityFaults {
    pub dead_letter_count: u64,
    /// The number of dead letters that were read for the groups.
    pub summarized: u64,
    /// Largest first.
    pub groups: Vec<DeadLetterGroup>,
    /// The newest of those that were read, newest first.
    pub dead_letters: Vec<DeadLetterRow>,
    pub quarantine_count: u64,
    pub quarantine: Vec<QuarantineRow>,
    /// Why only the counts are known.
    pub error: Option<String>,
}

impl EntityFaults {
    pub async fn read(nodes: &[Node], passwords: &[Secret]) -> io::Result<EntityFaults> {
        let read = async {
            let mut client = SupervisionClient::connect(nodes, passwords, SUMMARY_TIMEOUT).await?;
            let row = |field| DeadLetterRow::new(field, PAYLOAD_BYTES_MAX);
            let (dead_letter_count, letters) = client.sample(DEAD_LETTERS, row).await?;
            let (quarantine_count, mut quarantine) =
                client.sample(QUARANTINE, quarantine_row).await?;
            quarantine.sort_by(|a, b| a.message.cmp(&b.message));
            quarantine.truncate(LISTED_MAX);
            let summary = EntityFaults::of(letters);
            Ok(EntityFaults { dead_letter_count, quarantine_count, quarantine, ..summary })
        };
        timeout(SUMMARY_TIMEOUT, read).await.map_err(|_| io::Error::other("no answer in time"))?
    }

    fn of(mut letters: Vec<DeadLetterRow>) -> EntityFaults {
        letters.sort_by_key(|letter| std::cmp::Reverse(letter.at));
        let mut similar: BTreeMap<_, Vec<&DeadLetterRow>> = BTreeMap::new();
        for letter in &letters {
            let type_name = names(letter.entity().as_bytes()).map(|(type_name, _)| type_name);
            let mut reason = letter.reason.replace(letter.entity(), "");
            reason.retain(|c| !c.is_ascii_digit());
            similar
                .entry((type_name, letter.kind, &letter.message, reason))
                .or_default()
                .push(letter);
        }
        let mut groups: Vec<_> = similar.values().filter_map(|letters| group(letters)).collect();
        groups.sort_by_key(|group| std::cmp::Reverse(group.count));
        groups.truncate(LISTED_MAX);
        let summarized = letters.len() as u64;
        letters.truncate(LISTED_MAX);
        EntityFaults { summarized, groups, dead_letters: letters, ..EntityFaults::default() }
    }
}

fn group(letters: &[&DeadLetterRow]) -> Option<DeadLetterGroup> {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    letters.iter().for_each(|letter| *counts.entry(letter.entity()).or_default() += 1);
    let by_count: BTreeSet<_> =
        counts.iter().map(|(entity, count)| (std::cmp::Reverse(count), *entity)).collect();
    let newest = letters.first()?;
    Some(DeadLetterGroup {
        count: letters.len() as u64,
        kind: newest.kind,
        message: newest.message.clone(),
        reason: newest.reason.clone(),
        entities: by_count.iter().take(NAMED_MAX).map(|(_, entity)| (*entity).to_owned()).collect(),
        entity_count: counts.len(),
    })
}

fn quarantine_row((message, json): HashField) -> QuarantineRow {
    let message = String::from_utf8_lossy(&message).into_owned();
    QuarantineRow { message, ..serde_json::from_slice(&json).unwrap_or_default() }
}

/// A field's name and value.
pub(crate) type HashField = (Vec<u8>, Vec<u8>);

/// The position of a scan over a hash.
#[derive(Default)]
pub enum HashCursor {
    #[default]
    Start,
    At(Vec<u8>),
    End,
}

pub struct SupervisionClient {
    client: Client,
    /// The time limit of one command.
    limit: Duration,
}

impl SupervisionClient {
    /// Connects to the first node that accepts one of the passwords and can read the dead letters.
    pub async fn connect(
        nodes: &[Node],
        passwords: &[Secret],
        limit: Duration,
    ) -> io::Result<SupervisionClient> {
        let mut failures = String::new();
        for node in nodes {
            let mut connected = Client::connect(node, passwords.first().map(|it| &*it.0)).await;
            for password in passwords.iter().skip(1) {
                if connected.is_err() {
                    connected = Client::connect(node, Some(&password.0)).await;
                }
            }
            let ready = async {
                let mut client = SupervisionClient { client: connected?, limit };
                client.count(DEAD_LETTERS).await.map(|_| client)
            };
            match ready.await {
                Ok(client) => return Ok(client),
                Err(error) => failures += &format!("\n  {} at {}: {error}", node.id, node.client),
            }
        }
        let why = if ["WRONGPASS", "NOAUTH", "ERR AUTH"].iter().any(|it| failures.contains(it)) {
            "authentication failed; set the cluster's password in DYNAMO_PASSWORD or in `password`"
        } else {
            "no node can serve the request"
        };
        Err(io::Error::other(format!("{why}{failures}")))
    }

    /// Sends a command with an integer reply. The inner error is the node's.
    pub async fn integer(&mut self, command: &[&[u8]]) -> io::Result<Result<u64, String>> {
        match self.client.call(command, self.limit).await? {
            Reply::Integer(number) => Ok(Ok(number.unsigned_abs())),
            Reply::Error(text) => Ok(Err(text)),
            other => Err(unexpected(other)),
        }
    }

    pub async fn count(&mut self, hash: &str) -> io::Result<u64> {
        self.integer(&[b"HLEN", hash.as_bytes()]).await?.map_err(io::Error::other)
    }

    /// Reads the fields at `cursor` and advances it. Returns `None` at the end.
    pub async fn page(
        &mut self,
        hash: &str,
        cursor: &mut HashCursor,
    ) -> io::Result<Option<Vec<HashField>>> {
        let at: &[u8] = match cursor {
            HashCursor::Start => b"0",
            HashCursor::At(at) => at,
            HashCursor::End => return Ok(None),
        };
        let command = [b"HSCAN", hash.as_bytes(), at, b"COUNT", PAGE_FIELDS];
        let parts = match self.client.call(&command, self.limit).await? {
            Reply::Array(parts) => parts,
            other => return Err(unexpected(other)),
        };
        let Ok([Reply::Bulk(Some(next)), Reply::Array(flat)]) = <[Reply; 2]>::try_from(parts)
        else {
            return Err(unexpected(Reply::Bulk(None)));
        };
        *cursor = if next == b"0" { HashCursor::End } else { HashCursor::At(next) };
        let (mut flat, mut fields) = (flat.into_iter(), Vec::new());
        while let (Some(Reply::Bulk(Some(name))), Some(Reply::Bulk(Some(value)))) =
            (flat.next(), flat.next())
        {
            fields.push((name, value));
        }
        Ok(Some(fields))
    }

    /// Returns the number of fields, and as many of them as a summary may read.
    async fn sample<T>(
        &mut self,
        hash: &str,
        row: fn(HashField) -> T,
    ) -> io::Result<(u64, Vec<T>)> {
        let (count, began) = (self.count(hash).await?, Instant::now());
        let (mut cursor, mut rows) = (HashCursor::Start, Vec::new());
        while let Some(fields) = self.page(hash, &mut cursor).await? {
            rows.extend(fields.into_iter().map(row));
            if rows.len() as u64 >= SUMMARIZED_MAX || began.elapsed() > SUMMARY_TIME {
                break;
            }
        }
        Ok((count.max(rows.len() as u64), rows))
    }
}

fn unexpected(reply: Reply) -> io::Error {
    match reply {
        Reply::Error(text) => io::Error::other(text),
        _ => io::Error::other("unexpected reply: is this a dynamo node?"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letters_are_grouped_by_type_message_and_reason() {
        let letter = |to: &str, message: &str, reason: &str| DeadLetterRow {
            to: to.to_owned(),
            message: message.to_owned(),
            reason: format!("REFUSED {to}: {reason}"),
            ..DeadLetterRow::default()
        };
        let names = ["a/w", "a/x", "a/y", "a/z", "a/z"].into_iter().zip(98..);
        let mut letters: Vec<_> =
            names.map(|(to, size)| letter(to, "Grow", &format!("{size} bytes"))).collect();
        letters.extend([
            letter("a/x", "Grow", "panicked"),
            letter("a/x", "Other", "1 bytes"),
            letter("b/x", "Grow", "1 bytes"),
        ]);
        let groups = EntityFaults::of(letters).groups;
        assert_eq!(groups.iter().map(|group| group.count).collect::<Vec<_>>(), [5, 1, 1, 1]);
        assert_eq!(
            (groups[0].entities.join(" "), groups[0].entity_count),
            ("a/z a/w a/x".into(), 4)
        );
    }
}
