//! Large input: one connection's waits for the memory of its large arguments.

use super::parser::Parser;
use crate::resp::state::{Shared, large_arguments::MemoryReservation};
use futures::future::LocalBoxFuture;
use std::{
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// The longest wait for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A client is disconnected if it pauses for this long within a command that has reserved memory.
const SILENCE_MAX: Duration = Duration::from_secs(20);

const NO_MEMORY: &str = "BUSY - not applied: too many large values in progress, try again";

#[derive(Default)]
pub(super) struct LargeInput {
    wait: Option<LocalBoxFuture<'static, Option<Arc<MemoryReservation>>>>,
    /// The overdraft of the current command or transaction, which covers its further arguments.
    overdraft: Weak<MemoryReservation>,
}

impl LargeInput {
    pub(super) fn end_command(&mut self) {
        self.overdraft = Weak::new();
    }

    /// Admits the argument that the parser waits for. If there is none, returns false once the
    /// client has been silent for too long. Cancel-safe.
    pub(super) async fn admit(&mut self, shared: &Rc<Shared>, parser: &mut Parser) -> bool {
        let Some(bytes) = parser.wanted_bytes() else {
            sleep(SILENCE_MAX).await;
            return false;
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
        parser.admit(reservation.map(Some).ok_or(NO_MEMORY));
        true
    }
}
