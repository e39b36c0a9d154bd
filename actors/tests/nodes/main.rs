//! Simulation tests: whole nodes, with the production actors, in simulated time.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, reason = "statistics, shown with --nocapture")]

#[path = "../fixtures/catch_up_scenes.rs"]
mod catch_up_scenes;
#[path = "../fixtures/delivery_scenes.rs"]
mod delivery_scenes;
#[path = "../fixtures/deploy_scenes.rs"]
mod deploy_scenes;
#[path = "../fixtures/entities.rs"]
mod fixtures;
#[path = "../fixtures/link_scenes.rs"]
mod link_scenes;
#[path = "../fixtures/mailbox.rs"]
mod mailbox;
#[path = "../../../tests/seeds/mod.rs"]
mod seeds;
#[path = "../fixtures/versions.rs"]
mod versions;

mod backup;
mod batching;
mod catch_up;
mod chain;
mod conditional_accepts;
mod coordinator_reads;
mod damaged_start;
mod deliveries;
mod deploys;
mod entities;
mod entity_commands;
mod events;
mod full_entities;
mod harness;
mod idempotency;
mod light_clients;
mod links;
mod listings;
mod operator;
mod overload;
mod pages;
mod pipelines;
mod queues;
mod request_windows;
mod reservations;
mod ring;
mod snapshots;
mod tables;
mod transaction_queues;
mod transactions;

/// The allocator of real nodes. It also speeds up the simulations considerably.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
