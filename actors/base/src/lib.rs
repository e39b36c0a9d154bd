//! The base of a node: its settings, the platform layer, and the utilities of all actors.
//!
//! This package knows no actor, no store and no connection.

#[doc(hidden)]
pub mod common;
#[doc(hidden)]
pub mod platform;
pub mod settings;
