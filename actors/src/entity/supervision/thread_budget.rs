//! The token bucket that limits the time of handlers on a thread that serves other requests.
//!
//! Handlers and their dry runs get half of the thread's time, so the thread keeps answering peers.
//! The bucket is one instant, as in the generic cell rate algorithm.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// No further handler starts after so much time of consecutive ones. With one handler of
/// [`super::INLINE_MAX`], that stays below the default time-out of a request.
const BURST: Duration = Duration::from_millis(20);

thread_local!(pub(super) static BUDGET: Cell<ThreadBudget> = const { Cell::new(ThreadBudget(None)) });

/// The time at which the bucket is full again.
#[derive(Clone, Copy, Default)]
pub(super) struct ThreadBudget(Option<Instant>);

impl ThreadBudget {
    pub(super) fn is_used_up(self, now: Instant) -> bool {
        self.0.is_some_and(|full_at| full_at > now && full_at - now > BURST)
    }

    /// A pause of the host during a handler costs no more than the longest regular handler.
    pub(super) fn spend(self, ended: Instant, took: Duration) -> ThreadBudget {
        let took = took.min(super::INLINE_MAX);
        let paid_at = self.0.map_or(ended, |full_at| ended.max(full_at + took));
        ThreadBudget(Some(paid_at + took))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the share of the time that a flood of handlers gets, and their longest series.
    fn flood(took: Duration) -> (f64, Duration) {
        let (began, span) = (Instant::now(), Duration::from_secs(10));
        let (mut budget, mut now) = (ThreadBudget(None), began);
        let (mut spent, mut series, mut longest) = (Duration::ZERO, Duration::ZERO, Duration::ZERO);
        while now < began + span {
            if budget.is_used_up(now) {
                now += Duration::from_micros(100);
                series = Duration::ZERO;
            } else {
                now += took;
                budget = budget.spend(now, took);
                spent += took;
                series += took;
                longest = longest.max(series);
            }
        }
        (spent.div_duration_f64(span), longest)
    }

    #[test]
    fn a_flood_of_handlers_gets_half_of_the_time_in_short_series() {
        for took in [50, 1_000, 10_000, 49_000].map(Duration::from_micros) {
            let (share, longest) = flood(took);
            assert!((0.49..0.51).contains(&share), "{took:?}: {share}");
            assert!(longest <= BURST + took, "{took:?}: {longest:?}");
        }
    }
}
