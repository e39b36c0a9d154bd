//! Latency monitor: per-second samples of the commands that reached a threshold.
//!
//! There are two events: `fast-command` for commands with the `fast` flag, and `command` for all
//! others. Each keeps the slowest command of each second.

use simpledynamo_actors::common::clock::Clock;

use super::Spec;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

const SAMPLES_MAX: usize = 160;

/// The samples of one event: the slowest command of each second, and the all-time maximum.
#[derive(Default)]
pub(crate) struct LatencySamples {
    /// Pairs of Unix time in seconds and latency in milliseconds.
    pub(crate) seconds: VecDeque<(u64, u64)>,
    pub(crate) longest: u64,
}

#[derive(Default)]
pub(crate) struct LatencyMonitor {
    pub(crate) events: RefCell<BTreeMap<&'static str, LatencySamples>>,
    /// `latency-monitor-threshold`, in milliseconds. 0 disables the monitor.
    pub(crate) threshold: Cell<i64>,
}

impl LatencyMonitor {
    pub(crate) fn record_call(&self, clock: &Clock, spec: &Spec, took: Duration) {
        let threshold = u64::try_from(self.threshold.get()).unwrap_or(0);
        if threshold == 0 {
            return;
        }
        let millis = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        if millis >= threshold {
            let event = if spec.has("fast") { "fast-command" } else { "command" };
            self.add_sample(event, clock.wall() / 1_000, millis);
        }
    }

    fn add_sample(&self, event: &'static str, at: u64, millis: u64) {
        let mut events = self.events.borrow_mut();
        let event = events.entry(event).or_default();
        event.longest = event.longest.max(millis);
        match event.seconds.back_mut() {
            Some((second, longest)) if *second == at => *longest = millis.max(*longest),
            _ => event.seconds.push_back((at, millis)),
        }
        if event.seconds.len() > SAMPLES_MAX {
            event.seconds.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_keeps_its_slowest_sample_up_to_a_limit() {
        let monitor = LatencyMonitor::default();
        for at in 0..1_000 {
            monitor.add_sample("command", at, 5);
            monitor.add_sample("command", at, 7);
            monitor.add_sample("command", at, 6);
        }
        monitor.add_sample("command", 1_000, 3);
        let events = monitor.events.borrow();
        let event = &events["command"];
        assert_eq!((event.seconds.len(), event.longest), (SAMPLES_MAX, 7));
        assert_eq!(
            event.seconds.iter().rev().take(2).collect::<Vec<_>>(),
            [&(1_000, 3), &(999, 7)]
        );
    }
}
