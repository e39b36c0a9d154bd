//! Exponential backoff between the instances of a remote actor.

use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(100);
/// Below the default time-out, so that the next instance can answer a waiting call.
const DELAY_MAX: Duration = Duration::from_secs(3);
/// An instance that has lived this long resets the backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct RestartBackoff {
    delay: Duration,
}

impl RestartBackoff {
    /// A completed call also resets the backoff, so that occasional bad messages do not keep a
    /// working actor down.
    pub(super) fn next_delay(&mut self, uptime: Duration, has_completed_call: bool) -> Duration {
        if has_completed_call || uptime >= STABLE_UPTIME {
            self.delay = Duration::ZERO;
        }
        self.delay = (self.delay * 2).clamp(DELAY_MIN, DELAY_MAX);
        self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit_until_an_instance_works() {
        for (uptime, has_completed_call) in [(STABLE_UPTIME, false), (Duration::ZERO, true)] {
            let mut backoff = RestartBackoff::default();
            for millis in [100, 200, 400, 800, 1_600, 3_000, 3_000] {
                assert_eq!(backoff.next_delay(STABLE_UPTIME / 2, false).as_millis(), millis);
            }
            assert_eq!(backoff.next_delay(uptime, has_completed_call), DELAY_MIN);
        }
    }
}
