//! Node state: founding, admission, incarnations, releases, suspicion, headroom, mismatches,
//! catalog lease.

pub mod admission;
pub mod catalog_lease;
pub mod founding;
pub mod headroom;
pub mod incarnation;
pub mod mismatch;
pub mod release;
pub mod suspicion;
