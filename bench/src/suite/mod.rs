//! `load suite`: runs the parts of the [`plan`], and writes the report.
//!
//! Each result is appended to `bench/results/SIZE.jsonl` immediately, so an interrupted suite
//! resumes where it stopped. A part is repeated only with `--again`, or if it measured a different
//! build of SimpleDynamo.
//!
//! The suite runs on one thread, and checks for interrupts between steps.

pub mod duels;
pub mod overload;
mod parts;
pub mod plan;
pub mod servers;
mod turns;

use crate::{host, meter::Record, report};
use clap::Args;
use plan::{Block, Part, Size, chosen};
use servers::{Group, Servers};
use std::{
    fs::{self, File},
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Write},
    path::PathBuf,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// How long the host's stalls are measured before the suite.
const STALL_PROBE_TIME: Duration = Duration::from_secs(10);
/// How often a run checks for an interrupt.
const POLL_EVERY: Duration = Duration::from_millis(50);

const OVERLOAD_HELP: &str = "\
`--only overload` takes about three minutes. It measures the capacity for writes of etcd, Redis and \
SimpleDynamo, offers 0.25 to 4 times that load, and reports goodput, p99 and errors. It writes \
report-overload.svg and the section \"Overload\" of report.md, and keeps the rest of the report.";

/// `load suite`
#[derive(Args)]
#[command(after_help = OVERLOAD_HELP)]
pub struct Suite {
    /// Fewer and shorter runs: about eight minutes
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// Long runs and ten million keys: takes hours
    #[arg(long)]
    full: bool,
    /// Run only the parts whose name contains these words, such as `failover`, `ring-sync`,
    /// `write/64/1`, `overload` or `etcd`; may be repeated
    #[arg(long, value_name = "WORDS")]
    only: Vec<String>,
    /// Repeat parts that already have results
    #[arg(long)]
    again: bool,
    /// Only write the report from the stored results
    #[arg(long)]
    report: bool,
    /// Print the names of the selected parts and exit
    #[arg(long)]
    list: bool,
    /// Directory for report.md and its plots; the default is bench/, or bench/results/quick/ with
    /// --quick
    #[arg(long)]
    out: Option<PathBuf>,
    /// The directory bench/
    #[arg(long, hide = true)]
    here: PathBuf,
    /// The executable to measure
    #[arg(long, hide = true)]
    dynamo: PathBuf,
}

/// A flag that SIGINT and SIGTERM set.
#[derive(Clone)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    fn new() -> io::Result<Interrupt> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&flag))?;
        }
        Ok(Interrupt(flag))
    }

    pub fn check(&self) -> io::Result<()> {
        let wanted = self.0.load(Ordering::Relaxed);
        if wanted { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }

    /// Sleeps, and fails early on an interrupt.
    pub fn sleep(&self, time: Duration) -> io::Result<()> {
        let until = Instant::now() + time;
        loop {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            std::thread::sleep(left.min(POLL_EVERY));
        }
    }
}

/// Runs a future until it ends or is interrupted, and then drops all its tasks and connections.
pub fn run_interruptible<T>(
    interrupt: &Interrupt,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    crate::block_on(async {
        tokio::select! {
            ended = future => ended,
            interrupted = async {
                loop {
                    tokio::time::sleep(POLL_EVERY).await;
                    if let Err(error) = interrupt.check() {
                        return error;
                    }
                }
            } => Err(interrupted),
        }
    })
}

/// One invocation of the suite.
struct Session {
    settings: &'static plan::Settings,
    dynamo: PathBuf,
    /// Hash of the measured executable.
    build: String,
    /// The directory `bench/`.
    here: PathBuf,
    /// The servers' data directory. It is in the repository, so that it is on a real disk.
    data: PathBuf,
    file: PathBuf,
    records: Vec<Record>,
    interrupt: Interrupt,
    began: Instant,
    failed: usize,
}

impl Suite {
    fn size(&self) -> Size {
        match self {
            _ if self.quick => Size::Quick,
            _ if self.full => Size::Full,
            _ => Size::Default,
        }
    }

    /// The names of the parts that `--only` selects.
    fn selected(&self) -> Vec<String> {
        let parts = self.size().settings().blocks().into_iter().flat_map(|block| block.parts);
        parts.map(|part| part.name).filter(|name| chosen(name, &self.only)).collect()
    }

    /// Whether only overload parts are selected. Their section of the report is self-contained, so
    /// it can be replaced without the results of other parts.
    fn is_overload_only(&self) -> bool {
        let selected = self.selected();
        let is_overload = |name: &String| name.split('/').next() == Some(overload::KIND);
        !selected.is_empty() && selected.iter().all(is_overload)
    }

    pub fn run(self) -> io::Result<()> {
        let size = self.size();
        let mut blocks = size.settings().blocks();
        if self.list {
            let mut out = io::stdout().lock();
            return self.selected().iter().try_for_each(|name| writeln!(out, "{name}"));
        }
        let results = self.here.join("results");
        fs::create_dir_all(&results)?;
        let _lock = lock(&results)?;
        let mut session = Session::open(&self, size, &results)?;
        if !self.report {
            blocks.retain(|block| block.group.is_none_or(Group::is_installed));
            session.measure(&blocks, &self)?;
        }
        let out = self.out.clone().unwrap_or_else(|| match size {
            Size::Quick => results.join("quick"),
            Size::Default | Size::Full => self.here.clone(),
        });
        fs::create_dir_all(&out)?;
        if self.is_overload_only() {
            report::update_overload(&session.records, &out)?;
        } else {
            report::write(&session.records, &out)?;
        }
        println!("written: {}", out.join("report.md").display());
        match session.failed {
            0 => Ok(()),
            failed => Err(io::Error::other(format!(
                "{failed} parts failed and are omitted; the next run retries them"
            ))),
        }
    }
}

/// Takes a file lock, because concurrent suites would distort each other's results.
fn lock(results: &std::path::Path) -> io::Result<File> {
    let file = File::create(results.join("lock"))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(_) => Err(io::Error::other("another bench/run is already running here")),
    }
}

impl Session {
    fn open(suite: &Suite, size: Size, results: &std::path::Path) -> io::Result<Session> {
        let file = results.join(format!("{}.jsonl", size.name()));
        let mut records = if file.exists() { report::read(&file)? } else { Vec::new() };
        let build = if suite.report { String::new() } else { build(&suite.dynamo)? };
        if !suite.report {
            // Discard the results of other builds.
            records.retain(|record| record.build.is_empty() || record.build == build);
            records.retain(|record| !suite.again || !chosen(&record.part, &suite.only));
        }
        Ok(Session {
            settings: size.settings(),
            dynamo: suite.dynamo.clone(),
            build,
            here: suite.here.clone(),
            data: results.join("data"),
            file,
            records,
            interrupt: Interrupt::new()?,
            began: Instant::now(),
            failed: 0,
        })
    }

    fn is_measured(&self, part: &str) -> bool {
        self.records.iter().any(|record| record.part == part)
    }

    fn measure(&mut self, blocks: &[Block], suite: &Suite) -> io::Result<()> {
        let left = |session: &Session, block: &Block| -> Vec<usize> {
            let wanted =
                |part: &Part| chosen(&part.name, &suite.only) && !session.is_measured(&part.name);
            (0..block.parts.len()).filter(|at| wanted(&block.parts[*at])).collect()
        };
        let of = |block: &Block| -> (usize, f64) {
            let parts: Vec<_> = left(self, block).into_iter().map(|at| &block.parts[at]).collect();
            (parts.len(), if parts.is_empty() { 0.0 } else { block.seconds(&parts) })
        };
        let sizes: Vec<_> = blocks.iter().map(of).collect();
        let count: usize = sizes.iter().map(|(count, _)| count).sum();
        let seconds: f64 = sizes.iter().map(|(_, seconds)| seconds).sum();
        let all = blocks.iter().map(|block| block.parts.len()).sum::<usize>();
        if count == 0 {
            let known = blocks.iter().flat_map(|block| &block.parts);
            if !known.into_iter().any(|part| chosen(&part.name, &suite.only)) {
                let why = format!("no part has {:?} in its name; --list shows all", suite.only);
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            self.progress("all selected parts have results; --again repeats them");
            return Ok(());
        }
        self.progress(&format!(
            "{count} of {all} parts, about {:.0} minutes",
            (seconds / 60.0).max(1.0)
        ));
        self.save()?;
        if !suite.is_overload_only() {
            self.about(suite)?;
        }
        for (block, (count, seconds)) in blocks.iter().zip(sizes) {
            if count > 0 {
                self.progress(&format!("{}: {count} parts, about {seconds:.0} s", block.title));
                let parts: Vec<_> =
                    left(self, block).into_iter().map(|at| &block.parts[at]).collect();
                self.block(block, &parts)?;
            }
        }
        Ok(())
    }

    /// Runs a block's parts. A failed part is reported and skipped; only an interrupt aborts.
    fn block(&mut self, block: &Block, parts: &[&Part]) -> io::Result<()> {
        let begun = Instant::now();
        let mut bench = match self.bench(block) {
            Ok(bench) => bench,
            Err(error) => return self.skip_failed(parts.len(), &block.title, error),
        };
        bench.start_seconds = begun.elapsed().as_secs_f64();
        for (at, part) in parts.iter().enumerate() {
            let ended = self.part(&mut bench, block, part);
            let ended = ended.and_then(|records| self.store(part, records));
            if let Err(error) = ended {
                self.skip_failed(1, &part.name, error)?;
            }
            if let Some(Err(error)) = bench.servers.as_mut().map(Servers::check) {
                return self.skip_failed(parts.len() - at - 1, &block.title, error);
            }
        }
        Ok(())
    }

    fn skip_failed(&mut self, parts: usize, what: &str, error: io::Error) -> io::Result<()> {
        self.interrupt.check()?;
        self.failed += parts;
        eprintln!("load: {what}: {error}");
        Ok(())
    }

    fn store(&mut self, part: &Part, records: Vec<Record>) -> io::Result<()> {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let mut file = File::options().create(true).append(true).open(&self.file)?;
        for mut record in records {
            record.part.clone_from(&part.name);
            record.at = at;
            let others = ["etcd", "redis", "valkey"];
            if !others.iter().any(|other| record.system.starts_with(other)) {
                record.build.clone_from(&self.build);
            }
            self.progress(&format!("  {}: {}", part.name, record.summary()));
            writeln!(file, "{}", serde_json::to_string(&record)?)?;
            self.records.push(record);
        }
        Ok(())
    }

    /// Rewrites the results file without the discarded records.
    fn save(&self) -> io::Result<()> {
        let fresh = self.file.with_extension("new");
        let mut file = io::BufWriter::new(File::create(&fresh)?);
        for record in &self.records {
            writeln!(file, "{}", serde_json::to_string(record)?)?;
        }
        file.flush()?;
        fs::rename(fresh, &self.file)
    }

    fn progress(&self, what: &str) {
        let seconds = self.began.elapsed().as_secs();
        println!("{:3}:{:02}  {what}", seconds / 60, seconds % 60);
    }

    /// Stores a description of the host and the program versions, replacing the previous one.
    fn about(&mut self, suite: &Suite) -> io::Result<()> {
        self.records.retain(|record| record.kind != "about");
        let cores = std::thread::available_parallelism()?;
        let stalls = |synced: Option<&std::path::Path>| {
            let found = host::stalls(STALL_PROBE_TIME, cores.get(), synced)?;
            io::Result::Ok(format!(
                "{} stalls of {} ms or longer in {} s, {:.1} % of the time, the longest {:.0} ms",
                found.count,
                host::STALL.as_millis(),
                STALL_PROBE_TIME.as_secs(),
                found.share * 100.0,
                found.longest.as_secs_f64() * 1000.0
            ))
        };
        let (busy, synced) = (stalls(None)?, stalls(Some(&self.file.with_extension("synced")))?);
        let lines = [
            format!(
                "measured: `bench/run`, size `{}`, {} rounds of {} s per run",
                suite.size().name(),
                self.settings.rounds,
                self.settings.seconds
            ),
            format!("processor: {}", processor()?),
            format!("memory: {}", first("/proc/meminfo", "MemTotal")),
            format!("kernel: Linux {}", first("/proc/sys/kernel/osrelease", "")),
            format!(
                "file system: {}",
                first_line("stat", &["-f", "-c", "%T", &suite.here.display().to_string()])
            ),
            format!("load average before: {}", first("/proc/loadavg", "")),
            format!("host before the run, with one spinning thread per processor: {busy}"),
            format!("host while one of these threads writes and syncs instead: {synced}"),
            format!("SimpleDynamo: {}", self.version(Group::Dynamo { chain: false, sync: true })),
            format!("etcd: {}", self.version(Group::Etcd)),
            format!("Redis: {}", self.version(Group::Redis)),
            format!("Valkey: {}", self.version(Group::Valkey)),
            format!("Kvrocks: {}", self.version(Group::Kvrocks)),
        ];
        let record = |line: String| Record {
            kind: "about".to_owned(),
            name: Some(line),
            ..Record::default()
        };
        self.records.extend(lines.map(record));
        self.save()
    }

    /// The version of a group's program, and for SimpleDynamo also the commit of this tree.
    fn version(&self, group: Group) -> String {
        if !group.is_dynamo() {
            return first_line(group.program(), &["--version"]);
        }
        let here = self.here.display().to_string();
        let commit = first_line("git", &["-C", &here, "describe", "--always", "--dirty"]);
        let version = first_line(&self.dynamo.display().to_string(), &["--version"]);
        format!("{version}, commit {commit}")
    }
}

fn processor() -> io::Result<String> {
    let model = first("/proc/cpuinfo", "model name");
    let cores = std::thread::available_parallelism()?;
    Ok(format!("{model}, {cores} cores shared by servers and generator"))
}

/// The rest of a file's first line that begins with `start`.
fn first(path: &str, start: &str) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(start)).unwrap_or_default();
    line.trim_start_matches(start).trim_matches([' ', '\t', ':']).to_owned()
}

fn first_line(program: &str, arguments: &[&str]) -> String {
    let ended = Command::new(program).args(arguments).output();
    let text = ended.map(|ended| String::from_utf8_lossy(&ended.stdout).into_owned());
    text.unwrap_or_default().lines().next().unwrap_or("unknown").to_owned()
}

/// Identifies a build by the hash of its executable.
fn build(dynamo: &std::path::Path) -> io::Result<String> {
    let named =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", dynamo.display()));
    let mut hasher = DefaultHasher::new();
    fs::read(dynamo).map_err(named)?.hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Wrapped {
        #[command(flatten)]
        suite: Suite,
    }

    #[test]
    fn a_selection_is_overload_only_if_it_has_such_parts_and_no_others() {
        let is_overload_only = |options: &str| {
            let line = format!("load --here . --dynamo dynamo {options}");
            Wrapped::parse_from(line.split_whitespace()).suite.is_overload_only()
        };
        assert!(is_overload_only("--only overload"));
        assert!(is_overload_only("--only overload/etcd --only overload/chain-sync"));
        for options in ["", "--only etcd", "--only overload --only micro", "--only missing"] {
            assert!(!is_overload_only(options), "{options}");
        }
    }
}
