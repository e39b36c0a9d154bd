//! The protocols of SimpleDynamo, as pure state machines.
//!
//! A state machine takes a message and the current time, and returns [`effect::Effect`]s for its
//! caller to execute in order. The same code runs in production, in the simulator and in the model
//! checker. This package uses no clock, socket, file, thread or hash map, so every run is a
//! function of its inputs.
//!
//! The public interface is [`message`], [`record`] and [`command`]. The other modules are internal.
//!
//! | module | subject |
//! |---|---|
//! | `backup` | consistent snapshots of the cluster |
//! | `execution` | the planner of routes, and the order of a connection's commands |
//! | `transaction` | two-phase commit across keys, batches, leases |
//! | `outcome` | done, not applied, or unknown |
//! | `routing` | choice of a coordinator, retries, hedging, quorum reads |
//! | `chain` | chain replication |
//! | `register` | the quorum register (CASPaxos), anti-entropy, tombstone collection |
//! | `pages` | the pages of large collections: access, catch-up and garbage collection |
//! | `clients` | queries about the clients of other nodes, invalidation of client-side caches |
//! | `overload` | admission control, and time-outs that follow the round trip |
//! | `singleton` | the election of a singleton's holder, and its fencing tokens |
//! | `checker` | linearizability checker |
//! | `node` | incarnations, failure detection, disk headroom, mismatches between peers |
//! | [`message`] | all messages between nodes, and their encoding |
//! | [`record`] | a key's replicated state: stamp, contents, deduplication table |
//! | `ring` | consistent hashing, the ring map and its changes, quorums, chain configurations |
//! | [`command`] | operations on one key, from `simpledynamo-data` |
//!
//! This package is internal: any release may change it. Programs depend on `simpledynamo`.

#![doc(hidden)]

pub mod backup;
pub mod chain;
pub mod checker;
pub mod clients;
pub mod codec;
pub mod command;
pub mod effect;
pub mod execution;
pub mod message;
pub mod names;
pub mod node;
pub mod outcome;
pub mod overload;
pub mod pages;
pub mod record;
pub mod register;
pub mod ring;
pub mod routing;
pub mod singleton;
pub mod time;
pub mod transaction;
