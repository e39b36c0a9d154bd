//! Overload detection: whether this node is overloaded, and what is short.
//!
//! A task samples admission control four times per second, and judges the last two seconds. It asks
//! no actor, so it also works while their mailboxes are long. The result serves only operators:
//! readiness and admission do not depend on it.

use crate::{common::plural::plural, flow::diagram::micros};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::common::{
    admission::{AdmissionControl, AdmissionStatus},
    metrics::{HistogramSnapshot, Metrics},
};
use simpledynamo_protocol::overload::backlog::BacklogKind;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The samples in a report. They span two seconds, for which an overload outlasts its cause.
const SAMPLES: usize = 8;
/// A wait for admission of this length is noticeable to a client.
const LONG_WAIT: Duration = Duration::from_millis(100);
/// Capacity is insufficient once this many samples have a long wait. A burst or a stall has fewer.
const LONG_WAITS_MIN: usize = 4;
/// The least time between two log lines that report the start of an overload.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A node's admission control over the last two seconds. The JSON is a stable interface: fields may
/// only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AdmissionReport {
    /// The permits that admitted work may hold.
    pub window: u64,
    pub in_use: u64,
    /// The most commands that have waited at once. A batch of transactions counts as one.
    pub waiting: u64,
    pub longest_wait_micros: u64,
    /// Commands that were refused since the start, because they were not admitted in time.
    pub refused: u64,
    /// The expected round trip to the slowest peer.
    pub round_trip_micros: u64,
    /// Whether commands keep waiting for room in the window.
    pub lacks_capacity: bool,
    /// The names of this node's background work that is behind.
    pub behind: Vec<String>,
    /// The limit on keys written per second, while background work is behind at any node.
    pub write_limit: Option<u32>,
}

impl AdmissionReport {
    #[must_use]
    pub(crate) fn is_overloaded(&self) -> bool {
        self.lacks_capacity || !self.behind.is_empty() || self.write_limit.is_some()
    }

    pub(super) fn is_behind(&self, kind: BacklogKind) -> bool {
        self.behind.iter().any(|name| name == kind.name())
    }

    /// Says what is short. `None` unless the node is overloaded.
    pub(super) fn warning(&self) -> Option<String> {
        let waits = describe_waits(self.waiting, self.longest_wait_micros);
        let capacity = self.lacks_capacity.then(|| format!("insufficient capacity: {waits}"));
        let behind = self.behind.iter().map(|work| format!("{work} is behind"));
        let limit = self.write_limit.map(|rate| format!("writes are limited to {rate} keys/s"));
        let causes = Vec::from_iter(capacity.into_iter().chain(behind).chain(limit));
        self.is_overloaded().then(|| format!("overloaded: {}", causes.join("; ")))
    }
}

/// Formats `120 commands waited up to 1.20 s for admission`.
pub(super) fn describe_waits(waiting: u64, longest_micros: u64) -> String {
    // A wait can begin and end between two samples.
    let commands = plural(waiting.max(1), "command");
    format!("{commands} waited up to {} for admission", micros(longest_micros))
}

/// The recent samples, oldest first.
#[derive(Default)]
struct OverloadDetector {
    samples: VecDeque<AdmissionStatus>,
    lacks_capacity: bool,
}

impl OverloadDetector {
    fn add(&mut self, sample: AdmissionStatus) -> AdmissionReport {
        let window = sample.window as u64;
        let in_use = sample.in_use as u64;
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        let samples = || self.samples.iter();
        let long_waits = samples().filter(|sample| has_long_wait_for_window(sample)).count();
        self.lacks_capacity = long_waits >= if self.lacks_capacity { 1 } else { LONG_WAITS_MIN };
        let behind = BTreeSet::from_iter(samples().flat_map(|sample| &sample.behind));
        let longest_wait = samples().map(|sample| sample.longest_wait).max().unwrap_or_default();
        AdmissionReport {
            window,
            in_use,
            waiting: samples().map(|sample| sample.waiting as u64).max().unwrap_or(0),
            longest_wait_micros: whole_micros(longest_wait),
            lacks_capacity: self.lacks_capacity,
            behind: behind.into_iter().map(|kind| kind.name().to_owned()).collect(),
            write_limit: samples().rev().find_map(|sample| sample.write_rate),
            ..AdmissionReport::default()
        }
    }
}

/// Throttled writes also wait while the window has room, and then capacity is not the cause.
fn has_long_wait_for_window(sample: &AdmissionStatus) -> bool {
    sample.longest_wait >= LONG_WAIT
        && (sample.write_rate.is_none() || sample.in_use >= sample.window)
}

fn whole_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// The rate limit of the log lines. It delays a start instead of dropping it, so that the last line
/// never denies a lasting overload.
#[derive(Default)]
struct OverloadLog {
    began: Option<Instant>,
    is_logged: bool,
    last_warning: Option<Instant>,
}

impl OverloadLog {
    fn line(&mut self, now: Instant, report: &AdmissionReport) -> Option<(log::Level, String)> {
        let Some(warning) = report.warning() else {
            let lasted = now.duration_since(self.began.take()?).as_secs();
            let line = format!("this node is no longer overloaded, after {lasted} s");
            return std::mem::take(&mut self.is_logged).then_some((log::Level::Info, line));
        };
        self.began.get_or_insert(now);
        if self.is_logged || self.last_warning.is_some_and(|at| now < at + LOG_INTERVAL) {
            return None;
        }
        self.is_logged = true;
        self.last_warning = Some(now);
        Some((log::Level::Warn, format!("this node is {warning}")))
    }
}

/// Publishes the reports. Never returns.
pub(super) async fn run(
    admission: AdmissionControl,
    metrics: Arc<Metrics>,
    reports: watch::Sender<AdmissionReport>,
) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    // After a stall, do not take the missed samples in a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut detector = OverloadDetector::default();
    let mut overload_log = OverloadLog::default();
    let mut waits = HistogramSnapshot::default();
    loop {
        ticks.tick().await;
        let earlier = std::mem::replace(&mut waits, metrics.admission_wait.read());
        let longest_ended = Duration::from_micros(waits.since(&earlier).quantile(1.0).unwrap_or(0));
        let mut sample = admission.status();
        sample.longest_wait = sample.longest_wait.max(longest_ended);
        let report = AdmissionReport {
            refused: metrics.admission_refusals.get(),
            round_trip_micros: whole_micros(admission.round_trip().0),
            ..detector.add(sample)
        };
        if let Some((level, line)) = overload_log.line(Instant::now(), &report) {
            log::log!(level, "{line}");
        }
        reports.send_replace(report);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waited(millis: u64) -> AdmissionStatus {
        AdmissionStatus {
            window: 128,
            in_use: 128,
            waiting: 40,
            longest_wait: Duration::from_millis(millis),
            ..AdmissionStatus::default()
        }
    }

    /// `#` is a sample with a long wait, or a report of an overload.
    fn overloads(waits: &str) -> String {
        let mut detector = OverloadDetector::default();
        let samples = waits.chars().map(|wait| waited(if wait == '#' { 100 } else { 99 }));
        samples.map(|it| if detector.add(it).is_overloaded() { '#' } else { '.' }).collect()
    }

    #[test]
    fn an_overload_begins_after_a_second_and_ends_after_two() {
        assert_eq!(overloads("###.........#..."), "................");
        assert_eq!(overloads("####........#..."), "...########.....");
        assert_eq!(overloads("####......#....."), "...#############");
    }

    #[test]
    fn the_warning_names_every_cause() {
        let mut detector = OverloadDetector::default();
        let behind = vec![BacklogKind::Expiry];
        let full = AdmissionStatus { behind, write_rate: Some(800), ..waited(1_200) };
        let throttled = AdmissionStatus { in_use: 3, ..full.clone() };
        let mut warning = |sample: &AdmissionStatus| {
            (0..SAMPLES).map(|_| detector.add(sample.clone())).collect::<Vec<_>>().pop()?.warning()
        };
        assert_eq!(
            warning(&throttled).unwrap(),
            "overloaded: expiry is behind; writes are limited to 800 keys/s"
        );
        assert_eq!(
            warning(&full).unwrap(),
            "overloaded: insufficient capacity: 40 commands waited up to 1.20 s for admission; expiry \
             is behind; writes are limited to 800 keys/s"
        );
        assert_eq!(warning(&waited(0)), None);
    }

    #[test]
    fn the_log_delays_a_repeated_start_and_ends_only_logged_overloads() {
        let mut overload_log = OverloadLog::default();
        let began = Instant::now();
        let seconds = ".###.#.#######.".chars().zip(0..);
        let lines = seconds.filter_map(|(state, second)| {
            let write_limit = (state == '#').then_some(50);
            let report = AdmissionReport { write_limit, ..AdmissionReport::default() };
            let (_, line) = overload_log.line(began + Duration::from_secs(second), &report)?;
            Some(format!("{second}: {line}"))
        });
        assert_eq!(
            Vec::from_iter(lines),
            [
                "1: this node is overloaded: writes are limited to 50 keys/s",
                "4: this node is no longer overloaded, after 3 s",
                "11: this node is overloaded: writes are limited to 50 keys/s",
                "14: this node is no longer overloaded, after 7 s",
            ]
        );
    }
}
