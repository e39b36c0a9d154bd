//! Execution of the suite's parts: each one measures running servers and returns records.

use super::{
    Session,
    plan::{
        Block, CACHE_VALUE, COMMANDS, FAILOVER_CLIENTS, FAILOVER_RATE, FAULT_AFTER, Part, Task,
        wait,
    },
    run_interruptible,
    servers::{Group, IDS, Servers},
};
use crate::{
    drive,
    fill::Fill,
    meter::Record,
    plan::{Fault, Plan, Workload},
    report,
};
use rustix::process::{Pid, Signal, kill_process_group};
use std::{
    io,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// The default value size in bytes.
const VALUE: usize = 100;
/// Delay between the last write and the memory measurement.
const IDLE_TIME: Duration = Duration::from_secs(5);
const HALF_PEAK_CLIENTS: usize = 64;
/// Client timeout in failover runs, in milliseconds.
const FAILOVER_TIMEOUT_MS: u64 = 1_000;
/// Index of the node that loses its disk.
const WIPED: usize = 2;
/// How long an interrupted program may take to stop its servers.
const CLEANUP_TIME: Duration = Duration::from_secs(10);

pub(super) struct Bench {
    pub(super) servers: Option<Servers>,
    pub(super) start_seconds: f64,
    /// The number and value size of the preloaded keys, if any.
    filled: Option<(u64, usize)>,
}

impl Bench {
    pub(super) fn servers(&mut self) -> io::Result<&mut Servers> {
        self.servers.as_mut().ok_or_else(|| io::Error::other("a part without servers"))
    }
}

fn measurement(kind: &str, system: &str, name: &str, value: f64, unit: &str) -> Record {
    Record {
        kind: kind.to_owned(),
        system: system.to_owned(),
        name: Some(name.to_owned()),
        value,
        unit: unit.to_owned(),
        ..Record::default()
    }
}

/// Operations per second in single-client runs. The rate is low, so that a transaction can apply
/// its writes, which happens after its reply, before the next one starts.
const SINGLE_CLIENT_RATE: f64 = 100.0;

impl Session {
    pub(super) fn bench(&self, block: &Block) -> io::Result<Bench> {
        match block.group {
            Some(group) => self.start_servers(group, &self.data, block.limits),
            None => Ok(Bench { servers: None, start_seconds: 0.0, filled: None }),
        }
    }

    pub(super) fn start_servers(
        &self,
        group: Group,
        dir: &Path,
        limits: &str,
    ) -> io::Result<Bench> {
        let released = self.here.join("../target/rival/release/dynamo");
        let program =
            if matches!(group, Group::Released { .. }) { &released } else { &self.dynamo };
        let servers = Servers::start(group, program, dir, limits, &self.interrupt)?;
        Ok(Bench { servers: Some(servers), start_seconds: 0.0, filled: None })
    }

    pub(super) fn part(
        &mut self,
        bench: &mut Bench,
        block: &Block,
        part: &Part,
    ) -> io::Result<Vec<Record>> {
        self.interrupt.check()?;
        match &part.task {
            Task::Start => Ok(vec![self.start(bench)?]),
            Task::Simulation(nodes) => self.simulation(*nodes),
            Task::Micro => self.micro(),
            Task::Script(script) => self.script(script),
            Task::Duel(duel) => self.duel(bench, *duel),
            Task::Overload { system } => self.overload(bench, system),
            task => {
                let refill = if let Task::Run { refill, .. } = task { *refill } else { None };
                self.fill(bench, refill.unwrap_or((block.fill, VALUE)))?;
                self.with_keys(bench, block, task)
            }
        }
    }

    fn with_keys(&self, bench: &mut Bench, block: &Block, task: &Task) -> io::Result<Vec<Record>> {
        match task {
            Task::Run { kind, system, round, workload, connections, pipeline, .. } => {
                let mut plan = self.plan(bench, system)?;
                plan.kind = (*kind).to_owned();
                (plan.round, plan.workload) = (*round, *workload);
                (plan.connections, plan.pipeline) = (*connections, *pipeline);
                if *kind == COMMANDS && *connections == 1 {
                    plan.rate = SINGLE_CLIENT_RATE;
                }
                Ok(vec![self.drive(plan)?])
            }
            Task::HalfPeak { system, workload } => self.half_peak(bench, system, *workload),
            Task::Failover { fault, victim } => self.failover(bench, *fault, *victim),
            Task::Memory => self.memory(bench, block.fill),
            Task::Restart => Ok(vec![self.restart(bench, block.fill)?]),
            Task::CatchUp => Ok(vec![self.catch_up(bench)?]),
            Task::CacheMemory => self.cache_memory(bench),
            Task::Start
            | Task::Simulation(_)
            | Task::Micro
            | Task::Script(_)
            | Task::Duel(_)
            | Task::Overload { .. } => Ok(Vec::new()),
        }
    }

    /// Preloads the keys, unless they are already there.
    pub(super) fn fill(&self, bench: &mut Bench, wanted: (u64, usize)) -> io::Result<()> {
        if bench.filled == Some(wanted) {
            return Ok(());
        }
        let servers = bench.servers()?;
        let (keys, value_bytes) = wanted;
        let address = servers.addresses.clone();
        let fill = Fill { protocol: servers.protocol, address, keys, value_bytes };
        run_interruptible(
            &self.interrupt,
            fill.run(|progress| self.progress(&format!("  {progress}"))),
        )?;
        bench.filled = Some(wanted);
        Ok(())
    }

    pub(super) fn plan(&self, bench: &mut Bench, system: &str) -> io::Result<Plan> {
        let (keys, value_bytes) = bench.filled.unwrap_or((self.settings.keys, VALUE));
        let servers = bench.servers()?;
        Ok(Plan {
            wait: wait(system),
            keys,
            value_bytes,
            warmup: self.settings.warmup,
            seconds: self.settings.seconds,
            server_pid: servers.pids(),
            cluster: servers.group.is_cluster_aware(),
            ..Plan::new(system, servers.protocol, &servers.load_addresses())
        })
    }

    pub(super) fn drive(&self, plan: Plan) -> io::Result<Record> {
        run_interruptible(&self.interrupt, drive::run(plan))
    }

    fn half_peak(
        &self,
        bench: &mut Bench,
        system: &str,
        workload: Workload,
    ) -> io::Result<Vec<Record>> {
        let best = report::best(&self.records, system, workload);
        if best == 0.0 {
            return Err(io::Error::other(format!("measure throughput/{system} first")));
        }
        let plan = self.plan(bench, system)?;
        let record = self.drive(Plan {
            kind: "half-peak".to_owned(),
            workload,
            connections: HALF_PEAK_CLIENTS,
            rate: (best / 2.0).round(),
            seconds: 2.0 * self.settings.seconds,
            ..plan
        })?;
        Ok(vec![record])
    }

    fn failover(
        &self,
        bench: &mut Bench,
        fault: Fault,
        victim: Option<usize>,
    ) -> io::Result<Vec<Record>> {
        let servers = bench.servers()?;
        let group = servers.group;
        if group == Group::Redis {
            servers.start_sentinels()?;
        }
        let at = match victim {
            Some(at) => at,
            None => servers.leader()?,
        };
        let (pid, address) = (servers.pid(at), servers.addresses[at]);
        let (sentinel, title) = (servers.sentinels.clone(), servers.title(at));
        let plan = self.plan(bench, group.name())?;
        let record = self.drive(Plan {
            kind: "failover".to_owned(),
            workload: Workload::Mixed,
            connections: FAILOVER_CLIENTS,
            rate: FAILOVER_RATE,
            seconds: FAULT_AFTER + self.settings.after_fault,
            timeout: FAILOVER_TIMEOUT_MS,
            sentinel,
            fault: Some(fault),
            victim_pid: pid,
            victim: Some(address),
            fault_after: FAULT_AFTER,
            note: Some(if group.is_dynamo() { title } else { "the leader".to_owned() }),
            ..plan
        })?;
        let servers = bench.servers()?;
        match fault {
            Fault::Stop => servers.resume(at)?,
            Fault::Kill => servers.kill(at)?,
        }
        if group.is_dynamo() {
            if fault == Fault::Kill {
                servers.launch(at)?;
            }
            servers.wait_in_sync(at)?;
        }
        Ok(vec![record])
    }

    fn start(&self, bench: &mut Bench) -> io::Result<Record> {
        let (seconds, servers) = (bench.start_seconds, bench.servers()?);
        Ok(measurement("start", servers.group.name(), "first start, empty", seconds, "s"))
    }

    fn restart(&self, bench: &mut Bench, keys: u64) -> io::Result<Record> {
        let servers = bench.servers()?;
        servers.stop()?;
        let begun = Instant::now();
        servers.launch_all()?;
        let seconds = begun.elapsed().as_secs_f64();
        let name = format!("restart with {} keys", report::thousands(keys as f64));
        Ok(measurement("start", servers.group.name(), &name, seconds, "s"))
    }

    fn memory(&self, bench: &mut Bench, keys: u64) -> io::Result<Vec<Record>> {
        self.interrupt.sleep(IDLE_TIME)?;
        let servers = bench.servers()?;
        let mut records = Vec::new();
        for at in 0..servers.pids().len() {
            let stored = if servers.group.is_dynamo() {
                servers.status(at)?["rows"].as_u64().unwrap_or_default()
            } else {
                keys
            };
            let megabytes = servers.resident(at)? as f64 / 1e6;
            let (system, title) = (servers.group.name(), servers.title(at));
            records.push(Record {
                keys: stored,
                ..measurement("memory", system, &title, megabytes, "MB")
            });
        }
        Ok(records)
    }

    fn catch_up(&self, bench: &mut Bench) -> io::Result<Record> {
        let servers = bench.servers()?;
        // A new cluster may not be fully replicated, so wait before wiping a node's data.
        servers.wait_in_sync(WIPED)?;
        servers.kill(WIPED)?;
        servers.wipe(WIPED)?;
        let begun = Instant::now();
        servers.launch(WIPED)?;
        let status = servers.wait_in_sync(WIPED)?;
        let seconds = begun.elapsed().as_secs_f64();
        let stored = status["rows"].as_f64().unwrap_or_default();
        if stored == 0.0 {
            return Err(io::Error::other("the node reports being in sync, but has no keys"));
        }
        let name = format!(
            "node {} loses its disk: {} keys recovered after {seconds:.1} s, including startup",
            IDS[WIPED],
            report::thousands(stored)
        );
        Ok(measurement("catch-up", servers.group.name(), &name, stored / seconds, "keys/s"))
    }

    fn cache_memory(&self, bench: &mut Bench) -> io::Result<Vec<Record>> {
        let keys = self.settings.cache_keys;
        let servers = bench.servers()?;
        let system = servers.group.name();
        let mut records = Vec::new();
        for (at, id) in IDS.iter().enumerate() {
            let resident = servers.resident(at)? as f64 / 1e6;
            let status = servers.status(at)?;
            let rows = status["rows"].as_f64().unwrap_or_default();
            let values = rows * CACHE_VALUE as f64 / 1e6;
            let name = format!("node {id}: resident, with {values:.0} MB of values");
            records.push(Record { keys, ..measurement("cache", system, &name, resident, "MB") });
        }
        Ok(records)
    }

    /// Runs a program until it exits or the suite is interrupted, and returns its output.
    pub(super) fn output(&self, mut command: Command) -> io::Result<String> {
        let path = self.file.with_extension("out");
        command.stdout(std::fs::File::create(&path)?).stdin(Stdio::null());
        command.process_group(0);
        let mut child = command.spawn()?;
        let ended = loop {
            if let Some(ended) = child.try_wait()? {
                break ended;
            }
            if let Err(interrupted) = self.interrupt.sleep(Duration::from_millis(50)) {
                // Signal the whole process group, so that the program's children end too.
                if let Some(group) = Pid::from_raw(child.id().cast_signed()) {
                    kill_process_group(group, Signal::INT)?;
                    let until = Instant::now() + CLEANUP_TIME;
                    while child.try_wait()?.is_none() && Instant::now() < until {
                        std::thread::sleep(super::POLL_EVERY);
                    }
                    // This fails if all processes have ended.
                    let _ = kill_process_group(group, Signal::KILL);
                }
                child.wait()?;
                return Err(interrupted);
            }
        };
        let text = std::fs::read_to_string(&path)?;
        std::fs::remove_file(path)?;
        if ended.success() { Ok(text) } else { Err(io::Error::other(format!("{ended}"))) }
    }

    fn simulation(&self, nodes: u32) -> io::Result<Vec<Record>> {
        let mut command = Command::new(self.built("examples/ring_sizes"));
        command.arg(nodes.to_string());
        let text = self.output(command)?;
        let line = |line: &str| serde_json::from_str(line).map_err(io::Error::other);
        text.lines().map(line).collect()
    }

    /// The path of one of this package's executables.
    pub(super) fn built(&self, name: &str) -> PathBuf {
        self.here.join("../target/bench/release").join(name)
    }

    fn micro(&self) -> io::Result<Vec<Record>> {
        let mut command = Command::new("cargo");
        command.args(["bench", "--quiet", "--bench", "micro", "--manifest-path"]);
        command.arg(self.here.join("Cargo.toml"));
        command.arg("--target-dir").arg(self.here.join("../target/bench"));
        let text = self.output(command)?;
        Ok(vec![measurement("micro", "", &text, 0.0, "")])
    }
}
