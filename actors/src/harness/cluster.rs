//! The scenario interface, common to simulated clusters and clusters of real processes.
//!
//! A scenario is a function of `&mut impl Cluster`. One backend is [`super::Sim`]: whole nodes on
//! one thread, in simulated time. The other is `simpledynamo::processes`: real processes, sockets
//! and disks, with signals and proxies for the faults. Both produce the same [`History`] and
//! [`Failure`] types.
//!
//! ```
//! # use simpledynamo_actors as simpledynamo;
//! use simpledynamo::harness::{Cluster, Failure, Faults, Mix, ms, play, sim};
//!
//! /// Runs on either backend.
//! fn node_dies_under_load(t: &mut impl Cluster) -> Result<(), Failure> {
//!     t.after(ms(60), |t| t.pause("5560", ms(200)));
//!     t.clients(5).run(Mix::default()).start();
//!     t.progress(100)?;
//!     t.crash("5558");
//!     t.progress(100)?;
//!     t.restart("5558").keep_disk();
//!     t.until_serving()?;
//!     let history = t.finish()?;
//!     t.heal_and_settle()?;
//!     Ok(history.assert_linearizable()?)
//! }
//!
//! fn main() -> Result<(), Failure> {
//!     play(sim(7).strict(), node_dies_under_load)
//! }
//! ```
//!
//! The methods of [`Faults`] take effect immediately, and those of [`Cluster`] let time pass. An
//! action scheduled with [`Cluster::after`] runs while time passes. It can inject faults but cannot
//! wait.
//!
//! Simulated time does not advance between the calls of a scenario; real time does. Faults that
//! only a simulator can inject are on [`super::Sim`] and [`super::World`]: faults by message type,
//! crashes at a message, disks and clocks.

use super::{Failure, Id, Mix};
use simpledynamo_protocol::{
    checker::history::{History, Outcome},
    command::{Command, Condition, Expiry},
    record::{Value, ballot::Stamp},
    ring::NodeId,
};
use std::{collections::BTreeMap, fmt, ops::Range, time::Duration};

/// One replica's record of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The value, or `None` for a tombstone.
    pub value: Option<Value>,
    /// The record's ballot and version.
    pub stamp: Stamp,
}

impl fmt::Display for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "\"{value}\" {}", self.stamp),
            None => write!(f, "deleted {}", self.stamp),
        }
    }
}

/// Keys and values as text.
pub type Pairs = BTreeMap<String, String>;

/// Fault injection. Each method takes effect immediately.
///
/// # Panics
/// All methods panic if the cluster has no node with the given id.
pub trait Faults {
    /// Returns the ids of all nodes, sorted.
    fn ids(&self) -> Vec<NodeId>;

    /// Whether the node's process exists, even if it is paused.
    fn is_running(&self, node: impl Id) -> bool;

    /// Kills the node's process. Its memory is lost, and its peers are not notified.
    fn crash(&mut self, node: impl Id);

    /// Starts a node on its old disk or on an empty one. Prefer [`Faults::restart`].
    fn boot(&mut self, node: NodeId, disk: Disk);

    /// Pauses a node until [`Faults::resume`]. Incoming messages queue up.
    fn suspend(&mut self, node: impl Id);

    /// Resumes a paused node.
    fn resume(&mut self, node: impl Id);

    /// Pauses a node for `span`.
    fn pause(&mut self, node: impl Id, span: Duration);

    /// Cuts or restores the link in one direction. Bytes in flight still arrive if the link is
    /// restored before the sender's TCP timeout.
    fn cut(&mut self, from: NodeId, to: NodeId, cut: bool);

    /// Sets the latency of the link in one direction.
    fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>);

    /// Restores all links.
    fn heal(&mut self);

    /// Restarts a node. A running node crashes first.
    fn restart(&mut self, node: impl Id) -> Restart<'_, Self>
    where
        Self: Sized,
    {
        Restart { on: self, node: node.id() }
    }

    /// Separates `group` from the other nodes, in both directions unless [`Partition::one_way`]
    /// follows.
    fn partition<I: Id>(&mut self, group: &[I]) -> Partition<'_, Self>
    where
        Self: Sized,
    {
        let group: Vec<_> = group.iter().map(|id| id.id()).collect();
        for (inside, outside) in across(self, &group) {
            self.cut(outside, inside, true);
            self.cut(inside, outside, true);
        }
        Partition { on: self, group }
    }

    /// Restores all links from and to a node.
    fn rejoin(&mut self, node: impl Id)
    where
        Self: Sized,
    {
        for (inside, outside) in across(self, &[node.id()]) {
            self.cut(outside, inside, false);
            self.cut(inside, outside, false);
        }
    }
}

/// Returns all pairs of a node inside the group and a node outside it.
fn across(on: &impl Faults, group: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    let others: Vec<_> = on.ids().into_iter().filter(|id| !group.contains(id)).collect();
    group.iter().flat_map(|inside| others.iter().map(|outside| (*inside, *outside))).collect()
}

/// The disk on which a node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// The old disk, with everything that the node had synced.
    Kept,
    /// An empty disk, without even the node's identity.
    Wiped,
}

/// A pending restart, for which the caller must choose a disk. See [`Faults::restart`].
#[must_use = "call keep_disk() or wipe_disk() to restart the node"]
pub struct Restart<'a, F: Faults> {
    on: &'a mut F,
    node: NodeId,
}

impl<F: Faults> Restart<'_, F> {
    /// Restarts the node on its old disk.
    pub fn keep_disk(self) {
        self.on.boot(self.node, Disk::Kept);
    }

    /// Restarts the node on an empty disk.
    pub fn wipe_disk(self) {
        self.on.boot(self.node, Disk::Wiped);
    }
}

/// A new partition. See [`Faults::partition`].
pub struct Partition<'a, F: Faults> {
    on: &'a mut F,
    group: Vec<NodeId>,
}

impl<F: Faults> Partition<'_, F> {
    /// Cuts only the group's outgoing links. The group still receives messages.
    pub fn one_way(self) {
        for (inside, outside) in across(self.on, &self.group) {
            self.on.cut(outside, inside, false);
        }
    }
}

/// A cluster with a clock and clients, on which a scenario runs.
///
/// A method returns an error if the run has failed: an actor or a process died unexpectedly, an
/// invariant was violated, or a wait timed out.
pub trait Cluster: Faults + Sized {
    /// The type that an action scheduled with [`Cluster::after`] receives to inject faults.
    type Later: Faults;

    /// Returns the seed of the run.
    fn seed(&self) -> u64;

    /// Schedules an action. It runs after `span`, while the scenario lets time pass.
    fn after(&mut self, span: Duration, what: impl FnOnce(&mut Self::Later) + 'static);

    /// Lets the cluster run for `span`.
    ///
    /// # Errors
    /// The run has failed.
    fn advance(&mut self, span: Duration) -> Result<(), Failure>;

    /// Waits until every running node serves. With chains, also until each is back in its chains.
    ///
    /// # Errors
    /// The run has failed.
    fn until_serving(&mut self) -> Result<(), Failure>;

    /// Ends all faults, starts all stopped nodes, and waits until every node serves and the
    /// replicas of each key are equal.
    ///
    /// # Errors
    /// The run has failed.
    fn heal_and_settle(&mut self) -> Result<(), Failure>;

    /// Starts clients, which run `operations` operations in total while time passes. Prefer
    /// [`Cluster::clients`].
    fn begin(&mut self, clients: u32, mix: Mix, operations: u64);

    /// Waits until the clients have completed `operations` more operations.
    ///
    /// # Errors
    /// The run has failed.
    fn progress(&mut self, operations: u64) -> Result<(), Failure>;

    /// Stops the clients and waits for their operations in flight. Returns the history of the whole
    /// run.
    ///
    /// # Errors
    /// The run has failed.
    fn finish(&mut self) -> Result<History, Failure>;

    /// Returns all operations so far, including those of [`Cluster::client`]. Operations in flight
    /// have an unknown outcome.
    fn history(&self) -> History;

    /// Describes the first operations that failed at a node which did not crash meanwhile. The list
    /// is empty if at most one node is down at a time.
    fn refused(&self) -> Vec<String>;

    /// Like [`Cluster::refused`], but omits timeouts during a measured stall of the host. A
    /// simulation never stalls.
    fn refused_outside_stalls(&self) -> Vec<String> {
        self.refused()
    }

    /// Runs one operation at a node. The outcome is unknown if the node is down or crashes. Prefer
    /// [`Cluster::client`].
    ///
    /// # Errors
    /// The run has failed.
    fn ask(&mut self, node: NodeId, key: &str, command: Command) -> Result<Outcome, Failure>;

    /// Returns the node's local record of a key, without a quorum. `None` if the node has no record
    /// or is down.
    ///
    /// # Errors
    /// The run has failed.
    fn held(&mut self, node: impl Id, key: &str) -> Result<Option<Held>, Failure>;

    /// Returns all live keys and values that the node stores locally.
    ///
    /// # Errors
    /// The run has failed.
    fn local(&mut self, node: impl Id) -> Result<Pairs, Failure>;

    /// Returns all live keys and values of the cluster, read consistently through the node.
    ///
    /// # Errors
    /// The run has failed.
    fn all(&mut self, node: impl Id) -> Result<Pairs, Failure>;

    /// Returns the replicas of a key, its coordinator first.
    ///
    /// # Errors
    /// The run has failed.
    fn holders(&mut self, key: &str) -> Result<Vec<NodeId>, Failure>;

    /// Adds replay instructions to a failure, and keeps the run's files.
    fn explain(&mut self, failure: Failure) -> Failure;

    /// Prepares `count` clients, which send each operation to a random node.
    fn clients(&mut self, count: u32) -> Clients<'_, Self> {
        Clients { on: self, count }
    }

    /// Returns a client for single operations at one node.
    fn client(&mut self, node: impl Id) -> Client<'_, Self> {
        Client { node: node.id(), on: self }
    }
}

/// Runs a scenario. A failure includes replay instructions.
///
/// # Errors
/// The scenario has failed.
pub fn play<C: Cluster>(
    mut on: C,
    scenario: impl FnOnce(&mut C) -> Result<(), Failure>,
) -> Result<(), Failure> {
    scenario(&mut on).map_err(|failure| on.explain(failure))
}

/// Clients that still need a workload. See [`Cluster::clients`].
#[must_use = "call run() to give the clients a workload"]
pub struct Clients<'a, C: Cluster> {
    on: &'a mut C,
    count: u32,
}

impl<'a, C: Cluster> Clients<'a, C> {
    /// Sets the workload.
    pub fn run(self, mix: Mix) -> Running<'a, C> {
        Running { on: self.on, count: self.count, mix }
    }
}

/// Clients with a workload, ready to start. See [`Clients::run`].
#[must_use = "call operations() or start() to run the clients"]
pub struct Running<'a, C: Cluster> {
    on: &'a mut C,
    count: u32,
    mix: Mix,
}

impl<C: Cluster> Running<'_, C> {
    /// Runs `count` operations in total. Returns the history of the whole run, including earlier
    /// operations.
    ///
    /// # Errors
    /// The run has failed.
    pub fn operations(self, count: u64) -> Result<History, Failure> {
        self.on.begin(self.count, self.mix, count);
        self.on.progress(count)?;
        self.on.finish()
    }

    /// Runs the clients in the background until [`Cluster::finish`].
    pub fn start(self) {
        self.on.begin(self.count, self.mix, u64::MAX);
    }
}

/// A client for single operations at one node. See [`Cluster::client`].
pub struct Client<'a, C: Cluster> {
    on: &'a mut C,
    node: NodeId,
}

impl<C: Cluster> Client<'_, C> {
    /// Runs one operation. The outcome is unknown if the node is down or crashes.
    ///
    /// # Errors
    /// The run has failed.
    pub fn ask(self, key: &str, command: Command) -> Result<Outcome, Failure> {
        self.on.ask(self.node, key, command)
    }

    /// Runs `GET`.
    ///
    /// # Errors
    /// The run has failed.
    pub fn get(self, key: &str) -> Result<Outcome, Failure> {
        self.ask(key, Command::Get)
    }

    /// Runs `SET`.
    ///
    /// # Errors
    /// The run has failed.
    pub fn set(self, key: &str, value: &str) -> Result<Outcome, Failure> {
        self.set_if(key, value, Condition::Always)
    }

    /// Runs a conditional `SET`.
    ///
    /// # Errors
    /// The run has failed.
    pub fn set_if(self, key: &str, value: &str, on: Condition) -> Result<Outcome, Failure> {
        let (value, expiry) = (value.into(), Expiry::Clear);
        self.ask(key, Command::Set { value, condition: on, expiry, get: false })
    }

    /// Runs `INCR`.
    ///
    /// # Errors
    /// The run has failed.
    pub fn incr(self, key: &str) -> Result<Outcome, Failure> {
        self.ask(key, Command::IncrBy(1))
    }

    /// Runs `DEL`.
    ///
    /// # Errors
    /// The run has failed.
    pub fn del(self, key: &str) -> Result<Outcome, Failure> {
        self.ask(key, Command::Del)
    }
}
