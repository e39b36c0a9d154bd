//! Admission window: an adaptive limit on the operations that a node has in flight.
//!
//! Once a cluster is saturated, latency is proportional to the work in flight (Little's law). So
//! after each *interval* the window is multiplied by the ratio of the target latency to the mean
//! latency. A constant is added, so that the windows of all nodes converge to the same size.
//!
//! The mean is used instead of the median, because it also shows a queue at a single peer.
//!
//! Quick operations end first, so the mean is too low while a queue builds up. As in TCP's slow start,
//! the window therefore grows by at most the permits that have returned.
//!
//! A transaction passes the queues at least twice, and holds locks meanwhile. Each of its operations
//! therefore gets half of the time in queues, as long as the window is above its idle size.

use crate::time::Time;
use std::time::Duration;

/// The window of an idle node. A burst of this size takes a healthy cluster milliseconds.
pub const WINDOW_IDLE: usize = 128;
/// The smallest window. It keeps the disks' group commits and the links busy.
pub const WINDOW_MIN: usize = 32;
/// The additive increase per interval.
const INCREASE: usize = 8;
/// An operation that takes this many times the target halves the window, whatever the mean is.
const STRAGGLER_FACTOR: u32 = 10;
/// The operations per permit from which a node's work counts as transactions.
const TRANSACTION_OPERATIONS: f64 = 1.5;

#[derive(Clone, Debug)]
pub struct AdmissionWindow {
    size: usize,
    max: usize,
    target: Duration,
    /// The part of the target that is spent in queues.
    queueing: Duration,
    /// The part that links and disks take. The remainder allows for the pauses of peers.
    unloaded: Duration,
    interval: Interval,
}

/// The measurements since the window last changed.
#[derive(Clone, Copy, Debug, Default)]
struct Interval {
    began: Time,
    operations: u32,
    total: Duration,
    longest: Duration,
    /// The most permits that were held at once.
    peak: usize,
    returned: usize,
}

impl AdmissionWindow {
    /// `target` is the target latency for links and disks that take no time.
    #[must_use]
    pub fn new(max: usize, target: Duration) -> AdmissionWindow {
        let max = max.max(1);
        AdmissionWindow {
            size: WINDOW_IDLE.min(max),
            max,
            target,
            queueing: target,
            unloaded: Duration::ZERO,
            interval: Interval::default(),
        }
    }

    #[must_use]
    pub fn size(&self) -> usize {
        self.size
    }

    #[must_use]
    pub fn target(&self) -> Duration {
        self.target
    }

    /// Sets the target latency. Queues lengthen the round trips from which it is derived, so it does
    /// not rise while the node `is_saturated`, unless even an idle node's window misses it.
    pub fn set_target(&mut self, target: Duration, is_saturated: bool) {
        if target < self.target || !is_saturated || self.size < WINDOW_IDLE {
            self.target = target;
        }
    }

    /// Sets the target latency that would apply if no peer paused.
    pub fn set_steady_target(&mut self, target: Duration) {
        self.unloaded = target.saturating_sub(self.queueing);
    }

    pub fn note_use(&mut self, permits: usize) {
        self.interval.peak = self.interval.peak.max(permits);
    }

    pub fn note_return(&mut self, permits: usize) {
        self.interval.returned += permits;
    }

    /// Adds the latency of an operation that got a reply. An operation that fails shows an outage,
    /// which a smaller window would spread to the available keys.
    pub fn sample(&mut self, latency: Duration) {
        let interval = &mut self.interval;
        interval.operations = interval.operations.saturating_add(1);
        interval.total += latency;
        interval.longest = interval.longest.max(latency);
    }

    /// Resizes the window if the interval has ended. `in_use` is the number of permits held now.
    pub fn tick(&mut self, now: Time, in_use: usize) {
        let Interval { began, operations, total, longest, peak, returned } = self.interval;
        let mean = total.checked_div(operations).unwrap_or_default();
        let length = now.since(began);
        // The effect of a change shows only after the operations from before it have ended.
        if length < self.target.max(mean) {
            return;
        }
        self.interval = Interval { began: now, peak: in_use, ..Interval::default() };
        // A long transaction outlives its permits, so its operations count by their latencies.
        let used = peak.max(total.div_duration_f64(length) as usize);
        let size_for = |target: Duration| {
            let ratio = target.div_duration_f64(mean).clamp(0.25, 4.0);
            // The root damps the oscillation that the delay of the measurement would cause.
            ((self.size as f64 * ratio.sqrt()) as usize).min(self.size + returned) + INCREASE
        };
        let per_permit = f64::from(operations) / returned.max(1) as f64;
        let size = if longest > self.target * STRAGGLER_FACTOR {
            self.size / 2
        } else if mean <= self.target && 3 * used < self.size {
            // An unused window proves nothing about the capacity.
            WINDOW_IDLE.max(3 * used)
        } else if operations == 0 {
            self.size
        } else if per_permit < TRANSACTION_OPERATIONS {
            size_for(self.target)
        } else {
            let shared_target = self.unloaded + self.queueing / 2;
            size_for(shared_target).max(WINDOW_IDLE).min(size_for(self.target))
        };
        self.size = size.max(WINDOW_MIN).min(self.max);
    }
}
