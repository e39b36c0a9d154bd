//! Metrics: a node's counters and histograms, as relaxed atomics.
//!
//! A [`Histogram`] has eight fixed buckets per power of two. Its memory is constant, and
//! subtracting two snapshots gives the quantiles of the interval between them. Nothing is global,
//! because a simulation runs many nodes in one process.
//!
//! Caveats. A snapshot is not atomic. A quantile is the upper bound of its bucket, so it is up to
//! an eighth too large. [`RoundClassifier`] infers write-backs from versions, and may count one as
//! a fast round when two coordinators compete for a key.

use simpledynamo_data::entity::EntityTypes;
use simpledynamo_data::entity::subscriptions::SubscriberLag;
use simpledynamo_protocol::execution::Route;
use simpledynamo_protocol::register::digest::GroupSize;
use simpledynamo_protocol::{
    command::{Command, Reply},
    effect::Effect,
    message::{Message, StoredRecord},
    pages::walk::GarbageReport,
    ring::NodeId,
    routing::Verdict,
};
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Buckets per power of two.
const STEPS: u64 = 8;
/// Larger values are clamped to this: 71 minutes in microseconds.
const LARGEST: u64 = u32::MAX as u64;
/// One bucket for each value below eight, then eight for each of 29 powers of two.
pub const BUCKETS: usize = 240;

/// The command labels: the register's own operations, then the command groups.
pub const COMMANDS: [&str; 31] = [
    "get",
    "set",
    "getdel",
    "getex",
    "del",
    "delifeq",
    "exists",
    "incrby",
    "incrbyfloat",
    "append",
    "strlen",
    "getrange",
    "setrange",
    "expireat",
    "persist",
    "ttl",
    "type",
    "rewrite",
    // All other commands are counted under their command group.
    "generic",
    "string",
    "bitmap",
    "hash",
    "list",
    "sets",
    "sorted-set",
    "geo",
    "hyperloglog",
    "stream",
    "scripting",
    "entity",
    "transactions",
];
/// The index of the first group in [`COMMANDS`].
const GROUPS: usize = 18;
pub const OUTCOMES: [&str; 4] = ["ok", "error", "not_applied", "unknown"];
/// The round labels: a quorum read, a write under an owned ballot, a write that needs a prepare
/// phase first, and a write-back of an existing state to a quorum.
pub const ROUNDS: [&str; 4] = ["read", "fast", "prepare", "write_back"];

#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, more: usize) {
        self.0.fetch_add(more as u64, Ordering::Relaxed);
    }

    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    pub fn set(&self, value: usize) {
        self.0.store(value as u64, Ordering::Relaxed);
    }

    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub struct Histogram {
    buckets: Box<[AtomicU64]>,
    sum: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        let buckets = (0..BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Histogram { buckets, sum: AtomicU64::new(0) }
    }
}

impl Histogram {
    pub fn record(&self, number: u64) {
        if let Some(bucket) = self.buckets.get(bucket_of(number)) {
            bucket.fetch_add(1, Ordering::Relaxed);
            self.sum.fetch_add(number, Ordering::Relaxed);
        }
    }

    /// Adds a duration, in microseconds.
    pub fn record_time(&self, time: Duration) {
        self.record(u64::try_from(time.as_micros()).unwrap_or(u64::MAX).min(LARGEST));
    }

    #[must_use]
    pub fn read(&self) -> HistogramSnapshot {
        let buckets = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        HistogramSnapshot { buckets, sum: self.sum.load(Ordering::Relaxed) }
    }
}

fn bucket_of(number: u64) -> usize {
    let number = number.min(LARGEST);
    let bucket = if number < STEPS {
        number
    } else {
        let power = u64::from(number.ilog2());
        (power - 2) * STEPS + ((number >> (power - 3)) & (STEPS - 1))
    };
    usize::try_from(bucket).unwrap_or(BUCKETS - 1)
}

/// The smallest value in a bucket.
fn lower_end(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    if bucket < STEPS {
        return bucket;
    }
    let power = bucket / STEPS + 2;
    (STEPS + bucket % STEPS) << (power - 3)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    buckets: Vec<u64>,
    pub sum: u64,
}

impl HistogramSnapshot {
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The number of values below `limit`, which must be a power of two.
    #[must_use]
    pub fn below(&self, limit: u64) -> u64 {
        self.buckets.iter().take(bucket_of(limit)).sum()
    }

    /// Returns the values recorded since an earlier snapshot of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &HistogramSnapshot) -> HistogramSnapshot {
        let before = earlier.buckets.iter().chain(std::iter::repeat(&0));
        let buckets = self.buckets.iter().zip(before).map(|(now, then)| now.saturating_sub(*then));
        HistogramSnapshot { buckets: buckets.collect(), sum: self.sum.saturating_sub(earlier.sum) }
    }

    pub fn add(&mut self, other: &HistogramSnapshot) {
        if self.buckets.is_empty() {
            self.buckets = vec![0; BUCKETS];
        }
        for (mine, theirs) in self.buckets.iter_mut().zip(&other.buckets) {
            *mine += theirs;
        }
        self.sum += other.sum;
    }

    /// The quantile `q`, from 0 to 1. `None` if the histogram is empty.
    #[must_use]
    pub fn quantile(&self, q: f64) -> Option<u64> {
        let count = self.count();
        // The casts are exact, because counts are far below 2^53.
        let rank = ((count as f64 * q).ceil() as u64).clamp(1, count.max(1));
        let mut seen = 0;
        let at = self.buckets.iter().position(|bucket| {
            seen += bucket;
            seen >= rank
        });
        at.filter(|_| count > 0).map(|at| lower_end(at + 1) - 1)
    }
}

/// The work on the pages of large collections.
#[derive(Debug, Default)]
pub struct PageMetrics {
    /// Pages that were read from the store after a cache miss.
    pub read: Counter,
    /// Pages received from other nodes, for commands and for walks.
    pub fetched: Counter,
    /// Pages that catch-up has stored.
    pub copied: Counter,
    pub copied_bytes: Counter,
    /// Pages that garbage collection has removed.
    pub removed: Counter,
    pub removed_bytes: Counter,
    /// Pages that catch-up has found at no replica.
    pub lost: Counter,
    /// Keys whose garbage collection has begun. Most of them wait for its delay.
    pub collecting: Gauge,
}

impl PageMetrics {
    pub fn count_garbage(&self, report: &GarbageReport) {
        self.removed.0.fetch_add(report.removed, Ordering::Relaxed);
        self.removed_bytes.0.fetch_add(report.removed_bytes, Ordering::Relaxed);
    }
}

/// The labels of the [routes](Route).
const ROUTES: [&str; 7] =
    ["local", "single", "key_batch", "snapshot", "batch", "run", "key_by_key"];

#[derive(Debug, Default)]
pub struct RouteMetrics([Counter; ROUTES.len()]);

impl RouteMetrics {
    #[inline]
    pub fn add(&self, route: Route, commands: usize) {
        let [local, single, key_batch, snapshot, batch, run, key_by_key] = &self.0;
        let counter = match route {
            Route::Local => local,
            Route::Single => single,
            Route::KeyBatch(_) => key_batch,
            Route::Snapshot(_) => snapshot,
            Route::Batch(_) => batch,
            Route::Run(_) => run,
            Route::KeyByKey => key_by_key,
        };
        counter.add(commands);
    }

    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        ROUTES.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

/// The number of key groups that a status shows.
pub const LARGEST_GROUPS: usize = 5;

/// One node's metrics. Statistics that actors keep themselves are not duplicated here.
#[derive(Debug, Default)]
pub struct Metrics {
    /// The names of the jobs for which this node has functions.
    pub job_names: parking_lot::Mutex<Vec<String>>,
    /// The tries of those jobs, by name.
    pub job_tries:
        parking_lot::Mutex<std::collections::BTreeMap<String, super::job_tries::JobTries>>,
    /// The subscribers in this replica that are behind their topics.
    pub subscriber_lags: parking_lot::Mutex<Vec<SubscriberLag>>,
    pub awaited_messages: super::awaited::AwaitedMessages,
    pub memory: super::memory::MemoryMeters,
    /// The largest key groups that this node stores.
    pub largest_groups: parking_lot::Mutex<Vec<GroupSize>>,
    requests: [[Counter; OUTCOMES.len()]; COMMANDS.len()],
    latency: [Histogram; COMMANDS.len()],
    rounds: [Counter; ROUNDS.len()],
    /// The commands that each route has ended.
    pub routes: RouteMetrics,
    /// Microseconds for which work has waited for admission. Work without a wait is not counted.
    pub admission_wait: Histogram,
    /// Work that was refused, because it was not admitted in time.
    pub admission_refusals: Counter,
    pub suspicions: Counter,
    /// The batches of the transaction queue, each of which has one commit at most.
    pub transaction_batches: Counter,
    /// The turns of entities that have begun at the end of a pause.
    pub outbox_retries: Counter,
    /// Keys that anti-entropy rewrote because the replicas disagreed.
    pub repairs: Counter,
    /// Bytes of the records and pages that were copied for moving ranges.
    pub moved_bytes: Counter,
    pub passes: Counter,
    /// 1 while the node has compared each range with a quorum since its last absence.
    pub caught_up_with_quorum: Gauge,
    pub listed_rows: Counter,
    /// Seconds by which the sweep is behind.
    pub expiry_lag: Gauge,
    pub tombstone_lag: Gauge,
    /// Expired keys that the sweep could not read or delete.
    pub sweep_failures: Counter,
    /// The sum of the epochs of this node's chains, which each reconfiguration raises.
    pub chain_epochs: Gauge,
    pub pages: PageMetrics,
    pub commit_operations: Histogram,
    /// Microseconds per commit.
    pub commit_time: Histogram,
    pub clients_opened: Counter,
    pub clients_closed: Counter,
    /// Client connections refused at the connection limit.
    pub clients_rejected: Counter,
    /// Commands received from clients, including keyless and invalid ones.
    pub client_commands: Counter,
    pub client_bytes_in: Counter,
    pub client_bytes_out: Counter,
    /// The registered entity types, each with its own message statistics.
    pub entities: EntityTypes,
}

impl Metrics {
    #[must_use]
    pub fn of(entities: EntityTypes) -> Metrics {
        Metrics { entities, ..Metrics::default() }
    }

    pub fn ended(&self, command: CommandKind, verdict: &Verdict, took: Duration) {
        let outcome = match verdict {
            Verdict::Reply(Reply::Error(_)) => 1,
            Verdict::Reply(_) => 0,
            Verdict::NotApplied(_) | Verdict::DiskFull(_) => 2,
            Verdict::Unknown => 3,
        };
        self.count(command, outcome);
        if let Some(latency) = self.latency.get(command.0) {
            latency.record_time(took);
        }
    }

    pub fn rejected(&self, command: CommandKind) {
        self.count(command, 2);
    }

    fn count(&self, command: CommandKind, outcome: usize) {
        if let Some(counter) = self.requests.get(command.0).and_then(|of| of.get(outcome)) {
            counter.increment();
        }
    }

    /// Operation counts per command, in the order of [`OUTCOMES`].
    pub fn requests(&self) -> impl Iterator<Item = (&'static str, [u64; OUTCOMES.len()])> + '_ {
        let counts = self.requests.iter().map(|of| of.each_ref().map(Counter::get));
        COMMANDS.into_iter().zip(counts)
    }

    /// Latency per command, in microseconds.
    pub fn latencies(&self) -> impl Iterator<Item = (&'static str, HistogramSnapshot)> + '_ {
        COMMANDS.into_iter().zip(self.latency.iter().map(Histogram::read))
    }

    /// Counts a router's quorum read. The router calls this for each replica that it queries, so
    /// only the `first` call counts.
    pub fn read_round(&self, first: bool) {
        if let (true, [read, ..]) = (first, &self.rounds) {
            read.increment();
        }
    }

    pub fn rounds(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        ROUNDS.into_iter().zip(self.rounds.iter().map(Counter::get))
    }
}

/// An index into [`COMMANDS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandKind(usize);

impl CommandKind {
    #[must_use]
    pub fn name(self) -> &'static str {
        COMMANDS.get(self.0).copied().unwrap_or_default()
    }
}

impl From<&Command> for CommandKind {
    fn from(command: &Command) -> CommandKind {
        CommandKind(match command {
            Command::Get => 0,
            Command::Set { .. } => 1,
            Command::GetDel => 2,
            Command::GetEx(_) => 3,
            Command::Del => 4,
            Command::DelIfEq(_) => 5,
            Command::Exists => 6,
            Command::IncrBy(_) => 7,
            Command::IncrByFloat(_) => 8,
            Command::Append(_) => 9,
            Command::StrLen => 10,
            Command::GetRange { .. } => 11,
            Command::SetRange { .. } => 12,
            Command::ExpireAt { .. } => 13,
            Command::Persist => 14,
            Command::Ttl(_) => 15,
            Command::Type => 16,
            Command::Rewrite => 17,
            Command::Step(_) => COMMANDS.len() - 1,
            Command::Call(call) => {
                let group = match call.spec().map(|spec| (spec.name, spec.group)) {
                    // With a relative expiry, these commands travel as calls.
                    Some(("set" | "setex" | "psetex", _)) => return CommandKind(1),
                    Some(("getex", _)) => return CommandKind(3),
                    Some(("expire" | "pexpire", _)) => return CommandKind(13),
                    Some((_, group)) => group,
                    None => "generic",
                };
                // The group of set commands is labeled "sets", because "set" labels the command
                // SET.
                let group = if group == "set" { "sets" } else { group };
                let groups = COMMANDS.iter().skip(GROUPS);
                GROUPS
                    + groups
                        .take_while(|known| **known != group)
                        .count()
                        .min(COMMANDS.len() - GROUPS - 1)
            }
        })
    }
}

/// Classifies a coordinator's rounds for the metrics, from the messages that it sends and receives.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundClassifier {
    /// A prepare was sent, and nothing has been written under its ballot yet.
    preparing: bool,
    /// The largest record version seen. An `Accept` that does not exceed it is a write-back.
    version: u64,
}

impl RoundClassifier {
    pub fn heard(&mut self, message: &Message) {
        let version = match message {
            Message::Promise(promise) => promise.record.as_ref().map(|record| record.stamp.version),
            Message::State(state) => match &state.stored {
                StoredRecord::Nothing => None,
                StoredRecord::Same(stamp) => Some(stamp.version),
                StoredRecord::Record(record) => Some(record.stamp.version),
            },
            _ => None,
        };
        self.version = self.version.max(version.unwrap_or(0));
    }

    /// Counts the consensus round that `effect` starts, if any. Of a message to all replicas, only
    /// the copy to the local replica `me` counts.
    pub fn sent(&mut self, me: NodeId, effect: &Effect, metrics: &Metrics) {
        let kind = match effect {
            Effect::Begin { .. } => {
                self.preparing = true;
                Some(2)
            }
            Effect::Send { to, message: Message::Query(_) } if *to == me => Some(0),
            Effect::Send { to, message: Message::Accept(accept) } if *to == me => {
                let version = accept.record.stamp.version;
                let again = version <= self.version;
                self.version = self.version.max(version);
                match (again, std::mem::take(&mut self.preparing)) {
                    (true, _) => Some(3),
                    (false, false) => Some(1),
                    // Already counted as a prepare round.
                    (false, true) => None,
                }
            }
            Effect::Send { .. }
            | Effect::Persist(_)
            | Effect::List { .. }
            | Effect::Expired(_)
            | Effect::Claimed(..)
            | Effect::Note(_) => None,
        };
        if let Some(counter) = kind.and_then(|kind| metrics.rounds.get(kind)) {
            counter.increment();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_labels_are_distinct() {
        assert_eq!(std::collections::BTreeSet::from(COMMANDS).len(), COMMANDS.len());
    }

    #[test]
    fn buckets_are_contiguous() {
        for bucket in 0..BUCKETS {
            assert_eq!(bucket_of(lower_end(bucket)), bucket);
            assert_eq!(bucket_of(lower_end(bucket + 1) - 1), bucket);
        }
        assert_eq!(bucket_of(LARGEST), BUCKETS - 1);
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn quantiles_are_accurate_to_an_eighth() {
        let histogram = Histogram::default();
        assert_eq!(histogram.read().quantile(0.5), None);
        (1..=1_000).for_each(|number| histogram.record(number));
        let reading = histogram.read();
        for (q, exact) in [(0.0, 1), (0.5, 500), (0.99, 990), (1.0, 1_000)] {
            let found = reading.quantile(q).unwrap();
            assert!((exact..=exact + exact / 8 + 1).contains(&found), "{q}: {found}");
        }
        assert_eq!((reading.count(), reading.sum), (1_000, 500_500));
        assert_eq!((reading.below(8), reading.below(512), reading.below(1 << 20)), (7, 511, 1_000));
    }

    #[test]
    fn a_difference_holds_the_values_between_two_snapshots() {
        let histogram = Histogram::default();
        histogram.record(1);
        let before = histogram.read();
        histogram.record_time(Duration::from_millis(2));
        let between = histogram.read().since(&before);
        assert_eq!((between.count(), between.sum), (1, 2_000));
        assert_eq!(between.quantile(0.5), Some(2_047));
        assert_eq!(histogram.read().since(&HistogramSnapshot::default()).count(), 2);
        let mut both = HistogramSnapshot::default();
        both.add(&before);
        both.add(&between);
        assert_eq!(both, histogram.read());
    }

    #[test]
    fn every_command_has_its_name() {
        let kind = |command: Command| CommandKind::from(&command).name();
        assert_eq!(kind(Command::Get), "get");
        assert_eq!(kind(Command::IncrBy(1)), "incrby");
        assert_eq!(kind(Command::Type), "type");
        assert_eq!(kind(Command::Rewrite), "rewrite");
    }
}
