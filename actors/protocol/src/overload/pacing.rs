//! Pacing: exponential backoff for background work that events request, such as anti-entropy.

use crate::time::Time;
use std::time::Duration;

/// The first pause between two runs.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Runs requested work at once after a calm time, and ever less often while requests keep coming.
/// Requests during a pause share the run at its end.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer {
    is_requested: bool,
    pause: Duration,
    not_before: Time,
}

impl Pacer {
    pub fn request(&mut self, now: Time) {
        if !self.is_requested && now.since(self.not_before) >= self.pause.max(2 * PAUSE_MIN) {
            self.pause = Duration::ZERO;
        }
        self.is_requested = true;
    }

    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Returns whether the work must run now.
    pub fn take_due(&mut self, now: Time) -> bool {
        let is_due = self.is_requested && now >= self.not_before;
        if is_due {
            self.is_requested = false;
            self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
            self.not_before = now + self.pause;
        }
        is_due
    }
}
