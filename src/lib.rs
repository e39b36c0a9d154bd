//! What a person touches: configuration, command line, client protocol, http.
//!
//! For programs of one's own: [`Ring`], and the entities that live on it.

mod api;
mod backup;
pub mod cli;
pub mod common;
pub mod config;
pub mod flow;
#[doc(hidden)]
pub mod fuzz;
pub mod http;
mod local;
pub mod processes;
pub mod resp;
pub mod server;
pub mod tls;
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
