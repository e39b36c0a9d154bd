//! Messages that delegate a command on entities to a node whose program may be able to run it.
//!
//! A command must run at most once, although its request is repeated. The requester therefore gets a
//! [`Ticket`] first, which the other node accepts only once.

use super::RpcId;
use crate::{
    command::{Command, Reply},
    record::Key,
};
use serde::{Deserialize, Serialize};

/// A transaction on entities.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EntityCommand {
    /// The stored keys that the transaction declares. The first one names the database.
    pub keys: Vec<Key>,
    /// Its seed is the span id of the first message.
    pub command: Command,
    /// Whether a message may have stopped another node, and so needs a dry run.
    pub is_suspect: bool,
}

/// The right to run one command at one incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ticket {
    pub incarnation: u64,
    pub number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Delegate {
    /// The command's first key.
    pub key: Key,
    pub rpc: RpcId,
    /// `None` asks for a ticket.
    pub command: Option<(Ticket, EntityCommand)>,
}

/// The response to [`Delegate`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Delegated {
    pub key: Key,
    pub rpc: RpcId,
    pub result: DelegationResult,
}

// Variants are sent by position.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DelegationResult {
    Ticket(Ticket),
    /// The program of this incarnation has no entity type, so it issues no ticket.
    NoEntities(u64),
    Reply(Reply),
    /// Has the error's text.
    NotApplied(String),
    Unknown,
}
