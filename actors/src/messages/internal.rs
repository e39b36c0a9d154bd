//! What the actors of a node say to each other.
//!
//! ```text
//! membership ─▸ sync, router, replica      scan, sync ─▸ replica
//! router ─▸ detector, coordinator ─▸ replica
//! ```
//!
//! An actor knows the type of the actors below it. It reaches those above it through a
//! [`Recipient`](actix::Recipient) of one message. So no two files import each other.

use super::{Phase, RequestFigures, VoterState};
use crate::{
    bridge::PeerIdentity,
    flow::{Cause, Name},
};
use actix::Message;
use simpledynamo_protocol::{
    message::{self, Probe},
    record::{Key, Record, dedup::OpId},
    ring::NodeId,
    time::Time,
};

/// Bridge, and actors of this node → the actor that [receives it](message::Message::receiver): a
/// message between nodes. The router hands a message for a coordinator to the coordinator of its key.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct FromNode {
    /// Who sent it.
    pub from: NodeId,
    /// What.
    pub message: message::Message,
    /// What flow records name as its cause.
    pub cause: Cause,
}

// --- coordinators and their router ------------------------------------------------------------

/// Router → coordinator: the time that you asked for has come.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Wake;

/// Router → coordinator: end. The router has seen that the coordinator has nothing to do.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Retire;

/// Membership → router: its figures.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "RequestFigures")]
pub struct AskFigures;

// --- what a node may do, and what is known of its peers -------------------------------------------

/// Membership → router, at the start and when it changes: what the node may do.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Enter(pub Phase);

/// Membership → replica: your part changes. This work waits in the queue behind all installs. The answer says
/// whether the change is durable: it is not where its commit fails.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "bool")]
pub enum Part {
    /// Store without voting. No promise that this node has forgotten is above this round.
    Learn {
        /// The largest ceiling of all peers.
        ceiling: u64,
        /// An earlier life of the node has already begun to learn.
        again: bool,
    },
    /// Vote.
    Vote,
}

/// Bridge → membership: a hello was completed.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Met(pub PeerIdentity);

/// Membership → router: this peer was started again. What its former life was asked is lost.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Restarted(pub NodeId);

/// Membership → router: there is a new connection with this peer, in either direction. What was on
/// the old one may be lost, so it is asked for again. Nothing else follows from it.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Reconnected(pub NodeId);

/// Router → coordinator, membership → replica: there is a new connection with this node. What was
/// on the old one may be lost.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Repeat(pub NodeId);

/// Membership → router, sync and replica, router → coordinator: this node has lost its store. What
/// it said before no longer counts as a vote.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Forget(pub NodeId);

// --- the failure detector --------------------------------------------------------------------------

/// Router → detector: a request was not answered in time.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct TimedOut {
    /// By this node.
    pub node: NodeId,
    /// Sent then.
    pub sent: Time,
    /// When the router last heard anything of the node.
    pub heard: Option<Time>,
    /// The operation that waited.
    pub op: OpId,
    /// What flow records name as its cause.
    pub cause: Name,
}

/// Router, bridge → detector: something came from a suspected node.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Heard {
    /// From this one.
    pub node: NodeId,
}

/// Bridge → detector: a peer asks whether this node is there. Probed at once: the detector waits
/// for nothing, least of all for the disk.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Probed {
    /// Who asks.
    pub node: NodeId,
    /// Its question.
    pub probe: Probe,
    /// What flow records name as its cause.
    pub cause: Cause,
}

/// Detector → router, membership: what is believed of a node has changed.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct StandingChanged {
    /// Of this one.
    pub node: NodeId,
    /// To this.
    pub standing: VoterState,
}

// --- copying ------------------------------------------------------------------------------------------

/// Membership → sync: compare and copy.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct StartPass {
    /// The node does not vote until this is done.
    pub learner: bool,
}

/// Membership → sync: this node was away, or cut off from a peer that lived on.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct WasAway;

/// Sync → replica: this record is chosen, store it.
#[derive(Message, Debug)]
#[rtype(result = "()")]
pub struct Install {
    /// Of this key.
    pub key: Key,
    /// The record.
    pub record: Record,
}

/// Sync, or with chains the replica → membership: how far the copying is.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "()")]
pub struct Progress {
    /// It has looked and found nothing missing, and may not have missed anything since.
    pub level: bool,
    /// What was missed at the start and in the last absence has been copied.
    pub caught_up: bool,
    /// Records copied since the start.
    pub copied: u64,
}
