//! Node state: incarnations, suspicion, disk headroom and mismatches between peers.

pub mod headroom;
pub mod incarnation;
pub mod mismatch;
pub mod suspicion;
