//! Node state: founding, incarnations, suspicion, disk headroom, mismatches and the catalog lease.

pub mod catalog_lease;
pub mod founding;
pub mod headroom;
pub mod incarnation;
pub mod mismatch;
pub mod suspicion;
