//! Messages that forward the delivery of an entity's outbox to a replica of its receiver.

use super::{Message, RpcId};
use crate::record::Key;
use serde::{Deserialize, Serialize};

/// Asks a node to deliver the due messages of an entity. The node reads the messages itself, in the
/// transaction that removes them, so a repeated or outdated request doubles none.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Deliver {
    /// The stored key of the entity that has the outbox.
    pub sender: Key,
    pub rpc: RpcId,
    /// The stored keys that the transaction declares.
    pub receivers: Vec<Key>,
    /// Whether a message may have stopped another node, and so needs a dry run.
    pub is_suspect: bool,
}

/// The response to [`Deliver`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Delivered {
    pub sender: Key,
    pub rpc: RpcId,
    /// `None` if the node has declined the request.
    pub progress: Option<DeliveryProgress>,
}

/// The result of a command on an entity's stored messages, from best to worst.
// Variants are sent by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DeliveryProgress {
    /// A message or timer was tried, and the outcome is stored.
    Made,
    NothingDue,
    /// The command has failed, or its outcome is unknown.
    Delayed,
    /// The node's program cannot handle any due message.
    UnknownMessage,
}

impl DeliveryProgress {
    #[must_use]
    pub fn is_failure(self) -> bool {
        self > DeliveryProgress::NothingDue
    }
}

impl Message {
    /// The entity of a forwarded delivery or a delegated command, or of the response to one.
    #[must_use]
    pub fn outbox_key(&self) -> Option<&Key> {
        match self {
            Message::Deliver(m) => Some(&m.sender),
            Message::Delivered(m) => Some(&m.sender),
            Message::Delegate(m) => Some(&m.key),
            Message::Delegated(m) => Some(&m.key),
            _ => None,
        }
    }
}
