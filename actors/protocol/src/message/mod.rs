//! Messages between nodes.
//!
//! Each message is a struct, a variant of [`Message`], and a line in `table.rs`. A message's tag
//! never changes its meaning: a changed message gets a new tag, and receivers skip frames with
//! unknown tags. [`Display`](fmt::Display) gives the short form that logs, test scripts and flow
//! diagrams use.

mod actor;
mod anti_entropy;
mod backup;
pub mod chain;
mod clients;
#[doc(hidden)]
pub mod delegations;
#[doc(hidden)]
pub mod deliveries;
mod display;
#[doc(hidden)]
pub mod encoding;
mod leases;
mod pages;
mod peers;
mod remote;
mod request;
mod ring;
mod rounds;
pub mod status;
mod table;

pub use crate::record::dedup::Finished;
pub use actor::{Actor, callers};
pub use anti_entropy::*;
pub use backup::*;
pub use clients::*;
pub use leases::*;
pub use pages::*;
pub use peers::*;
pub use remote::*;
pub use request::*;
pub use ring::*;
pub use rounds::*;
pub use table::{Message, MessageClass, MessageKind};

use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// An RPC id, which matches a response to its request. It is never reused, even after a restart.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct RpcId {
    /// The incarnation of the calling node.
    pub incarnation: u64,
    /// The calling actor, one of the [`callers`].
    pub caller: u64,
    /// The caller's sequence number.
    pub n: u64,
}

/// A message with its sender and receiver. Displays as `5554 → 5558 Prepare key=x ballot=3.5554`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}

impl fmt::Display for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → {} {}", self.from, self.to, self.message)
    }
}
