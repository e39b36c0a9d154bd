//! Swarm testing (Groce et al., ISSTA '12): each seed generates its own cluster, workload and
//! faults.
//!
//! Some runs have almost no faults, and others omit whole kinds of faults. When the clients have
//! finished, all faults end. Then the replicas must converge, every key must be readable at every
//! node, and the history must be linearizable. An operation may have failed only if the faults
//! explain it.
//!
//! ```
//! # use simpledynamo_actors as simpledynamo;
//! let outcome = simpledynamo::harness::swarm(3);
//! assert!(outcome.verdict.is_ok(), "{outcome}");
//! ```
//!
//! Keys with expiry are checked against a weaker model: the coordinator's clock may have shown any
//! time between the call and the return, plus or minus the largest offset of any clock.

mod availability;
mod case;
mod entities;
mod fault;
mod guided;
mod impatient;
mod inject;
#[doc(hidden)]
pub mod operator;
mod paged;
mod pairs;
mod pipelines;
mod ring;
#[cfg(test)]
mod ring_tests;
mod scripts;
mod shrink;
mod slow;
mod slowdowns;
mod stats;
mod tables;

pub use case::{Case, OPERATIONS_MIN, Selection};
pub use shrink::shrink;
pub use stats::Figures;

use crate::settings::{ReadMode, Replication};

use super::{
    Cluster, Config, Failure, Rng, Sim, Traffic, clients::expires, ms, node::WALL_START,
    placement::has_slots,
};
use inject::Injector;
use simpledynamo_protocol::{
    checker::{
        self, expiring,
        history::{History, Operation, Outcome as OpOutcome},
    },
    command::Command,
    record::Key,
    ring::NodeId,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

/// The simulated time within which tombstones must be collected after all faults have ended. It
/// allows for several passes of the tombstone collector.
const COLLECT_TIME_MAX: Duration = Duration::from_secs(90);

/// Retries of a read at the end of a run, if the deadline is short. Each attempt may be lost on a
/// stale connection to another replica.
const READ_RETRIES: u32 = 3;

/// The kind of check that a run has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broke {
    /// A protocol invariant was violated.
    Invariant,
    /// The history is not linearizable.
    History,
    /// An operation failed although the faults do not explain it.
    Availability,
    /// Replicas did not converge, tombstones were not collected, or an operation never ended.
    Convergence,
    /// An actor panicked.
    Panic,
}

/// The result of one run. `Display` prints statistics and, after a failure, the command to replay
/// it.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// The options that override what the seed has generated.
    pub selection: Selection,
    /// The replication strategy.
    pub replication: Replication,
    #[doc(hidden)]
    pub reads: ReadMode,
    /// Whether the case is of the slow profile.
    #[doc(hidden)]
    pub is_slow: bool,
    /// The numbers of client operations: total, replied, not applied, unknown.
    pub operations: (usize, usize, usize, usize),
    /// The number of operations that the availability check required to succeed.
    pub owed: u64,
    /// Injected faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The network's counters.
    pub traffic: Traffic,
    /// The number of nodes that lost data and became voters again.
    pub relearned: u64,
    /// The number of tombstone rows that were collected.
    pub collected: u64,
    /// The number of records that catch-up copied.
    pub copied: u64,
    /// How often each code path for pages was taken before the faults ended.
    #[doc(hidden)]
    pub pages: BTreeMap<&'static str, u64>,
    /// The number of ring maps that were decided.
    #[doc(hidden)]
    pub ring_maps: u64,
    /// The number of requests between nodes whose commands execute in a vote.
    #[doc(hidden)]
    pub run_steps: u64,
    /// The number of states that were chosen.
    pub chosen: u64,
    /// The number of invariant checks.
    pub checks: u64,
    /// The number of keys whose history the checker could not decide.
    pub undecided: u64,
    /// Those keys.
    #[doc(hidden)]
    pub undecided_keys: Vec<Key>,
    /// The duration of the run in simulated time.
    pub simulated: Duration,
    /// The number of entries in the message log, and their hash.
    pub digest: (u64, u64),
    /// The message log, if [`Case::keep_log`] was called.
    pub messages: Vec<String>,
    /// The kind of check that failed, if any.
    pub broke: Option<Broke>,
    /// Whether all checks passed.
    pub verdict: Result<(), Failure>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, replies, refused, unknown) = self.operations;
        write!(
            f,
            "seed {}: {}, {all} operations ({replies} replied, {refused} not applied, {unknown} \
             unknown), {} messages, {:.1} s simulated; faults:",
            self.seed,
            self.replication.name(),
            self.traffic.sent,
            self.simulated.as_secs_f64()
        )?;
        self.faults.iter().try_for_each(|(kind, count)| write!(f, " {kind} {count}"))?;
        match &self.verdict {
            Ok(()) => Ok(()),
            Err(failure) => {
                let arguments = arguments(self.seed, &self.selection)
                    + reads_argument(self.reads)
                    + slow_argument(self.is_slow);
                write!(f, "\n{failure}\nreplay: cargo run --release -- {arguments}")
            }
        }
    }
}

/// Returns the arguments of `dynamo` that replay a run, such as `simulate --seed 7 --faults 3,12`.
#[must_use]
pub fn arguments(seed: u64, selection: &Selection) -> String {
    let mut text = format!("simulate --seed {seed}");
    if let Some(faults) = &selection.faults {
        let numbers: Vec<_> = faults.iter().map(ToString::to_string).collect();
        let numbers = if numbers.is_empty() { "none".to_owned() } else { numbers.join(",") };
        text.push_str(&format!(" --faults {numbers}"));
    }
    if let Some(operations) = selection.operations {
        text.push_str(&format!(" --operations {operations}"));
    }
    if let Some(clients) = selection.clients {
        text.push_str(&format!(" --clients {clients}"));
    }
    text + &replicated(selection)
}

/// Returns the arguments `--replication` and `--placement`, each with a leading space, unless it has
/// its default.
#[must_use]
pub fn replicated(selection: &Selection) -> String {
    let option = |replication: Replication| format!(" --replication {}", replication.name());
    let placement = if has_slots() { " --placement slots" } else { "" };
    selection.replication.map(option).unwrap_or_default() + placement
}

/// Returns the argument `--reads` with a leading space, unless it has its default.
#[doc(hidden)]
#[must_use]
pub fn reads_argument(reads: ReadMode) -> &'static str {
    if reads == ReadMode::Coordinator { " --reads coordinator" } else { "" }
}

/// Returns the argument `--slow` with a leading space, for a case of the slow profile.
#[doc(hidden)]
#[must_use]
pub fn slow_argument(is_slow: bool) -> &'static str {
    if is_slow { " --slow" } else { "" }
}

/// Runs the case of a seed.
#[must_use]
pub fn swarm(seed: u64) -> Outcome {
    Case::draw(seed).run()
}

impl Case {
    /// Runs the case.
    #[must_use]
    pub fn run(&self) -> Outcome {
        let mut outcome = Outcome {
            seed: self.config.seed,
            selection: self.selection.clone(),
            replication: self.config.replication,
            reads: self.config.reads,
            is_slow: self.slowness().is_some(),
            operations: (0, 0, 0, 0),
            owed: 0,
            faults: BTreeMap::new(),
            traffic: Traffic::default(),
            relearned: 0,
            collected: 0,
            copied: 0,
            pages: BTreeMap::new(),
            ring_maps: 0,
            run_steps: 0,
            chosen: 0,
            checks: 0,
            undecided: 0,
            undecided_keys: Vec::new(),
            simulated: Duration::ZERO,
            digest: (0, 0),
            messages: Vec::new(),
            broke: None,
            verdict: Ok(()),
        };
        let result = match Sim::start(self.config.clone()) {
            Ok(mut t) => {
                let result = self.play(&mut t, &mut outcome);
                outcome.add_totals(&t);
                result.map_err(|(broke, failure)| (broke.of(&t), failure))
            }
            Err(failure) => Err((Broke::Convergence, failure)),
        };
        if let Err((broke, failure)) = result {
            (outcome.broke, outcome.verdict) = (Some(broke), Err(failure));
        }
        outcome
    }

    /// The case's cluster, for [`Case::disturb`].
    #[doc(hidden)]
    #[must_use]
    pub fn config(&self) -> Config {
        self.config.clone()
    }

    /// Injects the case's faults while a test runs its own workload, which must stop writing when it
    /// returns. Then ends the faults, and waits until the ring is at rest and the replicas are equal.
    #[doc(hidden)]
    pub fn disturb(
        &self,
        t: &mut Sim,
        workload: impl FnOnce(&mut Sim) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let injector = self.begin_faults(t);
        workload(t)?;
        injector.end(t);
        t.heal_and_settle()?;
        self.finish_ring_change(t, &injector)?;
        level_clocks(t);
        Ok(())
    }

    fn begin_faults(&self, t: &mut Sim) -> Injector {
        let mut rng = Rng::new(self.config.seed, 4);
        for id in t.ids() {
            t.skew(id, i64::try_from(rng.below(self.skew + 1)).unwrap_or(0));
        }
        Injector::begin(self, t)
    }

    /// Runs the clients, ends the faults, and runs all checks.
    fn play(&self, t: &mut Sim, outcome: &mut Outcome) -> Result<(), (Broke, Failure)> {
        let injector = self.begin_faults(t);
        let (clients, operations) = self.load();
        if self.slowness().is_some() {
            t.advance(slow::WARM_UP).map_err(|failure| (Broke::Convergence, failure))?;
        }
        let before = slow::alarms(t, self.slowness());
        let pipelines = pipelines::PipeliningClients::begin(self, t);
        let done = t.clients(clients).run(self.mix.clone()).operations(operations);
        pipelines.is_stopped.set(true);
        if self.slowness() == Some(slow::Slowness::ImpatientClients) {
            impatient::play(t).map_err(|text| (Broke::Availability, Failure { text }))?;
        }
        let alarms = [before, slow::alarms(t, self.slowness())];
        injector.end(t);
        outcome.faults.clone_from(&injector.state.borrow().faults);
        if let Some(pages) = &t.world.wire.borrow().invariants.pages {
            outcome.pages.clone_from(&pages.paths);
        }
        done.map_err(|failure| (Broke::Convergence, failure))?;
        t.heal_and_settle().map_err(|failure| (Broke::Convergence, failure))?;
        self.finish_ring_change(t, &injector).map_err(|failure| (Broke::Convergence, failure))?;
        // Poll the fault injector once more, to count the nodes that finished recovering their lost
        // data after the clients had stopped.
        injector.poll(t);
        outcome.relearned = injector.state.borrow().relearned;
        if !injector.state.borrow().scripts.is_empty() {
            // No client waits for a script, so the last one may still be in flight.
            t.advance(self.config.deadline).map_err(|failure| (Broke::Convergence, failure))?;
        }
        let stopped = scripts::check(self, t, &mut injector.state.borrow_mut())
            .map_err(|text| (Broke::Invariant, Failure { text }))?;
        outcome.faults.extend((stopped > 0).then_some(("hostile script", stopped)));
        let history = History::from_iter(t.clients.operations.iter().cloned());
        let (replies, refused, unknown) = history.outcomes();
        outcome.operations = (history.operations.len(), replies, refused, unknown);
        let targets: Vec<_> =
            t.clients.targets.iter().copied().zip(history.operations.iter().cloned()).collect();
        if let Some(slowness) = self.slowness() {
            slow::check(slowness, &history, alarms)
                .map_err(|text| (Broke::Availability, Failure { text }))?;
        }
        if self.has_entities() {
            outcome.undecided_keys = check_entities(t)?;
        } else if !self.config.has_front_end {
            // The checker judges single keys, and so not the transactions of the slow profile.
            let history = self.read_all_keys(t, history)?;
            self.check_histories(t, history, injector.state.borrow().clocks, outcome)?;
        }
        pipelines.check(t)?;
        self.until_collected(t).map_err(|failure| (Broke::Convergence, failure))?;
        t.until_pages_settle().map_err(|failure| (Broke::Convergence, failure))?;
        outcome.owed = availability::check(self, t, &injector.state.borrow(), &targets)
            .map_err(|text| (Broke::Availability, Failure { text }))?;
        Ok(())
    }

    /// Waits for the operator's last request, and for the change that it starts.
    fn finish_ring_change(&self, t: &mut Sim, injector: &Injector) -> Result<(), Failure> {
        let until = t.elapsed() + COLLECT_TIME_MAX;
        while injector.state.borrow().operator.is_busy() {
            if t.elapsed() > until {
                return Err(t.failure("long after all faults ended, a ring change is not decided"));
            }
            t.advance(ms(20))?;
            injector.poll(t);
        }
        if self.changes_ring() { t.heal_and_settle() } else { Ok(()) }
    }

    /// Reads every key at every node, and adds the reads to the history.
    fn read_all_keys(
        &self,
        t: &mut Sim,
        mut history: History,
    ) -> Result<History, (Broke, Failure)> {
        let mut keys: BTreeSet<Key> =
            history.operations.iter().map(|operation| operation.key.clone()).collect();
        if self.is_paged() {
            keys = keys.iter().flat_map(pairs::pair_of).collect();
        }
        for key in keys.into_iter().filter(|key| !expires(key)) {
            for node in t.ids() {
                let call = t.now();
                let outcome =
                    self.read(t, node, &key).map_err(|failure| (Broke::Convergence, failure))?;
                if !matches!(outcome, OpOutcome::Reply(_)) {
                    let text = format!("after healing node {node} cannot read {key}: {outcome}");
                    return Err((Broke::Availability, Failure { text }));
                }
                let (key, command, returned) = (key.clone(), self.final_read(&key), Some(t.now()));
                let operation = Operation { client: 0, key, command, call, returned, outcome };
                history.operations.push(operation);
            }
        }
        Ok(history)
    }

    fn final_read(&self, key: &Key) -> Command {
        if self.is_paged() { paged::whole(key) } else { Command::Get }
    }

    /// Reads a key. A node detects a connection to a peer's earlier incarnation only by losing a
    /// message on it, so the read is retried if the deadline leaves no time for that.
    fn read(&self, t: &mut Sim, node: NodeId, key: &Key) -> Result<OpOutcome, Failure> {
        let mut outcome = t.ask_key(node, key.clone(), self.final_read(key))?;
        if t.nodes.get(&node).is_some_and(|node| node.needs_restart()) {
            // The node was restored from an older copy just before healing. A peer has only now
            // reported that, so the node exited in order to restart as a learner.
            t.heal_and_settle()?;
            outcome = t.ask_key(node, key.clone(), self.final_read(key))?;
        }
        for _ in 0..READ_RETRIES {
            if matches!(outcome, OpOutcome::Reply(_)) || availability::has_time(self) {
                break;
            }
            outcome = t.ask_key(node, key.clone(), self.final_read(key))?;
        }
        Ok(outcome)
    }

    fn check_histories(
        &self,
        t: &Sim,
        history: History,
        clocks: (i64, i64),
        outcome: &mut Outcome,
    ) -> Result<(), (Broke, Failure)> {
        if self.is_paged() {
            let wire = t.world.wire.borrow();
            let undecided = pairs::check(&history.operations, wire.invariants.pages.as_ref());
            outcome.undecided_keys =
                undecided.map_err(|text| (Broke::History, Failure { text }))?;
            return Ok(());
        }
        let (timed, plain): (Vec<_>, Vec<_>) =
            history.operations.into_iter().partition(|operation| expires(&operation.key));
        let plain: History = plain.into_iter().collect();
        let report = checker::check(&plain);
        if !report.wrong.is_empty() || !report.unchecked.is_empty() {
            return Err((Broke::History, Box::new(report).into()));
        }
        // A key with very many unknown outcomes exceeds the checker's limit. That is no failure.
        outcome.undecided_keys = report.undecided;
        let clock_range = |at: u64| {
            let wall = WALL_START + at / 1_000;
            (wall.saturating_add_signed(clocks.0), (wall + 1).saturating_add_signed(clocks.1))
        };
        let mut by_key: BTreeMap<&Key, Vec<&Operation>> = BTreeMap::new();
        for operation in &timed {
            by_key.entry(&operation.key).or_default().push(operation);
        }
        for (key, operations) in by_key {
            match expiring::is_linearizable(operations.iter().copied(), clock_range) {
                Some(true) => {}
                Some(false) => {
                    let text = format!("the history of the expiring key {key} is not linearizable");
                    return Err((Broke::History, t.failure(&text)));
                }
                None => outcome.undecided_keys.push(key.clone()),
            }
        }
        Ok(())
    }

    /// Waits until all tombstones are collected, if the grace period is short enough.
    fn until_collected(&self, t: &mut Sim) -> Result<(), Failure> {
        if !self.collects_tombstones() {
            return Ok(());
        }
        let until = t.elapsed() + COLLECT_TIME_MAX;
        loop {
            let left = t.tombstones();
            match left.first() {
                None => return Ok(()),
                Some((node, key)) if t.elapsed() > until => {
                    let what = format!(
                        "long after all faults ended, {node} still holds {key}'s tombstone"
                    );
                    return Err(t.failure(&what));
                }
                Some(_) => t.advance(ms(500))?,
            }
        }
    }
}

/// Sets all clocks to the fastest one, whose timers would otherwise wait for the slow ones.
fn level_clocks(t: &Sim) {
    let skews = || t.world.nodes.values().map(|node| &node.skew);
    let fastest = skews().map(|skew| skew.load(Relaxed)).max().unwrap_or(0);
    skews().for_each(|skew| skew.store(fastest, Relaxed));
}

/// Waits until all messages and timers are handled, and checks that each took effect once.
/// Returns the undecided keys.
fn check_entities(t: &mut Sim) -> Result<Vec<Key>, (Broke, Failure)> {
    let stuck = |failure| (Broke::Convergence, failure);
    level_clocks(t);
    t.settle_entities(COLLECT_TIME_MAX).map_err(stuck)?;
    if t.has_due_entities() {
        return Err(stuck(t.failure("long after all faults ended, a message or a timer is due")));
    }
    t.heal_and_settle().map_err(stuck)?;
    let report = checker::check(&t.history());
    if !report.wrong.is_empty() {
        return Err((Broke::History, Box::new(report).into()));
    }
    Ok(report.undecided)
}

impl Broke {
    /// Returns the actual kind of failure: a violated invariant or a panic can end any stage.
    fn of(self, t: &Sim) -> Broke {
        match &t.world.died {
            None => self,
            Some(_) if t.world.wire.borrow().invariants.violation().is_some() => Broke::Invariant,
            Some(_) => Broke::Panic,
        }
    }
}

impl Outcome {
    fn add_totals(&mut self, t: &Sim) {
        (self.traffic, self.simulated, self.digest) = (t.traffic(), t.elapsed(), t.digest());
        self.messages = t.messages();
        self.undecided = self.undecided_keys.len() as u64;
        let wire = t.world.wire.borrow();
        let invariants = &wire.invariants;
        self.run_steps = invariants.run_steps;
        self.ring_maps = invariants.maps.newest().epoch();
        (self.checks, self.chosen) = (invariants.checks, invariants.chosen());
        (self.collected, self.copied) = (invariants.collected, wire.copied);
    }
}

impl Sim {
    fn tombstones(&self) -> Vec<(NodeId, Key)> {
        let rows = self.remaining().flat_map(|node| {
            node.disk.rows().into_iter().map(|(key, record)| (node.id(), key, record))
        });
        // A deleted key keeps the outcomes of failed transactions for minutes, and is no tombstone yet.
        rows.filter(|(_, _, record)| record.datum.deleted_at().is_some())
            .map(|(node, key, _)| (node, key))
            .collect()
    }
}
