//! The context of a job's function, and the state that a try shares between its threads.

use crate::api::Ring;
use simpledynamo_protocol::record::Key;
use std::{sync::Arc, time::Duration};
use tokio::{sync::SetOnce, time::Instant};

/// A job function's context.
#[derive(Clone)]
#[non_exhaustive]
pub struct JobCx {
    /// The job's id. It stays the same across retries, so an external service can detect duplicates.
    pub id: String,
    /// The number of this try, from 1.
    pub attempt: u64,
    /// A handle to the cluster, for example to report a result to an entity.
    pub ring: Ring,
    pub(super) state: Arc<TryState>,
}

impl JobCx {
    /// Whether this try should end: its job is cancelled, its time-out has passed, another try has
    /// taken over, or its node stops.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.state.cancelled.initialized()
    }

    /// Waits until [`JobCx::is_cancelled`]. The function then has its
    /// [grace period](crate::RetryPolicy::grace) to return.
    pub async fn cancelled(&self) {
        self.state.cancelled.wait().await;
    }
}

pub(super) struct TryState {
    /// The job's key.
    pub(super) key: Key,
    /// The time of the first poll, or `None` if the try was withdrawn before it.
    start: SetOnce<Option<Instant>>,
    cancelled: SetOnce<()>,
    /// Makes the job thread drop the function's future.
    dropped: SetOnce<()>,
}

impl TryState {
    pub(super) fn new(key: Key) -> Arc<TryState> {
        let (start, cancelled, dropped) = Default::default();
        Arc::new(TryState { key, start, cancelled, dropped })
    }

    /// Returns whether the function may be called.
    pub(super) fn begin(&self) -> bool {
        self.start.set(Some(Instant::now())).is_ok()
    }

    /// Prevents the call of the function. Returns false if it has begun.
    pub(super) fn withdraw(&self) -> bool {
        let _ = self.start.set(None);
        self.start.get() == Some(&None)
    }

    /// The time since the first poll.
    pub(super) fn age(&self) -> Option<Duration> {
        Some(self.start.get()?.as_ref()?.elapsed())
    }

    pub(super) async fn started(&self) -> Option<Instant> {
        *self.start.wait().await
    }

    pub(super) fn cancel(&self) {
        let _ = self.cancelled.set(());
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.initialized()
    }

    pub(super) async fn cancelled(&self) {
        self.cancelled.wait().await;
    }

    /// The future is never polled again, though a running poll goes on.
    pub(super) fn drop_future(&self) {
        self.cancel();
        let _ = self.dropped.set(());
    }

    pub(super) async fn dropped(&self) {
        self.dropped.wait().await;
    }
}
