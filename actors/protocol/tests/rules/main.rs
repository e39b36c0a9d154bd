//! Protocol tests: the individual state machines, the model checks and the linearizability checker.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]
#![allow(clippy::print_stdout, reason = "statistics, shown with --nocapture")]
#![allow(unreachable_pub, reason = "test modules")]

#[path = "../fixtures/mod.rs"]
mod fixtures;
mod histories;
mod scripted_keys;
#[path = "../../../../tests/seeds/mod.rs"]
mod seeds;
mod stores;

mod acceptor;
mod batch_limit;
mod catalog;
mod catch_up;
mod catch_up_learners;
mod catch_up_progress;
mod catch_up_under_load;
mod chain_admission;
mod chain_handover;
mod chain_survey;
mod checker;
mod clients;
mod conditional_accept;
mod key_groups;
mod large_scripts;
mod late_prepare;
mod leases;
mod model;
mod nested_locks;
mod overload;
mod pages;
mod proposer;
mod queue_delays;
mod ring_changes;
mod router;
mod router_reads;
mod router_retries;
mod tombstones;
mod transaction_batches;
mod transaction_reads;
mod transaction_recovery;
mod transaction_runs;
mod transactions;
mod transfers;

/// The production allocator. It speeds up these tests, which allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
