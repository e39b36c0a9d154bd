//! Every message between nodes.
//!
//! One enum, one struct a message, a sentence for each field, and one line in the `table` of what holds for every message of a
//! type. A message's tag is a number that never changes its meaning: a changed message is a new tag, and a reader skips tags it
//! does not know (the frame's length tells how far). [`Display`](fmt::Display) is the short form that logs, scripts and pictures
//! share: `5554 → 5558 Prepare key=x ballot=3.5554`.

mod actor;
pub mod chain;
mod copying;
#[doc(hidden)]
pub mod encoding;
mod peers;
mod request;
mod rounds;
mod shown;
pub mod status;
mod table;

pub use crate::record::dedup::Finished;
pub use actor::{Actor, askers};
pub use copying::*;
pub use peers::*;
pub use request::*;
pub use rounds::*;
pub use table::{Family, Kind, Message};

use crate::ring::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The name of one question, never used again: answers to another one are not counted. The
/// incarnation keeps answers to a node's former life apart.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ask {
    /// The asking node's incarnation.
    pub incarnation: u64,
    /// Counts askers of that life, see [`askers`].
    pub asker: u64,
    /// Counts that asker's questions.
    pub n: u64,
}

/// A message and its way. `Display`: `5554 → 5558 Prepare key=x ballot=3.5554`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// Sender.
    pub from: NodeId,
    /// Receiver.
    pub to: NodeId,
    /// Content.
    pub message: Message,
}

impl fmt::Display for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → {} {}", self.from, self.to, self.message)
    }
}
