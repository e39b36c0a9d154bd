//! What a person touches: configuration, command line, client protocol, http.
//!
//! For programs of one's own: [`Ring`], and the entities that live on it.

mod api;
mod backup;
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod common;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod flow;
#[doc(hidden)]
pub mod fuzz;
#[doc(hidden)]
pub mod http;
mod local;
pub mod processes;
#[doc(hidden)]
pub mod resp;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod users;

/// The examples of `docs/actors.md`, compiled and run.
#[cfg(doctest)]
#[doc = include_str!("../docs/actors.md")]
struct Page;

pub use api::{EntityRef, EntityWatch, Failed, JoinError, Joining, Ring};
pub use simpledynamo_actors::{
    entity,
    entity::{Cx, Entity, Handle, Look},
    harness,
};
