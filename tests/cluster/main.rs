//! Black-box tests of the `dynamo` binary and of clusters of its processes.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, reason = "notes, shown with --nocapture")]

#[path = "../seeds/mod.rs"]
mod seeds;
#[path = "../support/mod.rs"]
mod support;

mod advice;
mod all_clients;
mod backends;
mod catalog;
mod cli;
mod cluster_clients;
mod cookies;
mod cores;
mod entity_checks;
mod entity_faults;
mod failover;
mod file_edits;
mod fixture;
mod flow;
mod foundings;
mod full_disk;
mod group_commands;
mod import;
mod key_browser;
mod key_groups;
mod large_backups;
mod large_collections;
mod large_ring;
mod large_values;
mod logs;
mod memory;
mod mistakes;
mod new_project;
mod open_files;
mod phases;
mod pipelines;
mod probes;
mod queues;
mod recovery;
mod restart;
mod restores;
mod ring_changes;
mod ring_features;
mod scripts;
mod sentinel_port;
mod setup;
mod simulate;
mod snapshot_backups;
mod stalls;
mod torture;
mod unfinished_imports;
mod workers;
mod zones;

/// The nodes' allocator. It also speeds up the allocation-heavy simulations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
