//! Messages of the quorum register: the two phases of Paxos, and reads.

use super::{Reason, RpcId};
use crate::{
    record::{
        Key, Record,
        ballot::{Ballot, Stamp},
    },
    time::WallMillis,
};
use serde::{Deserialize, Serialize};

/// Phase 1 request: asks a replica to promise a ballot and to return its record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Prepare {
    /// The key.
    pub key: Key,
    /// A ballot that no other prepare has used.
    pub ballot: Ballot,
}

/// Phase 1 response: the replica will accept no lower ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// The key.
    pub key: Key,
    /// The promised ballot.
    pub ballot: Ballot,
    /// The replica's durable record, if any.
    pub record: Option<Record>,
}

/// Phase 2 request: asks a replica to store a record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accept {
    /// The key.
    pub key: Key,
    /// The new state, stamped with the proposer's ballot.
    pub record: Record,
}

/// Both phases in one request: asks a replica to store a record if it holds the base record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AcceptIf {
    /// The key.
    pub key: Key,
    /// The stamp of the record that the sender's replica held when it promised the ballot.
    pub base: Option<Stamp>,
    /// The new state, stamped with that ballot.
    pub record: Record,
    /// The earliest [expiry](super::Request::expires) of the requests in the record.
    pub expires: WallMillis,
}

/// Declines an [`AcceptIf`], because the replica holds another record or the message has expired.
/// This response is not a promise.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Differs {
    /// The key.
    pub key: Key,
    /// The ballot of the request.
    pub ballot: Ballot,
}

/// Phase 2 response: the replica durably holds the record, or a later one of the same ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// The key.
    pub key: Key,
    /// The stamp from the [`Accept`] or [`AcceptIf`].
    pub stamp: Stamp,
}

/// Rejects a prepare or an accept, because of a promise that is at least as high.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Refused {
    /// The key.
    pub key: Key,
    /// The rejected ballot.
    pub ballot: Ballot,
    /// The ballot that the replica has promised.
    pub promised: Ballot,
}

/// Read request: asks a replica for its durable record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Query {
    /// The key.
    pub key: Key,
    /// The RPC id.
    pub rpc: RpcId,
    /// The stamp of the caller's cached record. If it matches, the response omits the record.
    pub cached: Option<Stamp>,
}

impl Query {
    /// The value of `cached` with which a router asks only for the stamp. No record has this stamp.
    pub const STAMP_ONLY: Stamp = Stamp { ballot: Ballot::ZERO, version: 0 };
}

/// The response to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    /// The key.
    pub key: Key,
    /// The RPC id of the query.
    pub rpc: RpcId,
    /// The replica's durable record.
    pub stored: StoredRecord,
}

/// A replica's record of a key, as reported in a [`State`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StoredRecord {
    /// The key has no row.
    Nothing,
    /// The record is omitted, because the caller has it or has asked only for its stamp.
    Same(Stamp),
    /// A record that the caller does not have.
    Record(Record),
}

impl StoredRecord {
    /// The record's stamp, if there is a record.
    #[must_use]
    pub fn stamp(&self) -> Option<Stamp> {
        match self {
            StoredRecord::Nothing => None,
            StoredRecord::Same(stamp) => Some(*stamp),
            StoredRecord::Record(record) => Some(record.stamp),
        }
    }
}

/// The replica abstains, because it is recovering lost data, is overloaded, or lacks disk space.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NoVote {
    /// The key.
    pub key: Key,
    /// The request on which the replica abstains.
    pub round: Round,
    /// Why the replica abstains.
    pub reason: Reason,
}

/// Identifies the request that a [`NoVote`] responds to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Round {
    /// The local coordinator's request for a new ballot.
    Begin,
    /// A prepare or an accept with this ballot.
    Ballot(Ballot),
    /// The query with this RPC id.
    Query(RpcId),
}
