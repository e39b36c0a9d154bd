//! Backlogs: the jobs and the subscribers that wait, at one node and summed over all nodes.

use super::{
    EntityStatus, HttpState, StatusPage,
    exposition::Exposition,
    run_counts::{self, CountsByWorkflow},
};
use crate::common::plural::plural;
use serde::{Deserialize, Serialize};
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_data::entity::subscriptions::SubscriberLag;
use std::collections::{BTreeMap, BTreeSet};

/// A job that has been due for this many milliseconds causes a warning.
const OLD_JOB_MILLIS: u64 = 30_000;
/// A large lag causes a warning after this many seconds.
const FAR_SECONDS: u64 = 5;
const PAUSED: &str = "a restore has paused its entities and jobs; if it has ended, repeat it, or \
                      run `entities resume`";

/// The jobs of one name. A part of `/status`, whose fields may only be added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobFigures {
    /// The due jobs that no worker has taken. A node counts those of its replica.
    pub waiting: u64,
    /// For how long the oldest of them has been due.
    pub oldest_millis: u64,
    pub running: u64,
    /// The jobs in a backoff, and the running retries.
    pub failing: u64,
    /// The running tries that take unusually long.
    pub overdue: u64,
    pub longest_try_millis: u64,
    /// The job threads that these jobs block.
    pub blocked_threads: u64,
    /// The tries that have ended since the start of their nodes.
    pub succeeded: u64,
    pub failed: u64,
}

pub(super) fn job_figures(
    state: &HttpState,
    waiting: &BTreeMap<String, u64>,
) -> BTreeMap<String, JobFigures> {
    let now = Clock::system().wall();
    let mut all = BTreeMap::new();
    for (name, tries) in state.node.metrics.job_tries.lock().iter() {
        let figures = JobFigures {
            running: tries.running(),
            failing: tries.failing(now),
            overdue: tries.ages(now).filter(|age| *age > tries.overdue_after()).count() as u64,
            longest_try_millis: tries.ages(now).max().unwrap_or(0),
            blocked_threads: tries.blocked_threads,
            succeeded: tries.succeeded,
            failed: tries.failed,
            ..JobFigures::default()
        };
        all.insert(name.clone(), figures);
    }
    for (kind, age) in (state.node.oldest_jobs)() {
        if let Some(name) = kind.strip_prefix("@job/") {
            let figures = all.entry(name.to_owned()).or_default();
            figures.waiting = waiting.get(&kind).copied().unwrap_or(0);
            figures.oldest_millis = age;
        }
    }
    all
}

/// The backlogs of the nodes that answered.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Backlogs {
    pub(crate) jobs: BTreeMap<String, JobFigures>,
    pub(crate) subscribers: Vec<SubscriberLag>,
    pub(crate) workflows: CountsByWorkflow,
    pub(crate) warnings: Vec<String>,
}

impl Backlogs {
    /// `replicas` is the number of nodes that count each waiting job and subscriber.
    pub(crate) fn of<'a>(
        pages: impl Iterator<Item = &'a StatusPage> + Clone,
        replicas: usize,
    ) -> Backlogs {
        Backlogs::sum(pages.map(|page| &page.entities), replicas)
    }

    fn sum<'a>(nodes: impl Iterator<Item = &'a EntityStatus> + Clone, replicas: usize) -> Backlogs {
        let mut jobs = BTreeMap::<String, JobFigures>::new();
        let mut lags = BTreeMap::<_, SubscriberLag>::new();
        for status in nodes.clone() {
            for (name, figures) in &status.job_figures {
                jobs.entry(name.clone()).or_default().add(figures);
            }
            for lag in &status.subscriber_lags {
                let empty = || SubscriberLag { subscribers: 0, ..lag.clone() };
                let sum = lags.entry((&lag.entity, &lag.topic)).or_insert_with(empty);
                sum.subscribers = sum.subscribers.saturating_add(lag.subscribers);
                sum.messages = sum.messages.max(lag.messages);
                sum.far_seconds = sum.far_seconds.max(lag.far_seconds);
            }
        }
        let replicas = replicas.max(1) as u64;
        jobs.values_mut().for_each(|it| it.waiting = it.waiting.div_ceil(replicas));
        lags.values_mut().for_each(|it| it.subscribers = it.subscribers.div_ceil(replicas));
        let workflows = run_counts::of_cluster(nodes.clone());
        let mut all = Backlogs {
            jobs,
            subscribers: lags.into_values().collect(),
            workflows,
            warnings: Vec::new(),
        };
        all.warnings = all.find_warnings(nodes.clone());
        all.warnings.extend(run_counts::warnings(&all.workflows));
        all.warnings.extend(nodes.clone().any(|status| status.paused).then(|| PAUSED.to_owned()));
        all
    }

    fn find_warnings<'a>(
        &self,
        nodes: impl Iterator<Item = &'a EntityStatus> + Clone,
    ) -> Vec<String> {
        let (missing, known) = names_without_worker(nodes.clone());
        let mut warnings = Vec::from_iter(missing.iter().map(|name| {
            format!(
                "jobs named {name:?} wait, and no running node has a function of that name; register \
                 one with `job` (registered: {:?})",
                Vec::from_iter(&known)
            )
        }));
        let awaited = BTreeSet::from_iter(nodes.flat_map(|status| &status.awaited));
        warnings.extend(awaited.into_iter().map(|message| {
            format!(
                "stored messages of type {message:?} wait, and no running node can handle them; \
                 start a program that can within an hour"
            )
        }));
        for (name, jobs) in self.jobs.iter().filter(|(name, _)| !missing.contains(name.as_str())) {
            if jobs.blocked_threads > 0 {
                warnings.push(format!(
                    "jobs named {name:?} block {}, which delays other jobs; register their \
                     function with `blocking_worker`",
                    plural(jobs.blocked_threads, "job thread")
                ));
            } else if jobs.overdue > 0 {
                warnings.push(format!(
                    "jobs named {name:?} run unusually long: {} for up to {} s; check the service \
                     that they call, or set a time-out with `retry`",
                    jobs.overdue,
                    jobs.longest_try_millis / 1_000
                ));
            } else if jobs.oldest_millis > OLD_JOB_MILLIS {
                warnings.push(format!(
                    "jobs named {name:?} pile up: {} wait for up to {} s; raise their `concurrency`, \
                     or add nodes",
                    jobs.waiting,
                    jobs.oldest_millis / 1_000
                ));
            }
        }
        for lag in self.subscribers.iter().filter(|lag| lag.far_seconds >= FAR_SECONDS) {
            warnings.push(format!(
                "a subscriber of type {:?} is {} behind a topic of type {:?}, and loses those \
                 beyond the topic's retention",
                lag.entity,
                plural(lag.messages, "message"),
                lag.topic
            ));
        }
        warnings
    }
}

impl JobFigures {
    fn add(&mut self, other: &JobFigures) {
        *self = JobFigures {
            waiting: self.waiting.saturating_add(other.waiting),
            oldest_millis: self.oldest_millis.max(other.oldest_millis),
            running: self.running.saturating_add(other.running),
            failing: self.failing.saturating_add(other.failing),
            overdue: self.overdue.saturating_add(other.overdue),
            longest_try_millis: self.longest_try_millis.max(other.longest_try_millis),
            blocked_threads: self.blocked_threads.saturating_add(other.blocked_threads),
            succeeded: self.succeeded.saturating_add(other.succeeded),
            failed: self.failed.saturating_add(other.failed),
        };
    }
}

/// Returns the names of waiting jobs for which no node has a function, and the names that some node
/// has.
fn names_without_worker<'a>(
    nodes: impl Iterator<Item = &'a EntityStatus>,
) -> (BTreeSet<&'a str>, BTreeSet<&'a str>) {
    let mut waiting = BTreeSet::new();
    let mut known = BTreeSet::new();
    for status in nodes {
        known.extend(status.jobs.iter().map(String::as_str));
        waiting.extend(status.waiting.keys().filter_map(|name| name.strip_prefix("@job/")));
    }
    (&waiting - &known, known)
}

pub(super) fn metrics(out: &mut Exposition, status: &EntityStatus) {
    run_counts::metrics(out, &status.workflows);
    if !status.job_figures.is_empty() {
        job_metrics(out, &status.job_figures);
    }
    if status.subscriber_lags.is_empty() {
        return;
    }
    let help = "Subscribers stored here that are behind their topic.";
    let mut behind = out.gauges("dynamo_subscribers_behind", help);
    for lag in &status.subscriber_lags {
        behind.sample(&[("entity", &lag.entity), ("topic", &lag.topic)], lag.subscribers);
    }
    let help = "The most messages by which a subscriber stored here is behind.";
    let mut messages = out.gauges("dynamo_subscription_lag_messages", help);
    for lag in &status.subscriber_lags {
        messages.sample(&[("entity", &lag.entity), ("topic", &lag.topic)], lag.messages);
    }
}

fn job_metrics(out: &mut Exposition, jobs: &BTreeMap<String, JobFigures>) {
    // Prometheus reserves the label `job`.
    let mut gauge = |metric: &'static str, help: &'static str, value: fn(&JobFigures) -> f64| {
        let mut family = out.gauges(metric, help);
        for (name, figures) in jobs {
            family.sample(&[("name", name)], value(figures));
        }
    };
    gauge("dynamo_jobs_waiting", "Due jobs stored here that no worker has taken.", |it| {
        it.waiting as f64
    });
    gauge(
        "dynamo_jobs_oldest_waiting_seconds",
        "For how long the oldest of them has been due.",
        |it| it.oldest_millis as f64 / 1e3,
    );
    gauge("dynamo_jobs_running", "Jobs that run at this node.", |it| it.running as f64);
    gauge("dynamo_jobs_failing", "Jobs in a backoff after a try here, or in a retry here.", |it| {
        it.failing as f64
    });
    gauge("dynamo_jobs_overdue", "Running tries that take unusually long.", |it| it.overdue as f64);
    gauge(
        "dynamo_jobs_longest_try_seconds",
        "For how long the oldest running try has run.",
        |it| it.longest_try_millis as f64 / 1e3,
    );
    let mut tries = out.counters("dynamo_job_tries_total", "Tries that have ended at this node.");
    for (name, figures) in jobs {
        for (outcome, count) in [("succeeded", figures.succeeded), ("failed", figures.failed)] {
            tries.sample(&[("name", name), ("outcome", &outcome)], count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backlogs(jobs: &JobFigures, far_seconds: u64) -> Backlogs {
        let lag =
            SubscriberLag { subscribers: 2, messages: 800, far_seconds, ..Default::default() };
        let entities = EntityStatus {
            jobs: vec!["mail".to_owned()],
            job_figures: [("mail".to_owned(), jobs.clone())].into(),
            subscriber_lags: vec![lag],
            ..EntityStatus::default()
        };
        Backlogs::sum([&entities; 3].into_iter(), 3)
    }

    #[test]
    fn stored_work_counts_once_and_only_a_lasting_backlog_warns() {
        let busy =
            JobFigures { waiting: 300, running: 64, oldest_millis: 900, ..Default::default() };
        let all = backlogs(&busy, FAR_SECONDS - 1);
        assert_eq!(all.jobs["mail"], JobFigures { running: 192, ..busy.clone() });
        assert_eq!((all.subscribers[0].subscribers, all.warnings.len()), (2, 0));
        for (jobs, far_seconds, text) in [
            (JobFigures { overdue: 1, ..busy.clone() }, 0, "unusually long: 3"),
            (JobFigures { oldest_millis: 31_000, ..busy.clone() }, 0, "300 wait for up to 31 s"),
            (busy, FAR_SECONDS, "800 messages behind"),
        ] {
            let [warning] = backlogs(&jobs, far_seconds).warnings.try_into().unwrap();
            assert!(warning.contains(text), "{warning}");
        }
    }
}
