//! Golden scripts: protocol scenarios with every message written out, one per file.
//!
//! Each file contains its expected output. `UPDATE_GOLDENFILES=1` regenerates it.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]
#![allow(unreachable_pub, reason = "test modules")]

mod chain;
mod driver;
#[path = "../fixtures/mod.rs"]
mod fixtures;
mod register;
