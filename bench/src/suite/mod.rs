//! `load suite`: runs the parts of the [`plan`], and writes the report.
//!
//! Each result is appended to `bench/results/SIZE.jsonl` immediately, so an interrupted suite
//! resumes where it stopped. Results of another build of SimpleDynamo or another host, and results
//! older than a day, are discarded, including those of the other systems.
//!
//! The suite runs on one thread, and checks for interrupts between steps.

pub mod duels;
pub mod overload;
mod parts;
pub mod plan;
pub mod scripts;
pub mod servers;
mod turns;

use crate::{host, meter::Record, report};
use clap::Args;
use plan::{Block, Part, Size};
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

/// The age at which a result is discarded, because a shared host's speed changes from day to day.
const RESULT_LIFETIME: Duration = Duration::from_hours(24);

const HELP: &str = "\
The default run takes under 30 minutes after its builds. It compares the cluster of `dynamo init` \
with Redis and etcd. `--only` selects among all parts, and `--full --list` names them. \
`bench/run --build` only installs and builds the programs of the selected parts.

A run of only `overload`, `actors`, `messages`, `tables`, `shared-connection` or `job-queue` \
replaces their sections of report.md, and keeps the rest. Any other run rewrites the report from \
the stored results. These are discarded after a day, or when the executable or the host changes.";

/// `load suite`
#[derive(Args)]
#[command(after_help = HELP)]
pub struct Suite {
    /// Shorter runs, without the scripts of bench/large: about six minutes
    #[arg(long, conflicts_with = "full")]
    quick: bool,
    /// All parts, with long runs and ten million keys: takes hours
    #[arg(long)]
    full: bool,
    /// Run only the parts whose name contains these words, such as `failover`, `ring-sync`,
    /// `write/64/1`, `overload` or `etcd`; may be repeated
    #[arg(long, value_name = "WORDS")]
    only: Vec<String>,
    /// The Cargo profile of SimpleDynamo: `release` as for `cargo install`, or `dist` as for the
    /// packages
    #[arg(long, default_value = "release", value_parser = ["release", "dist"])]
    profile: String,
    /// Also measure Restate in the part `messages`, even if that part has a result. Restate runs
    /// in a network namespace that has only loopback
    #[arg(long)]
    restate: bool,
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
    /// The executable was not built by bench/run, so its commit is unknown
    #[arg(long, hide = true)]
    prebuilt: bool,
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
    size: Size,
    settings: &'static plan::Settings,
    dynamo: PathBuf,
    profile: String,
    restate: bool,
    /// Hash of the measured executable.
    build: String,
    /// The values of [`Record::host`] and [`Record::origin`].
    host: String,
    origin: String,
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

    fn selects(&self, part: &str) -> bool {
        self.size().selects(part, &self.only)
    }

    /// Whether a stored result of this part is discarded. It may lack Restate's figures.
    fn repeats(&self, part: &str) -> bool {
        self.selects(part) && (self.again || self.restate && part == scripts::MESSAGES)
    }

    fn selected(&self) -> Vec<String> {
        let parts = self.size().settings().blocks().into_iter().flat_map(|block| block.parts);
        parts.map(|part| part.name).filter(|name| self.selects(name)).collect()
    }

    /// Whether all selected parts have self-contained sections in the report, which can be replaced
    /// without the results of other parts.
    fn is_self_contained(&self) -> bool {
        let selected = self.selected();
        let has_section = |name: &String| {
            name.split('/').next() == Some(overload::KIND)
                || scripts::SCRIPTS.iter().any(|script| script.name == name)
        };
        !selected.is_empty() && selected.iter().all(has_section)
    }

    /// Describes the day, the commit and the processor.
    fn origin(&self, build: &str) -> io::Result<String> {
        let root = self.here.join("..").display().to_string();
        let mut commit = first_line("git", &["-C", &root, "rev-parse", "--short=8", "HEAD"]);
        // The suite itself changes the report.
        let diff = ["-C", &root, "diff", "--quiet", "HEAD", "--", ":!bench/report*", ":!*.md"];
        if Command::new("git").args(diff).output().is_ok_and(|it| it.status.code() == Some(1)) {
            commit += " with uncommitted changes";
        }
        let program = match self.prebuilt {
            true => format!(
                "with a prebuilt executable (hash {build}) of unknown commit and profile, by \
                 the suite of commit {commit}"
            ),
            false => format!("at commit {commit}, profile `{}`", self.profile),
        };
        Ok(format!("on {} {program}; {}", first_line("date", &["-u", "+%F"]), processor()?))
    }

    pub fn run(self) -> io::Result<()> {
        let size = self.size();
        let mut blocks = size.settings().blocks();
        if self.selected().is_empty() {
            let why = format!("no part has {:?} in its name; --full --list shows all", self.only);
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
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
        if self.is_self_contained() {
            report::update_sections(&session.records, &out)?;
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

/// Whether a stored result may appear in one report with results that are measured now.
fn is_current(record: &Record, build: &str, host: &str, now: u64) -> bool {
    record.build == build
        && record.host == host
        && now.abs_diff(record.at) < RESULT_LIFETIME.as_secs()
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl Session {
    fn open(suite: &Suite, size: Size, results: &std::path::Path) -> io::Result<Session> {
        let file = results.join(format!("{}.jsonl", size.name()));
        let mut records = if file.exists() { report::read(&file)? } else { Vec::new() };
        let build = if suite.report { String::new() } else { build(&suite.dynamo)? };
        let host = format!("{}; {}", processor()?, first("/proc/sys/kernel/random/boot_id", ""));
        if !suite.report {
            let stored = records.len();
            let now = unix_seconds();
            records.retain(|record| is_current(record, &build, &host, now));
            if records.len() < stored {
                println!("discarding the results of another executable, host or day");
            }
            records.retain(|record| !suite.repeats(&record.part));
        }
        Ok(Session {
            size,
            host,
            origin: suite.origin(&build)?,
            settings: size.settings(),
            dynamo: suite.dynamo.clone(),
            profile: suite.profile.clone(),
            restate: suite.restate,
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
                |part: &Part| suite.selects(&part.name) && !session.is_measured(&part.name);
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
            if !known.into_iter().any(|part| suite.selects(&part.name)) {
                return Err(io::Error::other("the servers of the selected parts are missing"));
            }
            self.progress("all selected parts have results; --again repeats them");
            return Ok(());
        }
        self.progress(&format!(
            "{count} of {all} parts, about {:.0} minutes",
            (seconds / 60.0).max(1.0)
        ));
        self.save()?;
        if !suite.is_self_contained() {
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

    fn with_provenance(&self, record: Record) -> Record {
        Record {
            at: unix_seconds(),
            build: self.build.clone(),
            host: self.host.clone(),
            origin: self.origin.clone(),
            ..record
        }
    }

    fn store(&mut self, part: &Part, records: Vec<Record>) -> io::Result<()> {
        let mut file = File::options().create(true).append(true).open(&self.file)?;
        for record in records {
            let record = Record { part: part.name.clone(), ..self.with_provenance(record) };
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
            format!("memory: {}", first("/proc/meminfo", "MemTotal")),
            format!("kernel: Linux {}", first("/proc/sys/kernel/osrelease", "")),
            format!(
                "file system: {}",
                first_line("stat", &["-f", "-c", "%T", &suite.here.display().to_string()])
            ),
            format!("load average before: {}", first("/proc/loadavg", "")),
            format!("host before the run, with one spinning thread per processor: {busy}"),
            format!("host while one of these threads writes and syncs instead: {synced}"),
            format!("SimpleDynamo: {}", self.version(Group::DEFAULT)),
            format!("etcd: {}", self.version(Group::Etcd)),
            format!("Redis: {}", self.version(Group::Redis)),
        ];
        let optional = [Group::Valkey, Group::Kvrocks].into_iter().filter(|it| it.is_installed());
        let optional = optional.map(|group| format!("{}: {}", group.name(), self.version(group)));
        let record = |line: String| Record {
            kind: "about".to_owned(),
            name: Some(line),
            ..Record::default()
        };
        let lines = lines.into_iter().chain(optional);
        let records: Vec<_> = lines.map(|line| self.with_provenance(record(line))).collect();
        self.records.extend(records);
        self.save()
    }

    /// The version of a group's program.
    fn version(&self, group: Group) -> String {
        if !group.is_dynamo() {
            return first_line(group.program(), &["--version"]);
        }
        first_line(&self.dynamo.display().to_string(), &["--version"])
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
    fn a_selection_is_self_contained_if_it_has_such_parts_and_no_others() {
        let is_self_contained = |options: &str| {
            let line = format!("load --here . --dynamo dynamo {options}");
            Wrapped::parse_from(line.split_whitespace()).suite.is_self_contained()
        };
        assert!(is_self_contained("--only overload"));
        assert!(is_self_contained("--only actors --only job-queue"));
        assert!(is_self_contained("--only messages --restate"));
        assert!(is_self_contained("--only overload/etcd --only overload/chain-sync"));
        for options in ["", "--only etcd", "--only overload --only micro", "--only missing"] {
            assert!(!is_self_contained(options), "{options}");
        }
    }

    #[test]
    fn the_option_restate_repeats_only_the_part_messages() {
        let repeated = |options: &str| {
            let line = format!("load --here . --dynamo dynamo {options}");
            let suite = Wrapped::parse_from(line.split_whitespace()).suite;
            Vec::from_iter(["actors", "messages"].into_iter().filter(|part| suite.repeats(part)))
        };
        assert_eq!(repeated("--restate"), ["messages"]);
        assert_eq!(repeated("--again"), ["actors", "messages"]);
        assert_eq!(repeated("--again --only actors"), ["actors"]);
        assert!(repeated("").is_empty() && repeated("--restate --only actors").is_empty());
    }

    #[test]
    fn the_report_names_the_profile_which_is_that_of_cargo_install_by_default() {
        let origin = |options: &str| {
            let line = format!("load --here . --dynamo dynamo {options}");
            Wrapped::try_parse_from(line.split_whitespace()).map(|it| it.suite.origin("").unwrap())
        };
        assert!(origin("").unwrap().contains("profile `release`"));
        assert!(origin("--profile dist").unwrap().contains("profile `dist`"));
        assert!(origin("--profile dev").is_err());
    }

    #[test]
    fn a_rivals_result_expires_with_the_build_the_host_and_the_day() {
        let record = Record {
            system: "etcd".to_owned(),
            build: "build".to_owned(),
            host: "host".to_owned(),
            ..Record::default()
        };
        assert!(is_current(&record, "build", "host", 3_600));
        assert!(!is_current(&record, "other", "host", 0));
        assert!(!is_current(&record, "build", "other", 0));
        assert!(!is_current(&record, "build", "host", RESULT_LIFETIME.as_secs()));
    }
}
