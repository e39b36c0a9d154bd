//! Large input: one connection's waits for the memory of its large arguments.

use super::parser::Parser;
use crate::state::{Shared, large_arguments::MemoryReservation};
use futures::future::LocalBoxFuture;
use std::{
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout};

/// The longest wait for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A client that holds memory for which others wait is disconnected if it sends fewer bytes than
/// this in such a period.
const PROGRESS_BYTES: u64 = 512 * 1024;
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);

const NO_MEMORY: &str = "BUSY - not applied: too many large values in progress, try again";

#[derive(Default)]
pub(super) struct LargeInput {
    wait: Option<LocalBoxFuture<'static, Option<Arc<MemoryReservation>>>>,
    /// The overdraft of the current command or transaction, which covers its further arguments.
    overdraft: Weak<MemoryReservation>,
    /// While that command holds memory: the end of the period, and the bytes received before it.
    period: Option<(Instant, u64)>,
}

impl LargeInput {
    pub(super) fn end_command(&mut self) {
        self.overdraft = Weak::new();
        self.period = None;
    }

    pub(super) fn holds_memory(&self) -> bool {
        self.period.is_some()
    }

    /// Admits the argument that the parser waits for. If there is none, returns false once the
    /// client is too slow. Cancel-safe.
    pub(super) async fn admit(
        &mut self,
        shared: &Rc<Shared>,
        parser: &mut Parser,
        received: u64,
    ) -> bool {
        let Some(bytes) = parser.wanted_bytes() else {
            let Some((end, before)) = self.period else { return true };
            sleep_until(end).await;
            self.period = Some((Instant::now() + PROGRESS_PERIOD, received));
            return received - before >= PROGRESS_BYTES || !shared.large_arguments.has_waiters();
        };
        let mut reservation = self.overdraft.upgrade();
        if reservation.is_none() {
            let shared = Rc::clone(shared);
            let wait =
                async move { timeout(WAIT_MAX, shared.large_arguments.reserve(bytes)).await.ok()? };
            reservation = self.wait.get_or_insert_with(|| Box::pin(wait)).await;
            self.wait = None;
        }
        if let Some(overdraft) = reservation.as_ref().filter(|it| it.is_overdraft) {
            self.overdraft = Arc::downgrade(overdraft);
        }
        self.period = Some((Instant::now() + PROGRESS_PERIOD, received));
        parser.admit(reservation.map(Some).ok_or(NO_MEMORY));
        true
    }
}
