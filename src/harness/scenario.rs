//! Scenarios: one simulated cluster whose nodes serve [`Ring`]s and run job functions.

use super::{
    Cluster, Config, Entities, Failure, Id, Sim,
    findings::{Checks, RunFinding},
    relay::Relay,
    report,
};
use crate::types::{Outcome, Reply};
use crate::{
    Ring,
    api::{JobFunctions, remote::ActorRegistry},
};
use simpledynamo_data::entity::topics::is_topic;
use simpledynamo_protocol::{
    checker::{
        entities::{emptiness, serialize},
        history::{History, Operation},
    },
    ring::NodeId,
};
use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};
use tokio::sync::oneshot;

/// A simulated cluster that a test drives step by step, returned by
/// [`Simulation::start`](super::Simulation::start).
///
/// It dereferences to [`Sim`], which injects the faults and lets time pass.
pub struct Scenario {
    sim: Sim,
    relay: Relay,
    checks: Checks,
    time_limit: Duration,
    /// The time from which the generated sessions and faults count.
    pub(super) schedule_start: Duration,
}

impl Scenario {
    pub(super) fn start(
        config: Config,
        jobs: JobFunctions,
        actors: ActorRegistry,
        checks: Checks,
        time_limit: Duration,
    ) -> Scenario {
        let (sim, relay) = Relay::start(config, jobs, actors);
        Scenario { sim, relay, checks, time_limit, schedule_start: Duration::ZERO }
    }

    /// Turns on [strict mode](Sim::strict).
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

    /// Lets simulated time pass until `future` is ready, and returns its output.
    ///
    /// # Errors
    /// That takes longer than the [time limit](super::Simulation::time_limit), or a job or a node
    /// has panicked.
    pub fn block_on<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Failure> {
        self.sim.block_on(self.time_limit, future)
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
        Ok(Entities::after(history.entities, &steps))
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
        let result = self.settle().and_then(|()| self.findings(true)).and_then(|()| {
            emptiness(&self.history())
                .map_or(Ok(()), |why| Err(RunFinding::new("the test proves nothing", why)))
        });
        result.map_err(|finding| report::scripted(&self, &finding))?;
        self.entities()
    }

    pub(super) fn settle(&mut self) -> Result<(), RunFinding> {
        self.sim.heal_and_settle()?;
        Ok(self.sim.settle_entities(self.time_limit)?)
    }

    pub(super) fn findings(&self, has_ended: bool) -> Result<(), RunFinding> {
        self.checks.check(&self.history(), &self.sim.spans(), &self.sim.dead_letters(), has_ended)
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        self.relay.stop();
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
