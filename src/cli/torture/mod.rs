//! `dynamo torture`: runs five real nodes under load and faults, and checks the results.
//!
//! ```text
//! faults ─ kill, pause ─▸ five processes ◂─ proxies ◂─ hold, delay, cut ─ faults
//!                           ▴
//!    load (clients) ────────┘ ─ operations ─▸ slices ─ when complete ─▸ verify (checker)
//! ```
//!
//! The seed determines the faults and the operations but not their interleaving, so two runs of a
//! seed differ. Clients, proxies and nodes share one host, so the measured times are upper bounds.
//! Clocks are not disturbed.

mod bank;
mod drafts;
mod events;
mod expected_errors;
mod faults;
mod full_disk;
mod large;
mod load;
mod pipelines;
mod ring_changes;
mod scripts;
mod slices;
mod startup;
mod stats;
mod verify;
mod waiters;

use super::{Failure, PlacementOption, Strategy, out, up::StopSignals};
use crate::{
    config::{Cluster, Placement, Replication},
    processes::{
        fleet::{Fleet, FleetConfig, IDS},
        stalls::StallDetector,
    },
};
use bank::Accounts;
use clap::{Args, ValueEnum};
use events::ClientEvents;
use expected_errors::FaultLog;
use faults::{Fault, FaultKind};
use full_disk::SmallDisk;
use load::LoadClient;
use simpledynamo_protocol::record::Key;
use slices::{SLICE_OPERATIONS, Slice, Slices, WAITING_MAX};
use stats::RunStats;
use std::{
    cell::{Cell, RefCell},
    fs::OpenOptions,
    io::{self, Write},
    path::{Path, PathBuf},
    rc::Rc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{
    sync::mpsc,
    task::{JoinHandle, LocalSet, spawn_local},
    time::{Instant, sleep},
};
use verify::CheckTotals;

const PROGRESS: Duration = Duration::from_millis(500);
/// A shorter run changes the ring only on request, because the changes take about this long.
const RING_FAULT_FROM: Duration = Duration::from_secs(60);

pub(super) const CAVEATS: &str = "\
An error is expected if the client's node was disturbed during the operation. While a node is
slow, a multi-key transaction may also get a late reply at any node. With chains, writes may fail
at any node while a disk is nearly full.

The history is checked in slices of 20,000 operations on fresh keys, so memory stays bounded.
`dynamo check` can check a file from --record again.

Exit codes: 0 if the history is linearizable, the replicas are equal and all errors are expected
(see --excuse-stalls and --busy). Otherwise 1, and the directory with the logs, the data and
faults.txt is kept.";

#[derive(Args, Debug)]
pub(super) struct TortureArguments {
    /// The duration. The run continues until each kind of fault has occurred once.
    #[arg(long, value_name = "N", value_parser = minutes)]
    minutes: Duration,
    /// The number of concurrent clients.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: u32,
    /// The number of keys that the clients share at a time.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    keys: u32,
    /// The seed for faults and operations; by default a new one, which is printed.
    #[arg(long)]
    seed: Option<u64>,
    /// The replication strategy.
    #[arg(long, value_enum, default_value = "quorum")]
    replication: Strategy,
    /// The placement of keys on the ring.
    #[arg(long, value_enum, default_value = "sha1")]
    placement: PlacementOption,
    /// The number of shards (worker threads) per node; 0 for no sharding.
    #[arg(long, value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=64))]
    workers: u32,
    /// Write every operation to FILE, as one line of JSON.
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// The kinds of faults to inject, separated by commas, such as kill,pause. The default is
    /// all, but `ring` only from one minute on.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<FaultKind>,
    /// Report unexpected errors without failing the run, for a host with other load.
    #[arg(long)]
    busy: bool,
    /// Treat timeouts as expected while the host's processor or disk is measured to stall.
    #[arg(long)]
    excuse_stalls: bool,
    /// Fake one in N writes as acknowledged without sending it, to test the checker. Debug builds
    /// only.
    #[cfg(debug_assertions)]
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    lose_one_in: Option<u64>,
}

impl TortureArguments {
    fn lose_one_in(&self) -> Option<u64> {
        #[cfg(debug_assertions)]
        return self.lose_one_in;
        #[cfg(not(debug_assertions))]
        None
    }
}

fn minutes(text: &str) -> Result<Duration, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..=100_000.0).contains(number));
    let wrong = || format!("\"{text}\" is not a number of minutes, such as 2 or 0.5");
    number.map(|number| Duration::from_secs_f64(60.0 * number)).ok_or_else(wrong)
}

/// The state that the tasks of a run share. All run on one thread.
struct TortureState {
    seed: u64,
    clients: u32,
    keys: usize,
    kinds: Vec<FaultKind>,
    lose_one_in: Option<u64>,
    cluster: Rc<Cluster>,
    /// The ring at the end of the last change.
    ring: RefCell<simpledynamo_protocol::ring::Ring>,
    dir: PathBuf,
    start: Instant,
    end: Cell<Instant>,
    stopping: Cell<bool>,
    failure: RefCell<Option<Failure>>,
    faults: RefCell<FaultLog>,
    stalls: Rc<StallDetector>,
    excuse_stalls: bool,
    /// The current fault, for the progress line.
    current_fault: RefCell<String>,
    checked: Cell<u32>,
    slices: RefCell<Slices>,
    stats: RefCell<RunStats>,
    accounts: Accounts,
    events: ClientEvents,
}

impl TortureState {
    fn running(&self) -> bool {
        !self.stopping.get()
    }

    fn time_is_over(&self) -> bool {
        Instant::now() >= self.end.get()
    }

    /// Whether the run has failed, so that clients should stop reconnecting.
    fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Ends the run. Only the first failure is reported.
    fn fail(&self, failure: Failure) {
        self.stopping.set(true);
        self.failure.borrow_mut().get_or_insert(failure);
    }

    /// Microseconds since the start.
    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn password(&self) -> Option<&str> {
        self.cluster.password.as_ref().map(|password| password.0.as_str())
    }

    fn unexpected(&self, text: String) {
        self.stats.borrow_mut().error(text, false);
    }

    /// Whether a stall of the host excuses a timeout of an operation that started at `began`.
    fn stall_excuses(&self, began: Instant) -> bool {
        self.excuse_stalls && self.stalls.stalled_since(began)
    }

    /// The index of the key's first coordinator.
    fn coordinator(&self, key: &Key) -> usize {
        let first = self.ring.borrow().replicas_of(key).first().copied();
        let is_first = |node: &crate::config::Node| Some(node.id) == first;
        self.cluster.nodes.iter().position(is_first).unwrap_or(0)
    }

    fn fault_started(&self, node: usize, fault: Fault) -> Result<(), Failure> {
        self.stats.borrow_mut().fault(fault.to_string(), node);
        self.faults.borrow_mut().begin(node, fault);
        self.log_fault(node, &fault.to_string())
    }

    fn fault_ended(&self, node: usize) -> Result<(), Failure> {
        self.faults.borrow_mut().end();
        self.log_fault(node, "in sync again")
    }

    fn log_fault(&self, node: usize, what: &str) -> Result<(), Failure> {
        let Some(node_config) = self.cluster.nodes.get(node) else { return Ok(()) };
        self.log(format!("{}: {what}", node_config.id))
    }

    fn log(&self, text: String) -> Result<(), Failure> {
        let file = self.dir.join("faults.txt");
        let mut file = OpenOptions::new().create(true).append(true).open(file)?;
        writeln!(file, "{:>12} µs  {text}", self.now())?;
        self.current_fault.replace(text);
        Ok(())
    }
}

pub(super) async fn run(arguments: &TortureArguments) -> Result<(), Failure> {
    LocalSet::new().run_until(supervise(arguments)).await
}

/// Sets up the cluster, runs the session, and cleans up however it ends.
async fn supervise(arguments: &TortureArguments) -> Result<(), Failure> {
    let mut signals = StopSignals::new()?;
    let clock = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |age| age.as_micros());
    let seed = arguments.seed.unwrap_or_else(|| u64::try_from(clock() % 1_000_000).unwrap_or(0));
    let program = std::env::current_exe()?;
    let replication = match arguments.replication {
        Strategy::Quorum => "quorum",
        Strategy::Chain => "chain",
    };
    let timeouts =
        if arguments.excuse_stalls { crate::processes::timeouts_for_this_host() } else { "" };
    let workers = arguments.workers;
    let placement = Placement::from(arguments.placement);
    placement.activate().map_err(Failure::new)?;
    let settings = format!(
        "{timeouts}replication = \"{replication}\"\nplacement = \"{}\"\nworkers = {workers}\n",
        placement.name()
    );
    let (name, ids) = ("torture", IDS.to_vec());
    let mut fleet = Fleet::new(FleetConfig { name, program, ids, settings, seed })?;
    let end = match shared_state(arguments, seed, &fleet) {
        Ok((shared, complete)) => {
            let end = tokio::select! {
                end = session(&shared, &mut fleet, arguments, complete) => Some(end),
                () = interrupts(&shared, &mut signals) => None,
            };
            match end {
                Some(end) => {
                    fleet.stop().await;
                    end
                }
                None => Err(Failure::new("stopped by a second signal")),
            }
        }
        Err(failure) => Err(failure),
    };
    fleet.kill_all();
    out::progress("");
    match &end {
        Ok(()) => fleet.remove()?,
        Err(_) => {
            out::note(format!("logs, data and faults.txt are kept in {}", fleet.dir.display()))
        }
    }
    end
}

/// Chooses the fault kinds of this run. An unavailable kind is skipped, or an error if requested.
fn kinds(arguments: &TortureArguments, dir: &Path) -> Result<Vec<FaultKind>, Failure> {
    let requested = arguments.faults.as_slice();
    let mut kinds =
        if requested.is_empty() { FaultKind::value_variants() } else { requested }.to_vec();
    if requested.is_empty() && arguments.minutes < RING_FAULT_FROM {
        kinds.retain(|kind| *kind != FaultKind::Ring);
    }
    if kinds.contains(&FaultKind::Disk)
        && let Err(error) = SmallDisk::mount(dir, 1 << 20)
    {
        let text = format!("the disk fault needs user namespaces: {error}");
        if !requested.is_empty() {
            return Err(Failure::new(text));
        }
        out::line(format!("skipped       {text}"))?;
        kinds.retain(|kind| *kind != FaultKind::Disk);
    }
    Ok(kinds)
}

fn shared_state(
    arguments: &TortureArguments,
    seed: u64,
    fleet: &Fleet,
) -> Result<(Rc<TortureState>, mpsc::Receiver<Slice>), Failure> {
    let (sender, complete) = mpsc::channel(WAITING_MAX);
    let nodes = fleet.cluster.nodes.len();
    let start = Instant::now();
    let shared = TortureState {
        seed,
        clients: arguments.clients,
        keys: usize::try_from(arguments.keys).unwrap_or(usize::MAX),
        kinds: kinds(arguments, &fleet.dir)?,
        lose_one_in: arguments.lose_one_in(),
        cluster: Rc::clone(&fleet.cluster),
        ring: RefCell::new(fleet.cluster.ring()),
        dir: fleet.dir.clone(),
        start,
        end: Cell::new(start),
        stopping: Cell::new(false),
        failure: RefCell::new(None),
        faults: RefCell::new(FaultLog::new(fleet.cluster.replication == Replication::Chain)),
        stalls: Rc::clone(&fleet.stalls),
        excuse_stalls: arguments.excuse_stalls,
        current_fault: RefCell::new("starting".to_owned()),
        checked: Cell::new(0),
        slices: RefCell::new(Slices::new(sender, arguments.record.as_deref())?),
        stats: RefCell::new(RunStats::new(nodes)),
        accounts: Accounts::default(),
        events: ClientEvents::default(),
    };
    Ok((Rc::new(shared), complete))
}

/// Stops the run at the first signal, so that the report is printed. Returns at the second signal.
async fn interrupts(shared: &TortureState, signals: &mut StopSignals) {
    let name = signals.next().await;
    shared.stopping.set(true);
    out::note(format!(
        "{name}: stopping early, the report follows; repeat the signal to stop immediately"
    ));
    signals.next().await;
}

/// Runs load and faults until the time is over, then prints the report and the verdict.
async fn session(
    shared: &Rc<TortureState>,
    fleet: &mut Fleet,
    arguments: &TortureArguments,
    complete: mpsc::Receiver<Slice>,
) -> Result<(), Failure> {
    startup::start_all(shared, fleet).await?;
    let nodes = shared.cluster.nodes.len();
    out::line(format!(
        "{nodes} nodes, {} clients, {} keys at a time, placement {}, seed {}, directory {}",
        shared.clients,
        shared.keys,
        shared.cluster.placement.name(),
        shared.seed,
        shared.dir.display()
    ))?;
    let began = Instant::now();
    shared.end.set(began + arguments.minutes);
    shared.stats.borrow_mut().begin();
    let clients: Vec<JoinHandle<()>> = (0..shared.clients)
        .map(|id| spawn_local(LoadClient::new(id, shared.clone()).work()))
        .collect();
    let mut others = bank::begin(shared);
    let client =
        |number| LoadClient::new(shared.clients + 1 + bank::CLIENTS + number, shared.clone());
    others.push(spawn_local(drafts::run(client(3))));
    others.push(spawn_local(pipelines::run([4, 5, 6].map(client))));
    if shared.kinds.contains(&FaultKind::Vanish) {
        others.push(spawn_local(waiters::run(client(0), client(1))));
    }
    if shared.kinds.contains(&FaultKind::Scripts) {
        others.push(spawn_local(scripts::run(client(2))));
    }
    let checker = spawn_local(verify::check_slices(Rc::clone(shared), complete));
    let progress = spawn_local(progress(Rc::clone(shared), began));
    if let Err(failure) = faults::run_schedule(shared, fleet).await {
        shared.fail(failure);
    }
    shared.stopping.set(true);
    for client in clients.into_iter().chain(others) {
        client.await.map_err(io::Error::other)?;
    }
    let ran = began.elapsed();
    shared.slices.borrow_mut().finish()?;
    let totals = checker.await.map_err(io::Error::other)??;
    progress.abort();
    out::progress("");
    shared.slices.borrow_mut().flush()?;
    shared.stats.borrow().print(ran, &totals)?;
    stats::print_stalls(shared.stalls.totals())?;
    shared.accounts.print()?;
    shared.events.print()?;
    if let Some(first) = &totals.first {
        out::line(first)?;
    }
    if let Some(failure) = shared.failure.borrow_mut().take() {
        return Err(failure);
    }
    for node in 0..nodes {
        fleet.ready(node).await?;
    }
    let (compared, different) = verify::compare(shared, totals.slices).await?;
    stats::print_compared(compared, &different)?;
    // `--busy` ignores unexpected errors: on a busy host, even nodes without a fault time out.
    let unexpected = if arguments.busy { 0 } else { shared.stats.borrow().unexpected() };
    let clients = (shared.accounts.wrong(), shared.events.violations());
    let wrong = failed_checks(&totals, different.len(), unexpected, clients);
    if wrong.is_empty() {
        return Ok(out::line("verdict       linearizable, nothing lost, three replicas equal")?);
    }
    out::line(format!("verdict       FAILED: {}", wrong.join(", ")))?;
    Err(Failure::new(wrong.join(", ")))
}

fn failed_checks(
    totals: &CheckTotals,
    different: usize,
    unexpected: u64,
    (accounts, events): (usize, usize),
) -> Vec<String> {
    let found = [
        (totals.wrong, "keys are not linearizable"),
        (totals.undecided, "keys are undecided"),
        (totals.unread, "keys could not be read at the end"),
        (different, "keys have replicas that differ"),
        (usize::try_from(unexpected).unwrap_or(usize::MAX), "errors are unexpected"),
        (accounts, "reads of the accounts match no serial order of transfers"),
        (events, "checks of the client faults failed"),
    ];
    let wrong = found.iter().filter(|(count, _)| *count > 0);
    wrong.map(|(count, what)| format!("{count} {what}")).collect()
}

async fn progress(shared: Rc<TortureState>, began: Instant) {
    loop {
        {
            let stats = shared.stats.borrow();
            out::progress(format!(
                "{} s of {} s  {} operations  {:.3} %  {} slices checked  {}",
                began.elapsed().as_secs(),
                (shared.end.get() - began).as_secs(),
                stats.operations(),
                stats.availability(),
                shared.checked.get(),
                shared.current_fault.borrow()
            ));
        }
        sleep(PROGRESS).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_failed_check_is_reported() {
        let none = CheckTotals::default;
        assert_eq!(failed_checks(&none(), 0, 0, (0, 0)), Vec::<String>::new());
        for totals in [
            CheckTotals { wrong: 1, ..none() },
            CheckTotals { undecided: 1, ..none() },
            CheckTotals { unread: 1, ..none() },
        ] {
            assert_eq!(failed_checks(&totals, 0, 0, (0, 0)).len(), 1);
        }
        assert_eq!(failed_checks(&none(), 2, 3, (4, 5)).len(), 4);
    }
}
