//! Actor messages within **one** node. [`simpledynamo_protocol::message`] has those between nodes.
//!
//! Front ends (the Redis protocol, HTTP, the harness) send these requests through a [`NodeHandle`].
//! Each message's description starts with its sender and receiver.

mod batch;
mod clients;
mod delegation;
pub mod errors;
#[doc(hidden)]
mod internal;
#[doc(hidden)]
mod remote;
#[doc(hidden)]
mod ring;
#[doc(hidden)]
mod submission;
mod trace;

pub use batch::{MessageBatch, MessageBatcher};
pub use clients::{ClientLinks, SendToPeers};
#[doc(hidden)]
pub use delegation::Delegator;
pub(crate) use delegation::{DelegationRequest, Origin};
#[doc(hidden)]
pub use internal::*;
#[doc(hidden)]
pub use remote::*;
#[doc(hidden)]
pub use ring::*;
pub use simpledynamo_protocol::routing::Verdict;
#[doc(hidden)]
pub use submission::{Entry, Routers, Submission};

use crate::{
    bridge::{Counters, LinkStats},
    common::{
        admission::AdmissionControl,
        metrics::{HistogramSnapshot, Metrics},
        peer_status::PeerStatuses,
        shards::Shards,
    },
    flow::{CommandLog, Reader, SpanLog},
    settings::address::Address,
    storage::space::DiskStatus,
};
use actix::{Message, Recipient};
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_protocol::{
    backup::{SnapshotReply, SnapshotRequest},
    command::Command,
    message::{News, Reason},
    names,
    pages::{FetchedPages, PageName, PageStore},
    record::{Datum, Key, Record, dedup::OpId},
    register::counts::KeyCounts,
    ring::{NodeId, RangeId, availability::Unserved},
};
use std::{ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::sync::{broadcast, oneshot};

/// Front end → router: executes a single-key command. At a busy node it first waits for admission.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Execute {
    /// The key, of 1 to `Limits::key_bytes` bytes. The front end must check the length.
    pub key: Key,
    /// The command to apply to the key.
    pub command: Command,
    /// Whether the operation's flow records are always written to disk.
    pub keep: bool,
    /// Receives the result. It is dropped if the node is stopping.
    pub reply: oneshot::Sender<Completed>,
}

/// Transactions → lease manager: requests a lease on contended keys.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct AcquireLease {
    /// The ring positions of the keys (their 64-bit prefixes).
    pub keys: Vec<u64>,
    /// Whether the lease only decides whose turn it is, and guards no long work.
    pub is_brief: bool,
    /// Once the lease is granted, receives whether another request was ahead of this one.
    pub granted: oneshot::Sender<bool>,
    /// The lease ends when the sender of this channel is dropped.
    pub released: oneshot::Receiver<()>,
}

/// The actors and settings that transactions need.
#[derive(Clone)]
pub struct TransactionDeps {
    /// Executes single-key commands, with one router per shard.
    pub execute: Shards<Recipient<Execute>>,
    /// Grants leases.
    pub leases: Recipient<AcquireLease>,
    /// How long a transaction retries conflicts, not counting its time in queues.
    pub deadline: Duration,
    /// The node's limit on requests in flight.
    pub requests: usize,
    /// Access to the pages of large collections. Without it, collections stay packed.
    pub pages: Option<PageDeps>,
    /// The spans of messages to entities.
    pub spans: SpanLog,
    /// The worker for which the jobs of handlers are claimed.
    pub claimer: Option<&'static simpledynamo_data::entity::leases::ClaimerSlot>,
}

/// A node's access to the pages of large collections.
#[derive(Clone)]
pub struct PageDeps {
    /// The local pages.
    pub store: Arc<dyn PageStore>,
    /// Fetches pages from other nodes.
    pub fetch: Recipient<FetchPages>,
    /// Keeps the pages of a long read.
    pub keep: Recipient<KeepPages>,
    /// The memory that one command may use for large collections.
    pub memory_bytes: usize,
    /// The number of fetches after which an execution moves to a dedicated thread.
    pub inline_fetches: usize,
    /// The patterns of the keys that share the pages of a group.
    pub groups: KeyGroups,
}

/// Transactions, walker → page service: fetches pages from the key's other replicas. The result is
/// `None` if a replica that may have them does not answer within the deadline.
#[derive(Message, Debug)]
#[rtype(result = "Option<FetchedPages>")]
pub struct FetchPages {
    /// The stored key.
    pub key: Key,
    /// The pages. The result may cover only some of them.
    pub names: Vec<PageName>,
    /// Whether to fetch also the descendants that a command probably needs next.
    pub prefetch: bool,
}

/// Transactions → page service: asks a key's replicas to keep the pages of an old root. A long read
/// repeats this every [`PIN_EVERY`](simpledynamo_protocol::pages::schedule::PIN_EVERY).
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct KeepPages {
    /// The stored key.
    pub key: Key,
    /// How long ago the root was read.
    pub age: Duration,
}

/// Front end → snapshot service: takes, reads or releases the snapshots of a backup.
#[derive(Message, Debug)]
#[rtype(result = "SnapshotReply")]
pub struct AskSnapshot(pub SnapshotRequest);

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completed {
    /// The request id.
    pub op: OpId,
    /// The reply, or the kind of failure.
    pub verdict: Verdict,
    /// The time since the operation arrived at this node, with its wait for admission.
    pub took: Duration,
}

/// Front end → scan: lists the cluster's next live keys in ring order, with a quorum for each
/// range. The result is not a snapshot.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<Page, Reason>")]
pub struct ScanPage {
    /// The first ring position (its 64-bit prefix).
    pub from: u64,
    /// The approximate page size. Keys with the same prefix are never split across pages.
    pub rows: u32,
    /// The part of the ring to list, as sorted, disjoint intervals of prefixes. Each is a segment of
    /// a ring map, or a run of segments.
    pub scope: Vec<RangeInclusive<u64>>,
}

impl ScanPage {
    /// Requests a page of the whole ring.
    #[must_use]
    pub fn new(from: u64, rows: u32) -> ScanPage {
        ScanPage { from, rows, scope: vec![RangeInclusive::new(0, u64::MAX)] }
    }
}

/// The result of a [`ScanPage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The keys, in ring order.
    pub keys: Vec<Key>,
    /// The start of the next page, or `None` after the last.
    pub next: Option<u64>,
}

/// Front end → scan: exports the live keys and values between two ring positions, for a backup. The
/// result is not a snapshot. Send it to a replica of these keys: any other node lists them all in
/// `needs_quorum_read`.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Result<ExportPage, Reason>")]
pub struct ExportKeys {
    /// The first ring position (its 64-bit prefix).
    pub from: u64,
    /// The last position, inclusive.
    pub to: u64,
}

/// The result of an [`ExportKeys`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportPage {
    /// Keys with their newest chosen state, in ring order.
    pub chosen: Vec<(Key, Datum)>,
    /// Keys on which the replicas disagree. They must be read through their coordinators.
    pub needs_quorum_read: Vec<Key>,
    /// The start of the next page, or `None` after the last.
    pub next: Option<u64>,
}

/// Front end → scan: counts each database's live keys, and those with an expiry.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<KeyCounts, Reason>")]
pub struct CountKeys {
    /// The ranges to count, or `None` for all.
    pub ranges: Option<Vec<RangeId>>,
    /// Whether to list the keys of ranges whose replicas disagree, instead of estimating them.
    pub verify: bool,
}

/// Front end → replica: reads this node's record of a key, without a quorum.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Option<Record>")]
pub struct LocalGet {
    /// The stored key.
    pub key: Key,
}

/// Front end → replica: lists this node's rows, including tombstones.
#[derive(Message, Clone, Debug)]
#[rtype(result = "LocalRows")]
pub struct LocalPage {
    /// The first ring position (its 64-bit prefix).
    pub from: u64,
    /// The approximate page size.
    pub rows: u32,
}

/// The result of a [`LocalPage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalRows {
    /// The rows, in ring order.
    pub rows: Vec<(Key, Record)>,
    /// The start of the next page, or `None` after the last.
    pub next: Option<u64>,
}

/// Front end → membership: requests the membership table.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Table")]
pub struct AskTable;

/// One node's view of the cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Table {
    /// The node that answered.
    pub me: NodeId,
    /// All nodes, in ring order.
    pub nodes: Vec<Member>,
}

/// One row of the membership table.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The address at which the answering node reaches this member.
    pub peer: Address,
    /// Ring position, 40 hex digits.
    pub position: String,
    /// The fraction of the ring that this member coordinates, from 0 to 1.
    pub share: f64,
    /// The answering node's view of this member's liveness.
    pub liveness: Liveness,
}

names! {
    /// The failure detector's view of a node.
    Liveness {
        /// This node itself.
        Me = "me",
        /// Not suspected.
        Trusted = "trusted",
        /// A request to it timed out and it has not answered since.
        Suspected = "suspected",
    }
}

/// Client front end → membership: polls every peer now. The answers go to [`NodeHandle::peers`].
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct ProbePeers;

/// Front end → membership: requests this node's status.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Status")]
pub struct AskStatus;

/// A node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the node is starting, learning or serving.
    pub phase: Phase,
    /// The node's incarnation: derived from its start time, and larger at each start.
    pub incarnation: u64,
    /// The id of the node's store.
    pub store: u64,
    /// Rows stored, tombstones included.
    pub rows: u64,
    /// Live keys stored.
    pub live: u64,
    /// Whether it is in sync: the last check found nothing missing, and nothing can have been
    /// missed since.
    pub in_sync: bool,
    /// Whether it has copied everything missed before its start and during its last stall or
    /// partition.
    pub caught_up: bool,
    /// Records copied since the start.
    pub copied: u64,
    /// Pages of large collections copied since the start.
    pub copied_pages: u64,
    /// Keys of which the node may still lack pages.
    pub incomplete_keys: u64,
    /// Statistics of client operations.
    pub requests: RequestStats,
    /// Messages to peers that were dropped before they were written.
    pub dropped: u64,
    /// Durable commits.
    pub commits: u64,
    /// Operations in the durable commits.
    pub committed: u64,
    /// The node's ranges that have no quorum, judged by the peers' recent status reports.
    pub unserved: Vec<Unserved>,
}

/// Router statistics since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// Operations in flight.
    pub in_flight: u64,
    /// Running coordinators.
    pub coordinators: u64,
    /// Finished operations.
    pub operations: u64,
    /// Operations that were certainly not applied.
    pub refused: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Attempts after the first.
    pub retries: u64,
    /// Hedged operations: a second node was asked before the timeout.
    pub hedges: u64,
}

impl RequestStats {
    /// The sum of two routers' statistics.
    #[must_use]
    pub fn and(self, other: RequestStats) -> RequestStats {
        RequestStats {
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

/// HTTP → membership: requests network and disk statistics.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Traffic")]
pub struct AskTraffic;

/// Client front end → notifier: sends a notification to all peers.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Broadcast(pub News);

/// Job worker → notifier: this node has functions for the jobs with these names. An empty list
/// withdraws all names.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct AddJobWorker(pub Vec<String>);

/// The body of the `Awaited` with which a worker returns an offer, because its lease has failed.
#[doc(hidden)]
pub const DECLINED_JOB: &str = "no";

/// Outbox → notifier: offers the job with this key to the workers of all other nodes.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct OfferJob(pub Key);

/// Client front end, replica → notifier: sends an `Awaited` or a `Written` to the peers that need it.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct RouteNotification(pub News);

/// A node's network and disk statistics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The bridge's counters.
    pub counters: Counters,
    /// The link to each peer.
    pub links: Vec<LinkStats>,
    /// Frames per write to the network.
    pub frames_per_write: HistogramSnapshot,
    /// Operations in the writer's queue.
    pub queued: u64,
    /// Bytes in the writer's queue.
    pub queued_bytes: u64,
    /// The store's size on disk.
    pub disk_bytes: u64,
    /// The memory of the page cache.
    pub page_cache_bytes: u64,
    /// Keys that wait for the garbage collection of their pages.
    pub garbage_keys: u64,
    /// How full the disk is.
    pub disk: DiskStatus,
}

names! {
    /// The phase of a node.
    #[derive(Default)]
    Phase {
        /// A node with an empty store is asking its peers whether it is new. Clients get
        /// `-LOADING`.
        #[default]
        Starting = "starting",
        /// The node has lost its data and is copying it back. It serves clients, but does not vote.
        Learning = "learning",
        /// The node votes.
        Serving = "serving",
    }
}

/// A front end's handle to a node. The actors are recipients, so that a test can replace them.
/// Only `execute` is part of the public interface.
#[derive(Clone)]
pub struct NodeHandle {
    /// Executes single-key commands, with one router per shard.
    pub execute: Shards<Recipient<Execute>>,
    /// Like `execute`, but the commands of one turn share a message.
    #[doc(hidden)]
    pub commands: Routers,
    #[doc(hidden)]
    pub admission: AdmissionControl,
    #[doc(hidden)]
    pub command_log: CommandLog,
    #[doc(hidden)]
    pub delegator: Delegator,
    #[doc(hidden)]
    pub is_any_disk_full: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The dependencies of a front end's transactions.
    pub transactions: TransactionDeps,
    /// Lists the cluster's keys.
    pub scan: Recipient<ScanPage>,
    /// Exports keys with their values.
    pub chosen: Recipient<ExportKeys>,
    /// Counts the cluster's keys.
    pub count: Recipient<CountKeys>,
    /// Serves backups.
    pub snapshots: Recipient<AskSnapshot>,
    /// Reads a local record.
    pub local_get: Recipient<LocalGet>,
    /// Lists local rows.
    pub local_page: Recipient<LocalPage>,
    /// Returns the membership table.
    pub table: Recipient<AskTable>,
    /// Returns the node's status.
    pub status: Recipient<AskStatus>,
    /// Polls the peers for their status.
    pub probe: Recipient<ProbePeers>,
    /// Returns network and disk statistics.
    pub traffic: Recipient<AskTraffic>,
    /// Sends a notification to all peers.
    pub broadcast: Recipient<Broadcast>,
    /// Sends a notification about a key to the peers that need it.
    pub notify: Recipient<RouteNotification>,
    /// Announces the jobs that this node runs.
    pub add_job_worker: Recipient<AddJobWorker>,
    /// The channel to the clients of other nodes, and to the change feeds.
    pub clients: ClientLinks,
    /// The ring map and its changes.
    #[doc(hidden)]
    pub ring: RingLinks,
    #[doc(hidden)]
    pub remote: RemoteLink,
    /// How long tombstones are kept.
    pub tombstone_grace: Duration,
    #[doc(hidden)]
    pub durability: crate::settings::Durability,
    /// Notifications from other nodes about the keys that clients wait for.
    pub notifications: broadcast::Sender<News>,
    /// Keys whose value or hash fields this node has deleted because they expired. One node of the
    /// cluster reports each expiration, and only while it has a subscriber.
    #[doc(hidden)]
    pub expirations: crate::common::expiration_feed::ExpirationFeed,
    /// The peers' last status reports.
    pub peers: PeerStatuses,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Recent flow records.
    pub flow: Reader,
    /// Counts the entities whose work is due.
    pub waiting: CountWaiting,
    /// Returns, by `@job/NAME`, the milliseconds for which the oldest job has been due.
    #[doc(hidden)]
    pub oldest_jobs: CountWaiting,
}

/// Returns, by entity type, the keys in this replica with a due message, timer or job.
pub type CountWaiting = Arc<dyn Fn() -> std::collections::BTreeMap<String, u64> + Send + Sync>;

impl Shards<MessageBatcher> {
    /// Passes a message to its shard's router, or to all routers if it has no key.
    #[inline]
    pub(crate) fn deliver(&self, delivery: FromNode) {
        if let Some(router) = self.of_message(&delivery.message) {
            return router.put(delivery);
        }
        let FromNode { from, message, cause, epoch } = delivery;
        for router in self.iter() {
            let message = message.clone();
            router.put(FromNode { from, message, cause, epoch });
        }
    }
}

impl Shards<Recipient<Execute>> {
    /// Sends an operation to the router of its key.
    pub fn do_send(&self, execute: Execute) {
        self.of(&execute.key).do_send(execute);
    }
}
