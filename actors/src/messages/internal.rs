//! Internal messages between the actors of one node.
//!
//! ```text
//! membership ─▸ anti-entropy, router, replica      scan, anti-entropy ─▸ replica
//! router ─▸ detector, coordinator ─▸ replica
//! ```
//!
//! An actor knows the types of the actors below it. It reaches those above it through a
//! [`Recipient`](actix::Recipient), so there are no import cycles.

use super::{Liveness, Phase, RequestStats};
use crate::{
    bridge::PeerIdentity,
    flow::{Cause, RecordRef},
};
use actix::Message;
use simpledynamo_protocol::{
    effect::PageWrite,
    message::{self, Probe},
    record::{Key, Record, ballot::Stamp, dedup::OpId},
    ring::{NodeId, RangeId, Ring},
    time::Time,
};
use std::collections::BTreeMap;

/// Bridge or local actor → the message's [receiver](message::Message::receiver): a protocol
/// message. The router forwards messages for coordinators by their key.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct FromNode {
    pub from: NodeId,
    pub message: message::Message,
    pub cause: Cause,
    /// The message's stamp: an epoch of the ring map under which it was decided, or 0 for none. The
    /// local replica's answer has the stamp of its request.
    pub epoch: u64,
}

/// Router → coordinator: the requested wake-up time has come.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Wake;

/// Router → coordinator: the ring map has changed.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct RingChanged;

/// Router → idle coordinator: stop.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Retire;

/// Membership → router: requests its statistics.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "RequestStats")]
pub struct AskRequestStats;

/// Membership → router: the node's phase has changed.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct EnterPhase(pub Phase);

/// Membership → replica: makes it a learner or a voter, once all queued records from anti-entropy
/// are stored. The result is whether the change is durable.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "bool")]
pub enum RoleChange {
    /// Become a learner, which stores records but does not vote.
    Learn {
        /// The largest round that any peer may have promised or used. No promise that this node has
        /// lost is above it.
        ceiling: u64,
        /// Whether an earlier incarnation has already begun to recover from the same data loss.
        again: bool,
    },
    Vote,
}

/// Bridge → membership: a handshake has completed.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct PeerConnected(pub PeerIdentity);

/// Membership → router: this peer has restarted, so requests to its earlier incarnation are lost.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Restarted(pub NodeId);

/// Membership → router: there is a new connection with this peer, in either direction. Messages on
/// the old one may be lost, so pending requests are resent.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Reconnected(pub NodeId);

/// Router → coordinator, membership → replica: resend pending messages to this peer, which has
/// reconnected.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Resend(pub NodeId);

/// Membership → router, anti-entropy and replica, router → coordinator: this peer has lost its
/// store, so its earlier votes no longer count.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Forget(pub NodeId);

/// Router → detector: a request was not answered in time.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct TimedOut {
    pub node: NodeId,
    pub sent: Time,
    /// When the router last heard from the node.
    pub heard: Option<Time>,
    pub op: OpId,
    pub cause: RecordRef,
}

/// Bridge → detector: this peer has answered the probe with this id.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct ProbeAnswered(pub NodeId, pub message::RpcId);

/// Bridge → detector: this peer reports the queue on one of its links.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct QueueReported(pub NodeId, pub message::QueueDelay);

/// Router → detector: a suspected node has answered.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Heard {
    pub node: NodeId,
}

/// Outbox → detector: a peer has left its work undone, and is suspected unless it answers a probe.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct CheckPeer {
    pub node: NodeId,
    pub timeout: std::time::Duration,
}

/// Bridge → detector: a peer's probe. It is answered immediately, without touching the disk.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Probed {
    pub node: NodeId,
    pub probe: Probe,
    pub cause: Cause,
}

/// Detector → router, membership: a node has become suspected or trusted.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct LivenessChanged {
    pub node: NodeId,
    pub liveness: Liveness,
}

/// Membership → anti-entropy: start a pass.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct StartPass {
    /// The node does not vote until the pass has finished.
    pub learner: bool,
}

/// Membership → anti-entropy: this node was stalled, or partitioned from a running peer.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct WasDisconnected;

/// Ring service → replica: requests its state after all queued work. `None` if it is stopping.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Option<Inventory>")]
pub struct AskInventory;

/// A replica's durable state under one ring map.
#[derive(Debug)]
pub struct Inventory {
    pub ring: Ring,
    pub votes: bool,
    pub ceiling: u64,
    /// Chains: the moving ranges in whose current phase the node has done its part.
    pub ready: Vec<RangeId>,
    /// The number of rows in each range that has any.
    pub rows: BTreeMap<RangeId, u64>,
    /// As in a node's report.
    pub paged_bytes: BTreeMap<u64, u64>,
}

/// Pruning task → replica: removes some rows that the node must not keep. The result is whether
/// there were any, or `None` if the replica is stopping.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Option<bool>")]
pub struct Prune {
    /// Whether a learner has caught up, and is about to vote.
    pub has_learned: bool,
}

/// Anti-entropy, mover → replica: store this chosen record.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct Install {
    pub key: Key,
    pub record: Record,
    /// Whether the record's range is moving.
    pub is_transfer: bool,
}

/// Walker → replica: changes the stored pages. The result is whether the change and all earlier work
/// are durable.
#[derive(Message, Debug)]
#[rtype(result = "bool")]
pub enum WritePages {
    Write(Key, PageWrite),
    /// Removes the key from the index of keys with pages, if its record still has this stamp.
    Unlist(Key, Option<Stamp>),
    /// Like `Write`, but only if this node does not hold the key's range.
    Discard(Key, PageWrite),
    /// Changes nothing.
    Flush,
}

/// Anti-entropy → membership: catch-up progress. With chains, the replica sends it.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Progress {
    /// The last pass found nothing missing, and nothing can have been missed since.
    pub in_sync: bool,
    /// Everything missed before the start and during the last stall or partition has been copied.
    pub caught_up: bool,
    /// Records copied since the start.
    pub copied: u64,
}
