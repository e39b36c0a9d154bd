//! Retry policies: when a failed job runs again, and when it becomes a dead letter.

use super::error::NextTry;
use std::time::Duration;

const JITTER_STEPS: u32 = 1_000;
const GRACE: Duration = Duration::from_secs(30);

/// How a job is retried. Set it with [`Joining::retry`](crate::Joining::retry).
///
/// The default is 12 tries without a time limit, and a backoff that doubles from 200 ms up to a
/// minute. The last try is then about four minutes after the first. Each pause varies by up to a
/// quarter, so that jobs which fail together do not return together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct RetryPolicy {
    pub(super) tries: u64,
    backoff: (Duration, Duration),
    pub(super) timeout: Option<Duration>,
    pub(super) grace: Duration,
}

impl Default for RetryPolicy {
    fn default() -> RetryPolicy {
        RetryPolicy::tries(12)
    }
}

impl RetryPolicy {
    /// A job becomes a dead letter after this many tries, at least one. A try counts even if its
    /// node dies.
    pub fn tries(tries: u64) -> RetryPolicy {
        let backoff = (Duration::from_millis(200), Duration::from_secs(60));
        RetryPolicy { tries: tries.max(1), backoff, timeout: None, grace: GRACE }
    }

    /// A job is retried until it succeeds.
    pub fn forever() -> RetryPolicy {
        RetryPolicy::tries(u64::MAX)
    }

    /// Sets the pause after the first failure, which doubles with each further one up to `longest`.
    pub fn backoff(self, first: Duration, longest: Duration) -> RetryPolicy {
        RetryPolicy { backoff: (first, longest), ..self }
    }

    /// A try that takes longer from its first poll is dropped, and counts as failed. A
    /// [blocking](crate::Joining::blocking_worker) one is only [told](crate::JobCx::is_cancelled).
    pub fn timeout(self, limit: Duration) -> RetryPolicy {
        RetryPolicy { timeout: Some(limit), ..self }
    }

    /// Sets for how long a try may go on after it was [cancelled](crate::JobCx::cancelled), by
    /// default 30 s. It is dropped then. The job's answer waits for it.
    pub fn grace(self, grace: Duration) -> RetryPolicy {
        RetryPolicy { grace, ..self }
    }

    /// The pause after the failure of try number `attempt`. `None` if that was the last.
    pub(super) fn pause_after(self, attempt: u64, next: NextTry, random: u64) -> Option<Duration> {
        let (first, longest) = self.backoff;
        let doublings = attempt.saturating_sub(1).min(31);
        let backoff = first.saturating_mul(1 << doublings).min(longest);
        let (shortest, spread) = match next {
            NextTry::ByPolicy => (backoff - backoff / 4, backoff / 2),
            NextTry::After(pause) => (pause, pause / 4),
            NextTry::Never => return None,
        };
        let jitter = spread / JITTER_STEPS * (random as u32 % JITTER_STEPS);
        (attempt < self.tries).then(|| shortest.saturating_add(jitter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit_and_ends_with_the_last_try() {
        let pause =
            |policy: RetryPolicy, attempt| policy.pause_after(attempt, NextTry::ByPolicy, 500);
        let pauses = (1..).map_while(|attempt| pause(RetryPolicy::default(), attempt));
        let millis: Vec<_> = pauses.map(|pause| pause.as_millis()).collect();
        assert_eq!(
            millis,
            [200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 60_000, 60_000]
        );
        assert_eq!(pause(RetryPolicy::forever(), 1 << 40), Some(Duration::from_secs(60)));
    }

    #[test]
    fn jitter_never_shortens_a_requested_pause() {
        let range = |next| {
            [0, 999].map(|it| RetryPolicy::default().pause_after(1, next, it).unwrap().as_millis())
        };
        assert_eq!(range(NextTry::ByPolicy), [150, 249]);
        assert_eq!(range(NextTry::After(Duration::from_secs(4))), [4_000, 4_999]);
    }
}
