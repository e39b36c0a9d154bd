//! Saturation detection: tells a link that is full but moves bytes from one that is idle or dead.
//!
//! At the sending end, writes block and then complete. At the receiving end, reads keep ending inside
//! a frame. Neither goes on with a peer that is dead or paused.

use std::time::Duration;
use tokio::time::Instant;

/// A shorter backlog is an ordinary burst. This is a fifth of the default `request_timeout`.
const BACKLOG_TIME_MIN: Duration = Duration::from_millis(20);

/// The backlog at one end of a connection. It reads no clock while there is none.
#[derive(Default)]
pub(super) struct Backlog {
    since: Option<Instant>,
}

impl Backlog {
    /// Notes that further bytes must wait. Returns whether the link is saturated.
    pub(super) fn persists(&mut self) -> bool {
        let now = Instant::now();
        now - *self.since.get_or_insert(now) >= BACKLOG_TIME_MIN
    }

    pub(super) fn end(&mut self) {
        self.since = None;
    }
}
