//! Storage tests: the durable and in-memory stores, damaged files, restore, and the node identity.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod conformance;
mod damage;
mod durable;
mod identity;
mod journaled;
mod pages;
mod restore;
mod volatile;
