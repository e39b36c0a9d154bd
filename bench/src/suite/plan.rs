//! The suite's schedule: what is measured, in which order, and the estimated durations.
//!
//! A [`Block`] uses one set of running servers. A [`Part`] is the smallest unit that can be
//! selected or repeated. Every round covers each system once, so that a host that slows down
//! affects all alike.
//!
//! The estimates are for an idle host with two slow cores. A slower host takes longer; no run is
//! cut short.

use super::{
    duels::{self, DUELS, Data, Duel},
    overload::{self, CAPACITY_CLIENTS, LOADS},
    scripts::{SCRIPTS, Script},
    servers::{Group, IDS},
    turns::SETTLING,
};
use crate::plan::{Fault, Workload};
use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Size {
    Quick,
    Default,
    Full,
}

impl Size {
    pub fn name(self) -> &'static str {
        match self {
            Size::Quick => "quick",
            Size::Default => "default",
            Size::Full => "full",
        }
    }
}

/// The parameters of one suite size: quick, default or full.
pub struct Settings {
    pub rounds: u32,
    /// Seconds of measurement per run.
    pub seconds: f64,
    pub warmup: f64,
    /// The default number of preloaded keys.
    pub keys: u64,
    /// Pairs of client count and pipeline depth.
    shapes: &'static [(usize, usize)],
    workloads: &'static [Workload],
    /// Server configurations that get only the few runs listed in [`SECONDARY`].
    secondary: &'static [Group],
    /// Seconds that a failover run continues after the fault.
    pub after_fault: f64,
    /// Indexes of the nodes that failover runs kill or stop.
    victims: &'static [usize],
    /// Seconds of measurement per overload run.
    pub overload_seconds: f64,
    /// Seconds of warm-up per overload run, during which an excess load fills the pool.
    pub overload_warmup: f64,
    /// The number of keys for the memory, restart and catch-up measurements.
    pub many_keys: u64,
    key_counts: &'static [u64],
    value_sizes: &'static [usize],
    client_counts: &'static [usize],
    /// The number of keys, of [`CACHE_VALUE`] bytes each, in runs with more data than memory.
    pub cache_keys: u64,
    ring_sizes: &'static [u32],
    /// How many of the paired comparisons in [`DUELS`] to run.
    duels: usize,
    /// The turns of each side in a paired comparison.
    pub duel_pairs: u32,
    /// Seconds of measurement per turn.
    pub turn_seconds: f64,
    /// Seconds of warm-up per turn. They must cover the latency of etcd's pipelined reads.
    pub turn_warmup: f64,
}

/// Value size in bytes for runs with more data than memory.
pub const CACHE_VALUE: usize = 4_000;
/// The most bytes of data in the runs that vary the value size, so that all data is cached.
const SIZES_BYTES: u64 = 32 << 20;
/// Operations offered per second in failover runs.
pub const FAILOVER_RATE: f64 = 2_000.0;
pub const FAILOVER_CLIENTS: usize = 32;
/// Seconds from the start of the measurement to the fault.
pub const FAULT_AFTER: f64 = 2.0;
/// Seconds of one warm-up before paired runs.
pub const DUEL_WARMUP: f64 = 3.0;

use Workload::{Mixed, Read, Write, Zipf};

/// The `kind` field in the results of runs that compare other write commands with `SET`.
pub const COMMANDS: &str = "commands";

/// The (clients, pipeline depth) pairs and the workloads of groups that get only a few runs.
const SECONDARY: (&[(usize, usize)], &[Workload]) = (&[(64, 1), (64, 16)], &[Write, Read]);

/// The systems on which write commands other than `SET` are measured.
const COMPARED: [&str; 2] = ["redis-aof-wait", "ring-sync"];

const QUICK: Settings = Settings {
    rounds: 1,
    seconds: 0.4,
    warmup: 0.1,
    keys: 20_000,
    shapes: &[(1, 1), (64, 1), (64, 16)],
    workloads: &[Write, Read, Mixed, Zipf],
    secondary: &[Group::DynamoOfThree { sync: true }],
    after_fault: 4.0,
    victims: &[2],
    overload_seconds: 0.5,
    overload_warmup: 0.2,
    many_keys: 100_000,
    key_counts: &[10_000, 100_000],
    value_sizes: &[10, 1_000, 100_000, 1 << 20],
    client_counts: &[1, 64, 1_000],
    cache_keys: 20_000,
    ring_sizes: &[5, 20],
    duels: DUELS.len() - 1,
    duel_pairs: 3,
    turn_seconds: 0.5,
    turn_warmup: 0.5,
};

const DEFAULT: Settings = Settings {
    rounds: 3,
    seconds: 1.0,
    warmup: 0.2,
    keys: 100_000,
    shapes: &[(1, 1), (16, 1), (64, 1), (256, 1), (1, 16), (16, 16), (64, 16), (256, 16)],
    secondary: &[
        Group::ValkeyAof,
        Group::DynamoOfThree { sync: true },
        Group::Valkey,
        Group::DynamoOfThree { sync: false },
    ],
    after_fault: 6.0,
    victims: &[0, 1, 2, 3, 4],
    overload_seconds: 3.0,
    overload_warmup: 1.0,
    many_keys: 1_000_000,
    key_counts: &[10_000, 100_000, 1_000_000],
    value_sizes: &[10, 100, 1_000, 10_000, 100_000, 1 << 20],
    client_counts: &[1, 16, 64, 256, 1_000, 5_000],
    // These keys take 384 MB per node on average, ten times the sum of the record cache (4 MiB) and
    // the block cache (32 MiB).
    cache_keys: 160_000,
    ring_sizes: &[5, 10, 20, 30, 50],
    duel_pairs: 5,
    turn_seconds: 3.0,
    ..QUICK
};

const FULL: Settings = Settings {
    seconds: 5.0,
    warmup: 1.0,
    overload_seconds: 60.0,
    overload_warmup: 5.0,
    duels: DUELS.len(),
    duel_pairs: 9,
    turn_seconds: 5.0,
    turn_warmup: 1.0,
    key_counts: &[10_000, 100_000, 1_000_000, 10_000_000],
    ..DEFAULT
};

impl Size {
    pub fn settings(self) -> &'static Settings {
        match self {
            Size::Quick => &QUICK,
            Size::Default => &DEFAULT,
            Size::Full => &FULL,
        }
    }

    /// Whether a run of this size includes a part. Filters select among all parts.
    pub fn selects(self, name: &str, only: &[String]) -> bool {
        match self {
            _ if !only.is_empty() => chosen(name, only),
            Size::Quick => is_core(name),
            Size::Default => is_core(name) || SCRIPTS.iter().any(|script| script.name == name),
            Size::Full => true,
        }
    }
}

/// Whether a part is in the core of the suite: the default configuration beside Redis and etcd.
fn is_core(name: &str) -> bool {
    let is_compared =
        |system| matches!(system, "ring-sync" | "etcd" | "redis-aof" | "redis-aof-wait");
    match name.split('/').collect::<Vec<_>>()[..] {
        ["duel", "ring-sync", "redis-aof" | "etcd", "warm"] | ["failover", "redis", ..] => true,
        ["throughput", system, "write" | "read", "1" | "64" | "256", "1", _]
        | ["half-peak" | "failover" | "overload", system, ..]
        | ["start" | "memory" | "restart" | "catch-up", system] => is_compared(system),
        _ => false,
    }
}

/// Parts that share one set of running servers.
pub struct Block {
    pub title: String,
    /// The servers to start, if any.
    pub group: Option<Group>,
    /// Lines for the `[limits]` section of cluster.toml.
    pub limits: &'static str,
    /// The number of 100 B values to preload.
    pub fill: u64,
    pub parts: Vec<Part>,
}

pub struct Part {
    /// A path such as `throughput/ring-sync/write/64/1/r2`.
    pub name: String,
    /// Estimated duration.
    pub seconds: f64,
    pub task: Task,
}

pub enum Task {
    /// One closed-loop run.
    Run {
        kind: &'static str,
        system: &'static str,
        round: u32,
        workload: Workload,
        connections: usize,
        pipeline: usize,
        /// The key count and value size to preload, if this run needs other data than its servers
        /// were started with.
        refill: Option<(u64, usize)>,
    },
    /// Alternating runs of SimpleDynamo and the system that it is compared with.
    Duel(Duel),
    /// An open loop at half of the best measured rate.
    HalfPeak {
        system: &'static str,
        workload: Workload,
    },
    /// Kills or stops the node with this index, or the leader.
    Failover {
        fault: Fault,
        victim: Option<usize>,
    },
    /// Closed loops that find the capacity, and open loops at multiples of it.
    Overload {
        system: &'static str,
    },
    /// Startup time on an empty directory.
    Start,
    /// Resident memory of every server.
    Memory,
    /// Restart time of all servers.
    Restart,
    /// Catch-up rate of a node that lost its disk.
    CatchUp,
    /// Resident memory with more data than memory.
    CacheMemory,
    /// Message counts in a simulated cluster with this many nodes.
    Simulation(u32),
    Micro,
    Script(&'static Script),
}

fn part(name: String, seconds: f64, task: Task) -> Part {
    Part { name, seconds, task }
}

/// The report's names for a group's configurations. `-wait` sends `WAIT 1`.
pub fn systems(group: Group) -> &'static [&'static str] {
    match group {
        Group::Redis => &["redis", "redis-wait"],
        Group::RedisAof => &["redis-aof", "redis-aof-wait"],
        Group::Valkey => &["valkey-wait"],
        Group::ValkeyAof => &["valkey-aof-wait"],
        Group::Etcd => &["etcd"],
        Group::Dynamo { chain: false, sync: true } => &["ring-sync"],
        Group::Dynamo { chain: false, sync: false } => &["ring-os"],
        Group::Dynamo { chain: true, sync: true } => &["chain-sync"],
        Group::Dynamo { chain: true, sync: false } => &["chain-os"],
        Group::DynamoOfThree { sync: true } => &["ring3-sync"],
        Group::DynamoOfThree { sync: false } => &["ring3-os"],
        Group::Slots { .. } | Group::Released { .. } | Group::Kvrocks => &[],
    }
}

/// Returns the number of replicas to `WAIT` for after each write.
pub fn wait(system: &str) -> u32 {
    u32::from(system.ends_with("-wait"))
}

fn word(workload: Workload) -> &'static str {
    match workload {
        Write => "write",
        Read => "read",
        Mixed => "mixed",
        Zipf => "zipf",
        Workload::NewKeys => "new-keys",
        Workload::List => "list",
        Workload::Hash => "hash",
        Workload::Set => "set",
        Workload::SortedSet => "sorted-set",
        Workload::Script => "script",
        Workload::Two => "two-keys",
        Workload::Ten => "ten-keys",
    }
}

impl Settings {
    /// Returns all blocks of the suite, in execution order.
    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks: Vec<_> =
            DUELS.iter().take(self.duels).map(|duel| self.duel(*duel)).collect();
        for round in 1..=self.rounds {
            let groups = Group::ALL.iter().chain(self.secondary);
            blocks.extend(groups.map(|group| self.throughput(*group, round)));
        }
        let [quorum, chain] = [false, true].map(|chain| Group::Dynamo { chain, sync: true });
        for group in [Group::Etcd, Group::Redis, quorum, chain] {
            blocks.extend([Fault::Kill, Fault::Stop].map(|fault| self.failover(group, fault)));
        }
        for group in [Group::Etcd, Group::RedisAof, quorum, chain] {
            blocks.push(self.at_rest(group));
        }
        blocks.extend([Group::Etcd, Group::RedisAof, quorum, chain].map(|it| self.overload(it)));
        for script in &SCRIPTS {
            let part = part(script.name.to_owned(), script.seconds, Task::Script(script));
            blocks.push(without_servers(script.name, part));
        }
        blocks.extend([self.sizes(quorum), self.key_counts(quorum), self.client_counts(quorum)]);
        blocks.push(self.cache(quorum));
        blocks.push(self.simulation());
        blocks
            .push(without_servers("micro-benchmarks", part("micro".to_owned(), 25.0, Task::Micro)));
        blocks
    }

    fn run_seconds(&self) -> f64 {
        self.warmup + self.seconds + 0.1
    }

    fn duel(&self, duel: Duel) -> Block {
        let turns = f64::from(self.duel_pairs) * duel.scenarios.len() as f64;
        let fills = duel.contents(self.keys).map(|(keys, bytes)| fill_seconds(keys, bytes));
        let settling = if duel.data == Data::Warm { 0.0 } else { SETTLING.as_secs_f64() };
        let warm_up = |group: Group| if group.is_dynamo() { 45.0 } else { DUEL_WARMUP };
        let runs = 2.0 * turns * (self.turn_warmup + self.turn_seconds + 0.2);
        let seconds =
            runs + warm_up(duel.cluster) + warm_up(duel.baseline) + fills[0] + fills[1] + settling;
        let parts =
            vec![part(format!("{}/{}", duels::KIND, duel.name()), seconds, Task::Duel(duel))];
        let title = format!("{} paired with {}", duel.cluster.name(), duel.baseline.name());
        Block { title, group: Some(duel.baseline), limits: "", fill: 0, parts }
    }

    fn throughput(&self, group: Group, round: u32) -> Block {
        let mut parts = Vec::new();
        let all = (self.shapes, self.workloads);
        let (shapes, workloads) = if group.is_secondary() { SECONDARY } else { all };
        for system in systems(group) {
            // WAIT does not affect reads.
            let is_applicable = |workload: &&Workload| wait(system) == 0 || **workload != Read;
            for workload in workloads.iter().filter(is_applicable).copied() {
                for (connections, pipeline) in shapes.iter().copied() {
                    let word = word(workload);
                    let name =
                        format!("throughput/{system}/{word}/{connections}/{pipeline}/r{round}");
                    let kind = "throughput";
                    let task = Task::Run {
                        kind,
                        system,
                        round,
                        workload,
                        connections,
                        pipeline,
                        refill: None,
                    };
                    parts.push(part(name, self.run_seconds(), task));
                }
            }
            if round == self.rounds && !group.is_secondary() {
                for workload in [Write, Read].iter().filter(is_applicable).copied() {
                    let name = format!("half-peak/{system}/{}", word(workload));
                    let task = Task::HalfPeak { system, workload };
                    parts.push(part(name, 2.0 * self.run_seconds(), task));
                }
            }
        }
        if round == self.rounds {
            parts.extend(self.commands(group));
        }
        let title = format!("{}, round {round} of {}", group.name(), self.rounds);
        Block { title, group: Some(group), limits: "", fill: self.keys, parts }
    }

    /// Plans a run of each write command (`SET`, `RPUSH` and so on) for those of the group's
    /// systems that are listed in `COMPARED`.
    fn commands(&self, group: Group) -> Vec<Part> {
        let compared = systems(group).iter().filter(|name| COMPARED.contains(name));
        let runs = compared.flat_map(|system| {
            let all = Workload::COMMANDS.into_iter().flat_map(|it| [(it, 1), (it, 64)]);
            // Measure latency for transactions, and throughput for the other commands.
            let all =
                all.filter(|(it, clients)| *it == Write || (it.keys() > 1) == (*clients == 1));
            all.map(move |(workload, connections)| (*system, workload, connections))
        });
        let one = |(system, workload, connections)| {
            let kind = COMMANDS;
            let name = format!("{kind}/{system}/{}/{connections}", word(workload));
            let (round, pipeline, refill) = (1, 1, None);
            let task = Task::Run { kind, system, round, workload, connections, pipeline, refill };
            part(name, self.run_seconds(), task)
        };
        runs.map(one).collect()
    }

    fn failover(&self, group: Group, fault: Fault) -> Block {
        let word = if fault == Fault::Kill { "kill" } else { "stop" };
        let victims: Vec<Option<usize>> = if group.is_dynamo() {
            self.victims.iter().map(|at| Some(*at)).collect()
        } else {
            vec![None]
        };
        let parts = victims.into_iter().map(|victim| {
            let target = victim.map_or("leader".to_owned(), |at| IDS[at].to_string());
            let name = format!("failover/{}/{word}/{target}", group.name());
            let seconds = FAULT_AFTER + self.after_fault + 3.0;
            part(name, seconds, Task::Failover { fault, victim })
        });
        let title = format!("failover of {}, {word}", group.name());
        Block { title, group: Some(group), limits: "", fill: self.keys, parts: parts.collect() }
    }

    fn overload(&self, group: Group) -> Block {
        // Redis gets `WAIT 1`, the closest that it comes to the others' guarantees.
        let system = if group == Group::RedisAof { "redis-aof-wait" } else { group.name() };
        let runs = (CAPACITY_CLIENTS.len() + LOADS.len()) as f64;
        // An open loop takes another second to connect and drain its pool.
        let seconds = runs * (self.overload_warmup + self.overload_seconds) + LOADS.len() as f64;
        let name = format!("{}/{system}", overload::KIND);
        let parts = vec![part(name, seconds, Task::Overload { system })];
        let title = format!("overload of {system}");
        Block { title, group: Some(group), limits: "", fill: 0, parts }
    }

    fn at_rest(&self, group: Group) -> Block {
        let name = group.name();
        let mut parts = vec![
            part(format!("start/{name}"), 0.1, Task::Start),
            part(format!("memory/{name}"), 5.0, Task::Memory),
            part(format!("restart/{name}"), 10.0, Task::Restart),
        ];
        if group.is_dynamo() {
            let seconds = 2.0 + self.many_keys as f64 / 25_000.0;
            parts.push(part(format!("catch-up/{name}"), seconds, Task::CatchUp));
        }
        let title = format!("{name} with {} keys", self.many_keys);
        Block { title, group: Some(group), limits: "", fill: self.many_keys, parts }
    }

    /// Plans a write run and a read run for each value of one parameter.
    fn sweep<T: Copy>(
        &self,
        group: Group,
        kind: &'static str,
        values: &[T],
        shape: impl Fn(T) -> (String, usize, Option<(u64, usize)>),
    ) -> Vec<Part> {
        let mut parts = Vec::new();
        for (value, workload) in values.iter().flat_map(|value| [(*value, Write), (*value, Read)]) {
            let (label, connections, refill) = shape(value);
            let name = format!("{kind}/{}/{label}/{}", group.name(), word(workload));
            // Reads reuse the keys that were preloaded for the writes.
            let (keys, bytes) = refill.filter(|_| workload == Write).unwrap_or_default();
            let seconds = self.run_seconds() + fill_seconds(keys, bytes);
            let system = group.name();
            let task =
                Task::Run { kind, system, round: 1, workload, connections, pipeline: 1, refill };
            parts.push(part(name, seconds, task));
        }
        parts
    }

    fn sizes(&self, group: Group) -> Block {
        let shape = |bytes: usize| {
            let keys = (SIZES_BYTES / bytes as u64).min(self.keys);
            (bytes.to_string(), 16, Some((keys, bytes)))
        };
        let parts = self.sweep(group, "sizes", self.value_sizes, shape);
        Block { title: "value sizes".to_owned(), group: Some(group), limits: "", fill: 0, parts }
    }

    fn key_counts(&self, group: Group) -> Block {
        let shape = |keys: u64| (keys.to_string(), 64, Some((keys, 100)));
        let parts = self.sweep(group, "keys", self.key_counts, shape);
        Block {
            title: "numbers of keys".to_owned(),
            group: Some(group),
            limits: "",
            fill: 0,
            parts,
        }
    }

    fn client_counts(&self, group: Group) -> Block {
        let shape = |clients: usize| (clients.to_string(), clients, None);
        let parts = self.sweep(group, "clients", self.client_counts, shape);
        let title = "numbers of clients".to_owned();
        Block { title, group: Some(group), limits: "", fill: self.keys, parts }
    }

    fn cache(&self, group: Group) -> Block {
        let shape = |keys: u64| (keys.to_string(), 64, Some((keys, CACHE_VALUE)));
        let mut parts = self.sweep(group, "cache", &[self.cache_keys], shape);
        parts.push(part("cache/memory".to_owned(), 0.1, Task::CacheMemory));
        let title = "more data than memory".to_owned();
        Block { title, group: Some(group), limits: "cache_bytes = \"4MiB\"", fill: 0, parts }
    }

    fn simulation(&self) -> Block {
        let of = |nodes: &u32| {
            part(format!("simulation/{nodes}"), 0.2 * f64::from(*nodes), Task::Simulation(*nodes))
        };
        let parts = self.ring_sizes.iter().map(of).collect();
        Block { title: "simulated clusters".to_owned(), group: None, limits: "", fill: 0, parts }
    }
}

fn without_servers(title: &str, part: Part) -> Block {
    Block { title: title.to_owned(), group: None, limits: "", fill: 0, parts: vec![part] }
}

fn fill_seconds(keys: u64, bytes: usize) -> f64 {
    keys as f64 / 20_000.0 + (keys * bytes as u64) as f64 / 20e6
}

impl Block {
    /// Estimates the seconds to start the servers, preload the keys and run `parts`.
    pub fn seconds(&self, parts: &[&Part]) -> f64 {
        let start = if self.group.is_some() { 1.5 } else { 0.0 };
        start + fill_seconds(self.fill, 100) + parts.iter().map(|part| part.seconds).sum::<f64>()
    }
}

/// Whether a part's name matches one of the filters, on whole path components.
fn chosen(name: &str, only: &[String]) -> bool {
    let name = format!("/{name}/");
    only.is_empty() || only.iter().any(|wanted| name.contains(&format!("/{wanted}/")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn minutes(size: Size) -> f64 {
        let blocks = size.settings().blocks();
        let of = |block: &Block| {
            let parts: Vec<_> =
                block.parts.iter().filter(|it| size.selects(&it.name, &[])).collect();
            if parts.is_empty() { 0.0 } else { block.seconds(&parts) }
        };
        blocks.iter().map(of).sum::<f64>() / 60.0
    }

    #[test]
    fn part_names_are_unique() {
        for size in [Size::Quick, Size::Default, Size::Full] {
            let blocks = size.settings().blocks();
            let names: Vec<_> =
                blocks.iter().flat_map(|block| &block.parts).map(|it| &it.name).collect();
            assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
        }
    }

    #[test]
    fn plans_fit_into_the_time_they_promise() {
        assert!(minutes(Size::Quick) < 8.0, "{}", minutes(Size::Quick));
        assert!(minutes(Size::Default) < 29.0, "{}", minutes(Size::Default));
    }

    #[test]
    fn parts_are_chosen_by_whole_words() {
        let name = "throughput/redis-aof/write/64/1/r2";
        let chosen = |only: &str| chosen(name, &[only.to_owned()]);
        assert!(chosen("throughput") && chosen("redis-aof") && chosen("write/64") && chosen("r2"));
        assert!(!chosen("redis") && !chosen("aof") && !chosen("write/6"));
        assert!(super::chosen(name, &[]));
    }

    #[test]
    fn the_default_run_has_the_figures_of_the_manual() {
        let parts = DEFAULT.blocks().into_iter().flat_map(|block| block.parts);
        let names: Vec<_> = parts.map(|part| part.name).collect();
        let has = |size: Size, only: &[String], word: &str| {
            names.iter().any(|name| size.selects(name, only) && chosen(name, &[word.to_owned()]))
        };
        let included = "redis-aof/warm etcd/warm throughput half-peak failover/redis overload \
                        start restart memory catch-up actors messages tables shared-connection \
                        job-queue";
        for word in included.split(' ') {
            assert!(has(Size::Default, &[], word), "{word}");
        }
        for word in ["b195911-sync", "simulation", "micro", "kvrocks", "chain-sync", "ring-os"] {
            assert!(!has(Size::Default, &[], word) && !has(Size::Quick, &[], word), "{word}");
            assert!(has(Size::Full, &[], word), "{word}");
            assert!(has(Size::Default, &[word.to_owned()], word), "{word}");
        }
    }
}
