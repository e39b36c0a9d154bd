//! Utilities that every actor may use: these modules, and those of the base package.

pub(crate) mod handler_slots;
pub(crate) mod ordered_watch;
pub(crate) mod peer_calls;
pub mod shards;
pub(crate) mod silent_peers;
pub(crate) mod turn_budget;

pub use simpledynamo_base::common::*;
