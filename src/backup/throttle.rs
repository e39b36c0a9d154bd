//! The rate limit of a backup, which all its readers share.

use std::{cell::Cell, time::Duration};
use tokio::time::Instant;

pub(crate) struct Throttle {
    begun: Instant,
    /// Bytes per second.
    rate: Option<usize>,
    bytes: Cell<u64>,
}

impl Throttle {
    pub(crate) fn new(rate: Option<usize>) -> Throttle {
        Throttle { begun: Instant::now(), rate, bytes: Cell::new(0) }
    }

    /// Counts bytes. If there is a limit, returns the time until which the caller must wait.
    pub(crate) fn add(&self, bytes: u64) -> Option<Instant> {
        self.bytes.update(|total| total + bytes);
        let seconds = self.bytes.get() as f64 / self.rate?.max(1) as f64;
        Some(self.begun + Duration::from_secs_f64(seconds))
    }
}
