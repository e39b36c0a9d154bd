//! The quorum register: how a key's replicas agree on each write. Every key is one linearizable
//! register on the N nodes of its preference list.
//!
//! The register is CASPaxos (Rystsov, 2018), where each ballot has one owner. It keeps the
//! exactly-once records of RIFL (Lee et al., SOSP '15) in the register itself ([`crate::record::dedup`]),
//! and a durable ceiling of ballots in place of durable promises. Any replica may coordinate any
//! operation at any time. There is no leader to elect, so nothing pauses when a node dies.
//! `docs/protocol.md` explains it for newcomers.
//!
//! | module | what it does |
//! |---|---|
//! | [`proposer`] | the coordinator of a key: applies the requests, and proposes the new state to the replicas |
//! | [`acceptor`] | a replica: promises ballots, accepts new states, answers what it holds |
//! | [`catchup`] | what a replica copies from the others after an absence, and what it must not copy |
//! | [`digest`] | finds out cheaply where two replicas differ |
//! | [`counts`] | counts the keys of each database |
//! | [`sweep`] | deletes expired values, and removes old tombstones |
//!
//! Invariants. Each has a test that fails when its rule is taken out:
//! 1. One (ballot, version) never names two contents.
//! 2. What a write quorum holds at one stamp is contained in every later chosen state.
//! 3. A read returns a chosen state no older than any that was chosen before it began.
//! 4. An operation is applied once, however often it is tried.
//! 5. A replica holds a record only because it voted for it, or because the record was chosen.

pub mod acceptor;
pub mod catchup;
pub mod counts;
pub mod digest;
pub mod promises;
pub mod proposer;
pub mod sweep;
