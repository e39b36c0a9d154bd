//! The Rust examples in the user pages of release 0.7.0, and the program of its tutorial.
//!
//! Each file has the text of one example, plus a module comment and a test that calls its `main`.
//! An example without a `main`, or one that listens on fixed ports, only has to compile. Edit an
//! example only to follow an upgrade step of the changelog.

#![allow(dead_code, clippy::print_stdout, reason = "the examples are frozen")]

mod actors_counter;
mod actors_outbox;
mod actors_version;
mod entity_tests_deploy;
mod entity_tests_events;
mod entity_tests_first;
mod entity_tests_harness;
mod jobs;
mod readme_test;
mod readme_workflow;
mod remote_actors_liveness;
mod remote_actors_visits;
mod services;
mod singletons;
mod tables_room;
mod tables_version;
mod topics;
mod tutorial;
mod workflows;
