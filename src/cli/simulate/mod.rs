//! `dynamo simulate`: runs many short simulations with random faults (the swarm), one seed per run
//! and one run per core.
//!
//! Shrinking and the determinism check run seeds in child processes (this program with `--terse`),
//! because a panic aborts a release build.

mod report;

use super::{Failure, PlacementOption, Strategy, out};
use crate::{
    common::plural::plural,
    config::{Placement, ReadMode, Replication},
};
use clap::{Args, ValueEnum};
use report::{FailureKind, SeedRun, UndecidedKeys, failure_report};
use simpledynamo_actors::harness::swarm::{
    Case, Figures, Outcome, Selection, arguments, reads_argument, replicated, shrink, slow_argument,
};
use std::{
    cell::RefCell,
    collections::BTreeSet,
    num::NonZero,
    panic,
    process::{Command, Stdio},
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// No further seed starts after this many failures.
const FAILURES_MAX: usize = 5;
const PROGRESS: Duration = Duration::from_millis(500);
/// The interval of progress lines without a terminal.
const PROGRESS_LINE: Duration = Duration::from_secs(60);

pub(super) const EXAMPLES: &str = "\
Examples:
  dynamo simulate --seeds 2000             new seeds; prints the command to repeat them
  dynamo simulate --from 1000 --seeds 500  seeds 1000 to 1499
  dynamo simulate --seed 1017 --log        one seed, with every message
  dynamo simulate --seed 1017 --shrink     the fewest faults with which it still fails
  dynamo simulate --replication chain      chains only; by default each seed picks a strategy
  dynamo simulate --placement slots        with the placement that `init` writes
  dynamo simulate --reads coordinator      quorums only, with reads through the coordinator
  dynamo simulate --slow --seeds 16        slow links and overload; every operation must succeed
  dynamo simulate --seeds 50 --check-determinism

Exit codes: 0 no check failed, 1 a check failed, 2 usage error. The verdict names the keys whose
linearizability is undecided.";

thread_local! {
    /// The seed and overrides that this thread is running, for the panic hook to print.
    static RUNNING: RefCell<Option<(u64, Selection)>> = const { RefCell::new(None) };
}

#[derive(Args, Clone, Debug)]
pub(super) struct SimulateArguments {
    /// The number of seeds.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// The first seed; by default derived from the current time.
    #[arg(long, value_name = "S")]
    from: Option<u64>,
    /// Run this seed only.
    #[arg(long, value_name = "S", conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// With --seed: inject only these faults of its schedule, by index, or `none`.
    #[arg(long, value_name = "N,…", requires = "seed", value_parser = numbers)]
    faults: Option<FaultIndexes>,
    /// With --seed: the number of client operations.
    #[arg(long, value_name = "N", requires = "seed", value_parser = clap::value_parser!(u64).range(1..))]
    operations: Option<u64>,
    /// With --seed: the number of clients.
    #[arg(long, value_name = "N", requires = "seed", value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: Option<u32>,
    /// The replication strategy; by default each seed picks one.
    #[arg(long, value_enum)]
    replication: Option<Strategy>,
    /// The placement of keys on the ring.
    #[arg(long, value_enum, default_value = "sha1")]
    placement: PlacementOption,
    /// The actor that queries the replicas for a read.
    #[arg(long, value_enum, default_value = "router")]
    reads: ReadsOption,
    /// Run the slow profile: slow links, slow nodes and overload, but no fault.
    #[arg(long)]
    slow: bool,
    /// With --seed: print the schedule and every message, when sent and (indented) when received.
    #[arg(long, requires = "seed")]
    log: bool,
    /// Find the fewest faults, operations and clients with which a failing seed still fails.
    #[arg(long)]
    shrink: bool,
    /// Run every seed again in another process, and require identical message logs.
    #[arg(long)]
    check_determinism: bool,
    /// The number of parallel runs; by default one per core.
    #[arg(long, value_name = "J", value_parser = clap::value_parser!(u64).range(1..=1024))]
    jobs: Option<u64>,
    /// Print one machine-readable line per seed, for the parent process.
    #[arg(long, hide = true)]
    terse: bool,
}

impl SimulateArguments {
    /// Returns the command-line overrides that apply to every seed of a range.
    fn selection_per_seed(&self) -> Selection {
        Selection { replication: self.replication(), ..Selection::default() }
    }

    fn replication(&self) -> Option<Replication> {
        let implied = (self.reads == ReadsOption::Coordinator).then_some(Replication::Quorum);
        self.replication.map(Into::into).or(implied)
    }

    fn case(&self, seed: u64, selection: &Selection) -> Case {
        let draw = if self.slow { Case::draw_slow } else { Case::draw };
        draw(seed).select(selection.clone()).with_reads(self.reads.into())
    }

    /// Returns the arguments that run [`Self::case`].
    fn replay(&self, seed: u64, selection: &Selection) -> String {
        arguments(seed, selection) + reads_argument(self.reads.into()) + slow_argument(self.slow)
    }
}

/// The values of `--reads`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ReadsOption {
    /// The client's node asks a quorum.
    Router,
    /// The key's coordinator asks all replicas. Implies --replication quorum.
    Coordinator,
}

impl From<ReadsOption> for ReadMode {
    fn from(option: ReadsOption) -> ReadMode {
        match option {
            ReadsOption::Router => ReadMode::Router,
            ReadsOption::Coordinator => ReadMode::Coordinator,
        }
    }
}

#[derive(Clone, Debug)]
struct FaultIndexes(BTreeSet<usize>);

fn numbers(text: &str) -> Result<FaultIndexes, String> {
    if text == "none" {
        return Ok(FaultIndexes(BTreeSet::new()));
    }
    let number = |part: &str| {
        part.trim().parse().map_err(|_| format!("\"{part}\" is not a number: write 3,7,12 or none"))
    };
    text.split(',').map(number).collect::<Result<_, _>>().map(FaultIndexes)
}

pub(super) fn run(arguments: &SimulateArguments) -> Result<(), Failure> {
    if arguments.reads == ReadsOption::Coordinator && arguments.replication == Some(Strategy::Chain)
    {
        return Err(Failure::usage("--reads coordinator needs --replication quorum"));
    }
    Placement::from(arguments.placement).activate().map_err(Failure::new)?;
    install_panic_hook(arguments.clone());
    match arguments.seed {
        Some(seed) => run_one(seed, arguments),
        None => run_many(arguments),
    }
}

/// Installs a panic hook that prints the seed and the command to replay it.
fn install_panic_hook(arguments: SimulateArguments) {
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        before(info);
        let running = RUNNING.with_borrow(Option::clone);
        if let Some((seed, selection)) = running {
            out::error(format!("seed {seed}: an actor panicked, see above"));
            out::note(format!("replay: {}", command(&arguments.replay(seed, &selection))));
            if cfg!(panic = "abort") {
                std::process::exit(1);
            }
        }
    }));
}

/// Prefixes the arguments with this program's name, for pasting into a shell.
fn command(arguments: &str) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "dynamo".to_owned());
    format!("{} {arguments}", super::quoted(&program))
}

fn run_case(case: &Case, seed: u64, selection: &Selection) -> Outcome {
    RUNNING.set(Some((seed, selection.clone())));
    let outcome = case.run();
    RUNNING.set(None);
    outcome
}

// --- one seed ---

fn run_one(seed: u64, arguments: &SimulateArguments) -> Result<(), Failure> {
    let selection = Selection {
        faults: arguments.faults.clone().map(|numbers| numbers.0),
        operations: arguments.operations,
        clients: arguments.clients,
        replication: arguments.replication(),
    };
    let case = arguments.case(seed, &selection);
    if let Some(wrong) = selection.faults.iter().flatten().find(|number| **number >= case.faults())
    {
        return Err(Failure::usage(format!(
            "seed {seed} has {}, numbered from 0: there is no fault {wrong}",
            plural(case.faults(), "fault")
        )));
    }
    if arguments.shrink {
        return shrink_seed(&case, seed, arguments);
    }
    let case = if arguments.log { case.keep_log() } else { case };
    if !arguments.terse {
        describe(&case)?;
    }
    let outcome = run_case(&case, seed, &selection);
    if arguments.terse {
        return terse(&outcome);
    }
    for line in &outcome.messages {
        out::line(line)?;
    }
    let mut stats = Figures::default();
    stats.add(&outcome);
    if arguments.check_determinism {
        let run = SeedRun::of(&outcome);
        compare(&[run], &terse_arguments(&arguments.replay(seed, &selection)))?;
    }
    match &outcome.verdict {
        Ok(()) => {
            out::line(&stats)?;
            let mut undecided = UndecidedKeys::default();
            undecided.add(&outcome);
            Ok(out::line(format!("seed {seed}: {}", undecided.verdict()))?)
        }
        Err(_) => {
            out::line(failure_report(&outcome, &command(&arguments.replay(seed, &selection))))?;
            Err(Failure::new(format!("seed {seed} failed")))
        }
    }
}

fn describe(case: &Case) -> Result<(), Failure> {
    out::line(case)?;
    for (number, fault) in case.schedule() {
        out::line(format!("{number:>4} {fault}"))?;
    }
    Ok(())
}

fn terse_arguments(replay: &str) -> Vec<String> {
    let text = format!("{replay} --terse");
    text.split(' ').map(str::to_owned).collect()
}

fn terse(outcome: &Outcome) -> Result<(), Failure> {
    out::line(SeedRun::of(outcome))?;
    if outcome.verdict.is_ok() { Ok(()) } else { Err(Failure::new("failed")) }
}

/// Runs this program in a child process and parses its `--terse` output.
fn run_in_child(arguments: &[String]) -> Result<Vec<SeedRun>, Failure> {
    let program = std::env::current_exe()?;
    let child = Command::new(program).args(arguments).stderr(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&child.stdout);
    Ok(text.lines().filter_map(|line| line.parse().ok()).collect())
}

/// Shrinks a case to the fewest faults that cause the same kind of failure.
fn shrink_seed(case: &Case, seed: u64, arguments: &SimulateArguments) -> Result<(), Failure> {
    let verdict = |selection: &Selection| {
        let runs = run_in_child(&terse_arguments(&arguments.replay(seed, selection)))?;
        // No output means that the child has panicked.
        Ok::<_, Failure>(runs.into_iter().next().map_or(FailureKind::Panic, |run| run.kind))
    };
    let whole = case.whole();
    let kind = verdict(&whole)?;
    if kind == FailureKind::Nothing {
        out::line(format!("seed {seed}: no check failed, there is nothing to shrink"))?;
        return Ok(());
    }
    let mut broken = None;
    let small = shrink(
        case,
        |selection| match verdict(selection) {
            Ok(now) => now == kind,
            Err(failure) => {
                broken.get_or_insert(failure);
                false
            }
        },
        |tries, selection| {
            let faults = selection.faults.as_ref().map_or(0, BTreeSet::len);
            out::progress(format!("{}, {} left", plural(tries, "run"), plural(faults, "fault")));
        },
    );
    out::progress("");
    if let Some(failure) = broken {
        return Err(failure);
    }
    let case = arguments.case(seed, &small);
    describe(&case)?;
    let replay = command(&arguments.replay(seed, &small));
    if kind == FailureKind::Panic {
        out::line(format!("an actor panicked\nreplay: {replay}"))?;
    } else {
        out::line(failure_report(&run_case(&case, seed, &small), &replay))?;
    }
    Err(Failure::new(format!("seed {seed} failed")))
}

// --- many seeds ---

fn run_many(arguments: &SimulateArguments) -> Result<(), Failure> {
    let from = arguments.from.unwrap_or_else(fresh_seed);
    let jobs = arguments
        .jobs
        .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, NonZero::get) as u64);
    let selection = arguments.selection_per_seed();
    let again = format!("simulate --from {from} --seeds {}", arguments.seeds);
    let again = again
        + &replicated(&selection)
        + reads_argument(arguments.reads.into())
        + slow_argument(arguments.slow);
    if !arguments.terse {
        out::line(format!(
            "seeds {from} to {}; repeat with: {}",
            from + arguments.seeds - 1,
            command(&again)
        ))?;
    }
    let started = Instant::now();
    let totals = run_all(from, jobs, arguments)?;
    if arguments.terse {
        return Ok(());
    }
    out::line(&totals.stats)?;
    out::line(format!(
        "wall time   {:.1} s with {}",
        started.elapsed().as_secs_f64(),
        plural(jobs, "job")
    ))?;
    if arguments.check_determinism {
        let text = format!("{again} --jobs {jobs} --terse");
        let args: Vec<_> = text.split(' ').map(str::to_owned).collect();
        compare(&totals.runs, &args)?;
    }
    if arguments.shrink {
        for seed in &totals.failed {
            let _ = shrink_seed(&arguments.case(*seed, &selection), *seed, arguments);
        }
    }
    match totals.failed.as_slice() {
        [] => Ok(out::line(totals.undecided.verdict())?),
        [seed] => Err(Failure::new(format!("seed {seed} failed"))),
        seeds => Err(Failure::new(format!("{} failed", plural(seeds.len(), "seed")))),
    }
}

/// Derives a new seed from the last nine digits of the time in milliseconds.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(0) % 1_000_000_000
}

#[derive(Default)]
struct Totals {
    stats: Figures,
    failed: Vec<u64>,
    undecided: UndecidedKeys,
    runs: Vec<SeedRun>,
}

fn run_all(from: u64, jobs: u64, arguments: &SimulateArguments) -> Result<Totals, Failure> {
    let (next, stop) = (AtomicU64::new(from), AtomicBool::new(false));
    let end = from.saturating_add(arguments.seeds);
    let (sender, receiver) = mpsc::channel::<Outcome>();
    std::thread::scope(|scope| {
        for _ in 0..jobs.min(arguments.seeds) {
            let (sender, next, stop) = (sender.clone(), &next, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        return;
                    }
                    let selection = arguments.selection_per_seed();
                    let case = arguments.case(seed, &selection);
                    let outcome = run_case(&case, seed, &selection);
                    if sender.send(outcome).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let totals = collect(&receiver, arguments, &stop);
        stop.store(true, Ordering::Relaxed);
        totals
    })
}

/// Receives the outcomes, and prints each failure immediately.
fn collect(
    receiver: &mpsc::Receiver<Outcome>,
    arguments: &SimulateArguments,
    stop: &AtomicBool,
) -> Result<Totals, Failure> {
    let mut totals = Totals::default();
    let (mut shown, mut lined) = (Instant::now(), Instant::now());
    for outcome in receiver {
        totals.stats.add(&outcome);
        totals.undecided.add(&outcome);
        if arguments.terse {
            out::line(SeedRun::of(&outcome))?;
            continue;
        }
        if arguments.check_determinism {
            totals.runs.push(SeedRun::of(&outcome));
        }
        if outcome.verdict.is_err() {
            out::progress("");
            let replay = command(&arguments.replay(outcome.seed, &outcome.selection));
            out::line(failure_report(&outcome, &replay))?;
            totals.failed.push(outcome.seed);
            if totals.failed.len() >= FAILURES_MAX {
                stop.store(true, Ordering::Relaxed);
            }
        }
        let line = || format!("{} of {} seeds", totals.stats.seeds, arguments.seeds);
        if shown.elapsed() >= PROGRESS {
            shown = Instant::now();
            out::progress(line());
        }
        if lined.elapsed() >= PROGRESS_LINE {
            lined = Instant::now();
            out::progress_line(line());
        }
    }
    out::progress("");
    Ok(totals)
}

/// Repeats the runs in a child process, and fails unless their message logs have equal digests.
fn compare(here: &[SeedRun], arguments: &[String]) -> Result<(), Failure> {
    let there = run_in_child(arguments)?;
    for run in here {
        let Some(other) = there.iter().find(|other| other.seed == run.seed) else {
            return Err(Failure::new(format!(
                "seed {}: the second process exited before this seed",
                run.seed
            )));
        };
        if other != run {
            return Err(Failure::new(format!(
                "seed {} is not deterministic: here {run}, in another process {other}",
                run.seed
            )));
        }
    }
    let entries: u64 = here.iter().map(|run| run.entries).sum();
    Ok(out::line(format!(
        "determinism {} seeds run again in another process: the same {entries} log entries, byte for byte",
        here.len()
    ))?)
}
