//! Effects: the actions that a protocol state machine asks its caller to perform.

use crate::{
    message::Message,
    record::{
        Key, Record, Value,
        ballot::{Ballot, Stamp},
        dedup::OpId,
    },
    ring::{NodeId, RangeId, chain_config::MemberState},
};
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_data::value::{page::PageName, root::NewPages};
use std::time::Duration;

/// A change to a replica's durable state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    Put(Key, Record),
    Remove(Key),
    /// Stores the ceiling: an upper bound on the Paxos rounds that this node has promised or used.
    Ceiling(u64),
    /// Stores the largest ballot round among garbage-collected tombstones (with chains, the largest
    /// version), so that later writes of those keys are ordered after the deletion.
    AbsentFloor(u64),
    /// Chains: the record that this replica accepted in the range's configuration register.
    Config(RangeId, Record),
    /// Chains: the newest known configuration, and this node's state in it.
    MemberState(RangeId, MemberState),
    /// Changes a key's pages. A `Put` stores the new pages of its record by itself.
    Pages(Key, PageWrite),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PageWrite {
    Add(NewPages),
    Remove(Vec<PageName>),
    /// Removes the key from the store's index of keys with pages.
    Unlist,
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
    /// Chain replication: answers a key scan from the store, after the pending writes are
    /// committed. Another replica has confirmed the tail's epoch since the request arrived.
    List {
        to: NodeId,
        /// A [`Message::AskList`] or [`Message::AskDigests`].
        request: Message,
    },
    /// Reports keys that have expired in a chosen write of this node.
    Expired(Expirations),
    /// Reports the header of an entity with claimed jobs, in a record that this node has got chosen.
    /// A claim may be reported several times, or never.
    Claimed(Key, Value),
    /// An event for tracing and metrics. Ignoring it does not affect the protocol.
    Note(Note),
}

/// A coordinator's decision. The effects up to the next note are its consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    Round {
        kind: RoundKind,
        /// The proposed ballot and version. A prepare sets only the ballot, and a query gives those
        /// of the coordinator's cached record.
        stamp: Stamp,
        /// The first operation that the round serves, with its attempt number.
        lead: Option<(OpId, u32)>,
    },
    /// This client operation is batched into the Paxos round of the preceding `Round` note.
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
