//! Deterministic simulation: whole nodes on one thread, in simulated time, with fault injection.
//!
//! The nodes are the unchanged production actors, each node in its own `LocalSet`. The network,
//! disks, clocks, crashes and clients are simulated. The same seed produces the same messages, byte
//! for byte, in every process.
//!
//! ```
//! # use simpledynamo_actors as simpledynamo;
//! use simpledynamo::harness::{Failure, Mix, message::{Accept, Accepted}, ms, sim};
//!
//! fn main() -> Result<(), Failure> {
//!     let mut t = sim(7).strict();
//!     t.link("5558", "5560").only::<Accept>().drop_first(2);
//!     t.crash_when(|e| e.received::<Accepted>().at("5558").nth(20));
//!     t.after(ms(60), |t| t.pause("5560", ms(400)));
//!     t.after(ms(200), |t| t.restart("5558").keep_disk());
//!     let history = t.clients(5).run(Mix::default()).operations(200)?;
//!     t.heal_and_settle()?;
//!     history.assert_linearizable()?;
//!     Ok(())
//! }
//! ```
//!
//! Faults take effect immediately. Time advances only in calls that wait, such as [`Sim::advance`],
//! [`Running::operations`], the methods of [`Client`], and [`Sim::heal_and_settle`]. To inject a
//! fault during such a call, schedule it first with [`Sim::after`] or [`World::crash_when`]. The
//! module [`mod@swarm`] generates whole scenarios from a seed.
//!
//! A run fails if an actor panics or a protocol invariant is violated. The invariants are checked
//! at every message that a node sends.
//!
//! Limits of the simulation:
//! - The network has unlimited receive buffers, and never corrupts bytes.
//! - A node's tasks run in the order of tokio's queues, which is only one of the possible orders.
//! - Writes to a node's identity file take no time.
//! - Clients reach a node without a network.
//! - All nodes share the logger of the process.

mod awaited;
mod backend;
mod beside;
mod clients;
mod cluster;
pub mod collections;
mod convergence;
mod disk;
mod entities;
pub mod events;
mod execution;
mod invariants;
mod leftovers;
mod link_faults;
mod message_faults;
mod message_log;
mod node;
mod node_faults;
mod pages;
mod panics;
mod partial_frames;
#[doc(hidden)]
pub mod pipelines;
mod placement;
mod planned_faults;
mod ring_changes;
mod rng;
mod sim;
mod sockets;
mod subscriptions;
pub mod swarm;
mod tasks;
#[cfg(test)]
mod tests;
mod topics;
mod wire;
mod world;

#[doc(hidden)]
pub use leftovers::LeftoverScope;

#[cfg(feature = "broken-rules")]
pub use crate::broken;
pub use beside::Beside;
pub use clients::{Asker, Asking, Mix};
pub use cluster::{
    Client, Clients, Cluster, Disk, Faults, Held, Pairs, Partition, Restart, Running, play,
};
pub use link_faults::LinkFaults;
pub use message_faults::{Trigger, When};
pub use node::WALL_START;
pub use node_faults::{Clocks, DiskFaults};
pub use panics::quietly;
pub use rng::Rng;
pub use sim::{Config, Sim, seed_or, sim};
pub use simpledynamo_protocol::{command::Command, message, record::Key, ring::change::RingChange};
pub use swarm::{Outcome, swarm};
pub use wire::Traffic;
pub use world::World;

use simpledynamo_protocol::{checker::Report, ring::NodeId};
use std::{fmt, time::Duration};

/// Shorthand for [`Duration::from_millis`].
#[must_use]
pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A node's id in a scenario: `"5554"`, `5554` or a [`NodeId`].
pub trait Id: Copy {
    /// Converts this id to a [`NodeId`].
    ///
    /// # Panics
    /// If a string is not a number.
    fn id(self) -> NodeId;
}

impl Id for NodeId {
    fn id(self) -> NodeId {
        self
    }
}

impl Id for u32 {
    fn id(self) -> NodeId {
        NodeId(self)
    }
}

impl Id for &str {
    fn id(self) -> NodeId {
        match self.parse() {
            Ok(id) => id,
            Err(_) => panic!("a node id must be a number, not \"{self}\""),
        }
    }
}

/// The reason why a run failed. `Debug` prints the same text as `Display`, so that a test which
/// returns it shows a readable timeline.
#[derive(Clone, PartialEq, Eq)]
pub struct Failure {
    /// The description, with replay instructions.
    pub text: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

impl From<Box<Report>> for Failure {
    fn from(report: Box<Report>) -> Failure {
        Failure { text: report.to_string() }
    }
}
