//! Fault-tolerant actors for Rust programs, on the replicated key-value store SimpleDynamo.
//!
//! An *entity* is a value of your own type with a name and message handlers. Its state is
//! replicated on three nodes, a retried message takes effect once, and the entity stays available
//! when any one node dies. Your program either runs a node of the cluster ([`Joining::join`]) or
//! connects as a client ([`Joining::visit`]).
//!
//! This program counts page visits. It runs all five nodes of the built-in cluster in one process;
//! in production each process joins with one id.
//!
//! ```no_run
//! use serde::{Deserialize, Serialize};
//! use simpledynamo::{Cx, Handle, Ring, entity};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter(u64);
//!
//! #[derive(Serialize, Deserialize)]
//! struct Add(u64);
//!
//! impl Handle<Add> for Counter {
//!     type Reply = u64;
//!     fn handle(&mut self, Add(n): Add, _: &mut Cx<Self>) -> u64 {
//!         self.0 += n;
//!         self.0
//!     }
//! }
//!
//! entity!(Counter as "counter": Add);
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut nodes = Vec::new();
//!     for id in [5554, 5556, 5558, 5560, 5562] {
//!         nodes.push(Ring::open("cluster.toml")?.with::<Counter>().join(id)?);
//!     }
//!     let visits = nodes[0].get::<Counter>("page/home").ask(Add(1)).await?;
//!     println!("visit {visits}");
//!     Ok(())
//! }
//! ```
//!
//! The nodes keep their data in `data/`, so a second run prints `visit 2`.
//!
//! | To | Use |
//! |---|---|
//! | define an entity | [`entity!`], [`Handle`], [`Look`], [`Cx`] |
//! | give an entity many rows | [`Table`], [`Rows`] |
//! | run a side effect, and get its result | [`Job`], [`JobAnswer`], [`JobError`] |
//! | write a long process as one `async fn` | [`Workflow`], [`WorkflowCx`], [`RunRef`] |
//! | join a cluster or connect to one | [`Ring`], [`Joining`] |
//! | give your program `up`, `node` and the other subcommands | `program`, with the feature `cli` |
//! | send messages and watch state | [`EntityRef`], [`EntityWatch`] |
//! | test with faults in simulated time | [`harness`] |
//! | run the same tests on real processes | [`processes`] |
//! | name the commands, replies and histories of these tests | [`types`] |
//! | reach actix actors on other nodes | [`remote`] |
//! | run an actix actor beside a node | [`node`] |
//!
//! The package also builds the `dynamo` command, which runs nodes and serves Redis clients.
//! `docs/actors.md` in the repository is the guide to entities.

#![cfg_attr(
    not(all(feature = "tui", feature = "tls")),
    allow(dead_code, unused_imports, reason = "the full build finds unused code")
)]

mod api;
#[cfg(feature = "cli")]
mod backup;
#[cfg(feature = "cli")]
mod cli;
pub mod entity;
#[cfg(test)]
mod fake_server;
#[doc(hidden)]
pub mod flow;
#[doc(hidden)]
pub mod fuzz;
pub mod harness;
mod http;
mod local;
pub mod node;
pub mod processes;
pub mod remote;
#[cfg(test)]
#[path = "../tests/seeds/mod.rs"]
mod seeds;
#[doc(hidden)]
pub mod server;
pub mod types;

/// An import of `entity` names both the macro and the internal module. Through a glob, this crate's
/// own module shadows the latter.
mod macros {
    pub use simpledynamo_actors::entity;
}

/// Compiles and runs the examples of `docs/actors.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/actors.md")]
struct ActorsGuide;

/// Compiles and runs the examples of `docs/tables.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/tables.md")]
struct TablesGuide;

/// Compiles and runs the examples of `docs/topics.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/topics.md")]
struct TopicsGuide;

/// Compiles the example of `docs/jobs.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/jobs.md")]
struct JobsGuide;

/// Compiles and runs the examples of `docs/workflows.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/workflows.md")]
struct WorkflowsGuide;

/// Compiles the example of `docs/services.md`.
#[cfg(doctest)]
#[doc = include_str!("../docs/services.md")]
struct ServicesGuide;

/// Compiles and runs the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub use api::{
    Components, EntityCall, EntityCalls, EntityNames, EntityRef, EntityWatch, Failed, FlushReport,
    JobCx, JobError, JoinError, Joining, RetryPolicy, Ring, RunRef, Stopping, Subscription,
    SubscriptionError, TopicRef, UndeliveredTells,
};
#[cfg(feature = "cli")]
pub use cli::program;
/// The result of [`WorkflowCx::race`].
pub use futures::future::Either;
pub use macros::*;
pub use simpledynamo_actors::entity::workflow::{
    Run, RunOutput, RunStatus, Signal, Step, Workflow, WorkflowCx, WorkflowError, WorkflowErrorKind,
};
pub use simpledynamo_actors::entity::{
    Answer, Cx, DryRuns, Entity, Handle, IgnoredFields, Job, JobAnswer, JobFailure, JobFailureKind,
    JobId, Loaded, Look, Published, Rows, SelfRestart, Table, TableKey, Topic, TopicGap, Unloaded,
};
#[doc(hidden)]
pub use simpledynamo_config::{self as config, common, tls};
use simpledynamo_config::{catalog, client, users};
pub use simpledynamo_data::entity::FailureKind;
use simpledynamo_resp as resp;
