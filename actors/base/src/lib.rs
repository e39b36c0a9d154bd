//! The base of a node: its settings, the platform layer, and the utilities of all actors.
//!
//! This package knows no actor, no store and no connection.
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![doc(hidden)]

pub mod common;
pub mod platform;
pub mod settings;
