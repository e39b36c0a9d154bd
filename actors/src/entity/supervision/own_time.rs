//! A handler's own time: its processor time, plus the ticks in which it was found waiting.
//!
//! A busy host makes a handler wait for a core, and a pause stops the ticks. Neither counts.

use crate::platform::procfs::Usage;
use simpledynamo_data::entity::HANDLER_TIME;
use std::time::{Duration, Instant};

/// How long the supervising thread waits between two samples.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// The system rounds a wait up to its own tick. Any longer one was a pause.
const TICK_MAX: Duration = Duration::from_millis(20);

/// How a limit is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    /// For a node's thread, whose peers wait whatever the cause is.
    Elapsed(Duration),
    Own(Duration),
}

pub(super) struct Stopwatch {
    began: Instant,
    last_tick: Instant,
    own: Duration,
    /// The processor time at the last tick. A thread or a sandbox has run other handlers before.
    processor: Option<Duration>,
}

impl Stopwatch {
    pub(super) fn start() -> Stopwatch {
        let began = Instant::now();
        Stopwatch { began, last_tick: began, own: Duration::ZERO, processor: None }
    }

    /// Takes a sample, if a tick has passed since the last one.
    pub(super) fn tick(&mut self, usage: impl FnOnce() -> Option<Usage>) {
        let now = Instant::now();
        let length = now - self.last_tick;
        if length >= TICK {
            self.last_tick = now;
            self.count(length.min(TICK_MAX), usage());
        }
    }

    /// A tick counts in full if the system does not tell the `usage`.
    fn count(&mut self, length: Duration, usage: Option<Usage>) {
        let before = std::mem::replace(&mut self.processor, usage.map(|it| it.processor));
        self.own += match usage {
            Some(Usage { is_runnable: true, processor }) => {
                before.map_or(Duration::ZERO, |before| processor.saturating_sub(before))
            }
            Some(Usage { is_runnable: false, .. }) | None => length,
        };
    }

    pub(super) fn has_reached(&self, limit: Limit) -> bool {
        match limit {
            Limit::Elapsed(limit) => self.began.elapsed() >= limit,
            Limit::Own(limit) => self.own >= limit,
        }
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let took = self.began.elapsed().min(self.own + TICK);
        HANDLER_TIME.set(HANDLER_TIME.get() + took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_time(samples: impl IntoIterator<Item = Option<(bool, u64)>>) -> Duration {
        let mut stopwatch = Stopwatch::start();
        for sample in samples {
            stopwatch.count(
                TICK,
                sample.map(|(is_runnable, millis)| Usage {
                    is_runnable,
                    processor: Duration::from_millis(millis),
                }),
            );
        }
        stopwatch.own
    }

    #[test]
    fn computing_and_waiting_count_but_a_wait_for_a_core_does_not() {
        assert_eq!(own_time([900, 910, 940].map(|it| Some((true, it)))), Duration::from_millis(40));
        assert_eq!(own_time([Some((true, 900)); 500]), Duration::ZERO);
        assert_eq!(own_time([Some((false, 900)); 7]), 7 * TICK);
        assert_eq!(own_time([None; 7]), 7 * TICK);
    }
}
