//! Deterministic simulation: tests entities on whole clusters, in simulated time and with faults.
//!
//! A [`Simulation`] runs client sessions against your entities and jobs, for many seeds. Each seed
//! generates its own crashes, pauses and partitions. A failing run is shrunk and explained.
//!
//! ```
//! # use serde::{Deserialize, Serialize};
//! # use simpledynamo::{Cx, Handle, entity};
//! # #[derive(Default, Serialize, Deserialize)]
//! # struct Counter(u64);
//! # #[derive(Serialize, Deserialize)]
//! # struct Add(u64);
//! # impl Handle<Add> for Counter {
//! #     type Reply = u64;
//! #     fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 { self.0 += n; self.0 }
//! # }
//! # entity!(Counter as "counter": Add);
//! use simpledynamo::harness::Simulation;
//!
//! Simulation::new()
//!     .with::<Counter>()
//!     .sessions(4, |ring, _rng| async move {
//!         ring.get::<Counter>("a").ask(Add(1)).await?;
//!         Ok(())
//!     })
//!     .invariant("no visit counts twice", |entities| entities.get::<Counter>("a").0 <= 4)
//!     .seeds(1..=3)
//!     .run()?;
//! # Ok::<(), simpledynamo::harness::Failure>(())
//! ```
//!
//! [`Simulation::start`] returns a [`Scenario`] for a test with faults of its own choice. The other
//! items, such as [`Config`] and [`Sim`], test the store itself with commands on keys.
//! A [`HandlerTest`] runs handlers without a cluster.

mod deploy;
mod findings;
mod journals;
mod observations;
mod relay;
mod report;
mod scenario;
mod schedule;
mod simulation;
mod snapshot;
#[cfg(test)]
mod tests;

pub use deploy::Version;
pub use scenario::Scenario;
#[doc(inline)]
pub use simpledynamo_actors::entity::testing::{Effects, HandlerTest, Tables, TimerEffect};
pub use simpledynamo_actors::harness::{
    Asker, Asking, Beside, Client, Clients, Clocks, Cluster, Command, Config, Disk, DiskFaults,
    Failure, Faults, Held, Id, Key, LinkFaults, Mix, Pairs, Partition, Restart, RingChange, Rng,
    Running, Sim, Trigger, When, World, events, message, ms, play, sim,
};
pub use simulation::Simulation;
pub use snapshot::Entities;
/// Waits in simulated time, in a session or a job.
pub use tokio::time::{sleep, timeout};

use simpledynamo_actors::harness::{WALL_START, seed_or};

/// Compiles and runs the examples of `docs/entity-tests.md`.
#[cfg(doctest)]
#[doc = include_str!("../../docs/entity-tests.md")]
struct EntityTestsGuide;
