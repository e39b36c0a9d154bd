//! Paired runs ("duels"): two systems run side by side, and receive their load in turns.
//!
//! The speed of a shared host can change by half within a minute. Ratios therefore come from
//! consecutive turns, after both systems have warmed up. The idle system still does its background
//! work.

use super::servers::Group;
use crate::{meter::Record, plan::Workload};

/// The `kind` field in the results of a paired run. Their `system` field is one of [`SIDES`].
pub const KIND: &str = "duel";
/// The names under which a paired run's results are stored: SimpleDynamo's, then the other
/// system's.
pub const SIDES: [&str; 2] = ["ring", "rival"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// Writes per second.
    Rate,
    /// Writes per second with a pipeline depth of 16.
    Pipelined,
    /// Reads per second.
    ReadRate,
    /// Reads per second with a pipeline depth of 16.
    PipelinedReads,
    /// The 99th percentile latency while both systems are offered half of SimpleDynamo's rate.
    Tail,
    /// CPU time of a write.
    WriteCpu,
    /// CPU time of a read.
    ReadCpu,
    /// CPU time of a write to a new key. The baseline overwrites its keys.
    NewKeys,
    /// The 99th percentile latency of reads of a few keys, while other clients read all keys.
    WarmTail,
}

impl Scenario {
    /// Returns the metric to compare, and its unit.
    pub fn metric(self) -> (fn(&Record) -> f64, &'static str) {
        let cpu = |run: &Record| run.server_cpu_us.unwrap_or(f64::NAN);
        match self {
            Scenario::Rate | Scenario::Pipelined => (|run| run.ops_per_second, "writes/s"),
            Scenario::ReadRate | Scenario::PipelinedReads => (|run| run.ops_per_second, "reads/s"),
            Scenario::Tail | Scenario::WarmTail => (|run| run.p99_us, "p99, µs"),
            Scenario::WriteCpu | Scenario::NewKeys => (cpu, "CPU, µs per write"),
            Scenario::ReadCpu => (cpu, "CPU, µs per read"),
        }
    }

    /// The report's name for the operations of a scenario that compares rates.
    pub fn operations(self) -> Option<&'static str> {
        match self {
            Scenario::Rate => Some("writes"),
            Scenario::ReadRate => Some("reads"),
            Scenario::Pipelined => Some("pipelined writes"),
            Scenario::PipelinedReads => Some("pipelined reads"),
            _ => None,
        }
    }

    pub fn pipeline(self) -> usize {
        if matches!(self, Scenario::Pipelined | Scenario::PipelinedReads) { 16 } else { 1 }
    }

    /// The workloads of the two sides.
    pub fn workloads(self) -> [Workload; 2] {
        match self {
            Scenario::ReadRate
            | Scenario::PipelinedReads
            | Scenario::ReadCpu
            | Scenario::WarmTail => [Workload::Read; 2],
            Scenario::NewKeys => [Workload::NewKeys, Workload::Write],
            _ => [Workload::Write; 2],
        }
    }

    fn name(self) -> &'static str {
        match self {
            Scenario::Rate => "rate",
            Scenario::Pipelined => "pipelined",
            Scenario::ReadRate => "read-rate",
            Scenario::PipelinedReads => "pipelined-reads",
            Scenario::Tail => "tail",
            Scenario::WriteCpu => "write-cpu",
            Scenario::ReadCpu => "read-cpu",
            Scenario::NewKeys => "new-keys",
            Scenario::WarmTail => "warm-tail",
        }
    }
}

/// The keys that the two sides hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// Both hold the suite's default number of keys, which fit into their caches.
    Warm,
    /// SimpleDynamo holds this many millions of keys.
    Millions(u64),
    /// SimpleDynamo holds [`ON_DISK_KEYS`] values of [`ON_DISK_VALUE`] bytes, and the kernel may not
    /// cache their files. A baseline of another kind holds the same.
    OnDisk,
}

/// These take 600 MB per node on average, six times the sum of its caches.
pub const ON_DISK_KEYS: u64 = 1_000_000;
pub const ON_DISK_VALUE: usize = 1_000;

#[derive(Clone, Copy)]
pub struct Duel {
    pub cluster: Group,
    /// The system to compare with. Redis and Valkey receive `WAIT 1` after writes.
    pub baseline: Group,
    pub data: Data,
    /// Measured one after another, on the same servers.
    pub scenarios: &'static [Scenario],
}

impl Duel {
    pub fn name(self) -> String {
        let data = match self.data {
            Data::Warm => "warm".to_owned(),
            Data::Millions(millions) => format!("{millions}m-keys"),
            Data::OnDisk => "on-disk".to_owned(),
        };
        format!("{}/{}/{data}", self.cluster.name(), self.baseline.name())
    }

    pub fn name_of(self, scenario: Scenario) -> String {
        format!("{}/{}", self.name(), scenario.name())
    }

    /// The results of a scenario, for each side.
    pub fn turns(self, scenario: Scenario, records: &[Record]) -> [Vec<Record>; 2] {
        let name = Some(self.name_of(scenario));
        SIDES.map(|side| {
            records.iter().filter(|run| run.system == side && run.name == name).cloned().collect()
        })
    }

    /// The number of keys and the size of their values, for each side.
    pub fn contents(self, warm_keys: u64) -> [(u64, usize); 2] {
        let (warm, on_disk) = ((warm_keys, 100), (ON_DISK_KEYS, ON_DISK_VALUE));
        match self.data {
            Data::Warm => [warm; 2],
            Data::Millions(millions) => [(millions * 1_000_000, 100), warm],
            Data::OnDisk if self.baseline == self.cluster => [on_disk, (10_000, ON_DISK_VALUE)],
            Data::OnDisk => [on_disk; 2],
        }
    }
}

const SYNC: Group = Group::DEFAULT;
const OS: Group = Group::Dynamo { chain: false, sync: false };

const fn warm(cluster: Group, baseline: Group, scenarios: &'static [Scenario]) -> Duel {
    Duel { cluster, baseline, data: Data::Warm, scenarios }
}

use Scenario::{
    NewKeys, Pipelined, PipelinedReads, Rate, ReadCpu, ReadRate, Tail, WarmTail, WriteCpu,
};

/// All duels, in report order. Only the full suite has the last one. Pipelined writes come last
/// in a duel, because they can leave replicas behind, whose repair would slow later turns.
pub const DUELS: [Duel; 17] = [
    warm(SYNC, SYNC, &[NewKeys]),
    warm(SYNC, Group::RedisAof, &[Rate, ReadRate, Tail, PipelinedReads, Pipelined]),
    warm(OS, Group::Redis, &[Rate, Pipelined]),
    warm(Group::Slots { sync: true }, Group::RedisAof, &[Rate]),
    warm(Group::Slots { sync: false }, Group::Redis, &[Rate]),
    warm(Group::DynamoOfThree { sync: true }, Group::RedisAof, &[Rate]),
    warm(Group::DynamoOfThree { sync: false }, Group::Redis, &[Rate]),
    warm(SYNC, Group::Released { sync: true }, &[Rate, ReadRate]),
    warm(OS, Group::Released { sync: false }, &[Rate, Pipelined]),
    warm(SYNC, Group::Etcd, &[Rate, ReadRate, PipelinedReads, Pipelined]),
    warm(SYNC, Group::ValkeyAof, &[Rate]),
    warm(OS, Group::Valkey, &[Rate]),
    warm(SYNC, Group::Kvrocks, &[Rate, ReadRate]),
    Duel { data: Data::Millions(2), ..warm(SYNC, SYNC, &[ReadCpu, WriteCpu]) },
    Duel { data: Data::OnDisk, ..warm(SYNC, SYNC, &[WarmTail]) },
    Duel { data: Data::OnDisk, ..warm(SYNC, Group::Kvrocks, &[ReadRate, Rate]) },
    Duel { data: Data::Millions(10), ..warm(SYNC, SYNC, &[ReadCpu, WriteCpu]) },
];
