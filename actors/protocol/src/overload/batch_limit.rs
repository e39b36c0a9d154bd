//! Batch limit: an adaptive limit on the pipelined commands that share a transaction.
//!
//! A batch saves round trips, but visits each key twice and locks it in between. After each
//! *interval*, a node estimates its batches' *gain*: the time that their commands would have taken
//! one by one, divided by the time that they took. The limit falls while batches lose to conflicts
//! or queues, down to single commands, and rises while they gain.
//!
//! The latency of a single command cannot be measured beside batches, because they lengthen every
//! queue. Requests share syncs and socket calls, so their latency grows only with about the square
//! root of their number. The estimate divides the measured latency accordingly.

use crate::time::Time;
use std::time::Duration;

/// The most commands in one operation of a connection.
pub const BATCH_LIMIT_MAX: usize = 256;
/// If batches of this size lose, smaller ones save too few round trips to gain.
const BATCH_LIMIT_MIN: usize = 16;
/// The fewest batches in an interval, so that one conflict decides nothing.
const INTERVAL_BATCHES: u32 = 16;
/// The estimate is rough, so a gain between these two counts only together with other signs.
const CLEAR_LOSS: f64 = 0.8;
const CLEAR_GAIN: f64 = 1.5;
/// A gain or a size that has grown by this factor within one interval has not settled.
const RISING: f64 = 1.25;
/// Batches with more requests per single command have repeated their work after conflicts.
const REQUESTS_WITHOUT_RETRIES: f64 = 2.5;
/// The idle time after which the measurements are forgotten, as a multiple of the saturated latency.
const IDLE: u32 = 12;

/// The range in which a request's latency depends on the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LatencyRange {
    /// The times of the links and of the disk, which no smaller load shortens.
    pub round_trip: Duration,
    sync: Duration,
    queueing: Duration,
}

impl LatencyRange {
    /// Requests have shared most of their costs after a third of the time that the admission window
    /// allows in queues.
    #[must_use]
    pub fn new(request_timeout: Duration, round_trip: Duration, sync: Duration) -> LatencyRange {
        LatencyRange { round_trip, sync, queueing: request_timeout / 6 }
    }

    /// Probes wait in queues too, which a faster request reveals. That request may instead have
    /// needed only near peers, so at most the time that the admission window allows is subtracted.
    fn corrected_by(self, fastest: Duration) -> LatencyRange {
        let shortest = self.round_trip.saturating_sub(3 * self.queueing);
        LatencyRange { round_trip: fastest.clamp(shortest, self.round_trip), ..self }
    }

    fn unloaded(self) -> Duration {
        self.round_trip + self.sync
    }

    /// The latency of a write in a saturated cluster. A longer queue saves no further work.
    #[must_use]
    pub fn saturated(self) -> Duration {
        2 * self.unloaded() + self.queueing
    }

    /// The length of a suspension of batches, 3.2 s by default. It is about ten times the
    /// intervals that a new try costs.
    fn suspension(self) -> Duration {
        192 * (self.unloaded() + self.queueing)
    }
}

/// The measurements of one connection's batch, or their sum.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchSample {
    pub commands: usize,
    /// The requests that the commands would have taken one by one.
    pub single_requests: usize,
    /// The requests of all attempts, including those that unlock the keys.
    pub requests: f64,
    /// The sum of the latencies of those requests.
    pub latency: Duration,
    /// The smallest of those latencies.
    pub fastest: Duration,
    pub took: Duration,
    /// The part of `took` before the last attempt: admission, queues, leases and lost attempts.
    pub waited: Duration,
}

impl BatchSample {
    fn add(&mut self, other: &BatchSample) {
        self.fastest =
            if self.commands == 0 { other.fastest } else { self.fastest.min(other.fastest) };
        self.commands += other.commands;
        self.single_requests += other.single_requests;
        self.requests += other.requests;
        self.latency += other.latency;
        self.took += other.took;
        self.waited += other.waited;
    }

    fn mean_latency(&self) -> Duration {
        self.latency.div_f64(self.requests.max(1.0))
    }

    fn gain(&self, range: LatencyRange) -> f64 {
        let latency = self.mean_latency().min(range.saturated()).as_secs_f64();
        let unloaded = range.unloaded().as_secs_f64().min(latency);
        let took = self.took.as_secs_f64();
        // Little's law gives a connection's requests in flight. Single commands have one.
        let in_flight = (self.requests * latency / took).max(1.0);
        let single_latency = unloaded + (latency - unloaded) / in_flight.sqrt();
        self.single_requests as f64 * single_latency / took
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Each connection still doubles its batches. `size` is their mean in the previous interval.
    SlowStart {
        size: usize,
    },
    Limited {
        limit: usize,
    },
    Suspended {
        until: Time,
    },
}

#[derive(Clone, Debug)]
pub struct BatchLimit {
    phase: Phase,
    /// Batches from before this time say nothing about the current limit.
    lowered: Time,
    last_use: Time,
    /// The gain of the previous interval.
    gain: Option<f64>,
    interval: Interval,
}

#[derive(Clone, Copy, Debug, Default)]
struct Interval {
    began: Time,
    batches: u32,
    total: BatchSample,
}

impl BatchLimit {
    #[must_use]
    pub fn new(now: Time) -> BatchLimit {
        BatchLimit {
            phase: Phase::SlowStart { size: 0 },
            lowered: now,
            last_use: now,
            gain: None,
            interval: Interval { began: now, ..Interval::default() },
        }
    }

    /// The most commands in a batch that starts now, beside `running` others.
    ///
    /// `share` is half of the admission window. So many connections keep the cluster busy with
    /// single commands, and a burst of further batches would queue for long before its first sample.
    pub fn get(&mut self, now: Time, range: LatencyRange, running: usize, share: usize) -> usize {
        if running == 0 && now.since(self.last_use) >= range.saturated() * IDLE {
            *self = BatchLimit::new(now);
        }
        if matches!(self.phase, Phase::Suspended { until } if until <= now) {
            let phase = Phase::Limited { limit: BATCH_LIMIT_MIN };
            *self = BatchLimit { phase, ..BatchLimit::new(now) };
        }
        self.last_use = now;
        if running >= share { 1 } else { self.limit() }
    }

    fn limit(&self) -> usize {
        match self.phase {
            Phase::SlowStart { .. } => BATCH_LIMIT_MAX,
            Phase::Limited { limit } => limit,
            Phase::Suspended { .. } => 1,
        }
    }

    /// Adds a batch that has ended now.
    pub fn sample(&mut self, now: Time, range: LatencyRange, sample: &BatchSample) {
        self.last_use = now;
        if sample.took > now.since(self.lowered) || self.limit() == 1 {
            return;
        }
        self.interval.batches += 1;
        self.interval.total.add(sample);
        let Interval { began, batches, total } = self.interval;
        // Quick batches end first, so a shorter interval would miss those that wait.
        let length = (range.saturated() * 4).max(total.took / batches * 2);
        if batches < INTERVAL_BATCHES || now.since(began) < length {
            return;
        }
        self.interval = Interval { began: now, ..Interval::default() };
        let before = self.limit();
        let range = range.corrected_by(total.fastest);
        self.phase = self.next_phase(now, range, &total, total.commands / batches as usize);
        self.gain = Some(total.gain(range));
        debug_assert!((1..=BATCH_LIMIT_MAX).contains(&self.limit()));
        if self.limit() < before {
            self.lowered = now;
        }
    }

    fn next_phase(
        &self,
        now: Time,
        range: LatencyRange,
        total: &BatchSample,
        size: usize,
    ) -> Phase {
        let gain = total.gain(range);
        let is_saturated = total.mean_latency() > range.saturated();
        let is_contended = total.waited * 2 > total.took;
        let has_retried = total.requests > REQUESTS_WITHOUT_RETRIES * total.single_requests as f64;
        let has_lost = is_contended && gain < if has_retried { CLEAR_GAIN } else { 1.0 };
        let may_rise = gain > CLEAR_GAIN && !has_retried || !(is_saturated || is_contended);
        // A gain rises by itself while the admission window opens.
        let is_lasting = self.gain.is_some_and(|before| before < 1.0 && gain < before * RISING);
        let suspended = Phase::Suspended { until: now + range.suspension() };
        match self.phase {
            // A smaller batch takes as much work per command, unless it avoids retries.
            _ if is_saturated
                && is_lasting
                && gain < 1.0
                && (size <= BATCH_LIMIT_MIN || !has_retried) =>
            {
                suspended
            }
            // The first conflicts only show which keys need a lease. Batches that then take turns
            // without retries may gain once they are larger.
            Phase::SlowStart { size: before }
                if !has_lost
                    || before == 0
                    || (!has_retried && size as f64 > before as f64 * RISING) =>
            {
                Phase::SlowStart { size }
            }
            _ if has_lost && size > BATCH_LIMIT_MIN => {
                let limit = (size as f64 * gain.min(1.0) / 2.0) as usize;
                Phase::Limited { limit: limit.max(BATCH_LIMIT_MIN) }
            }
            _ if has_lost && is_lasting && gain < CLEAR_LOSS => suspended,
            Phase::Limited { limit } if may_rise => {
                Phase::Limited { limit: (limit + limit / 4).min(BATCH_LIMIT_MAX) }
            }
            Phase::SlowStart { .. } | Phase::Limited { .. } | Phase::Suspended { .. } => self.phase,
        }
    }
}
