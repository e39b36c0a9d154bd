//! Statistics of a run: throughput, latency, gaps and errors.
//!
//! Latency counts from when an operation was *due*. In a closed loop that is when it was sent; in
//! an open loop it is its scheduled time, even if it could not be sent then. A stalled server is
//! thus charged for every operation that it delayed, which avoids Gil Tene's "coordinated
//! omission".
//!
//! Failed operations are excluded from rates and percentiles, but count toward the slowest
//! operation. A gap is a period without a *success*.

use crate::{
    plan::{Plan, Workload},
    threads::ServerCpu,
};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use std::{
    fmt::Write as _,
    io,
    time::{Duration, Instant},
};

/// Latencies are capped at this value, far above any client timeout.
const LATENCY_MAX: Duration = Duration::from_mins(5);

/// The failure of a read that finds no value.
pub const MISSING_KEY: &str = "missing key";

/// One result, stored as a line of JSON. Times are in microseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The name of the suite part that produced this result.
    pub part: String,
    /// Hash of the suite's `dynamo` executable, also in the results of other systems.
    pub build: String,
    /// The host's processor and boot id.
    pub host: String,
    /// The day, commit and processor, as the report states them.
    pub origin: String,
    /// When the result was stored, in Unix seconds.
    pub at: u64,
    pub kind: String,
    pub system: String,
    pub round: u32,
    pub workload: Option<Workload>,
    pub connections: usize,
    pub pipeline: usize,
    pub wait: u32,
    pub keys: u64,
    pub value_bytes: usize,
    /// Operations offered per second; 0 in a closed loop.
    pub offered: f64,
    pub seconds: f64,
    /// Successful operations.
    pub operations: u64,
    pub ops_per_second: f64,
    /// Successes per second, by their completion time. Unlike `ops_per_second` in an open loop,
    /// this excludes a backlog that completes after the run.
    pub goodput: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub max_us: f64,
    pub errors: u64,
    pub error_kinds: ErrorKinds,
    /// Arrivals that found no idle connection in the pool. They do not count as errors.
    pub dropped: u64,
    /// The first error's text.
    pub error: Option<String>,
    /// The longest period without a success.
    pub gap_us: f64,
    /// Whether the gap lasted until the end of the run, which makes `gap_us` a lower bound.
    pub gap_at_end: bool,
    /// CPU time of all server processes per operation; `None` if one died.
    pub server_cpu_us: Option<f64>,
    /// CPU time of each named server; empty if one died.
    pub servers: Vec<ServerCpu>,
    /// CPU time of the generator per operation.
    pub generator_cpu_us: f64,
    /// The generator's use of one processor, from 0 to 1.
    pub generator_busy: f64,
    /// The injected fault: `kill` or `stop`.
    #[serde(rename = "blow")]
    pub fault: Option<String>,
    /// The highest latency and the error count, excluding connections to the faulted server.
    pub slowest_live_us: f64,
    pub errors_live: u64,
    /// A run's label, or the name, value and unit of a single measurement from [`crate::suite`].
    pub name: Option<String>,
    pub value: f64,
    pub unit: String,
}

/// Counts of failed operations, by the code of the error reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorKinds {
    pub busy: u64,
    pub unknown: u64,
    pub no_quorum: u64,
    /// Other replies, timeouts and broken connections.
    pub other: u64,
}

impl ErrorKinds {
    fn count(&mut self, why: &str) {
        match why.split(' ').next() {
            Some("BUSY") => self.busy += 1,
            Some("UNKNOWN") => self.unknown += 1,
            Some("NOQUORUM") => self.no_quorum += 1,
            _ => self.other += 1,
        }
    }
}

impl Record {
    /// Describes the failed operations, if there are any.
    pub fn failures(&self) -> Option<String> {
        let first = self.error.as_deref()?;
        let all = self.operations + self.errors;
        let advice = match first {
            MISSING_KEY => "; run `load fill` first, with the same --keys and --value-bytes",
            _ => "",
        };
        Some(format!("{} of {all} operations failed, the first with: {first}{advice}", self.errors))
    }

    pub fn summary(&self) -> String {
        if self.workload.is_none() {
            let name = self.name.as_deref().unwrap_or_default();
            return match name.contains('\n') {
                true => "done".to_owned(),
                false if self.unit.is_empty() => name.to_owned(),
                false => format!("{name}: {:.3} {}", self.value, self.unit),
            };
        }
        let mut text = format!("{:.0}/s, p99 {:.2} ms", self.ops_per_second, self.p99_us / 1e3);
        if self.kind == "overload" && self.offered > 0.0 {
            text = format!(
                "{:.0}/s of {:.0}/s, p99 {:.2} ms, {} dropped",
                self.goodput,
                self.offered,
                self.p99_us / 1e3,
                self.dropped
            );
        }
        if self.kind == "failover" {
            let _ = write!(
                text,
                ", gap {:.1} ms, slowest on others {:.1} ms",
                self.gap_us / 1e3,
                self.slowest_live_us / 1e3
            );
        }
        if self.errors > 0 {
            let _ =
                write!(text, ", {} errors: {}", self.errors, self.error.as_deref().unwrap_or("-"));
        }
        text
    }
}

pub struct Meter {
    from: Instant,
    until: Instant,
    open: bool,
    latencies: Histogram<u64>,
    operations: u64,
    /// Successes in `from..until`, whenever they were due.
    completed: u64,
    dropped: u64,
    errors: u64,
    error_kinds: ErrorKinds,
    errors_live: u64,
    error: Option<String>,
    slowest: Duration,
    slowest_live: Duration,
    last: Instant,
    gap: Duration,
}

impl Meter {
    /// Creates a meter for the operations in `from..until`: by due time in an open loop, and by
    /// completion time in a closed loop.
    pub fn new(from: Instant, until: Instant, open: bool) -> io::Result<Meter> {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MAX.as_nanos() as u64, 3);
        Ok(Meter {
            from,
            until,
            open,
            latencies: latencies.map_err(io::Error::other)?,
            operations: 0,
            completed: 0,
            dropped: 0,
            errors: 0,
            error_kinds: ErrorKinds::default(),
            errors_live: 0,
            error: None,
            slowest: Duration::ZERO,
            slowest_live: Duration::ZERO,
            last: from,
            gap: Duration::ZERO,
        })
    }

    fn counts(&self, due: Instant, now: Instant) -> bool {
        let at = if self.open { due } else { now };
        at >= self.from && at < self.until
    }

    /// Counts a successful operation. `live` is false if it went to the faulted server.
    pub fn done(&mut self, due: Instant, now: Instant, live: bool) {
        if now >= self.from {
            self.gap = self.gap.max(now.min(self.until).saturating_duration_since(self.last));
            self.last = now;
            self.completed += u64::from(now < self.until);
        }
        if self.counts(due, now) {
            let took = now.saturating_duration_since(due);
            self.operations += 1;
            self.latencies.saturating_record(took.as_nanos() as u64);
            self.waited(took, live);
        }
    }

    /// Counts an operation that failed or whose outcome is unknown.
    pub fn failed(&mut self, due: Instant, now: Instant, live: bool, why: &str) {
        if self.counts(due, now) {
            self.errors += 1;
            self.error_kinds.count(why);
            self.errors_live += u64::from(live);
            self.error.get_or_insert_with(|| why.to_owned());
            self.waited(now.saturating_duration_since(due), live);
        }
    }

    /// Counts an arrival that was never sent.
    pub fn dropped(&mut self, due: Instant) {
        self.dropped += u64::from(self.counts(due, due));
    }

    fn waited(&mut self, took: Duration, live: bool) {
        self.slowest = self.slowest.max(took);
        if live {
            self.slowest_live = self.slowest_live.max(took);
        }
    }

    /// Returns the run's result. `server` and `generator` are the CPU time used during the run.
    pub fn record(
        mut self,
        plan: &Plan,
        server: Option<Duration>,
        generator: Option<Duration>,
    ) -> Record {
        let last = self.until.saturating_duration_since(self.last);
        let gap_at_end = last > self.gap;
        self.gap = self.gap.max(last);
        let seconds = (self.until - self.from).as_secs_f64();
        let quantile = |q| self.latencies.value_at_quantile(q) as f64 / 1e3;
        let each = |time: Duration| micros(time) / (self.operations + self.errors).max(1) as f64;
        Record {
            kind: plan.kind.clone(),
            system: plan.system.clone(),
            round: plan.round,
            workload: Some(plan.workload),
            connections: plan.connections,
            pipeline: plan.pipeline,
            wait: plan.wait,
            keys: plan.keys,
            value_bytes: plan.value_bytes,
            offered: plan.rate,
            seconds,
            operations: self.operations,
            ops_per_second: self.operations as f64 / seconds,
            goodput: self.completed as f64 / seconds,
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            p999_us: quantile(0.999),
            max_us: micros(self.slowest),
            errors: self.errors,
            error_kinds: self.error_kinds,
            dropped: self.dropped,
            gap_us: micros(self.gap),
            gap_at_end,
            server_cpu_us: server.map(each),
            generator_cpu_us: each(generator.unwrap_or_default()),
            generator_busy: generator.unwrap_or_default().as_secs_f64() / seconds,
            name: plan.note.clone(),
            fault: plan.fault.map(|fault| format!("{fault:?}").to_lowercase()),
            slowest_live_us: micros(self.slowest_live),
            errors_live: self.errors_live,
            error: self.error,
            ..Record::default()
        }
    }
}

fn micros(time: Duration) -> f64 {
    time.as_nanos() as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Wrapped {
        #[command(flatten)]
        plan: Plan,
    }

    fn plan() -> Plan {
        Wrapped::parse_from(["load", "--system", "s", "--address", "127.0.0.1:1"]).plan
    }

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn open_loop_latency_counts_from_the_due_time() {
        let start = Instant::now();
        let mut meter = Meter::new(start, start + 1000 * MS, true).unwrap();
        // A 300 ms stall, after which all delayed operations complete together.
        for due in 0..300 {
            meter.done(start + due * MS, start + 300 * MS, true);
        }
        for due in 300..1000 {
            meter.done(start + due * MS, start + due * MS, true);
        }
        let record = meter.record(&plan(), None, None);
        assert_eq!(record.operations, 1000);
        assert!((record.max_us - 300_000.0).abs() < 1.0, "{}", record.max_us);
        assert!((record.gap_us - 300_000.0).abs() < 1.0, "{}", record.gap_us);
        assert!(record.p99_us > 280_000.0 && record.p50_us < 1.0, "{record:?}");
    }

    #[test]
    fn a_gap_spans_failures_and_lasts_until_the_end() {
        let start = Instant::now();
        let mut meter = Meter::new(start, start + 100 * MS, true).unwrap();
        meter.done(start, start + MS, true);
        meter.failed(start + 2 * MS, start + 50 * MS, false, "refused");
        meter.failed(start + 200 * MS, start + 250 * MS, true, "too late to count");
        let record = meter.record(&plan(), None, None);
        assert_eq!((record.operations, record.errors, record.errors_live), (1, 1, 0));
        assert!((record.gap_us - 99_000.0).abs() < 1.0 && record.gap_at_end, "{record:?}");
        assert!((record.max_us - 48_000.0).abs() < 1.0, "{}", record.max_us);
        assert_eq!(record.error.as_deref(), Some("refused"));
        assert!((record.slowest_live_us - 1_000.0).abs() < 1.0);
    }

    #[test]
    fn goodput_counts_by_completion_and_drops_by_arrival() {
        let start = Instant::now();
        let mut meter = Meter::new(start + 1000 * MS, start + 2000 * MS, true).unwrap();
        for (due, now) in [(0, 900), (500, 1100), (1100, 1900), (1200, 2100), (1300, 2200)] {
            meter.done(start + due * MS, start + now * MS, true);
        }
        for due in [999, 1000, 2000] {
            meter.dropped(start + due * MS);
        }
        let record = meter.record(&plan(), None, None);
        assert_eq!((record.goodput, record.ops_per_second), (2.0, 3.0));
        assert_eq!((record.dropped, record.errors), (1, 0));
    }

    #[test]
    fn errors_are_counted_by_their_first_word() {
        let mut kinds = ErrorKinds::default();
        let errors = [("BUSY op", 1), ("UNKNOWN op", 2), ("NOQUORUM op", 3), ("BUSYKEY BUSY", 4)];
        for (why, times) in errors {
            (0..times).for_each(|_| kinds.count(why));
        }
        assert_eq!(kinds, ErrorKinds { busy: 1, unknown: 2, no_quorum: 3, other: 4 });
    }

    #[test]
    fn closed_loop_leaves_the_warm_up_out() {
        let start = Instant::now();
        let mut meter = Meter::new(start + 10 * MS, start + 20 * MS, false).unwrap();
        meter.done(start, start + 5 * MS, true);
        meter.done(start + 5 * MS, start + 12 * MS, true);
        meter.done(start + 12 * MS, start + 30 * MS, true);
        let record = meter.record(&plan(), Some(8 * MS), Some(2 * MS));
        assert_eq!(record.operations, 1);
        assert!((record.gap_us - 8_000.0).abs() < 1.0, "{}", record.gap_us);
        assert_eq!(record.server_cpu_us, Some(8_000.0));
    }
}
