//! The data model: stored values, and the Redis commands that read and change them.
//!
//! Commands are pure functions. The key's contents, the time and an RNG seed go in, and new
//! contents and a reply come out, so a command has the same result on every node. The only clocks
//! that this package reads limit the CPU time of scripts.
//!
//! A module imports only modules that are listed below it.
//!
//! | module | contents |
//! |---|---|
//! | `dispatch` | the command table, `apply`, `EXEC`, Lua scripts, transaction steps |
//! | `commands` | the Redis commands, one file per command group |
//! | `acl` | ACL rules |
//! | `rdb` | the RDB format of `DUMP`, `RESTORE` and snapshot files |
//! | `frame` | RESP2 and RESP3 replies |
//! | `entity` | the internal commands that address entities and jobs |
//! | [`operation`] | commands and replies as nodes send them; string operations |
//! | `types` | list, set, sorted set, hash, stream and entity; the B+tree of large collections |
//! | [`value`] | keys, stored values, pages, transaction intents, numbered databases |
//! | `common` | argument parsing, numbers, glob patterns, an RNG |
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![doc(hidden)]
#![cfg_attr(
    not(feature = "lua"),
    allow(dead_code, unused_imports, reason = "the full build finds unused code")
)]

pub mod acl;
pub mod commands;
pub mod common;
pub mod dispatch;
pub mod entity;
pub mod frame;
pub mod fuzz;
pub mod operation;
pub mod rdb;
#[cfg(test)]
#[path = "../../../tests/seeds/mod.rs"]
mod seeds;
pub mod types;
pub mod value;

pub use commands::{
    SortLookup, SortOptions, WeightedElement, keys_of_streams_at, may_amplify, sort_lookup,
};
pub use dispatch::exec::{
    WatchedKey, arguments as exec_arguments, group::arguments as group_arguments,
    refused as refused_in_exec, shared_arguments as shared_exec_arguments,
};
