//! Hedged requests: when to send a late request to the next replica too, before the timeout.
//!
//! Until a timeout exposes a dead coordinator, each request to it would wait for that timeout. So
//! an unusually late request, at a node that has answered nothing else meanwhile, also goes to the
//! next replica. The first answer wins. A request is late after the smoothed latency plus four mean
//! deviations (Jacobson, SIGCOMM '88).
//!
//! A second coordinator preempts the first one's ballot, so hedging under overload would slow all
//! requests. A token bucket limits hedges to a fraction of the requests, with a burst for the
//! moment when a node dies (Dean & Barroso, "The Tail at Scale", CACM 2013).
//!
//! Safety does not depend on this module: a hedge is an ordinary retry, sent earlier.

use std::time::Duration;

const REQUESTS_PER_HEDGE: u32 = 20;
/// The largest burst of hedges: enough for all clients of a busy node that wait for one dead peer.
const BURST_MAX: u32 = 512;

/// A latency estimate and a budget of hedges.
#[derive(Clone, Debug)]
pub struct Hedge {
    floor: Duration,
    ceiling: Duration,
    /// Smoothed latency and mean deviation in microseconds. `None` before the first sample.
    latency: Option<(u64, u64)>,
    /// Each request adds one token, and a hedge costs [`REQUESTS_PER_HEDGE`].
    tokens: u32,
}

impl Hedge {
    /// A hedge waits at least `floor`, and is not sent if its delay would reach `ceiling`.
    #[must_use]
    pub fn new(floor: Duration, ceiling: Duration) -> Hedge {
        Hedge { floor, ceiling, latency: None, tokens: BURST_MAX * REQUESTS_PER_HEDGE }
    }

    /// Updates the estimate with the latency of an operation's first attempt.
    pub fn sample(&mut self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX >> 8);
        self.latency = Some(match self.latency {
            None => (took, took / 2),
            Some((smoothed, deviation)) => {
                let error = took.abs_diff(smoothed);
                let smoothed = (smoothed * 7 + took) / 8;
                (smoothed, (deviation * 3 + error) / 4)
            }
        });
    }

    pub fn earn(&mut self) {
        self.tokens = (self.tokens + 1).min(BURST_MAX * REQUESTS_PER_HEDGE);
    }

    /// The delay before a hedge. `None` if there is no sample yet, or if the timeout comes first.
    #[must_use]
    pub fn after(&self) -> Option<Duration> {
        Some(self.tail_latency()?.max(self.floor)).filter(|after| *after < self.ceiling)
    }

    /// The smoothed latency plus four mean deviations. `None` if there is no sample yet.
    pub(super) fn tail_latency(&self) -> Option<Duration> {
        let (smoothed, deviation) = self.latency?;
        Some(Duration::from_micros(smoothed.saturating_add(deviation.saturating_mul(4))))
    }

    /// Takes one hedge from the budget. Returns false if none is left.
    pub fn spend(&mut self) -> bool {
        let left = self.tokens.checked_sub(REQUESTS_PER_HEDGE);
        self.tokens = left.unwrap_or(self.tokens);
        left.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOR: Duration = Duration::from_millis(10);
    const CEILING: Duration = Duration::from_millis(100);

    fn measured(samples: &[u64]) -> Hedge {
        let mut hedge = Hedge::new(FLOOR, CEILING);
        samples.iter().for_each(|ms| hedge.sample(Duration::from_millis(*ms)));
        hedge
    }

    #[test]
    fn delay_follows_the_latency_within_limits() {
        assert_eq!(Hedge::new(FLOOR, CEILING).after(), None, "nothing is measured");
        assert_eq!(measured(&[1; 50]).after(), Some(FLOOR));
        assert_eq!(measured(&[200; 50]).after(), None, "the timeout comes first");
        let after = measured(&[20; 50]).after().unwrap_or_default();
        assert!(
            after >= Duration::from_millis(20) && after < Duration::from_millis(30),
            "{after:?}"
        );
        let erratic = measured(&[1, 40, 2, 30, 1, 40, 3, 35]).after();
        assert!(erratic.is_none_or(|after| after > Duration::from_millis(40)), "{erratic:?}");
    }

    #[test]
    fn budget_is_a_burst_plus_a_fraction_of_requests() {
        let mut hedge = measured(&[1]);
        let burst = std::iter::repeat_with(|| hedge.spend()).take_while(|spent| *spent).count();
        assert_eq!(burst, BURST_MAX as usize);
        for _ in 0..REQUESTS_PER_HEDGE - 1 {
            hedge.earn();
            assert!(!hedge.spend());
        }
        hedge.earn();
        assert!(hedge.spend());
        assert!(!hedge.spend());
    }
}
