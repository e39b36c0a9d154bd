//! Refill: scans the store for the earliest entries that the timer index has evicted.
//!
//! The writer reads a few rows at a time, between its commits, so a step sees exactly the commits
//! that the index has had. A later commit to a visited row also changes the collected entries.

use super::TimerIndex;
use crate::storage::{ListedRow, Store, StoreError};
use actix::{Message, Recipient};
use std::{ops::ControlFlow, time::Duration};
use tokio::time::Instant;

/// A step delays the next commit, so it ends after this time or this many rows.
const STEP_TIME: Duration = Duration::from_millis(2);
const STEP_ROWS: usize = 8_192;

/// Refill task → replica: run the next step. The answer tells whether another must follow, and is
/// `None` if the replica is stopping.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Option<bool>")]
pub(crate) struct RefillTimers;

/// Runs each refill that the index needs.
pub(crate) async fn refill_on_demand(index: TimerIndex, replica: Recipient<RefillTimers>) {
    loop {
        index.0.refill_needed.notified().await;
        while replica.send(RefillTimers).await.is_ok_and(|has_more| has_more == Some(true)) {}
    }
}

impl TimerIndex {
    /// Runs a step of a refill, and returns whether another must follow. Only the writer may call
    /// it.
    pub(crate) fn refill(&self, store: &dyn Store) -> Result<bool, StoreError> {
        self.refill_rows(store, STEP_ROWS)
    }

    pub(super) fn refill_rows(
        &self,
        store: &dyn Store,
        rows_max: usize,
    ) -> Result<bool, StoreError> {
        let Some(cursor) = self.0.entities.lock().refill_cursor() else { return Ok(false) };
        let began = Instant::now();
        let mut places = Vec::new();
        let mut rows = 0;
        let mut last = None;
        let mut next = None;
        store.list(cursor, u64::MAX, &mut |ListedRow { row, due_at, .. }| {
            let prefix = row.key.prefix();
            // The cursor cannot point between two rows with one prefix.
            let may_end = last.replace(prefix).is_some_and(|last| last != prefix);
            if may_end && (rows >= rows_max || began.elapsed() >= STEP_TIME) {
                next = Some(prefix);
                return ControlFlow::Break(());
            }
            rows += 1;
            places.extend(due_at.map(|at| (at, row.key)));
            ControlFlow::Continue(())
        })?;
        self.0.entities.lock().continue_refill(places, next);
        if next.is_none() {
            self.wake();
        }
        Ok(next.is_some())
    }
}
