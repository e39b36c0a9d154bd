//! Flap suppression: decides which changes of a peer's liveness are logged.
//!
//! A coordinator without a quorum times out on requests but answers probes. It is therefore
//! suspected and trusted many times a second, which must not fill the disk.

use simpledynamo_protocol::time::Time;
use std::time::Duration;

/// A suspicion or trust that lasts this long is always logged, and so is its end.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Changes of a flapping peer are logged at most once in this time.
const LINE_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct LivenessLog {
    suspected: bool,
    since: Time,
    /// Whether the last suspicion was logged.
    is_logged: bool,
    last: Option<Time>,
    left_out: u64,
}

impl LivenessLog {
    /// Marks the peer as suspected. Returns `None` if the change should not be logged, or else the
    /// number of log lines suppressed before it.
    pub(super) fn suspected(&mut self, now: Time) -> Option<u64> {
        let rare = self.last.is_none_or(|last| now.since(last) >= LINE_EVERY);
        let is_notable = rare || now.since(self.since) >= STABLE_AFTER;
        (self.suspected, self.since) = (true, now);
        self.is_logged = is_notable;
        if is_notable {
            return Some(self.mark_logged(now));
        }
        self.left_out += 1;
        None
    }

    /// Marks the peer as trusted again. Returns whether to log the change.
    pub(super) fn trusted(&mut self, now: Time) -> bool {
        (self.suspected, self.since) = (false, now);
        self.is_logged
    }

    /// If an unlogged suspicion has lasted long enough to be logged, returns the number of
    /// suppressed lines.
    pub(super) fn due(&mut self, now: Time) -> Option<u64> {
        let due = self.suspected && !self.is_logged && now.since(self.since) >= STABLE_AFTER;
        due.then(|| {
            self.is_logged = true;
            self.left_out = self.left_out.saturating_sub(1);
            self.mark_logged(now)
        })
    }

    fn mark_logged(&mut self, now: Time) -> u64 {
        self.last = Some(now);
        std::mem::take(&mut self.left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Time {
        Time(ms * 1_000)
    }

    #[test]
    fn flapping_is_logged_periodically_and_lasting_changes_always() {
        let mut logs = LivenessLog::default();
        assert_eq!(logs.suspected(at(0)), Some(0));
        assert!(logs.trusted(at(20)));
        for n in 1..50 {
            assert_eq!(logs.suspected(at(100 * n)), None);
            assert_eq!(logs.due(at(100 * n + 10)), None);
            assert!(!logs.trusted(at(100 * n + 20)));
        }
        assert_eq!(logs.suspected(at(6_000)), Some(49), "it was trusted for a second");
        assert!(logs.trusted(at(6_020)));
        assert_eq!(logs.suspected(at(6_100)), None);
        assert_eq!(logs.due(at(7_099)), None);
        assert_eq!(logs.due(at(7_100)), Some(0), "the suspicion lasts");
        assert_eq!(logs.due(at(9_000)), None, "once");
        assert!(logs.trusted(at(9_010)));
        assert_eq!(logs.suspected(at(9_020)), None);
        assert!(!logs.trusted(at(9_030)));
        assert_eq!(logs.suspected(at(17_101)), Some(1), "the periodic line");
    }
}
