//! Messages of chain replication. Each carries the sender's epoch. Those that may reach a node
//! before it knows that epoch carry the whole configuration.

use crate::{
    message::{
        Accept, Accepted, Answer, Message, NoVote, Prepare, Promise, Query, Refused, RpcId, State,
    },
    record::{Key, Record, ballot::Stamp},
    ring::{RangeId, chain_config::Config},
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A message for a range's configuration register. The wrapper keeps it apart from client keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ConfigRound {
    /// The range.
    pub range: RangeId,
    /// The wrapped message.
    pub body: RegisterMessage,
}

/// The messages of a configuration register.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RegisterMessage {
    /// Phase 1 request.
    Prepare(Prepare),
    /// Phase 1 response.
    Promise(Promise),
    /// Phase 2 request.
    Accept(Accept),
    /// Phase 2 response.
    Accepted(Accepted),
    /// The replica has promised a higher ballot.
    Refused(Refused),
    /// Read request.
    Query(Query),
    /// Read response.
    State(State),
    /// The replica abstains.
    NoVote(NoVote),
    /// Asks for a rewrite of the register, so that its replicas agree. Sent by a node that lost its
    /// data and found that the other two replicas differ.
    Settle,
}

impl RegisterMessage {
    /// Wraps a register message. Returns `None` for any other message.
    #[must_use]
    pub fn wrap(message: Message) -> Option<RegisterMessage> {
        Some(match message {
            Message::Prepare(body) => RegisterMessage::Prepare(body),
            Message::Promise(body) => RegisterMessage::Promise(body),
            Message::Accept(body) => RegisterMessage::Accept(body),
            Message::Accepted(body) => RegisterMessage::Accepted(body),
            Message::Refused(body) => RegisterMessage::Refused(body),
            Message::Query(body) => RegisterMessage::Query(body),
            Message::State(body) => RegisterMessage::State(body),
            Message::NoVote(body) => RegisterMessage::NoVote(body),
            _ => return None,
        })
    }
}

/// Predecessor → successor: a write to store and forward.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Forward {
    /// The range.
    pub range: RangeId,
    /// The sender's configuration.
    pub config: Config,
    /// The key.
    pub key: Key,
    /// The record to store, on which the answers are based. `None` if the key has no row.
    pub record: Option<Record>,
    /// Answers for the tail to send to their routers, once it has stored the record durably.
    pub answers: Vec<Answer>,
}

/// Successor → predecessor: the tail has durably stored these states, or later ones.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acked {
    /// The range.
    pub range: RangeId,
    /// The sender's epoch.
    pub epoch: u64,
    /// The ballot and version that the tail has stored for each key.
    pub entries: Vec<(Key, Option<Stamp>)>,
}

/// Tail → replica: asks for confirmation that the tail's epoch is still current.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Confirm {
    /// The range.
    pub range: RangeId,
    /// The sender's configuration.
    pub config: Config,
    /// The RPC id.
    pub rpc: RpcId,
}

/// Replica → tail: the sender had accepted no later configuration when it sent this.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Confirmed {
    /// The range.
    pub range: RangeId,
    /// The confirmed epoch.
    pub epoch: u64,
    /// The RPC id of the [`Confirm`].
    pub rpc: RpcId,
}

/// Replica → all replicas: a health check by a node that suspects a broken chain.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Survey {
    /// The range.
    pub range: RangeId,
    /// The sender's configuration.
    pub config: Config,
    /// The RPC id.
    pub rpc: RpcId,
}

/// The response to a [`Survey`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Present {
    /// The range.
    pub range: RangeId,
    /// The sender's epoch.
    pub epoch: u64,
    /// The RPC id of the survey.
    pub rpc: RpcId,
    /// The state of the sender's data.
    pub fitness: Fitness,
}

/// The state of a replica's data, which decides whether it stays in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Fitness {
    /// The replica holds every committed write, so the chain can continue with it alone.
    InSync,
    /// The replica is copying from its predecessor, and may stay only behind an in-sync member.
    Copying,
    /// The replica has lost data, so it must leave the chain and rejoin.
    Lost,
    /// The replica has lost data, but an operator lets it restart a chain with no in-sync member.
    LossAccepted,
}

/// Replica → any node: the current chain. Also the response to a message of an older epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Announce {
    /// The range.
    pub range: RangeId,
    /// A chosen configuration.
    pub config: Config,
}

/// Replica → member: asks to start a state transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attach {
    /// The range.
    pub range: RangeId,
    /// The sender's configuration.
    pub config: Config,
    /// The RPC id.
    pub rpc: RpcId,
}

/// Member → replica: the sender is in sync in this epoch. From now on its responses include every
/// write that was committed in earlier epochs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attached {
    /// The range.
    pub range: RangeId,
    /// The sender's epoch.
    pub epoch: u64,
    /// The RPC id of the [`Attach`].
    pub rpc: RpcId,
}

impl fmt::Display for ConfigRound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = match self.body.clone() {
            RegisterMessage::Prepare(body) => Message::from(body),
            RegisterMessage::Promise(body) => body.into(),
            RegisterMessage::Accept(body) => body.into(),
            RegisterMessage::Accepted(body) => body.into(),
            RegisterMessage::Refused(body) => body.into(),
            RegisterMessage::Query(body) => body.into(),
            RegisterMessage::State(body) => body.into(),
            RegisterMessage::NoVote(body) => body.into(),
            RegisterMessage::Settle => return f.write_str("Settle"),
        };
        message.fmt(f)
    }
}

impl fmt::Display for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{} key={} ", self.config.epoch, self.key)?;
        match &self.record {
            Some(record) => record.fmt(f)?,
            None => f.write_str("nothing")?,
        }
        self.answers.iter().try_for_each(|answer| write!(f, " op={} {}", answer.op, answer.outcome))
    }
}

impl fmt::Display for Acked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{}", self.epoch)?;
        self.entries.iter().try_for_each(|(key, stamp)| match stamp {
            Some(stamp) => write!(f, " {key} {stamp}"),
            None => write!(f, " {key} nothing"),
        })
    }
}
