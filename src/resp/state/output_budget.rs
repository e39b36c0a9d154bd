//! Output budget: the memory that all connections share for unsent replies.

use simpledynamo_actors::common::{memory::MemoryMeters, metrics::Gauge};
use std::{cell::Cell, sync::Arc};
use tokio::sync::Notify;
use tokio::time::{Duration, Instant, sleep};

/// The soft limit of all outputs, in multiples of `Limits::client_output_bytes`.
pub(crate) const SOFT_LIMIT: usize = 8;
/// The hard limit of all outputs, in multiples of `Limits::client_output_bytes`. Above it, a large
/// reply disconnects other clients.
pub(crate) const HARD_LIMIT: usize = SOFT_LIMIT + 2;

pub(crate) struct OutputBudget {
    pub(crate) connection_max: usize,
    /// A reply of up to this many bytes never evicts a client.
    pub(crate) ordinary: usize,
    /// The unsent bytes of all connections.
    pub(crate) used: Cell<usize>,
    gauge: Arc<Gauge>,
    freed: Notify,
}

impl OutputBudget {
    pub(crate) fn new(connection_max: usize, ordinary: usize) -> OutputBudget {
        OutputBudget {
            connection_max,
            ordinary,
            used: Cell::new(0),
            gauge: Arc::default(),
            freed: Notify::new(),
        }
    }

    pub(crate) fn metered(self, meters: &MemoryMeters) -> OutputBudget {
        let gauge = meters.add_gauge("replies", self.connection_max.saturating_mul(SOFT_LIMIT));
        OutputBudget { gauge, ..self }
    }

    pub(crate) fn is_free(&self) -> bool {
        self.used.get() < self.connection_max.saturating_mul(SOFT_LIMIT)
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.used.set(self.used.get() + bytes);
        self.gauge.set(self.used.get());
    }

    pub(crate) fn release(&self, bytes: usize) {
        let was_free = self.is_free();
        self.used.set(self.used.get() - bytes);
        self.gauge.set(self.used.get());
        if !was_free && self.is_free() {
            self.freed.notify_waiters();
        }
    }

    /// Waits until half of the soft limit is free, as long as clients keep reading. Those that do not
    /// are disconnected at the hard limit.
    pub(crate) async fn space_for_large_reply(&self) {
        const POLL: Duration = Duration::from_millis(10);
        const STALL_MAX: Duration = Duration::from_secs(2);
        const PROGRESS_BYTES: usize = 1024 * 1024;
        const WAIT_MAX: Duration = Duration::from_secs(10);
        let began = Instant::now();
        let mut progress = (Instant::now(), self.used.get());
        while self.used.get() >= self.connection_max.saturating_mul(SOFT_LIMIT / 2)
            && progress.0.elapsed() < STALL_MAX
            && began.elapsed() < WAIT_MAX
        {
            sleep(POLL).await;
            if self.used.get().abs_diff(progress.1) >= PROGRESS_BYTES {
                progress = (Instant::now(), self.used.get());
            }
        }
    }

    /// Waits until usage falls below the soft limit. An earlier wake-up is missed, so await this
    /// right after finding the budget used up.
    pub(crate) async fn freed(&self) {
        self.freed.notified().await;
    }
}
