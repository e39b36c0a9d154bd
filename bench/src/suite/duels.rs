//! Paired runs ("duels"): two systems run side by side, and receive the same write load
//! alternately.
//!
//! The speed of a shared host can change by half within a minute. Ratios therefore come from runs
//! that are one second apart, after both systems have warmed up. The idle system still does its
//! background work.

use super::servers::Group;
use crate::meter::Record;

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
    /// The 99th percentile latency while both systems are offered half of SimpleDynamo's rate.
    Tail,
    /// CPU time while SimpleDynamo has ten times more keys than its caches hold.
    ManyKeys,
}

impl Scenario {
    /// Returns the metric to compare, and its unit.
    pub fn metric(self) -> (fn(&Record) -> f64, &'static str) {
        match self {
            Scenario::Rate | Scenario::Pipelined => (|run| run.ops_per_second, "writes/s"),
            Scenario::Tail => (|run| run.p99_us, "p99, µs"),
            Scenario::ManyKeys => {
                (|run| run.server_cpu_us.unwrap_or(f64::NAN), "CPU, µs per write")
            }
        }
    }
}

#[derive(Clone, Copy)]
pub struct Duel {
    pub cluster: Group,
    /// The system to compare with. Redis and Valkey receive `WAIT 1` after writes.
    pub baseline: Group,
    pub scenario: Scenario,
}

impl Duel {
    pub fn name(self) -> String {
        let scenario = match self.scenario {
            Scenario::Rate => "rate",
            Scenario::Pipelined => "pipelined",
            Scenario::Tail => "tail",
            Scenario::ManyKeys => "many-keys",
        };
        format!("{}/{}/{scenario}", self.cluster.name(), self.baseline.name())
    }
}

const SYNC: Group = Group::Dynamo { chain: false, sync: true };
const OS: Group = Group::Dynamo { chain: false, sync: false };

const fn duel(cluster: Group, baseline: Group, scenario: Scenario) -> Duel {
    Duel { cluster, baseline, scenario }
}

/// All duels, in report order.
pub const DUELS: [Duel; 10] = [
    duel(SYNC, Group::RedisAof, Scenario::Rate),
    duel(OS, Group::Redis, Scenario::Rate),
    duel(Group::DynamoOfThree { sync: true }, Group::RedisAof, Scenario::Rate),
    duel(Group::DynamoOfThree { sync: false }, Group::Redis, Scenario::Rate),
    duel(OS, Group::Redis, Scenario::Pipelined),
    duel(SYNC, Group::Etcd, Scenario::Rate),
    duel(SYNC, Group::ValkeyAof, Scenario::Rate),
    duel(OS, Group::Valkey, Scenario::Rate),
    duel(SYNC, Group::RedisAof, Scenario::Tail),
    duel(SYNC, SYNC, Scenario::ManyKeys),
];
