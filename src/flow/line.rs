//! Parsing of flow records, in the format of `simpledynamo_actors::flow`.
//!
//! Invalid lines and unknown events of newer versions are skipped and counted
//! ([`super::TraceIndex::skipped`]).

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use simpledynamo_actors::flow::ShortKey;
use simpledynamo_actors::flow::{Event, RecordId, VERSION, request_id};
use simpledynamo_data::value::database::Database;
use simpledynamo_data::value::key_groups::display_name;
use simpledynamo_protocol::{record::dedup::OpId, ring::NodeId};
use std::{borrow::Cow, fmt, str::FromStr};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowLine {
    /// The format version.
    pub v: u32,
    /// Microseconds since the Unix epoch.
    pub wall: u64,
    /// Microseconds since the node's start.
    pub mono: u64,
    pub node: u32,
    pub incarnation: u64,
    /// The sequence number within the incarnation.
    pub seq: u64,
    #[serde(deserialize_with = "event", serialize_with = "event_name")]
    pub event: Event,
    /// The id of the message's send record.
    #[serde(
        default,
        deserialize_with = "some",
        serialize_with = "shown",
        skip_serializing_if = "Option::is_none"
    )]
    pub message: Option<RecordId>,
    /// The record that caused this one.
    #[serde(
        default,
        deserialize_with = "some",
        serialize_with = "shown",
        skip_serializing_if = "Option::is_none"
    )]
    pub cause: Option<RecordId>,
    #[serde(
        default,
        deserialize_with = "request",
        serialize_with = "shown",
        skip_serializing_if = "Option::is_none"
    )]
    pub request: Option<OpId>,
    #[serde(default, skip_serializing_if = "zero")]
    pub attempt: u64,
    #[serde(
        default,
        deserialize_with = "some",
        serialize_with = "shown",
        skip_serializing_if = "Option::is_none"
    )]
    pub from: Option<ActorAddress>,
    #[serde(
        default,
        deserialize_with = "some",
        serialize_with = "shown",
        skip_serializing_if = "Option::is_none"
    )]
    pub to: Option<ActorAddress>,
    /// The kind of the message, client command or Paxos round that this record describes.
    #[serde(default, rename = "type", skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// The key, escaped and possibly shortened.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// The Paxos ballot as `round.node`, for example `3.5554`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ballot: String,
    /// The key's version.
    #[serde(default, skip_serializing_if = "zero")]
    pub version: u64,
    /// Size of the frame.
    #[serde(default, skip_serializing_if = "zero")]
    pub bytes: u64,
    /// Microseconds that the message which caused this event waited in a queue.
    #[serde(default, skip_serializing_if = "zero")]
    pub queue: u64,
    /// Microseconds spent handling the message that caused this event.
    #[serde(default, skip_serializing_if = "zero")]
    pub handling: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Whether this event was inferred from another one, instead of being traced by a node.
    #[serde(skip)]
    pub inferred: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn zero(number: &u64) -> bool {
    *number == 0
}

impl FlowLine {
    /// Parses one line. Fails for another format version.
    pub fn parse(text: &str) -> Result<FlowLine, String> {
        let line: FlowLine = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if line.v == VERSION {
            Ok(line)
        } else {
            Err(format!("a record of format version {}, this program reads {VERSION}", line.v))
        }
    }

    #[must_use]
    pub fn id(&self) -> RecordId {
        let (node, incarnation) = (NodeId(self.node), self.incarnation);
        RecordId { node, incarnation, seq: self.seq }
    }

    /// The microseconds for which a command has waited for admission. 0 for other records.
    #[must_use]
    pub fn admission_wait(&self) -> u64 {
        if self.event == Event::Command { self.queue } else { 0 }
    }

    /// The wall time, but for a command the time before its wait for admission.
    #[must_use]
    pub fn arrival(&self) -> u64 {
        self.wall.saturating_sub(self.admission_wait())
    }

    /// Whether the message stays within its node.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.from.zip(self.to).is_some_and(|(from, to)| from.node == to.node)
    }

    /// Formats version and ballot, whichever are set: `v8@3.5558`, `v8`, `3.5558`, or empty.
    #[must_use]
    pub fn stamp(&self) -> String {
        match (self.version, self.ballot.as_str()) {
            (0, ballot) => ballot.to_owned(),
            (version, "") => format!("v{version}"),
            (version, ballot) => format!("v{version}@{ballot}"),
        }
    }
}

/// Formats a record's key for display. A key outside database 0 becomes `greeting (db 3)`, and a key
/// group `bull:mail:*`.
#[must_use]
pub fn display_key(key: &str) -> Cow<'_, str> {
    if let Some(name) = key.parse::<ShortKey>().ok().and_then(|it| display_name(it.start())) {
        return name.into();
    }
    let in_database = |database: Database| {
        let mark = database.stored(b"").escape_ascii().to_string();
        Some(format!("{} (db {database})", key.strip_prefix(&mark)?).into())
    };
    Database::all().skip(1).find_map(in_database).unwrap_or(Cow::Borrowed(key))
}

/// An actor at a node: `5554/router`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ActorAddress {
    pub node: u32,
    pub actor: simpledynamo_actors::flow::Actor,
}

impl fmt::Display for ActorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.actor.name())
    }
}

impl FromStr for ActorAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<ActorAddress, String> {
        let (node, actor) = text.split_once('/').ok_or("expected node/actor")?;
        let node = node.parse().map_err(|_| format!("\"{node}\" is not a node id"))?;
        Ok(ActorAddress { node, actor: actor.parse()? })
    }
}

fn event<'de, D: Deserializer<'de>>(from: D) -> Result<Event, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn event_name<S: Serializer>(event: &Event, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(event.name())
}

fn some<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err = String>,
{
    String::deserialize(from)?.parse().map(Some).map_err(D::Error::custom)
}

fn request<'de, D: Deserializer<'de>>(from: D) -> Result<Option<OpId>, D::Error> {
    request_id(&String::deserialize(from)?).map(Some).map_err(D::Error::custom)
}

fn shown<S: Serializer, T: fmt::Display>(value: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => to.collect_str(value),
        None => to.serialize_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::flow::ShortKey;

    #[test]
    fn a_key_group_is_named_by_its_prefix() {
        for (register, shown) in [("group:0:q:", "q:*"), ("group:b:q:", "q:* (db 11)")] {
            let stored = simpledynamo_data::value::database::reserved_key(register);
            assert_eq!(display_key(&ShortKey::of(&stored).to_string()), shown);
        }
    }

    #[test]
    fn a_key_is_named_with_its_database() {
        for number in 1..16 {
            let stored = Database::new(number).unwrap().stored(b"cart \xff").into_owned();
            let shown = ShortKey::of(&stored).to_string();
            assert_eq!(display_key(&shown), format!("cart \\xff (db {number})"));
        }
        for plain in ["cart", "", "\\xff\\x00db", "\\xff\\x00db:\\x10a"] {
            assert_eq!(display_key(plain), plain);
        }
    }
}
