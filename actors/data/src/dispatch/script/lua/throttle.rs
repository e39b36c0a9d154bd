//! Script throttling: limits the share of a shared thread's time that goes to scripts which exceed
//! that thread's small (inline) budget.
//!
//! That work is wasted, because such a script restarts on a dedicated thread. A pipeline of such
//! scripts would still occupy the shared thread for seconds. After a few, the thread grants a much
//! smaller budget, which is enough for ordinary scripts.

use std::time::{Duration, Instant};

/// The budget of a script while the thread is throttled: steps, and bytes of memory.
pub(super) const THROTTLED: (u64, usize) = (100_000, 512 * 1024);
/// Each second spent on scripts that exceed their budget adds this many seconds of debt. The debt
/// falls by one second per second.
const PAYOFF_FACTOR: u32 = 4;
/// Scripts get the `THROTTLED` budget while the debt of wasted time is above this level.
const DEBT_ALLOWED: Duration = Duration::from_millis(250);
/// The cap on the debt of wasted time, so that throttling ends soon after the costly scripts stop.
const DEBT_MAX: Duration = Duration::from_secs(2);

/// A leaky bucket of the time wasted on scripts that exceeded their budget and had to restart.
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
