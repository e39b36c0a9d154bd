//! Polling for conditions.

use super::WAIT_TIMEOUT;
use std::{
    fmt::Display,
    thread,
    time::{Duration, Instant},
};

/// The pause between attempts that are expensive, such as runs of a subcommand.
pub(crate) const LONG_PAUSE: Duration = Duration::from_millis(200);

/// Repeats `attempt` until it succeeds. A timeout panics with the last error.
#[track_caller]
pub(crate) fn retry<T, E: Display>(
    timeout: Duration,
    pause: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < timeout, "timed out: {error}"),
        }
        thread::sleep(pause);
    }
}

#[track_caller]
pub(crate) fn until_some<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    retry(WAIT_TIMEOUT, Duration::from_millis(10), || attempt().ok_or(what))
}

#[track_caller]
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    until_some(what, || holds().then_some(()));
}
