//! Utilities that every actor may use: clocks, metrics, admission, peer status and limits.

pub mod admission;
pub mod awaited;
pub mod build;
pub mod busy_poll;
pub mod cgroup;
pub mod claim_feed;
pub mod clock;
pub mod context;
pub mod current_ring;
pub mod expiration_feed;
pub mod job_tries;
pub mod log_limit;
pub mod maps;
pub mod memory;
pub mod metrics;
pub mod open_files;
pub mod peer_status;
pub mod peer_times;
pub mod threads;
