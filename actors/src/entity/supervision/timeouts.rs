//! Recent time-outs: a try of a stored message takes the handler's time limit only once.
//!
//! Other messages wait for the same batch, which is executed again after a conflict. A handler that
//! waits in its sandbox would also take a second limit in the node, so that run is its next try.

use parking_lot::Mutex;
use simpledynamo_data::entity::{Handling, SpanId};
use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// Longer than the longest pause between two tries.
const LIFETIME: Duration = Duration::from_secs(10);
/// A node runs no more deliveries at a time.
const ENTRIES_MAX: usize = 64;

pub(super) static TIMEOUTS: Mutex<Timeouts> = Mutex::new(Timeouts(VecDeque::new()));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timeout {
    /// The handler waited in its sandbox, perhaps for a thread that only the node has.
    InSandbox,
    Final,
}

/// One try of a stored message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Try {
    span: SpanId,
    tries_left: u64,
}

impl Try {
    pub(super) fn of(handling: &Handling<'_>) -> Option<Try> {
        let tries_left = handling.tries_left.filter(|_| handling.span != SpanId::NONE)?;
        Some(Try { span: handling.span, tries_left })
    }

    pub(super) fn previous(self) -> Try {
        Try { tries_left: self.tries_left + 1, ..self }
    }
}

/// The last time-out of each message, oldest first.
pub(super) struct Timeouts(VecDeque<(Try, Timeout, Instant)>);

impl Timeouts {
    fn recent(&self, now: Instant) -> impl Iterator<Item = (Try, Timeout)> {
        self.0.iter().filter(move |(.., at)| now < *at + LIFETIME).map(|it| (it.0, it.1))
    }

    pub(super) fn of(&self, now: Instant, wanted: Try) -> Option<Timeout> {
        self.recent(now).find(|(it, _)| *it == wanted).map(|(_, timeout)| timeout)
    }

    pub(super) fn remove(&mut self, this: Try) {
        self.0.retain(|(it, ..)| it.span != this.span);
    }

    pub(super) fn add(&mut self, now: Instant, this: Try, timeout: Timeout) {
        self.remove(this);
        if self.0.len() == ENTRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((this, timeout, now));
    }

    /// Leaves the run in the node to the next try, and returns whether it did. Only one message
    /// waits like that, or each message of a sound handler would take a second before any has run.
    pub(super) fn defer(&mut self, now: Instant, this: Try) -> bool {
        let may_wait =
            this.tries_left > 0 && self.recent(now).all(|(_, it)| it != Timeout::InSandbox);
        if may_wait {
            self.add(now, this, Timeout::InSandbox);
        }
        may_wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_of(span: u64, tries_left: u64) -> Try {
        Try { span: SpanId(span), tries_left }
    }

    #[test]
    fn one_message_at_a_time_is_deferred_and_never_its_last_try() {
        let (mut timeouts, now) = (Timeouts(VecDeque::new()), Instant::now());
        assert!(!timeouts.defer(now, try_of(2, 0)));
        assert!(timeouts.defer(now, try_of(2, 3)));
        assert!(!timeouts.defer(now, try_of(4, 3)));
        assert_eq!(timeouts.of(now, try_of(2, 2)), None);
        assert_eq!(timeouts.of(now, try_of(2, 2).previous()), Some(Timeout::InSandbox));
        timeouts.add(now, try_of(2, 2), Timeout::Final);
        assert!(timeouts.defer(now, try_of(4, 2)));
        timeouts.remove(try_of(4, 1));
        assert!(timeouts.defer(now, try_of(6, 2)));
        assert_eq!(timeouts.of(now + LIFETIME, try_of(2, 2)), None);
    }
}
