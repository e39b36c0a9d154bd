//! `/status` as JSON. Fields are added, never renamed or given another meaning.

use super::{NodeReport, ready, sample::Load};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::bridge::LinkFigures;
use simpledynamo_protocol::message::Family;
use std::collections::BTreeMap;

/// How a node is, and the ring as it sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusPage {
    /// The node's id.
    pub id: u32,
    /// The version of the program.
    pub version: String,
    /// `starting`, `learning` (serves clients, does not vote yet) or `serving`.
    pub phase: String,
    /// Whether it has looked, and found nothing missing, since it may last have missed something.
    pub level: bool,
    /// Its start count.
    pub incarnation: u64,
    /// Its store's id, 16 hex digits (JSON's numbers have 53 bits).
    pub store: String,
    /// Rows stored, tombstones included.
    pub rows: u64,
    /// Live keys stored.
    pub live: u64,
    /// Records copied since the start.
    pub copied: u64,
    /// Client requests in flight.
    pub in_flight: u64,
    /// Coordinators alive.
    pub coordinators: u64,
    /// Client operations ended since the start.
    pub operations: u64,
    /// Of these, with an error that says not applied.
    pub refused: u64,
    /// Of these, with an unknown outcome.
    pub unknown: u64,
    /// Attempts at a further coordinator.
    pub retries: u64,
    /// Of these, made before the time-out.
    pub hedges: u64,
    /// Messages to peers dropped because too much waited.
    pub dropped: u64,
    /// Durable commits.
    pub commits: u64,
    /// Operations in them.
    pub committed: u64,
    /// Every node as this one sees it, in ring order.
    pub nodes: Vec<Row>,
    /// Whether it has copied what it missed at its start and in its last absence; none from older versions.
    #[serde(default)]
    pub caught_up: Option<bool>,
    /// Why it is not ready, in words; none where it is, and from older versions.
    #[serde(default)]
    pub not_ready: Option<String>,
    /// Operations that wait for the writer.
    #[serde(default)]
    pub queued: u64,
    /// Bytes of these.
    #[serde(default)]
    pub queued_bytes: u64,
    /// Bytes of the disk that the store takes.
    #[serde(default)]
    pub disk_bytes: u64,
    /// Bytes that are free on the disk; 0 where nobody knows, and from older versions.
    #[serde(default)]
    pub disk_free: u64,
    /// What is to be said of the room on the disk, in words; none where there is enough, and from older versions.
    #[serde(default)]
    pub disk_short: Option<String>,
    /// What does not fit together between the node and its peers, in words: clocks, limits. Empty from older versions.
    #[serde(default)]
    pub differences: Vec<String>,
    /// What is to be said of the node's certificate, in words; none where it lasts, and from older versions.
    #[serde(default)]
    pub certificate: Option<String>,
    /// A warning if the node is a learner that waits for other learners; none from older versions.
    #[serde(default)]
    pub learner_blocked: Option<String>,
    /// A warning while the node's directory holds a set-aside store; none from older versions.
    #[serde(default)]
    pub store_damaged: Option<String>,
    /// The last five seconds.
    #[serde(default)]
    pub load: Load,
    /// The links to the other nodes.
    #[serde(default)]
    pub links: Vec<LinkRow>,
}

/// What goes to one other node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LinkRow {
    /// Its id.
    pub to: u32,
    /// Whether there is a connection.
    pub connected: bool,
    /// Bytes that wait for it.
    pub waiting_bytes: u64,
    /// Messages sent to it since the start, by their part in the protocol: `request`, `prepare`,
    /// `accept`, `read`, `other`.
    pub sent: BTreeMap<String, u64>,
}

/// One node as another sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Its id.
    pub id: u32,
    /// Where its bridge is reached.
    pub peer: String,
    /// Its place on the ring, 40 hex digits.
    pub position: String,
    /// The part of the ring it coordinates, 0 to 1.
    pub share: f64,
    /// `me`, `trusted` or `suspected`.
    pub standing: String,
}

impl StatusPage {
    /// How it is in a word: its phase, or `no quorum` where it lets clients in and cannot serve all of its ranges.
    #[must_use]
    pub fn state(&self) -> &str {
        match self.phase.as_str() {
            "starting" => "starting",
            _ if self.not_ready.is_some() => "no quorum",
            phase => phase,
        }
    }

    /// What an operator should know, in words.
    pub fn warnings(&self) -> impl Iterator<Item = &String> {
        let one = [
            &self.not_ready,
            &self.learner_blocked,
            &self.store_damaged,
            &self.disk_short,
            &self.certificate,
        ];
        one.into_iter().flatten().chain(&self.differences)
    }

    pub(super) fn new(
        NodeReport { status, table, traffic }: &NodeReport,
        differences: Vec<String>,
        load: Load,
    ) -> StatusPage {
        let row = |member: &simpledynamo_actors::messages::Member| Row {
            id: member.id.0,
            peer: member.peer.to_string(),
            position: member.position.clone(),
            share: member.share,
            standing: member.standing.name().to_owned(),
        };
        StatusPage {
            id: table.me.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            phase: status.phase.name().to_owned(),
            level: status.level,
            incarnation: status.incarnation,
            store: format!("{:016x}", status.store),
            rows: status.rows,
            live: status.live,
            copied: status.copied,
            in_flight: status.requests.in_flight,
            coordinators: status.requests.coordinators,
            operations: status.requests.operations,
            refused: status.requests.refused,
            unknown: status.requests.unknown,
            retries: status.requests.retries,
            hedges: status.requests.hedges,
            dropped: status.dropped,
            commits: status.commits,
            committed: status.committed,
            nodes: table.nodes.iter().map(row).collect(),
            caught_up: Some(status.caught_up),
            not_ready: ready::why_not(status, table),
            queued: traffic.queued,
            queued_bytes: traffic.queued_bytes,
            disk_bytes: traffic.disk_bytes,
            disk_free: traffic.disk.figures.free,
            disk_short: ready::disk_short(&traffic.disk),
            differences,
            certificate: None,
            learner_blocked: None,
            store_damaged: None,
            load,
            links: traffic.links.iter().map(link).collect(),
        }
    }
}

fn link(link: &LinkFigures) -> LinkRow {
    let sent = Family::ALL.iter().map(|family| family.name().to_owned()).zip(link.sent);
    LinkRow {
        to: link.peer.0,
        connected: link.connected,
        waiting_bytes: link.waiting as u64,
        sent: sent.collect(),
    }
}
