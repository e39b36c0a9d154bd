//! Storage tests: the durable and the volatile store, damaged files, the identity of a directory.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod conformance;
mod damage;
mod durable;
mod identity;
mod restore;
mod volatile;
