//! Utilities that every actor may use: the shards, and those of the base package.

pub mod shards;

pub use simpledynamo_base::common::*;
