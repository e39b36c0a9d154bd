//! Utilities that every actor may use: clocks, metrics, shards, peer status and process limits.

pub mod cgroup;
pub mod clock;
pub mod context;
pub mod current_ring;
pub mod log_limit;
pub(crate) mod maps;
pub mod metrics;
pub mod open_files;
pub mod peer_status;
pub mod shards;
pub mod threads;
