//! Redis features under the swarm's faults and ring changes, in simulated time.
//!
//! `FROM` and `COUNT` select other seeds, and `LOG=1` prints the messages of a failed run.

#![allow(clippy::print_stdout, reason = "a failure needs its case")]

mod catalog;
mod features;
mod large_values;
mod outages;
mod pipelines;
mod scene;
mod servers;
mod waiting;

use futures::future::{FutureExt, LocalBoxFuture};
use servers::{ClientPipe, SimServers};
use simpledynamo_actors::harness::{Failure, Rng, Sim, ms, swarm::Case};
use simpledynamo_data::value::key_groups::KeyGroups;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};
use tokio::time::sleep;

/// How long the clients work under faults.
const FAULTS_TIME: Duration = Duration::from_secs(10);
/// The time in which a healed cluster restores its connections and leases.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// The limit for the setup, and for the checks at the end.
const PATIENCE: Duration = Duration::from_secs(120);

/// The state that all clients of a run share.
struct SwarmClients {
    servers: SimServers,
    rng: RefCell<Rng>,
    /// Whether nodes fail, or messages are lost.
    has_failures: bool,
    is_stopping: Cell<bool>,
    /// The number of steps of each kind that got all their replies during the faults.
    completed: RefCell<BTreeMap<&'static str, usize>>,
}

impl SwarmClients {
    fn below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().below(limit)
    }

    /// Connects to a random node.
    fn connect(&self) -> Option<ClientPipe> {
        self.servers.connect(*self.rng.borrow_mut().pick(&self.servers.running())?)
    }

    fn connect_to_all(&self) -> Vec<ClientPipe> {
        self.servers.running().into_iter().map(|it| self.servers.connect(it).unwrap()).collect()
    }

    /// Repeats a step while the faults last. The step gets its number.
    async fn repeat(&self, kind: &'static str, mut step: impl AsyncFnMut(u64) -> Option<()>) {
        for number in (0..).take_while(|_| !self.is_stopping.get()) {
            let is_complete = step(number).await.is_some();
            *self.completed.borrow_mut().entry(kind).or_default() += usize::from(is_complete);
            sleep(ms(1 + self.below(400))).await;
        }
    }

    /// Repeats an idempotent command until it succeeds.
    async fn insist(&self, database: u64, line: &str) -> String {
        loop {
            if let Some(reply) = self.call(database, line).await {
                return reply;
            }
            sleep(ms(50)).await;
        }
    }

    async fn call(&self, database: u64, line: &str) -> Option<String> {
        let mut pipe = self.connect()?;
        pipe.call(&format!("SELECT {database}")).await?;
        pipe.call(line).await
    }
}

/// Runs a future as a client task, whose panic fails the run.
fn finish(t: &mut Sim, what: &str, task: LocalBoxFuture<'static, ()>) -> Result<(), Failure> {
    let (done, is_done) = tokio::sync::oneshot::channel();
    t.spawn(task.map(|()| done.send(()).unwrap()));
    let result = t.block_on(PATIENCE, is_done).map(drop);
    result.map_err(|failure| Failure { text: format!("{what}: {failure}") })
}

/// The clients' tasks before, during and after the faults.
type Workload = fn(Rc<SwarmClients>) -> [LocalBoxFuture<'static, ()>; 3];

const FEATURES: Workload = |clients| {
    let it = Rc::new(features::RedisFeatures::new(clients));
    [it.clone().set_up().boxed_local(), it.clone().work().boxed_local(), it.check().boxed_local()]
};

fn play(
    case: &Case,
    t: &mut Sim,
    clients: &Rc<SwarmClients>,
    workload: Workload,
) -> Result<(), Failure> {
    let [set_up, work, check] = workload(Rc::clone(clients));
    // The nodes must learn each other's versions.
    t.advance(ms(2_000))?;
    finish(t, "the setup", set_up)?;
    case.disturb(t, |t| {
        let clients = Rc::clone(clients);
        t.after(FAULTS_TIME, move |_| clients.is_stopping.set(true));
        finish(t, "the workload", work)
    })?;
    t.advance(RECOVERY_TIME)?;
    t.heal_and_settle()?;
    finish(t, "the final checks", check)
}

/// Returns the completed steps of each kind, and the number of entries in the message log.
fn run(case: &Case, workload: Workload) -> Result<(BTreeMap<&'static str, usize>, u64), Failure> {
    let (servers, dir, mut config) =
        (SimServers::default(), tempfile::tempdir().unwrap(), case.config());
    if config.seed % 3 == 1 {
        // The keys with one first letter share a group.
        config.groups = KeyGroups::new(('a'..='z').map(String::from).collect()).unwrap();
    }
    config.keep_log = env_number("LOG") == Some(1);
    let (rng, (is_stopping, completed)) = (Rng::new(config.seed, 9).into(), Default::default());
    let has_failures = !case.to_string().contains("no node failures");
    let clients = Rc::new(SwarmClients {
        servers: servers.clone(),
        rng,
        has_failures,
        is_stopping,
        completed,
    });
    let mut t = config
        .beside(move |node, clock, of| servers.start(node, clock, of, dir.path()))
        .start()
        .strict();
    play(case, &mut t, &clients, workload)
        .inspect_err(|_| println!("{}", t.messages().join("\n")))?;
    Ok((clients.completed.take(), t.digest().0))
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

fn cases() -> impl Iterator<Item = Case> {
    (env_number("FROM").unwrap_or(0)..).map(Case::draw)
}

#[test]
fn redis_features_survive_ring_changes_and_faults() {
    survive(cases().filter(Case::changes_ring), FEATURES);
}

#[test]
fn pipelines_survive_ring_changes_and_faults() {
    // No round completes in the first case.
    let cases = cases().filter(|case| case.config().seed > 0);
    survive(cases, |clients| pipelines::workload(clients, "DEFAULT"));
}

/// These seeds fail if a run of `GET`s ignores the fingerprints of its second round.
#[test]
fn pipelined_reads_notice_a_write_between_their_rounds() {
    survive([16, 23, 29].into_iter().map(Case::draw), |it| pipelines::workload(it, "DEFAULT"));
}

#[test]
fn concurrent_pipelines_are_caught_out_of_order() {
    let mut failures = cases()
        .take(20)
        .filter_map(|case| run(&case, |it| pipelines::workload(it, "CONCURRENT")).err());
    assert!(failures.any(|failure| failure.text.contains("out of order")));
}

#[test]
fn large_values_survive_ring_changes_and_faults() {
    survive(cases().filter(|case| case.config().tiny_pages.is_some()), large_values::workload);
}

fn survive(cases: impl Iterator<Item = Case>, workload: Workload) {
    let (mut totals, mut failures) = (BTreeMap::<_, usize>::new(), 0);
    for (case, _) in cases.zip(0..env_number("COUNT").unwrap_or(crate::seeds::by_scale(1, 12))) {
        println!("{case}");
        match run(&case, workload) {
            Ok((steps, _)) => {
                steps.iter().for_each(|(kind, n)| *totals.entry(*kind).or_default() += n)
            }
            Err(failure) => {
                // The harness's own advice for a replay uses `SEED`.
                let text = failure.text.split("\nreplay").next().unwrap();
                let slots = if crate::seeds::has_slots() { " PLACEMENT=slots" } else { "" };
                println!("FAILED with FROM={} COUNT=1{slots}: {text}", case.config().seed);
                failures += 1;
            }
        }
    }
    println!("completed steps: {totals:?}");
    assert_eq!(failures, 0);
    assert!(totals.values().all(|count| *count > 0), "a feature never worked");
}

#[test]
fn a_seed_repeats_its_run() {
    // This case is short.
    let case = Case::draw(env_number("FROM").unwrap_or(26));
    assert_eq!(run(&case, FEATURES).unwrap(), run(&case, FEATURES).unwrap());
}
