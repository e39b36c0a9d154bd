//! The harness backend for real processes: runs the scenarios of [`harness`](crate::harness)
//! on a cluster of `dynamo` nodes with real time, sockets and disks.
//!
//! ```no_run
//! use simpledynamo::harness::{Cluster, Failure, Faults, Mix, ms, play};
//! use simpledynamo::processes::processes;
//!
//! fn main() -> Result<(), Failure> {
//!     play(processes(7), |t| {
//!         t.after(ms(60), |t| t.pause("5560", ms(200)));
//!         let history = t.clients(5).run(Mix::default()).operations(500)?;
//!         t.heal_and_settle()?;
//!         Ok(history.assert_linearizable()?)
//!     })
//! }
//! ```
//!
//! A crash is SIGKILL, a pause is SIGSTOP and SIGCONT, and a wiped disk is an empty directory.
//! Proxies cut and delay the links. A failed run keeps its logs and data, and prints their path.
//!
//! - The seed determines the operations but not their interleaving, so two runs of a seed differ.
//! - A test process runs one cluster at a time, because two would compete for processor and disk.
//!   Starting a second one on the same thread deadlocks, except with
//!   [`Config::start_beside_others`].
//! - Between the calls of a scenario the nodes keep running, but clients and scheduled actions do
//!   not.

mod clients;
pub(crate) mod codec;
mod faults;
pub(crate) mod fleet;
pub(crate) mod foreign_load;
mod inspect;
#[doc(hidden)]
pub mod launcher;
pub(crate) mod proxy;
pub(crate) mod stalls;

use crate::common::out;
use clients::{ClientGroup, Connections, work};
pub use faults::Ring;
use fleet::{Fleet, FleetConfig, IDS, POLL_INTERVAL, WAIT_TIMEOUT};
pub use foreign_load::{host_is_busy, timeouts_for_this_host};
use simpledynamo_actors::harness::{
    Asker, Cluster, Disk, Failure, Faults, Held, Id, Mix, Pairs, Rng, seed_or,
};
use simpledynamo_protocol::{
    checker::{
        self,
        history::{History, Outcome},
    },
    command::Command,
    record::Key,
    ring::NodeId,
};
use std::{
    cell::Cell,
    future::Future,
    ops::Range,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    runtime::{Builder, Runtime},
    task::LocalSet,
    time::{Instant, sleep, timeout},
};

/// The client id that the history shows for operations of `Cluster::client`.
const SINGLE_CLIENT: u32 = u32::MAX;

/// A wait that times out while the host stalls is repeated, up to this many waits in total.
const STALLED_WAITS_MAX: usize = 5;

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The configuration of a cluster of processes. The default is five nodes with default settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The seed, which determines the operations, the nodes that get them, and the link delays.
    pub seed: u64,
    /// The node ids.
    pub nodes: Vec<u32>,
    /// Lines for `cluster.toml` above the `[[node]]` tables, such as `request_timeout = "50ms"`.
    pub settings: String,
    /// The `dynamo` binary. The default is the environment variable `DYNAMO`, or else the binary
    /// that Cargo has built with the running test.
    pub program: Option<PathBuf>,
}

impl Config {
    /// Returns the default configuration with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Config {
        Config { seed, nodes: IDS.to_vec(), settings: String::new(), program: None }
    }

    /// Starts the cluster and waits until every node serves.
    ///
    /// # Panics
    /// If the cluster does not start.
    #[must_use]
    pub fn start(self) -> Processes {
        self.start_in(Some(ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)))
    }

    /// Like [`Config::start`], but does not wait for other clusters of this process to end. For
    /// tests that run in parallel, one per core.
    ///
    /// # Panics
    /// If the cluster does not start.
    #[must_use]
    pub fn start_beside_others(self) -> Processes {
        self.start_in(None)
    }

    fn start_in(self, turn: Option<MutexGuard<'static, ()>>) -> Processes {
        match Processes::start(self, turn) {
            Ok(processes) => processes,
            Err(failure) => panic!("{failure}"),
        }
    }
}

/// Starts a cluster with the default [`Config`]. The environment variable `SEED` overrides `seed`.
#[must_use]
pub fn processes(seed: u64) -> Processes {
    Config::new(seed_or(seed)).start()
}

fn program(named: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let beside = || {
        let me = std::env::current_exe().ok()?;
        // Below the binary's directory, examples are in `examples`, and tests in
        // `build/PACKAGE/HASH/out`.
        let build = me.ancestors().nth(4).filter(|dir| dir.ends_with("build"));
        let dirs = me.ancestors().skip(1).take(2).chain(build.and_then(|dir| dir.parent()));
        dirs.map(|dir| dir.join("dynamo")).find(|path| path.is_file())
    };
    let found = named.or_else(|| std::env::var_os("DYNAMO").map(PathBuf::from)).or_else(beside);
    found.filter(|path| path.is_file()).ok_or_else(|| Failure {
        text: "cannot find the dynamo binary: run `cargo build`, or set DYNAMO=PATH".to_owned(),
    })
}

/// A cluster of real processes.
pub struct Processes {
    ring: Ring,
    seed: u64,
    group: Option<Rc<ClientGroup>>,
    /// The number of clients started so far.
    clients: u32,
    connections: Connections,
    rng: Rng,
    local: LocalSet,
    runtime: Runtime,
    /// Whether the run has failed, so that its directory is kept.
    failed: Cell<bool>,
    timed_out_in_stall: bool,
    _turn: Option<MutexGuard<'static, ()>>,
}

impl Processes {
    fn start(config: Config, turn: Option<MutexGuard<'static, ()>>) -> Result<Processes, Failure> {
        let Config { seed, nodes, settings, program: named } = config;
        let program = program(named)?;
        let text = |error: &dyn ToString| Failure { text: error.to_string() };
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(|error| text(&error))?;
        let plan = FleetConfig { name: "scenario", program, ids: nodes, settings, seed };
        let ring = Ring::new(Fleet::new(plan).map_err(|error| text(&error))?);
        let mut processes = Processes {
            ring,
            seed,
            group: None,
            clients: 0,
            connections: Connections::default(),
            rng: Rng::new(seed, 6),
            local: LocalSet::new(),
            runtime,
            failed: Cell::new(false),
            timed_out_in_stall: false,
            _turn: turn,
        };
        for node in processes.ids() {
            processes.boot(node, Disk::Kept);
        }
        processes.until_serving()?;
        Ok(processes)
    }

    /// Returns the directory with the configurations, logs and data.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.ring.fleet.dir
    }

    /// Whether the last single request, such as one of [`Cluster::client`], timed out while the
    /// host stalled. Such a failure is not the cluster's fault.
    #[must_use]
    pub fn timed_out_in_stall(&self) -> bool {
        self.timed_out_in_stall
    }

    /// Marks the run as failed, and adds replay instructions to the message.
    fn failure(&self, what: &str) -> Failure {
        self.failed.set(true);
        let (seed, dir) = (self.seed, self.ring.fleet.dir.display());
        Failure {
            text: format!(
                "{what}\nreplay: SEED={seed} with the same test (the interleaving will differ); \
                 logs and data are kept in {dir}"
            ),
        }
    }

    /// Drives the cluster until `work` completes. Returns `None` if that takes longer than `span`.
    fn run_for<T>(
        &mut self,
        span: Duration,
        work: impl Future<Output = T>,
    ) -> Result<Option<T>, Failure> {
        let Processes { runtime, local, ring, .. } = self;
        let end = Instant::now() + span;
        let all = async {
            tokio::pin!(work);
            loop {
                ring.step()?;
                let left = end.saturating_duration_since(Instant::now());
                if let Ok(done) = timeout(POLL_INTERVAL.min(left), &mut work).await {
                    return Ok(Some(done));
                }
                if left.is_zero() {
                    return Ok(None);
                }
            }
        };
        let end: Result<Option<T>, String> = runtime.block_on(local.run_until(all));
        end.map_err(|what| self.failure(&what))
    }

    /// Like [`Processes::run_for`] for [`WAIT_TIMEOUT`], repeated if the host stalled meanwhile.
    fn run_through_stalls<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<Option<T>, Failure> {
        tokio::pin!(work);
        for _ in 0..STALLED_WAITS_MAX {
            let began = Instant::now();
            let done = self.run_for(WAIT_TIMEOUT, &mut work)?;
            if done.is_some() || !self.ring.shared.stalls.stalled_since(began) {
                return Ok(done);
            }
        }
        Ok(None)
    }

    /// Like [`Processes::run_through_stalls`], but a timeout fails the run.
    fn wait_for<T>(&mut self, what: &str, work: impl Future<Output = T>) -> Result<T, Failure> {
        let done = self.run_through_stalls(work)?;
        done.ok_or_else(|| {
            self.failure(&format!(
                "timed out after {} s waiting until {what}",
                WAIT_TIMEOUT.as_secs()
            ))
        })
    }

    fn index(&self, node: impl Id) -> usize {
        self.ring.index(node)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.ring.fleet.kill_all();
        let good = || checker::check(&self.history()).wrong.is_empty();
        let keep = self.failed.get() || std::thread::panicking() || !good();
        let dir = &self.ring.fleet.dir;
        if keep {
            out::note(format!("seed {}: logs and data are kept in {}", self.seed, dir.display()));
        } else if let Err(error) = self.ring.fleet.remove() {
            out::note(format!("{} cannot be removed: {error}", dir.display()));
        }
    }
}

impl Faults for Processes {
    fn ids(&self) -> Vec<NodeId> {
        self.ring.ids()
    }

    fn is_running(&self, node: impl Id) -> bool {
        self.ring.is_running(node)
    }

    fn crash(&mut self, node: impl Id) {
        self.ring.crash(node);
    }

    fn boot(&mut self, node: NodeId, disk: Disk) {
        self.ring.boot(node, disk);
    }

    fn suspend(&mut self, node: impl Id) {
        self.ring.suspend(node);
    }

    fn resume(&mut self, node: impl Id) {
        self.ring.resume(node);
    }

    fn pause(&mut self, node: impl Id, span: Duration) {
        self.ring.pause(node, span);
    }

    fn cut(&mut self, from: NodeId, to: NodeId, cut: bool) {
        self.ring.cut(from, to, cut);
    }

    fn latency(&mut self, from: impl Id, to: impl Id, range: Range<Duration>) {
        self.ring.latency(from, to, range);
    }

    fn heal(&mut self) {
        self.ring.heal();
    }
}

impl Cluster for Processes {
    type Later = Ring;

    fn seed(&self) -> u64 {
        self.seed
    }

    fn after(&mut self, span: Duration, what: impl FnOnce(&mut Ring) + 'static) {
        self.ring.after(span, what);
    }

    fn advance(&mut self, span: Duration) -> Result<(), Failure> {
        self.run_for(span, std::future::pending::<()>()).map(|_| ())
    }

    fn until_serving(&mut self) -> Result<(), Failure> {
        let shared = Rc::clone(&self.ring.shared);
        self.wait_for("every node that is up serves", inspect::wait_serving(shared))
    }

    fn heal_and_settle(&mut self) -> Result<(), Failure> {
        self.ring.repair();
        let shared = Rc::clone(&self.ring.shared);
        self.until_serving()?;
        self.wait_for("every node is in sync", inspect::wait_in_sync(Rc::clone(&shared)))?;
        let last = Rc::default();
        let equal = inspect::wait_converged(shared, Rc::clone(&last));
        if self.run_through_stalls(equal)?.is_none() {
            let differs = last.take();
            return Err(self.failure(&format!("long after all faults ended, {differs}")));
        }
        Ok(())
    }

    fn begin(&mut self, clients: u32, mix: Mix, operations: u64) {
        let group = Rc::new(ClientGroup {
            shared: Rc::clone(&self.ring.shared),
            mix,
            left: Cell::new(operations),
            in_flight: Cell::new(0),
        });
        for _ in 0..clients {
            let rng = Rng::new(self.rng.any(), u64::from(self.clients));
            let client = work(Rc::clone(&group), Asker::new(self.clients), rng);
            self.local.spawn_local(client);
            self.clients += 1;
        }
        if let Some(before) = self.group.replace(group) {
            before.left.set(0);
        }
    }

    fn progress(&mut self, operations: u64) -> Result<(), Failure> {
        let shared = Rc::clone(&self.ring.shared);
        let goal = shared.ended.get().saturating_add(operations);
        let what = format!("{operations} more operations have ended");
        let (mut before, mut reached) = (u64::MAX, false);
        // The timeout restarts with each completed operation.
        while !reached {
            let now = shared.ended.get();
            if now == before {
                return Err(self.failure(&format!("no progress while waiting until {what}")));
            }
            before = now;
            let shared = Rc::clone(&shared);
            let all = async move {
                while shared.ended.get() < goal {
                    sleep(POLL_INTERVAL).await;
                }
            };
            reached = self.run_through_stalls(all)?.is_some();
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<History, Failure> {
        if let Some(group) = self.group.take() {
            group.left.set(0);
            let done = async move {
                while group.in_flight.get() > 0 {
                    sleep(POLL_INTERVAL).await;
                }
            };
            self.wait_for("every operation has ended", done)?;
        }
        Ok(self.history())
    }

    fn history(&self) -> History {
        History::from_iter(self.ring.shared.operations.borrow().iter().cloned())
    }

    fn refused(&self) -> Vec<String> {
        self.ring.shared.refused.borrow().clone()
    }

    fn refused_outside_stalls(&self) -> Vec<String> {
        self.ring.shared.refused_outside_stalls.borrow().clone()
    }

    fn ask(&mut self, node: NodeId, key: &str, command: Command) -> Result<Outcome, Failure> {
        let index = self.index(node);
        if !self.ring.is_running(node) {
            return Ok(Outcome::Unknown);
        }
        let (shared, request) = (Rc::clone(&self.ring.shared), (Key::from(key), command));
        let mut connections = std::mem::take(&mut self.connections);
        let ask = async move {
            let end = connections.execute(SINGLE_CLIENT, index, &shared, request).await;
            (end, connections)
        };
        let began = Instant::now();
        let (end, connections) = self.wait_for("an operation has ended", ask)?;
        self.connections = connections;
        let replied = matches!(end, Ok((Outcome::Reply(_), _)));
        self.timed_out_in_stall = !replied && self.ring.shared.stalls.stalled_since(began);
        match end {
            Ok((outcome, _)) => Ok(outcome),
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
                Err(self.failure(&error.to_string()))
            }
            // No connection: the node is stopping or has not yet started.
            Err(_) => Ok(Outcome::Unknown),
        }
    }

    fn held(&mut self, node: impl Id, key: &str) -> Result<Option<Held>, Failure> {
        let node = node.id();
        if !self.ring.is_running(node) {
            return Ok(None);
        }
        let answer = self.query(node, &[b"DYNAMO", b"LOCAL", key.as_bytes()])?;
        inspect::local_record(&answer).map_err(|what| self.failure(&what))
    }

    fn local(&mut self, node: impl Id) -> Result<Pairs, Failure> {
        let answer = self.query(node.id(), &[b"DYNAMO", b"LOCAL"])?;
        inspect::pairs(&answer).map_err(|what| self.failure(&what))
    }

    fn all(&mut self, node: impl Id) -> Result<Pairs, Failure> {
        let answer = self.query(node.id(), &[b"DYNAMO", b"ALL"])?;
        inspect::pairs(&answer).map_err(|what| self.failure(&what))
    }

    fn holders(&mut self, key: &str) -> Result<Vec<NodeId>, Failure> {
        let node = self.ids().into_iter().find(|node| self.ring.is_running(*node));
        let node = node.ok_or_else(|| self.failure("no node is running"))?;
        let answer = self.query(node, &[b"DYNAMO", b"WHERE", key.as_bytes()])?;
        inspect::ids(&answer).map_err(|what| self.failure(&what))
    }

    fn explain(&mut self, failure: Failure) -> Failure {
        let dir = self.ring.fleet.dir.display().to_string();
        if failure.text.contains(&dir) { failure } else { self.failure(&failure.text) }
    }
}
