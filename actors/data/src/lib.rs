//! What is stored under a key, and what Redis commands do to it.
//!
//! Everything here is a function of its arguments: contents, a command and a time go in, new contents and
//! a reply come out. Chance and the clock are arguments, too. So a command has the same result at every
//! node that carries it out. One clock is read here: processor time ends a script that takes too long.
//!
//! | module | what it holds |
//! |---|---|
//! | [`datum`] | a key, a value, and what a key holds |
//! | [`database`] | the names of numbered databases |
//! | [`content`] | the types of Redis: how each is kept in memory and in bytes |
//! | [`command`] | operations on one key that have a form of their own on the wire |
//! | [`held`] | what transactions over several keys leave in each of them |
//! | [`run`] | any command on any keys: a command finds its keys in a [`commands::execution::Execution`] and leaves them there |
//! | [`entity`] | actors with a key: what a node knows of their types |
//! | [`script`] | Lua, as Redis has it: a command that gives commands |
//! | [`table`] | all commands with their arity, flags and keys |
//! | [`rights`] | what a user may do |
//! | [`rdb`] | the same contents in Redis's own format |
//! | [`short_bytes`] | bytes that need no allocation where they are few |
//! | [`splitmix`] | dice |
//! | [`frame`] | what a client is told, and its bytes in RESP2 and RESP3 |

#[doc(hidden)]
pub mod acl;
#[doc(hidden)]
pub mod commands;
#[doc(hidden)]
pub mod common;
#[doc(hidden)]
pub mod dispatch;
#[doc(hidden)]
pub mod entity;
#[doc(hidden)]
pub mod frame;
#[doc(hidden)]
pub mod fuzz;
pub mod operation;
#[doc(hidden)]
pub mod rdb;
#[doc(hidden)]
pub mod types;
pub mod value;

pub use commands::{
    Sorting, Sought, WatchedKey, Weighed, exec_arguments, keys_of_streams_at, may_amplify,
    refused_in_exec, sought,
};
