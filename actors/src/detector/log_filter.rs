//! Which changes of a peer's standing are worth a line in the log.
//!
//! A coordinator that finds no quorum is suspected by whoever waits for it, and answers the next probe:
//! many times a second, for as long as the quorum is away. That must not fill the disk.

use simpledynamo_protocol::time::Time;
use std::time::Duration;

/// A standing that lasted so long is worth a line, and so is its end.
const STEADY: Duration = Duration::from_secs(1);
/// Of those that alternate faster, one in this time.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// What the log says of one peer.
#[derive(Debug, Default)]
pub(super) struct Lines {
    suspected: bool,
    /// Of the present standing.
    since: Time,
    /// Whether the last suspicion had its line.
    told: bool,
    last: Option<Time>,
    left_out: u64,
}

impl Lines {
    /// It is suspected: how many were left out, if that is to be logged now.
    pub(super) fn suspected(&mut self, now: Time) -> Option<u64> {
        let rare = self.last.is_none_or(|last| now.since(last) >= LINE_EVERY);
        let news = rare || now.since(self.since) >= STEADY;
        (self.suspected, self.since) = (true, now);
        self.told = news;
        if news {
            return Some(self.tell(now));
        }
        self.left_out += 1;
        None
    }

    /// It is trusted again: whether to log that.
    pub(super) fn trusted(&mut self, now: Time) -> bool {
        (self.suspected, self.since) = (false, now);
        self.told
    }

    /// The same as of [`Lines::suspected`], of a suspicion without a line that has lasted.
    pub(super) fn due(&mut self, now: Time) -> Option<u64> {
        let due = self.suspected && !self.told && now.since(self.since) >= STEADY;
        due.then(|| {
            self.told = true;
            self.left_out = self.left_out.saturating_sub(1);
            self.tell(now)
        })
    }

    fn tell(&mut self, now: Time) -> u64 {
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
    fn what_alternates_is_told_now_and_then_and_what_lasts_always() {
        let mut lines = Lines::default();
        assert_eq!(lines.suspected(at(0)), Some(0));
        assert!(lines.trusted(at(20)));
        for n in 1..50 {
            assert_eq!(lines.suspected(at(100 * n)), None);
            assert_eq!(lines.due(at(100 * n + 10)), None);
            assert!(!lines.trusted(at(100 * n + 20)));
        }
        assert_eq!(lines.suspected(at(6_000)), Some(49), "it was trusted for a second");
        assert!(lines.trusted(at(6_020)));
        assert_eq!(lines.suspected(at(6_100)), None);
        assert_eq!(lines.due(at(7_099)), None);
        assert_eq!(lines.due(at(7_100)), Some(0), "this time it stays away");
        assert_eq!(lines.due(at(9_000)), None, "once");
        assert!(lines.trusted(at(9_010)));
        assert_eq!(lines.suspected(at(9_020)), None);
        assert!(!lines.trusted(at(9_030)));
        assert_eq!(lines.suspected(at(17_101)), Some(1), "now and then");
    }
}
