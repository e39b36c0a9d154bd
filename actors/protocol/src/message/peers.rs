//! What nodes tell each other of themselves and for their clients. How a node is, is in
//! [`condition`](crate::message::status).

use super::Ask;
use crate::record::{Key, Value, dedup::OpId};
use serde::{Deserialize, Serialize};

/// Are you there?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Probe {
    /// Name of the question.
    pub ask: Ask,
}

/// Yes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Alive {
    /// Which question.
    pub ask: Ask,
}

/// You were away: messages for you were dropped.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Missed {}

/// A starting node introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Greet {
    /// Its store's id: a new one where the data directory was empty.
    pub store: u64,
}

/// What a peer remembers durably of the node that greets it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Welcome {
    /// The greeted store's id, to match.
    pub store: u64,
    /// The store under which the peer first knew the greeting node; the greeted one if it is new.
    pub known_store: u64,
    /// The largest incarnation of the greeting node that the peer has seen.
    pub incarnation: u64,
    /// The peer's own ceiling.
    pub ceiling: u64,
}

/// A request that ended slowly, badly, or at a second attempt: who has records of its key in
/// memory writes those of this time down. For people; no decision rests on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Keep {
    /// Of which key.
    pub key: Key,
    /// Which operation.
    pub op: OpId,
    /// How long ago it began, milliseconds.
    pub ago: u32,
}

/// What a node tells all others for their clients. It arrives at most once, and nothing rests on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct News {
    /// What it is about.
    pub topic: Topic,
    /// The channel or the key.
    pub name: Value,
    /// What was published. For `Awaited`: the sender's wait queue and the age of its oldest waiter, or empty.
    pub body: Value,
}

/// What news are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Topic {
    /// Published on a channel.
    Channel,
    /// Published on a shard channel.
    Shard,
    /// A client of the sender waits until this key has something.
    Awaited,
    /// This key, for which somebody waits, was written.
    Written,
}
