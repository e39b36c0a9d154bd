//! Workflows in a cluster: their callers, their messages to entities, and deploys.

use super::assert_fails;
use crate::{
    Components, Cx, Handle, Job, JobCx, JobError, RunOutput, RunStatus, Signal, Workflow,
    WorkflowCx, WorkflowError, WorkflowErrorKind, entity,
    harness::{Scenario, Simulation, Version, ms},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
const DOUBLE: Job<u64, u64> = Job::new("double");
const GO: Signal<u64> = Signal::new("go");

async fn double(number: u64, _: JobCx) -> Result<u64, JobError> {
    Ok(2 * number)
}

#[derive(Default, Serialize, Deserialize)]
struct Account {
    sum: u64,
    outputs: Vec<Result<u64, String>>,
}

/// An odd number is refused.
#[derive(Serialize, Deserialize)]
struct Add(u64);
#[derive(Serialize, Deserialize)]
enum Order {
    Signal,
    Cancel,
    Await,
}
type Waited = RunOutput<Waits>;

impl Handle<Add> for Account {
    type Reply = u64;
    fn handle(&mut self, Add(number): Add, cx: &mut Cx<Self>) -> u64 {
        if number % 2 == 1 {
            cx.refuse("odd");
        }
        self.sum += number;
        number
    }
}

impl Handle<Order> for Account {
    type Reply = ();
    fn handle(&mut self, order: Order, cx: &mut Cx<Self>) {
        let key = cx.key.clone();
        if !matches!(order, Order::Await) {
            cx.start_run::<Waits>(&key, ());
        }
        cx.await_run::<Waits>(&key);
        match order {
            Order::Signal => cx.signal_run::<Waits, _>(&key, GO, 4),
            Order::Cancel => cx.cancel_run::<Waits>(&key),
            Order::Await => {}
        }
    }
}

impl Handle<Waited> for Account {
    type Reply = ();
    fn handle(&mut self, output: Waited, _: &mut Cx<Self>) {
        self.outputs.push(output.result.map_err(|error| error.to_string()));
    }
}

entity!(Account as "account": Add, Order, Waited);

struct Waits;

impl Workflow for Waits {
    const NAME: &str = "waits";
    type Input = ();
    type Output = u64;

    async fn run(cx: WorkflowCx, (): ()) -> Result<u64, WorkflowError> {
        cx.signal("wait", GO).await
    }
}

struct Child;

impl Workflow for Child {
    const NAME: &str = "child";
    type Input = u64;
    type Output = u64;

    async fn run(cx: WorkflowCx, number: u64) -> Result<u64, WorkflowError> {
        cx.sleep("a day", DAY).await?;
        cx.job("double", DOUBLE, &number).await
    }
}

/// Adds 16 to an account, and in runs from version 2 on 100 more. Version 3 has a bug, and version 5
/// lacks the guard.
struct Parent<const VERSION: u64>;

impl<const VERSION: u64> Workflow for Parent<VERSION> {
    const NAME: &str = "parent";
    const VERSION: u64 = VERSION;
    type Input = ();
    type Output = u64;

    async fn run(cx: WorkflowCx, (): ()) -> Result<u64, WorkflowError> {
        let add = |number| cx.ask::<Account, _>("add", "a", Add(number));
        // The refusal can overtake the reply.
        let (even, odd) = cx.join(add(2), add(3)).await;
        assert_eq!((even?, odd.map_err(|it| it.reason)), (2, Err("odd".to_owned())));
        if cx.first_version >= 2 || VERSION == 5 {
            cx.send::<Account, _>("bonus", "b", Add(100));
        }
        let number = cx.job("double", DOUBLE, &3).await?;
        assert!(VERSION != 3, "a bug");
        add(cx.workflow::<Child>("child", &cx.key, number + 1).await?).await
    }
}

fn program<const VERSION: u64>() -> Simulation {
    let components = Components::new().with::<Account>().worker(DOUBLE, double);
    let components = components.workflow::<Parent<VERSION>>().workflow::<Child>();
    Simulation::new().register(components).workflow::<Waits>()
}

fn start(t: &mut Scenario) -> crate::RunRef<Parent<1>> {
    let run = t.ring(5554).workflow::<Parent<1>>("p");
    assert_eq!(t.block_on(run.start(())).unwrap(), Ok(true));
    run
}

#[test]
fn every_step_takes_effect_once_under_faults_and_a_deploy() {
    let simulation =
        program::<1>().upgrade_to(program::<2>()).sessions(5, |ring, mut rng| async move {
            ring.workflow::<Parent<1>>(rng.below(4).to_string()).start(()).await.map(drop)
        });
    let simulation = simulation.at_end("the sums are right", |all| {
        let runs = all.runs::<Parent<1>>();
        assert!(runs.values().all(|run| run.output() == Some(Ok(14))));
        let sums = ["a", "b"].map(|name| all.get::<Account>(name).sum);
        let count = runs.len() as u64;
        sums[0] == 16 * count && sums[1].is_multiple_of(100) && sums[1] <= 100 * count
    });
    simulation.seeds(2..=3).run().unwrap();
}

#[test]
fn a_deploy_is_checked_against_runs_that_have_ended_before_it() {
    let finish = |new: Simulation| {
        let mut t = program::<1>().upgrade_to(new).start(1).unwrap();
        let run = start(&mut t);
        assert_eq!(t.block_on(run.output()).unwrap(), Ok(Ok(14)));
        t.roll(Version::New).unwrap();
        t.finish()
    };
    assert_eq!(finish(program::<2>()).unwrap().get::<Account>("b").sum, 0);
    assert_fails(finish(program::<5>()), &["cannot continue a run", "starts the send \"bonus\""]);
}

#[test]
fn waiting_for_an_output_skips_a_sleep_of_a_day() {
    let mut t = program::<1>().start(1).unwrap();
    let run = start(&mut t);
    assert_eq!(t.block_on(run.output()).unwrap(), Ok(Ok(14)));
    assert_eq!(t.block_on(run.start(())).unwrap(), Ok(false));
    let missing = t.ring(5554).workflow::<Child>("missing");
    assert!(t.block_on(missing.output()).unwrap().unwrap_err().to_string().contains("not started"));

    let session = |ring: crate::Ring, _| async move {
        let run = ring.workflow::<Child>("c");
        run.start(4).await?;
        assert_eq!(run.output().await?, Ok(8));
        Ok(())
    };
    program::<1>().sessions(2, session).seeds(1..=1).run().unwrap();
}

#[test]
fn a_hash_map_that_a_run_passes_on_is_deterministic() {
    type Prices = std::collections::HashMap<u64, u64>;
    const COPY: Job<Prices, Prices> = Job::new("copy");
    struct Copies;
    impl Workflow for Copies {
        const NAME: &str = "copies";
        type Input = ();
        type Output = usize;

        async fn run(cx: WorkflowCx, (): ()) -> Result<usize, WorkflowError> {
            let prices = cx.job("fetch", COPY, &(0..8).map(|it| (it, it)).collect()).await?;
            Ok(cx.job("save", COPY, &prices).await?.len())
        }
    }
    let simulation = Simulation::new().workflow::<Copies>().worker(COPY, async |it, _| Ok(it));
    let mut t = simulation.start(1).unwrap();
    let run = t.ring(5554).workflow::<Copies>("c");
    t.block_on(run.start(())).unwrap().unwrap();
    assert_eq!(t.finish().unwrap().runs::<Copies>()["c"].output(), Some(Ok(8)));
}

#[test]
fn a_cancellation_reaches_the_child() {
    let mut t = program::<1>().start(1).unwrap();
    let run = start(&mut t);
    t.advance(ms(1_000)).unwrap();
    assert_eq!(t.block_on(run.cancel()).unwrap(), Ok(true));
    let error = t.block_on(run.output()).unwrap().unwrap().unwrap_err();
    assert_eq!((error.kind, &error.step[..]), (WorkflowErrorKind::Cancelled, "child"));
    assert_eq!(t.finish().unwrap().runs::<Child>()["p"].status(), RunStatus::Cancelled);
}

#[test]
fn an_entity_starts_signals_cancels_and_awaits_a_run() {
    let mut t = program::<1>().start(1).unwrap();
    for (name, order) in [("x", Order::Signal), ("y", Order::Cancel), ("z", Order::Await)] {
        let account = t.ring(5554).get::<Account>(name);
        t.block_on(account.ask(order)).unwrap().unwrap();
    }
    let all = t.finish().unwrap();
    let errors = ["the step \"wait\" was cancelled", "waits/z has not started, or has expired"];
    let [cancelled, missing] = errors.map(|error| vec![Err(error.to_owned())]);
    let outputs = ["x", "y", "z"].map(|name| all.get::<Account>(name).outputs);
    assert_eq!(outputs, [vec![Ok(4)], cancelled, missing]);
    assert_eq!(all.runs::<Waits>().len(), 2);
}

#[test]
fn a_stuck_run_fails_a_simulation_and_continues_after_a_deploy() {
    let mut t = program::<3>().time_limit(ms(2_000)).start(1).unwrap();
    start(&mut t);
    assert_fails(t.finish(), &["a run is stuck", "parent/p: the function panicked", "a bug"]);

    let mut t = program::<3>().upgrade_to(program::<4>()).start(1).unwrap();
    let run = start(&mut t);
    t.advance(ms(1_000)).unwrap();
    assert_eq!(t.block_on(run.status()).unwrap(), Ok(RunStatus::Stuck));
    t.roll(Version::New).unwrap();
    assert_eq!(t.finish().unwrap().runs::<Parent<1>>()["p"].output(), Some(Ok(14)));
}
