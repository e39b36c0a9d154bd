//! The JSON of `/status`. It is a stable interface: fields may only be added. A field that the
//! previous release lacks needs `#[serde(default)]`.

use super::{ActorReplies, AdmissionReport, EntityStatus, RemoteActorRow, load::Load, ready};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::{bridge::LinkStats, common::build::IS_UNOPTIMIZED};
use simpledynamo_data::value::key_groups::client_name;
use simpledynamo_protocol::message::MessageClass;
use simpledynamo_protocol::register::digest::GroupSize;
use simpledynamo_protocol::ring::{NodeId, loss::ReplicaState};
use std::{collections::BTreeMap, time::Duration};

/// A node's status and its view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StatusPage {
    pub id: u32,
    pub version: String,
    /// Whether the node's program was compiled without optimization.
    pub unoptimized: bool,
    /// `starting`, `learning` (serves clients, does not vote yet) or `serving`.
    pub phase: String,
    /// In sync: an anti-entropy pass found nothing missing, and the node has missed nothing since.
    pub level: bool,
    pub incarnation: u64,
    /// The store's id as 16 hex digits, because JSON numbers have only 53 bits.
    pub store: String,
    /// Rows stored, tombstones included.
    pub rows: u64,
    /// Live keys stored.
    pub live: u64,
    /// Records copied from other replicas since the start.
    pub copied: u64,
    /// Client requests in flight.
    pub in_flight: u64,
    pub coordinators: u64,
    /// Client operations completed since the start.
    pub operations: u64,
    /// Operations that failed and were not applied.
    pub refused: u64,
    /// Operations that failed with an unknown outcome.
    pub unknown: u64,
    /// Requests that were sent again, to another coordinator.
    pub retries: u64,
    /// Hedged requests: retries that were sent before the previous attempt had timed out.
    pub hedges: u64,
    /// Messages to peers that were dropped: the queue was full, the peer was not connected, or the
    /// message was too large.
    pub dropped: u64,
    /// The number of durable commits to the node's store.
    pub commits: u64,
    /// The total number of operations in the store's commits.
    pub committed: u64,
    /// Every node as this one sees it, in ring order.
    pub nodes: Vec<MemberRow>,
    /// Whether the node has copied the writes it missed before it started or while last cut off.
    pub caught_up: bool,
    /// Like `caught_up`, but a quorum suffices while the other replicas are silent, and a partition
    /// counts only if it left the node without a quorum.
    pub caught_up_with_quorum: bool,
    /// Why the node is not ready; `None` if it is.
    pub not_ready: Option<String>,
    /// Operations queued for the writer.
    pub queued: u64,
    pub queued_bytes: u64,
    /// Disk space used by the store.
    pub disk_bytes: u64,
    /// Free disk space in bytes; 0 if unknown.
    pub disk_free: u64,
    /// A warning if disk space is low.
    pub disk_short: Option<String>,
    /// Whether the node refuses new values for lack of disk space.
    pub disk_full: bool,
    /// The peers that are connected and have recently reported their status.
    pub heard: Vec<u32>,
    /// The peers in `heard` that have answered one of the last two polls, and vote.
    pub voting_peers: Vec<u32>,
    /// Warnings about mismatches with peers, such as clocks and limits.
    pub differences: Vec<String>,
    /// A warning if the users file is invalid, or too large for the catalog.
    pub users_file: Option<String>,
    /// A warning if the certificate expires soon or a renewal was rejected.
    pub certificate: Option<String>,
    /// A warning if the node cannot copy its data back because too few other replicas vote.
    pub learner_blocked: Option<String>,
    /// A warning while the node's directory holds a store that was renamed because it was damaged.
    pub store_damaged: Option<String>,
    /// Pages of large collections copied from other replicas since the start.
    pub copied_pages: u64,
    /// Keys of which the node may still lack pages.
    pub incomplete_keys: u64,
    pub load: Load,
    pub links: Vec<LinkRow>,
    /// The node's named zone, or else its host. `None` while its ring map lacks the node.
    pub zone: Option<String>,
    pub entities: EntityStatus,
    /// The epoch of the node's ring map.
    pub ring_epoch: u64,
    /// The founding id as 16 hex digits. `None` until the node has one.
    pub founding: Option<String>,
    /// The peers whose data directories are of another founding.
    pub foreign_peers: Vec<u32>,
    /// A warning for each copy of its store that the node has kept after a peer's `accept-loss`.
    pub stores_kept: Vec<String>,
    /// Whether the node has a set-aside store that `restore-store` has not read.
    pub has_unrestored_store: bool,
    /// The largest key groups that the node stores.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupRow>,
    /// A warning that says what is short, while the node is overloaded.
    pub overloaded: Option<String>,
    pub admission: AdmissionReport,
    /// The values in force of the settings that need a restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remote_actors: Vec<RemoteActorRow>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GroupRow {
    pub database: usize,
    pub prefix: String,
    pub keys: u64,
    pub bytes: u64,
}

impl From<&GroupSize> for GroupRow {
    fn from(GroupSize { bytes, members, register }: &GroupSize) -> GroupRow {
        let (database, prefix) = client_name(register);
        let prefix = String::from_utf8_lossy(prefix).into_owned();
        GroupRow { database: database.number(), prefix, keys: *members, bytes: *bytes }
    }
}

/// The outgoing link to one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LinkRow {
    pub to: u32,
    pub connected: bool,
    /// Bytes queued for the peer.
    pub waiting_bytes: u64,
    /// Messages sent since the start, by kind: `request`, `prepare`, `accept`, `read`, `other`.
    pub sent: BTreeMap<String, u64>,
    /// The measured round trip, accurate to 1 ms. `None` while the peer is silent.
    pub round_trip_micros: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MemberRow {
    pub id: u32,
    pub peer: String,
    /// The position on the ring, as 40 hex digits.
    pub position: String,
    /// The fraction of the ring that the node coordinates, 0 to 1.
    pub share: f64,
    /// Liveness: `me`, `trusted` or `suspected`.
    pub standing: String,
}

impl StatusPage {
    /// Returns `phase`, or `no quorum` if the node accepts clients but some of its keys lack a
    /// quorum.
    #[must_use]
    pub(crate) fn state(&self) -> &str {
        match self.phase.as_str() {
            "starting" => "starting",
            _ if self.not_ready.is_some() => "no quorum",
            phase => phase,
        }
    }

    /// `None` while the node is starting.
    pub(crate) fn replica_state(&self) -> Option<ReplicaState> {
        match self.phase.as_str() {
            "serving" if self.caught_up => Some(ReplicaState::CaughtUp),
            "serving" => Some(ReplicaState::Copying),
            "learning" => Some(ReplicaState::Learning),
            _ => None,
        }
    }

    /// Why this node could not stand in for another replica. `None` if it could.
    #[must_use]
    pub(crate) fn out_of_sync(&self) -> Option<&str> {
        self.objection(self.replica_state())
    }

    /// Why this node fails `/in-sync`. One failing host must not take the others out of service.
    pub(super) fn unfit_for_clients(&self) -> Option<&str> {
        self.objection(match self.replica_state() {
            Some(ReplicaState::Copying) if self.caught_up_with_quorum => {
                Some(ReplicaState::CaughtUp)
            }
            state => state,
        })
    }

    fn objection(&self, state: Option<ReplicaState>) -> Option<&str> {
        match state {
            _ if self.not_ready.is_some() => self.not_ready.as_deref(),
            _ if self.disk_full => Some("its disk is nearly full"),
            None | Some(ReplicaState::Learning) => Some("it has lost data and does not vote yet"),
            Some(ReplicaState::Copying) => Some("it has not yet caught up with all other replicas"),
            Some(ReplicaState::CaughtUp) => None,
        }
    }

    #[must_use]
    pub(crate) fn is_foreign_to(&self, founding: Option<u64>) -> bool {
        self.founding.as_ref().zip(founding).is_some_and(|(own, id)| *own != format!("{id:016x}"))
    }

    /// Describes the copying of pages, while the node is not in sync and may lack some.
    #[must_use]
    pub(crate) fn page_progress(&self) -> Option<String> {
        let StatusPage { copied_pages, incomplete_keys, .. } = self;
        (!self.level && *incomplete_keys > 0).then(|| {
            format!(
                "catching up; pages copied so far: {copied_pages}, keys left: {incomplete_keys}"
            )
        })
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = &String> {
        let one = [
            &self.not_ready,
            &self.learner_blocked,
            &self.store_damaged,
            &self.disk_short,
            &self.overloaded,
            &self.certificate,
            &self.users_file,
        ];
        let actors = self.remote_actors.iter().filter_map(|actor| actor.warning.as_ref());
        one.into_iter().flatten().chain(&self.stores_kept).chain(&self.differences).chain(actors)
    }

    pub(super) fn new(
        ActorReplies { status, table, traffic, ring, round_trips }: &ActorReplies,
        without_vote: &[NodeId],
        differences: Vec<String>,
        load: Load,
    ) -> StatusPage {
        let row = |member: &simpledynamo_actors::messages::Member| MemberRow {
            id: member.id.0,
            peer: member.peer.to_string(),
            position: member.position.clone(),
            share: member.share,
            standing: member.liveness.name().to_owned(),
        };
        StatusPage {
            id: table.me.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            unoptimized: IS_UNOPTIMIZED,
            phase: status.phase.name().to_owned(),
            level: status.in_sync,
            incarnation: status.incarnation,
            store: format!("{:016x}", status.store),
            rows: status.rows,
            live: status.live,
            copied: status.copied,
            copied_pages: status.copied_pages,
            incomplete_keys: status.incomplete_keys,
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
            caught_up: status.caught_up,
            not_ready: ready::not_ready_reason(status, (table.me, ring), without_vote),
            queued: traffic.queued,
            queued_bytes: traffic.queued_bytes,
            disk_bytes: traffic.disk_bytes,
            disk_free: traffic.disk.usage.free,
            disk_short: ready::disk_short(&traffic.disk),
            disk_full: traffic.disk.headroom.is_short(),
            differences,
            load,
            ring_epoch: ring.epoch(),
            links: traffic.links.iter().map(|it| link(it, round_trips.get(&it.peer))).collect(),
            zone: ring.node(table.me).map(|node| node.zone_or_host().to_owned()),
            ..StatusPage::default()
        }
    }
}

fn link(link: &LinkStats, round_trip: Option<&Duration>) -> LinkRow {
    let sent = MessageClass::ALL.iter().map(|class| class.name().to_owned()).zip(link.sent);
    LinkRow {
        to: link.peer.0,
        connected: link.connected,
        waiting_bytes: link.waiting as u64,
        sent: sent.collect(),
        round_trip_micros: round_trip.and_then(|time| time.as_micros().try_into().ok()),
    }
}
