//! The rate limit of a backup, which all its readers share.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

pub(crate) struct Throttle {
    begun: Instant,
    /// Bytes per second.
    rate: Option<usize>,
    bytes: AtomicU64,
}

impl Throttle {
    pub(crate) fn new(rate: Option<usize>) -> Throttle {
        Throttle { begun: Instant::now(), rate, bytes: AtomicU64::new(0) }
    }

    /// Counts bytes. If there is a limit, returns the time until which the caller must wait.
    pub(crate) fn add(&self, bytes: u64) -> Option<Instant> {
        let total = self.bytes.fetch_add(bytes, Relaxed) + bytes;
        let seconds = total as f64 / self.rate?.max(1) as f64;
        Some(self.begun + Duration::from_secs_f64(seconds))
    }
}
