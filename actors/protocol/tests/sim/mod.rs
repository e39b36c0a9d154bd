//! Deterministic simulation of a cluster. Each node runs the production state machines (routing,
//! suspicion, proposer, acceptor, chain). Time, network, disks and clients are simulated.
//!
//! | module | contents |
//! |---|---|
//! | [`world`], [`faults`], [`chaos`] | event loop and network; fault injection; fault rates |
//! | [`node`], [`disk`], [`catch_up`] | a node, its store, its anti-entropy |
//! | [`chain_node`] | the parts of a node that use chain replication |
//! | [`clients`] | workload, history and linearizability check |
//! | [`invariants`] | checks after each step, one per file |
//! | [`controls`], [`chain_controls`] | negative controls |

pub mod catch_up;
pub mod chain_controls;
pub mod chain_node;
pub mod chaos;
pub mod clients;
pub mod controls;
pub mod disk;
pub mod faults;
pub mod invariants;
pub mod node;
pub mod rng;
pub mod world;
