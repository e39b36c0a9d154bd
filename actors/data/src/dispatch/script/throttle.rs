//! Script throttling: limits the share of a thread's time that goes to scripts which exceed the
//! inline budget.
//!
//! That work is wasted, because such a script restarts on a dedicated thread. A pipeline of them
//! would still occupy the thread for seconds. After a few, the thread grants a much smaller budget,
//! which is enough for ordinary scripts.

use std::time::{Duration, Instant};

/// The budget of a script while the thread is throttled: steps, and bytes of memory.
pub(super) const THROTTLED: (u64, usize) = (100_000, 512 * 1024);
/// Each second of wasted time adds this many seconds of debt, which drains in wall time.
const PAYOFF_FACTOR: u32 = 4;
/// The debt above which the thread is throttled.
const DEBT_ALLOWED: Duration = Duration::from_millis(250);
/// The largest debt, so that throttling ends soon after its cause.
const DEBT_MAX: Duration = Duration::from_secs(2);

/// A leaky bucket of wasted time.
#[derive(Default)]
pub(super) struct ScriptThrottle {
    paid_at: Option<Instant>,
}

impl ScriptThrottle {
    pub(super) fn waste(&mut self, time: Duration, now: Instant) {
        let paid_at = self.paid_at.map_or(now, |at| at.max(now)) + time * PAYOFF_FACTOR;
        self.paid_at = Some(paid_at.min(now + DEBT_MAX));
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.paid_at.is_some_and(|at| at > now + DEBT_ALLOWED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_throttled_and_occasional_long_scripts_are_not() {
        let (mut throttle, mut now) = (ScriptThrottle::default(), Instant::now());
        let wasted = Duration::from_millis(30);
        for _ in 0..100 {
            throttle.waste(wasted, now);
            assert!(!throttle.is_active(now));
            now += 5 * wasted;
        }
        for count in 0..1_000 {
            throttle.waste(wasted, now);
            assert!(count < 3 || throttle.is_active(now));
            now += wasted;
        }
        assert!(!throttle.is_active(now + DEBT_MAX));
    }
}
