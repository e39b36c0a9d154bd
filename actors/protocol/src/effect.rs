//! Effects: the actions that a protocol state machine asks its caller to perform.

use crate::{
    message::Message,
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::{NodeId, RangeId, chain_config::MemberState},
};
use std::time::Duration;

/// A change to a replica's durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    Put(Key, Record),
    Remove(Key),
    /// Sets the ceiling: no round above it has been promised or used.
    Ceiling(u64),
    /// Sets the absent floor: the largest round (with chains, version) of a collected tombstone.
    AbsentFloor(u64),
    /// Chains: the record that this replica accepted in the range's configuration register.
    Config(RangeId, Record),
    /// Chains: the newest known configuration, and this node's state in it.
    MemberState(RangeId, MemberState),
}

/// Effects must be executed in order. An [`Effect::Send`] that follows an [`Effect::Persist`] must
/// wait until that write is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Persist(Write),
    /// Sends a message. `to` may be this node.
    Send {
        to: NodeId,
        message: Message,
    },
    /// Asks the local replica to allocate and promise a new ballot with a round above `above`.
    Begin {
        key: Key,
        above: u64,
    },
    /// Chains: answers a scan's request from the store, after the pending writes are committed. The
    /// epoch was confirmed after the request arrived.
    List {
        to: NodeId,
        /// A [`Message::AskList`] or [`Message::AskDigests`].
        request: Message,
    },
    /// An event for flow records and metrics. Ignoring it does not affect the protocol.
    Note(Note),
}

/// A coordinator's decision. The effects up to the next note are its consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    Round {
        kind: RoundKind,
        /// The proposed stamp. A prepare sets only the ballot, and a query gives its cached stamp.
        stamp: Stamp,
        /// The first operation that the round serves, with its attempt number.
        lead: Option<(OpId, u32)>,
    },
    /// The round of the preceding `Round` note also serves this operation.
    Serves { op: OpId, attempt: u32 },
    /// The round reached its quorum, and promised, chose or read `stamp`.
    Quorum { kind: RoundKind, stamp: Stamp },
    /// The replicas disagreed on a read, so the state is written back before it is returned.
    WriteBack,
    /// The round is abandoned, together with its ballot if it had one.
    Abandoned { kind: RoundKind, ballot: Ballot },
    /// A random backoff, so that one of two competing coordinators wins.
    BackOff { span: Duration },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundKind {
    /// The local replica allocates a ballot.
    Begin,
    Prepare,
    Accept,
    Query,
}

impl RoundKind {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RoundKind::Begin => "Begin",
            RoundKind::Prepare => "Prepare",
            RoundKind::Accept => "Accept",
            RoundKind::Query => "Query",
        }
    }
}

pub type Effects = Vec<Effect>;
