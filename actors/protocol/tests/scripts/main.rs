//! Golden scripts: protocol scenarios with every message written out, for quorums and for chains.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod chain;
mod register;
