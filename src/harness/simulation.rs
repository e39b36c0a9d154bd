//! Simulations: a program's entities, jobs, sessions and invariants, run for many seeds.

use super::{
    Config, Entities, Failure, Rng, Scenario,
    deploy::{self, Program},
    findings::{Checks, RunFinding},
    observations::ActorViews,
    report,
    schedule::RunSchedule,
    sleep,
};
use crate::{
    Components, Failed, Ring,
    api::{registration_methods, remote::RemoteActor},
};
use futures::future::{FutureExt, LocalBoxFuture, TryFutureExt, select};
use serde::Serialize;
use simpledynamo_actors::harness::quietly;
use simpledynamo_protocol::checker::{entities::emptiness, history::History};
use std::{cell::Cell, ops::RangeInclusive, pin::pin, rc::Rc, time::Duration};

const DEFAULT_SEEDS: RangeInclusive<u64> = 1..=20;
const DEFAULT_WINDOW: Duration = Duration::from_secs(3);
const DEFAULT_DEPLOY_WINDOW: Duration = Duration::from_secs(10);
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(60);

type Workload = Rc<dyn Fn(Ring, Rng) -> LocalBoxFuture<'static, Result<(), Failed>>>;

/// A test of entities under generated faults. See the [module](super) for an example.
///
/// Besides your invariants, each run checks that the entities are linearizable, that their handlers
/// are deterministic, and that there is no panic and no dead letter.
///
/// All nodes get the registered components. Jobs and actors run in simulated time, and pause and
/// crash with their node. All runs share a job's function, so it should keep no state outside
/// entities. Registering two entity types of one name panics.
#[must_use = "call run() or start()"]
pub struct Simulation {
    config: Config,
    components: Components,
    new_version: Option<Program>,
    rolls_back: bool,
    views: ActorViews,
    checks: Checks,
    setup: Option<Workload>,
    /// The workload of each session.
    sessions: Vec<Workload>,
    seeds: RangeInclusive<u64>,
    window: Option<Duration>,
    time_limit: Duration,
}

impl Default for Simulation {
    fn default() -> Simulation {
        Simulation::new()
    }
}

impl Simulation {
    /// Creates a simulation of five nodes, without entity types.
    pub fn new() -> Simulation {
        Simulation {
            config: Config::new(0),
            components: Components::new(),
            new_version: None,
            rolls_back: false,
            views: ActorViews::default(),
            checks: Checks::default(),
            setup: None,
            sessions: Vec::new(),
            seeds: DEFAULT_SEEDS,
            window: None,
            time_limit: DEFAULT_TIME_LIMIT,
        }
    }

    registration_methods!();

    fn change(mut self, change: impl FnOnce(&mut Components)) -> Simulation {
        change(&mut self.components);
        let entities = self.components.entity_types();
        self.config.entities = entities.unwrap_or_else(|wrong| panic!("{wrong}"));
        self
    }

    /// Runs `setup` at the start of each run, before any session or fault, and before the
    /// invariants apply. An error fails the test.
    pub fn setup<F>(mut self, setup: impl Fn(Ring) -> F + 'static) -> Simulation
    where
        F: Future<Output = Result<(), Failed>> + 'static,
    {
        self.setup = Some(Rc::new(move |ring, _| setup(ring).boxed_local()));
        self
    }

    /// Adds `count` client sessions to each run. A session must take its random numbers from the
    /// given [`Rng`], and wait only with [`sleep`] and [`timeout`](super::timeout).
    ///
    /// If a session's node crashes, its reads and watches there fail, and it repeats its tells and
    /// asks at another node. An error only ends the session, but a panic fails the test.
    pub fn sessions<F>(
        mut self,
        count: u32,
        session: impl Fn(Ring, Rng) -> F + 'static,
    ) -> Simulation
    where
        F: Future<Output = Result<(), Failed>> + 'static,
    {
        let session: Workload = Rc::new(move |ring, rng| session(ring, rng).boxed_local());
        self.sessions.extend((0..count).map(|_| session.clone()));
        self
    }

    /// Adds a condition that must hold after every change of an entity, topic or observed actor.
    pub fn invariant(
        mut self,
        name: &str,
        holds: impl Fn(&Entities) -> bool + 'static,
    ) -> Simulation {
        self.checks.invariants.push((name.to_owned(), Rc::new(holds)));
        self
    }

    /// Adds a condition that must hold at the end of a run: after the sessions and faults have
    /// ended, and no message, timer or job is left. See [`Simulation::time_limit`].
    pub fn at_end(mut self, name: &str, holds: impl Fn(&Entities) -> bool + 'static) -> Simulation {
        self.checks.at_end.push((name.to_owned(), Rc::new(holds)));
        self
    }

    /// Shows the remote actors with this name to conditions, through [`Entities::actors`]. `view`
    /// returns the part of an actor's state that they need, which is kept as JSON.
    pub fn observe<A: RemoteActor, V: Serialize>(
        mut self,
        name: &str,
        view: impl Fn(&A) -> V + Send + Sync + 'static,
    ) -> Simulation {
        self.views.add::<A, V>(name, view);
        self
    }

    /// Adds a new version of the program, with only the entity types, jobs and actors of `new`.
    /// Each run then restarts one node after the other with it, among its sessions and faults. A
    /// scripted scenario uses [`Scenario::deploy`] and [`Scenario::roll`].
    ///
    /// # Panics
    /// If `new` has a setup, sessions or conditions, or there would be a third version.
    pub fn upgrade_to(mut self, new: Simulation) -> Simulation {
        let has_conditions = !(new.checks.invariants.is_empty() && new.checks.at_end.is_empty());
        assert!(
            new.setup.is_none() && new.sessions.is_empty() && !has_conditions,
            "the setup, sessions and conditions belong to the outer simulation"
        );
        assert!(
            self.new_version.is_none() && new.new_version.is_none(),
            "a simulation has at most two versions"
        );
        self.new_version = Some(new.program());
        self.rolls_back |= new.rolls_back;
        self.views.extend(new.views);
        self
    }

    /// Lets each run return to the old version, node by node, after its
    /// [upgrade](Simulation::upgrade_to). Some seeds upgrade only a part of the nodes.
    pub fn roll_back(mut self) -> Simulation {
        self.rolls_back = true;
        self
    }

    /// Lets handlers panic without failing the test.
    pub fn allow_panics(mut self) -> Simulation {
        self.checks.allows_panics = true;
        self.components.actors.hides_panics = true;
        self
    }

    /// Lets messages, timers and jobs become dead letters, or wait for a program that no node runs,
    /// without failing the test. Runs of workflows may then stay stuck, too.
    pub fn allow_dead_letters(mut self) -> Simulation {
        self.checks.allows_dead_letters = true;
        self
    }

    /// Sets the seeds, by default 1 to 20. Every third seed uses chain replication. The environment
    /// variable `SEED` selects one seed instead, and `SEEDS` the seeds from 1 to its value.
    pub fn seeds(mut self, seeds: RangeInclusive<u64>) -> Simulation {
        self.seeds = seeds;
        self
    }

    /// Sets the time within which the sessions and faults start, by default three seconds, or ten
    /// with a [deploy](Simulation::upgrade_to).
    pub fn window(mut self, window: Duration) -> Simulation {
        self.window = Some(window);
        self
    }

    /// Sets how long sessions may continue after the last fault, by default a simulated minute. The
    /// remaining messages, timers and jobs then get that long again, not counting idle time before
    /// a timer, which is skipped.
    pub fn time_limit(mut self, limit: Duration) -> Simulation {
        self.time_limit = limit;
        self
    }

    /// Starts one cluster for a scenario that the test scripts itself. No session or fault is
    /// generated. The environment variable `SEED` overrides `seed`.
    ///
    /// # Errors
    /// The setup has failed.
    pub fn start(&self, seed: u64) -> Result<Scenario, Failure> {
        self.start_cluster(Config { seed: super::seed_or(seed), ..self.config.clone() })
    }

    /// Like [`Simulation::start`], for another cluster than the default one.
    #[doc(hidden)]
    pub fn start_cluster(&self, config: Config) -> Result<Scenario, Failure> {
        self.check_registrations()?;
        let mut scenario = self.scenario(Config { entities: self.config.entities, ..config });
        self.set_up(&mut scenario).map_err(|finding| report::scripted(&scenario, &finding))?;
        Ok(scenario)
    }

    /// Runs all seeds.
    ///
    /// # Errors
    /// The report of the first failing seed, after shrinking. It is also an error if no run has
    /// handled any message, or none with the new version of a deploy.
    pub fn run(&self) -> Result<(), Failure> {
        self.check_registrations()?;
        let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
        let seeds = number("SEED").map(|seed| seed..=seed);
        let seeds = seeds.or(number("SEEDS").map(|last| 1..=last)).unwrap_or(self.seeds.clone());
        let sessions = self.sessions.len();
        let mut empty = Some("no session has sent a message to an entity".to_owned());
        let mut has_entity_messages = false;
        let mut has_other_messages = false;
        let mut is_new_unused = self.new_version.is_some();
        for seed in seeds {
            let window = self.window_or_default();
            let mut schedule = RunSchedule::draw(seed, &self.config.nodes, sessions, window);
            if self.new_version.is_some() {
                schedule.delay_within(window);
            }
            let (scenario, result) = self.play(&schedule);
            if let Err(finding) = result {
                return Err(quietly(|| self.shrink(&schedule, scenario, finding)));
            }
            let mut history = scenario.history();
            history
                .operations
                .retain(|it| schedule.sessions.iter().any(|session| session.number == it.client));
            if empty.is_some() && has_messages(&history) {
                empty = emptiness(&history).map(|why| format!("{why}\n{}", history.replay));
                has_entity_messages = true;
            }
            has_other_messages |= self.components.actors.take_handled() || scenario.has_published();
            if let Some(new) = &self.new_version {
                let has_handled = new.actors.take_handled();
                has_other_messages |= has_handled;
                let mut runs = history.trace.iter().flat_map(|trace| &trace.runs);
                if has_handled || runs.any(|run| run.types == new.entities && run.reply.is_ok()) {
                    is_new_unused = false;
                }
            }
        }
        let empty = empty.filter(|_| has_entity_messages || !has_other_messages);
        let empty =
            empty.or(is_new_unused.then(|| "the new version has handled no message".to_owned()));
        empty.map_or(Ok(()), |why| Err(Failure { text: format!("the test proves nothing: {why}") }))
    }

    fn window_or_default(&self) -> Duration {
        let default =
            if self.new_version.is_some() { DEFAULT_DEPLOY_WINDOW } else { DEFAULT_WINDOW };
        self.window.unwrap_or(default)
    }

    fn program(&self) -> Program {
        Program {
            entities: self.config.entities,
            jobs: self.components.jobs.clone(),
            actors: self.components.actors.clone(),
        }
    }

    fn check_registrations(&self) -> Result<(), Failure> {
        if self.rolls_back && self.new_version.is_none() {
            return Err(Failure { text: "`roll_back` needs `upgrade_to`".to_owned() });
        }
        std::iter::once(self.program())
            .chain(self.new_version.clone())
            .try_for_each(|program| program.jobs.check().and(program.actors.check()))
            .map_err(|error| Failure { text: error.to_string() })
    }

    fn shrink(&self, schedule: &RunSchedule, scenario: Scenario, finding: RunFinding) -> Failure {
        let requests = |scenario: &Scenario, schedule: &RunSchedule| {
            schedule.sessions.iter().map(|session| scenario.requests_of(session.number)).collect()
        };
        let first = requests(&scenario, schedule);
        let mut text = report::generated(&scenario, &finding, schedule, schedule);
        drop(scenario);
        schedule.clone().shrink(first, |smaller| {
            let (scenario, result) = self.play(smaller);
            let again = result.err().filter(|again| again.title == finding.title)?;
            text = report::generated(&scenario, &again, smaller, schedule);
            Some(requests(&scenario, smaller))
        });
        text
    }

    fn scenario(&self, config: Config) -> Scenario {
        let mut new = self.new_version.clone();
        if let Some(new) = &mut new {
            new.actors.hides_panics = self.components.actors.hides_panics;
        }
        let mut job_names = self.components.jobs.names();
        job_names.extend(new.iter().flat_map(|new| new.jobs.names()));
        Scenario::start(
            config,
            self.program(),
            new,
            self.views.clone(),
            Checks { job_names, ..self.checks.clone() },
            self.time_limit,
        )
    }

    fn set_up(&self, scenario: &mut Scenario) -> Result<(), RunFinding> {
        if let (Some(setup), Some(node)) = (&self.setup, self.config.nodes.first()) {
            let ring = scenario.ring(*node);
            let setup = setup(ring.clone(), Rng::new(0, 0)).and_then(|()| ring.flush());
            let result = scenario.block_on(setup)?;
            result.map_err(|failed| RunFinding::new("the setup has failed", failed))?;
        }
        scenario.end_setup();
        // The messages of the setup prove nothing.
        self.components.actors.take_handled();
        Ok(())
    }

    fn play(&self, schedule: &RunSchedule) -> (Scenario, Result<(), RunFinding>) {
        let RunSchedule { seed, replication, .. } = *schedule;
        let mut scenario = self.scenario(Config { seed, replication, ..self.config.clone() });
        scenario.is_generated = true;
        let result =
            self.set_up(&mut scenario).and_then(|()| self.play_in(&mut scenario, schedule));
        (scenario, result)
    }

    fn play_in(&self, scenario: &mut Scenario, schedule: &RunSchedule) -> Result<(), RunFinding> {
        let running = Rc::new(Cell::new(0));
        for session in schedule.sessions.iter().copied() {
            let Some(workload) = self.sessions.get(session.workload).cloned() else { continue };
            let (ring, stopped) =
                scenario.connect(session.number, session.node, session.requests_max);
            let (rng, running) = (schedule.rng_of(&session), running.clone());
            running.set(running.get() + 1);
            scenario.spawn(async move {
                sleep(session.start).await;
                // Faults make requests fail, so errors are expected.
                let work = workload(ring.clone(), rng).then(|_| ring.flush());
                select(stopped, pin!(work)).await;
                running.set(running.get() - 1);
            });
        }
        schedule.faults.iter().for_each(|fault| fault.inject(scenario));
        let mut steps = Vec::new();
        if self.new_version.is_some() {
            steps = deploy::draw(
                schedule.seed,
                &self.config.nodes,
                self.window_or_default(),
                self.rolls_back,
            );
        }
        steps.iter().for_each(|step| scenario.schedule_deploy(*step));
        let ends = schedule.faults.iter().map(|fault| fault.start + fault.length);
        let ends = ends.chain(steps.iter().map(|step| step.restart));
        let starts = schedule.sessions.iter().map(|session| session.start);
        scenario.advance(ends.chain(starts).max().unwrap_or_default())?;
        let have_ended = scenario.await_tasks(|| running.get())?;
        if !have_ended {
            scenario.findings(false)?;
            let limit = self.time_limit;
            let detail = format!("It still runs {limit:?} after the last fault. See `time_limit`.");
            return Err(RunFinding::new("a session does not end", detail));
        }
        scenario.settle()?;
        scenario.findings(true)
    }
}

fn has_messages(history: &History) -> bool {
    let mut commands = history.operations.iter().map(|operation| &operation.command);
    commands.any(|command| !simpledynamo_data::entity::invocations(command).is_empty())
}
