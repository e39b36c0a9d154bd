//! Requests that inspect and change the ring.

use crate::common::current_ring::CurrentRing;
use actix::{Message, Recipient};
use simpledynamo_protocol::ring::{Ring, change::RingChange, progress::RingProgress};

/// A front end's access to the ring map.
#[derive(Clone)]
pub struct RingLinks {
    /// The newest map that this node knows.
    pub current: CurrentRing,
    /// Changes the ring.
    pub change: Recipient<ChangeRing>,
    /// Describes the ring and its running change.
    pub progress: Recipient<AskRingProgress>,
}

/// Front end → ring service: decides the map that starts a change. The ranges move afterward.
#[derive(Message, Clone, Debug)]
#[rtype(result = "Result<RingPlan, RingError>")]
pub struct ChangeRing {
    /// The request.
    pub change: RingChange,
    /// Only returns the plan, and changes nothing.
    pub is_dry_run: bool,
}

/// The result of a [`ChangeRing`].
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct RingPlan {
    /// False if the ring already is as requested.
    pub has_effect: bool,
    /// The ring after the request, and the work that it causes.
    pub progress: RingProgress,
}

/// Why a [`ChangeRing`] has failed. Each text is a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RingError {
    /// The request is not possible. Nothing has changed.
    Refused(String),
    /// The keepers have no quorum. Nothing has changed.
    Unavailable(String),
    /// The change may have begun, or may begin later.
    Unknown(String),
}

/// Front end → ring service: polls all nodes, and describes the ring. Needs no quorum.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "RingProgress")]
pub struct AskRingProgress;

/// Server → ring service: a map that a node has sent over its client port. It takes effect if it is
/// newer.
#[derive(Message, Clone, Debug)]
#[rtype(result = "()")]
pub struct AdoptRing(pub Ring);
