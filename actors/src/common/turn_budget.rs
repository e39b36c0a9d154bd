//! The time of handlers in one turn of a thread that serves other requests.
//!
//! A turn ends when a router's timer fires, and with each commit of the writer.

use std::{cell::Cell, time::Duration};

/// No further handler starts in a turn after this time. With one more handler of 50 ms, a turn
/// stays below the default time-out of a request.
const BUDGET: Duration = Duration::from_millis(30);

thread_local!(static SPENT: Cell<Duration> = const { Cell::new(Duration::ZERO) });

pub(crate) fn is_used_up() -> bool {
    SPENT.get() >= BUDGET
}

pub(crate) fn spend(took: Duration) {
    SPENT.set(SPENT.get() + took);
}

pub(crate) fn end_turn() {
    SPENT.take();
}
