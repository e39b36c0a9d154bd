//! Exponential backoff for `-BUSY`: an overloaded node has not applied the command, so any command
//! may be repeated.

use simpledynamo_data::common::error_code::ErrorCode;
use simpledynamo_protocol::overload::admission;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest time for which a node lets a command wait for admission.
pub(crate) const ADMISSION_WAIT: Duration = admission::WAIT_MAX;
/// Time allowed beyond the deadline for the reply to arrive.
pub const REPLY_GRACE: Duration = Duration::from_secs(1);

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The time within which a live node answers a command, even under overload.
pub fn reply_time_max(deadline: Duration) -> Duration {
    ADMISSION_WAIT + deadline + REPLY_GRACE
}

pub fn is_busy(error: &str) -> bool {
    ErrorCode::Busy.matches(error)
}

pub struct Backoff {
    pause: Duration,
    ends: Instant,
}

impl Backoff {
    /// Allows repeats for `patience` from now.
    pub fn new(patience: Duration) -> Backoff {
        Backoff { pause: FIRST_PAUSE, ends: Instant::now() + patience }
    }

    /// Pauses before a repeat. Returns false at once if the time is over.
    pub async fn pause(&mut self) -> bool {
        if Instant::now() >= self.ends {
            return false;
        }
        sleep(self.pause).await;
        self.pause = PAUSE_MAX.min(2 * self.pause);
        true
    }
}
