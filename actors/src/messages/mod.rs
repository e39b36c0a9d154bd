//! Messages between the actors of **one** node. Messages between nodes are in
//! `actors/protocol/src/message.rs`.
//!
//! Each message is a struct that says who reads it, when, and what it means. Here are the questions
//! that the front ends (client protocol, http) may ask the node. In `inside` is what the actors of
//! the node send to each other.

mod batch;
pub mod errors;
mod internal;

pub use batch::{MessageBatch, MessageBatcher};
pub use internal::*;
pub use simpledynamo_protocol::routing::Verdict;

use crate::{
    bridge::{Counters, LinkFigures},
    common::{
        metrics::{Metrics, Reading},
        peer_status::PeerStatuses,
        shards::Shards,
    },
    flow::Reader,
    settings::address::Address,
    storage::space::DiskSight,
};
use actix::{Message, Recipient};
use simpledynamo_protocol::{
    command::Command,
    message::{News, Reason},
    names,
    record::{Datum, Key, Record, dedup::OpId},
    register::counts::KeyCounts,
    ring::{NodeId, availability::Unserved},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::{broadcast, oneshot};

/// Front end → router, for each single-key command. The answer comes through `reply`; a dropped
/// sender means that the node is stopping.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Execute {
    /// 1 to `Limits::key_bytes` bytes; the front end has checked.
    pub key: Key,
    /// What to do.
    pub command: Command,
    /// Write its flow records down whatever becomes of it.
    pub keep: bool,
    /// Where the end goes.
    pub reply: oneshot::Sender<Completed>,
}

/// The end of a client's operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completed {
    /// Its name.
    pub op: OpId,
    /// What to tell the client.
    pub verdict: Verdict,
    /// From its arrival at this node to its end.
    pub took: Duration,
}

/// Front end → scan: the next keys of the whole ring in order of position, each range by a quorum.
/// Live keys only; per key, not a snapshot.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<Page, Reason>")]
pub struct ScanPage {
    /// First prefix of positions to look at.
    pub from: u64,
    /// About so many keys; all keys of one prefix come together.
    pub rows: u32,
}

/// Keys of the ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In order of position.
    pub keys: Vec<Key>,
    /// Where the next page starts; none after the last.
    pub next: Option<u64>,
}

/// Front end → scan: keys between two positions with what they hold, each by a quorum. Live keys only; per key, not a
/// snapshot. Best asked of a node that keeps these keys: another one finds all of them doubtful.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<ChosenPage, Reason>")]
pub struct AskChosen {
    /// First prefix of positions to look at.
    pub from: u64,
    /// Last prefix, inclusive.
    pub to: u64,
}

/// Keys of the ring with what they hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChosenPage {
    /// In order of position: the newest state that was chosen when the page was made.
    pub chosen: Vec<(Key, Datum)>,
    /// Keys that may be there. Only their coordinators can tell what they hold.
    pub doubtful: Vec<Key>,
    /// Where the next page starts; none after the last.
    pub next: Option<u64>,
}

/// Front end → scan: how many live keys each database has, and how many of them will expire.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<KeyCounts, Reason>")]
pub struct CountKeys;

/// Front end → replica: what this very node stores of a key, no quorum.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Option<Record>")]
pub struct LocalGet {
    /// Which key.
    pub key: Key,
}

/// Front end → replica: the rows this very node stores, in order of position; tombstones too.
#[derive(Message, Clone, Debug)]
#[rtype(result = "LocalRows")]
pub struct LocalPage {
    /// First prefix of positions to look at.
    pub from: u64,
    /// About so many rows.
    pub rows: u32,
}

/// Rows of the own store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalRows {
    /// In order of position.
    pub rows: Vec<(Key, Record)>,
    /// Where the next page starts; none after the last.
    pub next: Option<u64>,
}

/// Front end → membership: the table.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Table")]
pub struct AskTable;

/// Every node as this one sees it, in ring order.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The node that was asked.
    pub me: NodeId,
    /// In ring order.
    pub nodes: Vec<Member>,
}

/// One row of the membership table.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// Id.
    pub id: NodeId,
    /// Where its bridge is reached from here.
    pub peer: Address,
    /// Ring position, 40 hex digits.
    pub position: String,
    /// The part of the ring it coordinates, 0 to 1.
    pub share: f64,
    /// Believed to be there or not.
    pub standing: VoterState,
}

names! {
    /// What this node believes of another.
    VoterState {
        /// Itself.
        Me = "me",
        /// Nothing speaks against it.
        Trusted = "trusted",
        /// A request to it timed out and it has not answered since.
        Suspected = "suspected",
    }
}

/// Front end → membership: how this node is.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Status")]
pub struct AskStatus;

/// How a node is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// What it may do.
    pub phase: Phase,
    /// Its start count.
    pub incarnation: u64,
    /// Its store's id.
    pub store: u64,
    /// Rows stored, tombstones included.
    pub rows: u64,
    /// Live keys stored.
    pub live: u64,
    /// Whether it has looked and found nothing missing, and may not have missed anything since.
    pub level: bool,
    /// Whether it has copied what it missed at its start and in its last absence.
    pub caught_up: bool,
    /// Records copied since the start.
    pub copied: u64,
    /// Clients' operations.
    pub requests: RequestFigures,
    /// Messages to peers dropped because too much waited.
    pub dropped: u64,
    /// Durable commits.
    pub commits: u64,
    /// Operations in them.
    pub committed: u64,
    /// The ranges it keeps that have no quorum, as far as it has heard in the last seconds.
    pub unserved: Vec<Unserved>,
}

/// What routers have counted since their start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestFigures {
    /// Operations in flight.
    pub in_flight: u64,
    /// Coordinators alive.
    pub coordinators: u64,
    /// Operations ended.
    pub operations: u64,
    /// Of these, certainly not applied.
    pub refused: u64,
    /// Of these, with an unknown outcome.
    pub unknown: u64,
    /// Attempts after the first.
    pub retries: u64,
    /// Operations for which one more node was asked before the time-out.
    pub hedges: u64,
}

impl RequestFigures {
    /// Those of two routers together.
    #[must_use]
    pub fn and(self, other: RequestFigures) -> RequestFigures {
        RequestFigures {
            in_flight: self.in_flight + other.in_flight,
            coordinators: self.coordinators + other.coordinators,
            operations: self.operations + other.operations,
            refused: self.refused + other.refused,
            unknown: self.unknown + other.unknown,
            retries: self.retries + other.retries,
            hedges: self.hedges + other.hedges,
        }
    }
}

/// http → membership: what the bridge and the writer's queue have to do just now.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Traffic")]
pub struct AskTraffic;

/// Client front end → membership: tell all other nodes.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct TellAll(pub News);

/// What passes between the nodes, and to the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The bridge since its start.
    pub counters: Counters,
    /// The link to each peer.
    pub links: Vec<LinkFigures>,
    /// How many frames went with one write.
    pub frames_per_write: Reading,
    /// Operations that wait for the writer.
    pub queued: u64,
    /// Bytes of these.
    pub queued_bytes: u64,
    /// Bytes of the disk that the store takes.
    pub disk_bytes: u64,
    /// How full the disk is.
    pub disk: DiskSight,
}

names! {
    /// A node's phases.
    #[derive(Default)]
    Phase {
        /// A new or emptied node asks its peers who it was; it answers clients `-LOADING`.
        #[default]
        Starting = "starting",
        /// It lost its data and copies it back; it serves clients but does not vote.
        Learning = "learning",
        /// It votes.
        Serving = "serving",
    }
}

/// What the front ends may ask of a node. Each is a recipient, so that a test can stand in.
#[derive(Clone)]
pub struct NodeHandle {
    /// The routers.
    pub execute: Shards<Recipient<Execute>>,
    /// The scan.
    pub scan: Recipient<ScanPage>,
    /// The scan.
    pub chosen: Recipient<AskChosen>,
    /// The scan.
    pub count: Recipient<CountKeys>,
    /// The replica store.
    pub local_get: Recipient<LocalGet>,
    /// The replica store.
    pub local_page: Recipient<LocalPage>,
    /// The membership table.
    pub table: Recipient<AskTable>,
    /// The membership table.
    pub status: Recipient<AskStatus>,
    /// The membership table.
    pub traffic: Recipient<AskTraffic>,
    /// The membership table.
    pub tell_all: Recipient<TellAll>,
    /// For so long it is known that a key was deleted.
    pub tombstone_grace: Duration,
    /// What other nodes tell this one's clients.
    pub news: broadcast::Sender<News>,
    /// Keys that were deleted in this node's store because they had expired. They are looked for while somebody subscribes.
    pub expired: broadcast::Sender<Key>,
    /// How the other nodes are.
    pub peers: PeerStatuses,
    /// What the node counts.
    pub metrics: Arc<Metrics>,
    /// What was taken down of recent requests.
    pub flow: Reader,
}

impl Shards<MessageBatcher> {
    /// Hands a message to the router that it is for, or to all.
    #[inline]
    pub(crate) fn tell(&self, told: FromNode) {
        if let Some(router) = self.of_message(&told.message) {
            return router.put(told);
        }
        let FromNode { from, message, cause } = told;
        for router in self.iter() {
            let message = message.clone();
            router.put(FromNode { from, message, cause });
        }
    }
}

impl Shards<Recipient<Execute>> {
    /// Hands a client's operation to the router of its key.
    pub fn do_send(&self, execute: Execute) {
        self.of(&execute.key).do_send(execute);
    }
}
