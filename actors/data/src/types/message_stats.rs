//! Entity message statistics: counts and handler time for each message type. The types are fixed at
//! startup, so the number of counters is bounded.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

#[derive(Debug, Default)]
pub struct MessageStats {
    handled: AtomicU64,
    refused: AtomicU64,
    slow: AtomicU64,
    micros: AtomicU64,
    /// The state of the time limiter, which chooses the thread for the next message of this type.
    pub pace: AtomicU64,
    /// Handlers that were abandoned after a timeout and are still running.
    pub abandoned: AtomicU64,
}

impl MessageStats {
    /// Counts a finished handler call. `handled` is false if the handler refused the message.
    pub fn ended(&self, handled: bool, took: Duration) {
        let count = if handled { &self.handled } else { &self.refused };
        count.fetch_add(1, Relaxed);
        self.micros.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Counts a handler call that exceeded the time limit for blocking a node's thread.
    pub fn was_slow(&self) {
        self.slow.fetch_add(1, Relaxed);
    }

    /// Handler calls that returned a reply. Several nodes may each handle the same message.
    #[must_use]
    pub fn handled(&self) -> u64 {
        self.handled.load(Relaxed)
    }

    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    #[must_use]
    pub fn slow(&self) -> u64 {
        self.slow.load(Relaxed)
    }

    /// The total time of all finished handlers.
    #[must_use]
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.micros.load(Relaxed))
    }
}
