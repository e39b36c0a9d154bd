//! The rounds of a register: what coordinators and routers ask of replicas, and what they are answered.

use super::{Ask, Reason};
use crate::record::{
    Key, Record,
    ballot::{Ballot, Stamp},
};
use serde::{Deserialize, Serialize};

/// Phase one: promise `ballot` and say what you hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Prepare {
    /// Which register.
    pub key: Key,
    /// Used for this prepare only.
    pub ballot: Ballot,
}

/// A promise not to accept below `ballot`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    /// Which register.
    pub key: Key,
    /// What was promised.
    pub ballot: Ballot,
    /// What the replica holds durably.
    pub record: Option<Record>,
}

/// Phase two: store `record`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accept {
    /// Which register.
    pub key: Key,
    /// The state, stamped with the owner's ballot.
    pub record: Record,
}

/// The record of this stamp, or a later one of the same owner, is durable at the sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    /// Which register.
    pub key: Key,
    /// What was asked to be stored.
    pub stamp: Stamp,
}

/// No: a ballot at least as high as yours stands here.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Refused {
    /// Which register.
    pub key: Key,
    /// The ballot of the message refused.
    pub asked: Ballot,
    /// The ballot that stands.
    pub promised: Ballot,
}

/// What do you hold durably?
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Query {
    /// Which register.
    pub key: Key,
    /// Name of the question.
    pub ask: Ask,
    /// What the asker believes to be the state: where it is, the answer need not carry it.
    pub have: Option<Stamp>,
}

/// A replica's durable record.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    /// Which register.
    pub key: Key,
    /// Which question.
    pub ask: Ask,
    /// What is held.
    pub held: Held,
}

/// What a replica holds of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Held {
    /// Nothing.
    Nothing,
    /// Exactly the record of the stamp the asker has.
    Same(Stamp),
    /// This.
    Record(Record),
}

impl Held {
    /// The stamp of what is held.
    #[must_use]
    pub fn stamp(&self) -> Option<Stamp> {
        match self {
            Held::Nothing => None,
            Held::Same(stamp) => Some(*stamp),
            Held::Record(record) => Some(record.stamp),
        }
    }
}

/// The sender does not vote in this round: it is overloaded or a learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NoVote {
    /// Which register.
    pub key: Key,
    /// Which round.
    pub round: Round,
    /// Why.
    pub reason: Reason,
}

/// What a replica was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Round {
    /// Begin a ballot (asked by the node's own coordinator).
    Begin,
    /// Prepare or accept at this ballot.
    Ballot(Ballot),
    /// This query.
    Query(Ask),
}
