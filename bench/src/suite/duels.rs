//! Duels: two systems are up at the same time, and take the same load of writes in turn.
//!
//! A shared machine changes its speed by half within a minute. So the ratios that the ring is judged by come from runs that
//! are a second apart, after both systems have been under load for a while.
//!
//! Caveat: the system that waits for its turn still does its upkeep.

use super::servers::Group;
use crate::meter::Record;

/// The kind of their records. A record's system is one of [`SIDES`], its name that of its duel.
pub const KIND: &str = "duel";
/// The ring, and what it is compared with.
pub const SIDES: [&str; 2] = ["ring", "rival"];

/// What a duel is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Contest {
    /// Writes a second.
    Rate,
    /// The same with 16 writes in each client's pipeline.
    Pipelined,
    /// The 99th percentile while both are offered half of the ring's rate.
    Tail,
    /// Processor time while the ring has ten times more keys than its caches hold.
    ManyKeys,
}

impl Contest {
    /// The figure of a run, and its unit.
    pub fn figure(self) -> (fn(&Record) -> f64, &'static str) {
        match self {
            Contest::Rate | Contest::Pipelined => (|run| run.ops_per_second, "writes/s"),
            Contest::Tail => (|run| run.p99_us, "p99, µs"),
            Contest::ManyKeys => (|run| run.server_cpu_us.unwrap_or(f64::NAN), "CPU, µs a write"),
        }
    }
}

/// Two systems and what is compared.
#[derive(Clone, Copy)]
pub struct Duel {
    pub ring: Group,
    /// Redis and Valkey are sent `WAIT 1`.
    pub rival: Group,
    pub contest: Contest,
}

impl Duel {
    /// Words with slashes between.
    pub fn name(self) -> String {
        let contest = match self.contest {
            Contest::Rate => "rate",
            Contest::Pipelined => "pipelined",
            Contest::Tail => "tail",
            Contest::ManyKeys => "many-keys",
        };
        format!("{}/{}/{contest}", self.ring.name(), self.rival.name())
    }
}

const SYNC: Group = Group::Ring { chain: false, sync: true };
const OS: Group = Group::Ring { chain: false, sync: false };

const fn duel(ring: Group, rival: Group, contest: Contest) -> Duel {
    Duel { ring, rival, contest }
}

/// All, in the order of the report.
pub const DUELS: [Duel; 10] = [
    duel(SYNC, Group::RedisAof, Contest::Rate),
    duel(OS, Group::Redis, Contest::Rate),
    duel(Group::RingOfThree { sync: true }, Group::RedisAof, Contest::Rate),
    duel(Group::RingOfThree { sync: false }, Group::Redis, Contest::Rate),
    duel(OS, Group::Redis, Contest::Pipelined),
    duel(SYNC, Group::Etcd, Contest::Rate),
    duel(SYNC, Group::ValkeyAof, Contest::Rate),
    duel(OS, Group::Valkey, Contest::Rate),
    duel(SYNC, Group::RedisAof, Contest::Tail),
    duel(SYNC, SYNC, Contest::ManyKeys),
];
