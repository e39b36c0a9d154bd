//! Recent load: rates and quantiles over a sliding window of five seconds.
//!
//! A task samples the node's counters twice per second, and compares the newest sample with the
//! oldest of ten. It always runs, so that the first query already has data. A sample costs a few
//! microseconds. The history keeps one result per second, for the charts of the web page.

use super::{HttpDeps, RESPONSE_TIMEOUT};
use serde::{Deserialize, Serialize};
use simpledynamo_actors::{
    common::metrics::{HistogramSnapshot, Metrics},
    messages::AskTraffic,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The samples in the sliding window. They span five seconds: short enough to show a fault, and
/// long enough for a quantile.
const WINDOW_SAMPLES: usize = 10;
/// The history has a point for every second sample.
const HISTORY_STEP_MIN: Duration = Duration::from_millis(900);
/// The points in the history. They span five minutes, as the charts do.
const HISTORY_POINTS: usize = 300;

/// A node's load over the last five seconds. The JSON is a stable interface: fields may only be
/// added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Load {
    pub operations_per_second: f64,
    /// Operations that were not applied or have an unknown outcome.
    pub failures_per_second: f64,
    /// Median operation latency; `None` without operations.
    pub p50_micros: Option<u64>,
    pub p99_micros: Option<u64>,
    pub commits_per_second: f64,
    pub operations_per_commit: Option<f64>,
    /// Median commit time; `None` without commits.
    pub sync_p50_micros: Option<u64>,
    pub sync_p99_micros: Option<u64>,
    /// Operations that this node has committed to its store as a replica.
    pub replica_writes_per_second: f64,
    /// Messages received from other nodes, which include the reads that this replica answers.
    pub peer_messages_per_second: f64,
    /// By entity type.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub entities: BTreeMap<String, EntityLoad>,
}

/// The calls of one entity type's handlers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EntityLoad {
    pub handled_per_second: f64,
    pub refused_per_second: f64,
}

/// The part of a past [`Load`] that the charts show.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct LoadPoint {
    /// An age needs no agreement between the clocks of nodes and browser.
    age_millis: u64,
    operations_per_second: f64,
    p99_micros: Option<u64>,
    replica_writes_per_second: f64,
    peer_messages_per_second: f64,
}

#[derive(Default)]
struct LoadRecord {
    latest: Load,
    /// Oldest first.
    history: VecDeque<(Instant, LoadPoint)>,
}

#[derive(Clone, Default)]
pub(super) struct LoadHandle(Arc<Mutex<LoadRecord>>);

impl LoadHandle {
    pub(super) fn get(&self) -> Load {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).latest.clone()
    }

    /// The recent points, oldest first.
    pub(super) fn history(&self) -> Vec<LoadPoint> {
        let aged = |(at, point): &(Instant, LoadPoint)| LoadPoint {
            age_millis: u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX),
            ..*point
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).history.iter().map(aged).collect()
    }

    fn record(&self, at: Instant, load: Load) {
        let LoadRecord { latest, history } =
            &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if history.back().is_none_or(|(last, _)| at.duration_since(*last) >= HISTORY_STEP_MIN) {
            if history.len() == HISTORY_POINTS {
                history.pop_front();
            }
            let point = LoadPoint {
                age_millis: 0,
                operations_per_second: load.operations_per_second,
                p99_micros: load.p99_micros,
                replica_writes_per_second: load.replica_writes_per_second,
                peer_messages_per_second: load.peer_messages_per_second,
            };
            history.push_back((at, point));
        }
        *latest = load;
    }
}

struct Sample {
    at: Instant,
    operations: u64,
    failures: u64,
    peer_messages: u64,
    latency: HistogramSnapshot,
    commits: HistogramSnapshot,
    syncs: HistogramSnapshot,
    /// Each entity type's name, and its handled and refused messages.
    entities: Vec<(&'static str, u64, u64)>,
}

impl Sample {
    fn take(metrics: &Metrics, peer_messages: u64) -> Sample {
        let (mut operations, mut failures) = (0, 0);
        for (_, [ok, error, not_applied, unknown]) in metrics.requests() {
            operations += ok + error + not_applied + unknown;
            failures += not_applied + unknown;
        }
        let mut latency = HistogramSnapshot::default();
        metrics.latencies().for_each(|(_, reading)| latency.add(&reading));
        let entities = metrics.entities.iter().map(|entity| {
            let figures = || entity.messages.iter().map(|message| &message.figures);
            let handled = figures().map(|it| it.handled()).sum();
            (entity.name, handled, figures().map(|it| it.refused()).sum())
        });
        Sample {
            entities: entities.collect(),
            at: Instant::now(),
            operations,
            failures,
            peer_messages,
            latency,
            commits: metrics.commit_operations.read(),
            syncs: metrics.commit_time.read(),
        }
    }

    /// The load between an earlier sample and this one.
    fn since(&self, then: &Sample) -> Load {
        let seconds = self.at.duration_since(then.at).as_secs_f64().max(f64::EPSILON);
        let latency = self.latency.since(&then.latency);
        let commits = self.commits.since(&then.commits);
        let syncs = self.syncs.since(&then.syncs);
        let count = commits.count();
        let entities = self.entities.iter().zip(&then.entities).map(|(now, then)| {
            let load = EntityLoad {
                handled_per_second: (now.1 - then.1) as f64 / seconds,
                refused_per_second: (now.2 - then.2) as f64 / seconds,
            };
            (now.0.to_owned(), load)
        });
        Load {
            entities: entities.collect(),
            operations_per_second: (self.operations - then.operations) as f64 / seconds,
            failures_per_second: (self.failures - then.failures) as f64 / seconds,
            p50_micros: latency.quantile(0.5),
            p99_micros: latency.quantile(0.99),
            commits_per_second: count as f64 / seconds,
            operations_per_commit: (count > 0).then(|| commits.sum as f64 / count as f64),
            sync_p50_micros: syncs.quantile(0.5),
            sync_p99_micros: syncs.quantile(0.99),
            replica_writes_per_second: commits.sum as f64 / seconds,
            peer_messages_per_second: self.peer_messages.saturating_sub(then.peer_messages) as f64
                / seconds,
        }
    }
}

pub(super) async fn run(node: HttpDeps, load: LoadHandle) {
    let mut ticks = interval(SAMPLE_INTERVAL);
    // After a stall, do not take the missed samples in a burst.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut window = VecDeque::with_capacity(WINDOW_SAMPLES + 1);
    loop {
        ticks.tick().await;
        let traffic = timeout(RESPONSE_TIMEOUT, node.traffic.send(AskTraffic)).await;
        let Ok(Ok(traffic)) = traffic else { continue };
        let sample = Sample::take(&node.metrics, traffic.counters.frames_in);
        if let Some(oldest) = window.front() {
            load.record(sample.at, sample.since(oldest));
        }
        window.push_back(sample);
        if window.len() > WINDOW_SAMPLES {
            window.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_actors::common::metrics::CommandKind;
    use simpledynamo_protocol::{
        command::{Command, Reply},
        message::Reason,
        routing::Verdict,
    };

    #[test]
    fn load_is_the_difference_of_two_samples() {
        let metrics = Metrics::default();
        let get = CommandKind::from(&Command::Get);
        metrics.ended(get, &Verdict::Unknown, Duration::from_secs(2));
        let then = Sample::take(&metrics, 4);
        let later = |messages| Sample {
            at: then.at + Duration::from_secs(2),
            ..Sample::take(&metrics, messages)
        };
        assert_eq!(later(4).since(&then), Load::default());
        for _ in 0..3 {
            metrics.ended(get, &Verdict::Reply(Reply::Nil), Duration::from_micros(100));
        }
        metrics.ended(get, &Verdict::NotApplied(Reason::NoQuorum), Duration::from_millis(4));
        metrics.commit_operations.record(6);
        metrics.commit_time.record(300);
        let load = later(14).since(&then);
        assert_eq!((load.operations_per_second, load.failures_per_second), (2.0, 0.5));
        assert_eq!((load.p50_micros, load.p99_micros), (Some(103), Some(4_095)));
        assert_eq!((load.commits_per_second, load.operations_per_commit), (0.5, Some(6.0)));
        assert_eq!(load.sync_p99_micros, Some(319));
        assert_eq!((load.replica_writes_per_second, load.peer_messages_per_second), (3.0, 5.0));
    }

    #[test]
    fn history_keeps_the_newest_points_one_second_apart() {
        let (handle, began) = (LoadHandle::default(), Instant::now());
        for sample in 0..1_000 {
            let load = Load { operations_per_second: sample.into(), ..Load::default() };
            handle.record(began + SAMPLE_INTERVAL * sample, load);
        }
        let kept: Vec<_> = handle.history().iter().map(|it| it.operations_per_second).collect();
        assert_eq!(kept, (400..1_000).step_by(2).map(f64::from).collect::<Vec<_>>());
        assert_eq!(handle.get().operations_per_second, 999.0);
    }
}
