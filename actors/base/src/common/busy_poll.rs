//! Adaptive busy polling: a thread stays awake between messages that follow each other closely.
//!
//! A remote call passes four threads, and waking one on an idle core takes longer than its work.

use super::cgroup;
use std::{
    thread,
    time::{Duration, Instant},
};

/// A thread polls for this long after a message, if the message before it was at most as long ago.
const POLL_FOR: Duration = Duration::from_micros(250);
/// A yield of this length shows that other threads need the core. A thread that sleeps gets it back
/// sooner than one that yields.
const SLOW_YIELD: Duration = Duration::from_micros(500);
/// The suspension of polling after such a yield, as a multiple of its length.
const SUSPENSION_FACTOR: u32 = 32;
const SUSPENSION_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct BusyPoll {
    is_enabled: bool,
    last_message: Option<Instant>,
    polls_until: Option<Instant>,
    suspended_until: Option<Instant>,
}

impl BusyPoll {
    /// A simulated node has no threads, and never polls. Neither does a process with a quota, which
    /// polling would use up.
    #[must_use]
    pub fn new(has_threads: bool) -> BusyPoll {
        BusyPoll {
            is_enabled: has_threads && !cgroup::has_processor_quota(),
            ..BusyPoll::default()
        }
    }

    pub fn note_message(&mut self) {
        if self.is_enabled {
            self.note_message_at(Instant::now());
        }
    }

    /// Whether the thread should look for a message again instead of sleeping.
    #[must_use]
    pub fn is_polling(&self) -> bool {
        self.polls_until.is_some_and(|until| Instant::now() < until)
    }

    /// Offers the core to other threads. Call it between two polls.
    pub fn yield_core(&mut self) {
        let began = Instant::now();
        thread::yield_now();
        self.note_yield(began, began.elapsed());
    }

    fn note_message_at(&mut self, now: Instant) {
        let is_close = self.last_message.replace(now).is_some_and(|last| now - last <= POLL_FOR);
        let is_suspended = self.suspended_until.is_some_and(|until| now < until);
        self.polls_until = (is_close && !is_suspended).then(|| now + POLL_FOR);
    }

    fn note_yield(&mut self, began: Instant, took: Duration) {
        if took >= SLOW_YIELD {
            self.suspended_until = Some(began + (took * SUSPENSION_FACTOR).min(SUSPENSION_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_polls_only_between_close_messages_on_a_free_core() {
        let start = Instant::now();
        let polls_after = |poll: &mut BusyPoll, micros| {
            poll.note_message_at(start + Duration::from_micros(micros));
            poll.polls_until.is_some()
        };
        let mut poll = BusyPoll::new(true);
        assert_eq!([0, 100, 1_000].map(|at| polls_after(&mut poll, at)), [false, true, false]);
        poll.note_yield(start, Duration::from_millis(1));
        let later = [1_100, 40_000, 40_100].map(|at| polls_after(&mut poll, at));
        assert_eq!(later, [false, false, true]);
    }

    #[test]
    fn a_simulated_node_never_polls() {
        let mut poll = BusyPoll::new(false);
        for _ in 0..100 {
            poll.note_message();
            assert!(poll.polls_until.is_none());
        }
    }

    #[test]
    fn polling_ends_without_a_message() {
        let poll = BusyPoll { polls_until: Some(Instant::now()), ..BusyPoll::new(true) };
        assert!(!poll.is_polling());
    }
}
