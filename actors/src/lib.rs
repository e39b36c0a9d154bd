//! The cluster runtime of SimpleDynamo: each node is one actix actor system.
//!
//! | actor | job |
//! |---|---|
//! | `membership` | lists the nodes, and decides whether this node may vote |
//! | `router` | sends each client operation to a coordinator, and retries after a timeout |
//! | `coordinator` | runs the consensus rounds of one key |
//! | `replica` | stores this node's copy of the data, with group commit and anti-entropy |
//! | `detector` | suspects nodes that do not answer |
//! | `notifier` | carries pub/sub messages, wake-ups and job offers to other nodes |
//! | `ring` | spreads the ring map, and drives its changes |
//!
//! The actors do the I/O, and the state machines of [`simpledynamo_protocol`] make the decisions.
//! `docs/architecture.md` has the full code map.
//!
//! Applications define their own replicated actors with [`mod@entity`]. The feature `harness` adds
//! the module `harness`, which runs whole nodes with simulated time, network and faults.
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod broken;
#[doc(hidden)]
pub mod common;
#[doc(hidden)]
pub mod coordinator;
#[doc(hidden)]
pub mod detector;
pub mod entity;
#[doc(hidden)]
pub mod execution;
#[cfg(feature = "harness")]
pub mod harness;
#[doc(hidden)]
pub mod membership;
pub mod messages;
#[doc(hidden)]
pub mod node;
mod notifier;
#[doc(hidden)]
pub mod pages;
mod remote;
#[doc(hidden)]
pub mod replica;
#[doc(hidden)]
pub mod ring;
#[doc(hidden)]
pub mod router;
#[cfg(test)]
#[path = "../../tests/seeds/mod.rs"]
mod seeds;
#[doc(hidden)]
pub mod transaction;

#[doc(hidden)]
pub use simpledynamo_base::platform;
#[doc(inline)]
pub use simpledynamo_base::settings;
#[doc(hidden)]
pub use simpledynamo_bridge::{self as bridge, flow};
#[doc(hidden)]
pub use simpledynamo_storage as storage;
