//! Scenarios: one simulated cluster whose nodes serve [`Ring`]s and run job functions.

use super::{
    Cluster, Config, Entities, Failure, Id, Sim,
    deploy::{DeployStep, Program, Version},
    findings::{Checks, RunFinding},
    observations::{ActorViews, Observations},
    relay::Relay,
    report,
};
use crate::types::{Outcome, Reply};
use crate::{Ring, api::awaited_outputs};
use simpledynamo_actors::harness::LeftoverScope;
use simpledynamo_data::entity::{EntityTypes, topics::is_topic};
use simpledynamo_protocol::{
    checker::{
        entities::{emptiness, serialize},
        history::{History, Operation},
    },
    ring::NodeId,
};
use std::{
    cell::Cell,
    ops::{Deref, DerefMut},
    pin::pin,
    time::Duration,
};
use tokio::sync::oneshot;

/// Idle time is skipped only after this much of it, in which a watcher notices the end of its run.
const QUIET_TIME: Duration = Duration::from_millis(1_200);

/// A simulated cluster that a test drives step by step, returned by
/// [`Simulation::start`](super::Simulation::start).
///
/// It dereferences to [`Sim`], which injects the faults and lets time pass.
///
/// # Panics
/// If it is dropped without [`Scenario::finish`], and an invariant was violated.
pub struct Scenario {
    sim: Sim,
    pub(super) relay: Relay,
    checks: Checks,
    old_types: EntityTypes,
    /// `None` if the program has one version.
    new_types: Option<EntityTypes>,
    time_limit: Duration,
    /// The time from which the generated sessions and faults count.
    pub(super) schedule_start: Duration,
    /// The remote actors of both versions.
    actor_names: Vec<String>,
    /// Whether this is a run of `Simulation::run`, which makes all checks itself.
    pub(super) is_generated: bool,
    /// Whether the test has called `finish` or received a report.
    pub(super) is_checked: Cell<bool>,
}

impl Scenario {
    pub(super) fn start(
        config: Config,
        old: Program,
        new: Option<Program>,
        views: ActorViews,
        checks: Checks,
        time_limit: Duration,
    ) -> Scenario {
        let old_types = old.entities;
        let new_types = new.as_ref().map(|new| new.entities);
        let actor_names = new.iter().chain([&old]).flat_map(|it| it.actors.names()).collect();
        let (sim, relay) = Relay::start(config, old, new, views);
        Scenario {
            sim,
            relay,
            checks,
            old_types,
            new_types,
            time_limit,
            schedule_start: Duration::ZERO,
            actor_names,
            is_generated: false,
            is_checked: Cell::new(false),
        }
    }

    /// Turns on [strict mode](Sim::strict). A `do_send` to an unregistered actor then fails too.
    #[must_use]
    pub fn strict(mut self) -> Scenario {
        self.sim.set_strict();
        self
    }

    /// Returns a client of this node. If the node crashes, the client's reads and watches there
    /// fail, and it repeats its tells and asks at another node.
    pub fn ring(&mut self, node: impl Id) -> Ring {
        assert!(self.sim.ids().contains(&node.id()), "{} is not a node of this cluster", node.id());
        self.connect(Operation::SINGLE_CLIENT, node.id(), usize::MAX).0
    }

    /// The receiver resolves if the client makes more than `requests_max` requests.
    pub(super) fn connect(
        &mut self,
        client: u32,
        node: NodeId,
        requests_max: usize,
    ) -> (Ring, oneshot::Receiver<()>) {
        self.relay.connect(&mut self.sim, client, node, requests_max)
    }

    /// Restarts a node with this version of the program, which it keeps in later restarts. No time
    /// passes.
    ///
    /// # Panics
    /// If the node is unknown, or there is no [new version](super::Simulation::upgrade_to).
    pub fn deploy(&mut self, node: impl Id, version: Version) {
        assert!(self.new_types.is_some(), "a deploy needs `Simulation::upgrade_to`");
        self.relay.install(&mut self.sim, node.id(), version);
        self.sim.restart(node).keep_disk();
    }

    /// [Deploys](Scenario::deploy) a version to each node that has the other one, and waits after
    /// each until all running nodes serve.
    ///
    /// # Errors
    /// A node does not start to serve, or the run has failed.
    pub fn roll(&mut self, version: Version) -> Result<(), Failure> {
        for node in self.sim.ids() {
            if self.version(node) != version {
                self.deploy(node, version);
                self.sim.until_serving()?;
            }
        }
        Ok(())
    }

    /// Returns the version of a node's program.
    #[must_use]
    pub fn version(&self, node: impl Id) -> Version {
        self.relay.version(node.id())
    }

    pub(super) fn schedule_deploy(
        &mut self,
        DeployStep { stop, restart, node, version }: DeployStep,
    ) {
        let relay = self.relay.clone();
        self.sim.schedule(stop, move |world| relay.install(world, node, version));
        self.sim.schedule(restart, move |world| {
            if !world.is_running(node) {
                world.restart(node).keep_disk();
            }
        });
    }

    /// The lines of a report for the steps of deploys.
    pub(super) fn describe_deploys(&self) -> Vec<(Duration, String)> {
        let deploys = self.relay.deploys().into_iter();
        deploys.map(|(at, node, to)| (at, format!("node {node} restarts with {to}"))).collect()
    }

    /// `None` unless a deploy has left all nodes with the same version.
    fn deployed_types(&self) -> Option<EntityTypes> {
        let (.., version) = self.relay.deploys().pop()?;
        let types = match version {
            Version::Old => self.old_types,
            Version::New => self.new_types?,
        };
        self.sim.ids().into_iter().all(|node| self.version(node) == version).then_some(types)
    }

    fn observations(&self) -> Observations {
        Observations {
            actors: self.relay.actor_changes(),
            topics: self.sim.stored_topics(),
            operations: self.relay.operations(),
        }
    }

    pub(super) fn end_setup(&mut self) {
        self.schedule_start = self.sim.elapsed();
        self.checks.since = u64::try_from(self.schedule_start.as_micros()).unwrap_or(u64::MAX);
    }

    /// Whether a message was published directly to a topic after the setup.
    pub(super) fn has_published(&self) -> bool {
        self.relay.operations().iter().any(|it| {
            is_topic(&it.key)
                && it.call >= self.checks.since
                && matches!(it.outcome, Outcome::Reply(Reply::Int(_)))
        })
    }

    pub(super) fn requests_of(&self, client: u32) -> usize {
        self.relay.requests_of(client)
    }

    /// Lets simulated time pass until `future` is ready, and returns its output. While it awaits the
    /// [output](crate::RunRef::output) of a run, the idle time before a timer is skipped.
    ///
    /// # Errors
    /// That takes longer than the [time limit](super::Simulation::time_limit), or a job or a node
    /// has panicked.
    pub fn block_on<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Failure> {
        let mut future = pin!(future);
        let until = self.sim.elapsed().saturating_add(self.time_limit);
        while let Some(span) = self.next_wait(until) {
            let is_idle = self.is_idle_with(1);
            if let Some(output) = self.sim.poll_for(span, future.as_mut())? {
                return Ok(output);
            }
            self.skip_if(is_idle && awaited_outputs() > 0);
        }
        Err(self.sim.not_ready(self.time_limit))
    }

    /// Lets time pass until `running` returns 0. Returns false after the time limit.
    pub(super) fn await_tasks(&mut self, running: impl Fn() -> usize) -> Result<bool, Failure> {
        let until = self.sim.elapsed().saturating_add(self.time_limit);
        while let Some(span) = self.next_wait(until) {
            let is_idle = self.is_idle_with(running());
            if self.sim.run_until(span, || running() == 0)? {
                return Ok(true);
            }
            self.skip_if(is_idle && awaited_outputs() >= running());
        }
        Ok(running() == 0)
    }

    fn next_wait(&self, until: Duration) -> Option<Duration> {
        Some(until.saturating_sub(self.sim.elapsed()).min(QUIET_TIME)).filter(|it| !it.is_zero())
    }

    /// Whether this many tasks all await the outputs of runs, and nothing happens for a while.
    fn is_idle_with(&self, tasks: usize) -> bool {
        awaited_outputs() >= tasks.max(1) && self.sim.is_idle_for(QUIET_TIME)
    }

    fn skip_if(&mut self, is_idle: bool) {
        if is_idle {
            self.sim.skip_idle_time();
        }
    }

    /// Returns the operations of all clients so far.
    #[must_use]
    pub fn history(&self) -> History {
        let mut history = Cluster::history(&self.sim);
        // The model of a key would not see the publications of handlers.
        history.extend(self.relay.operations().into_iter().filter(|it| !is_topic(&it.key)));
        history
    }

    /// Returns the current states of all entities. A message that is still in flight may or may not
    /// be included.
    ///
    /// # Errors
    /// The entities are not linearizable, or a handler is not deterministic.
    pub fn entities(&self) -> Result<Entities, Failure> {
        let history = self.history();
        let steps = serialize(&history, &history.trace.clone().unwrap_or_default());
        let steps = steps.map_err(|finding| report::scripted(self, &finding.into()))?;
        let observations = self.observations().in_order(&history, &steps);
        let mut entities = Entities::after(history.entities, &steps);
        observations.into_iter().for_each(|it| entities.observe(it.change));
        Ok(entities)
    }

    /// Draws the messages so far, with one lane for each entity.
    #[must_use]
    pub fn diagram(&self) -> String {
        report::diagram_of(self)
    }

    /// Ends all faults, waits for the remaining messages, timers and jobs, and runs all checks of
    /// the simulation over the whole scenario. Returns the final states.
    ///
    /// # Errors
    /// A check has failed, or messages were sent and none was handled.
    pub fn finish(mut self) -> Result<Entities, Failure> {
        self.is_checked.set(true);
        let result = self.settle().and_then(|()| self.findings(true)).and_then(|()| {
            emptiness(&self.history())
                .map_or(Ok(()), |why| Err(RunFinding::new("the test proves nothing", why)))
        });
        result.map_err(|finding| report::scripted(&self, &finding))?;
        self.entities()
    }

    pub(super) fn settle(&mut self) -> Result<(), RunFinding> {
        self.sim.heal_and_settle()?;
        self.sim.settle_entities(self.time_limit)?;
        let has_leftovers = self.sim.has_due_entities();
        if self.checks.allows_dead_letters && !has_leftovers {
            return Ok(());
        }
        self.checks.awaited = self.sim.awaited_work()?;
        let awaits_program = !self.checks.awaited.is_empty();
        if has_leftovers && (self.checks.allows_dead_letters || !awaits_program) {
            let scope =
                if awaits_program { LeftoverScope::RunnableJobs } else { LeftoverScope::All };
            self.checks.leftovers = self.sim.finish_leftovers(scope, self.time_limit)?;
        }
        Ok(())
    }

    fn check_actor_names(&self) -> Result<(), RunFinding> {
        let receivers = self.relay.one_way_receivers().lock().clone();
        match receivers.iter().find(|name| !self.actor_names.contains(name)) {
            Some(name) if self.sim.is_strict() => Err(RunFinding::new(
                format!("the remote actor {name:?} is not registered"),
                "A `do_send` to it is lost. Register it with `Simulation::actor` or `singleton`.",
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn check_unfinished(&self) -> Result<(), RunFinding> {
        if self.is_generated || self.is_checked.get() || self.sim.is_failing() {
            return Ok(());
        }
        self.check_actor_names()?;
        if self.checks.invariants.is_empty() {
            return Ok(());
        }
        let history = self.history();
        let steps = serialize(&history, &history.trace.clone().unwrap_or_default())?;
        let observations = self.observations().in_order(&history, &steps);
        self.checks.check_invariants(&history, &steps, observations).map(drop)
    }

    pub(super) fn findings(&self, has_ended: bool) -> Result<(), RunFinding> {
        self.check_actor_names()?;
        let stalled = self.sim.stalled_subscribers();
        if has_ended && !stalled.is_empty() {
            return Err(RunFinding::new("a subscriber stays behind its topic", stalled.join("\n")));
        }
        self.checks.check(
            &self.history(),
            &self.sim.spans(),
            &self.sim.dead_letters(),
            self.observations(),
            self.deployed_types(),
            has_ended,
        )
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        let result = self.check_unfinished().map_err(|finding| report::scripted(self, &finding));
        self.relay.stop();
        if let Err(failure) = result {
            panic!("{failure}");
        }
    }
}

impl Deref for Scenario {
    type Target = Sim;
    fn deref(&self) -> &Sim {
        &self.sim
    }
}

impl DerefMut for Scenario {
    fn deref_mut(&mut self) -> &mut Sim {
        &mut self.sim
    }
}
