//! Ordinary programs that need the rules of workflows. `tests/controls.rs` runs them without those.

use crate::job_scenes::require;
use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Either, FailureKind, Handle, Job, JobCx, JobError, Look, RunOutput, RunRef, RunStatus,
    Signal, Workflow, WorkflowCx, WorkflowError, entity,
    harness::{Config, Failure, Scenario, Simulation, Version, ms, sleep},
};
use std::{cell::RefCell, time::Duration};

/// Has a name, and takes this many milliseconds even if it is cancelled.
const CALL: Job<(String, u64), ()> = Job::new("call");
const EVENT: Signal<String> = Signal::new("event");

thread_local! {
    /// The names of the calls that have ended, in their order.
    static CALLS: RefCell<Vec<String>> = RefCell::default();
}

async fn call((name, millis): (String, u64), _: JobCx) -> Result<(), JobError> {
    sleep(ms(millis)).await;
    CALLS.with_borrow_mut(|calls| calls.push(name));
    Ok(())
}

fn program<W: Workflow>() -> Simulation {
    Simulation::new().workflow::<W>().worker(CALL, call)
}

fn start<W: Workflow>(
    simulation: &Simulation,
    config: Config,
    input: W::Input,
) -> Result<(Scenario, RunRef<W>), Failure> {
    CALLS.take();
    let mut t = simulation.start_cluster(config)?;
    let run = t.ring(5554).workflow::<W>("a");
    require(t.block_on(run.start(input))? == Ok(true), "the run does not start")?;
    Ok((t, run))
}

fn signal<W: Workflow>(t: &mut Scenario, run: &RunRef<W>, value: &str) -> Result<(), Failure> {
    require(t.block_on(run.signal(EVENT, value.to_owned()))? == Ok(true), "a signal is refused")
}

fn until_calls(t: &mut Scenario, count: usize) -> Result<(), Failure> {
    require(t.run_until(ms(10_000), || CALLS.with_borrow(Vec::len) >= count)?, "a call is late")
}

/// Version 2 renames a step.
struct Checkout<const VERSION: u64>;

impl<const VERSION: u64> Workflow for Checkout<VERSION> {
    const NAME: &str = "checkout";
    const VERSION: u64 = VERSION;
    type Input = ();
    type Output = String;

    async fn run(cx: WorkflowCx, (): ()) -> Result<String, WorkflowError> {
        let name = if VERSION == 2 { "payment" } else { "charge" };
        cx.job(name, CALL, &("charge".to_owned(), 0)).await?;
        cx.signal("shipment", EVENT).await
    }
}

pub(crate) fn a_step_is_renamed(config: Config) -> Result<(), Failure> {
    let simulation = program::<Checkout<1>>().upgrade_to(program::<Checkout<2>>());
    let (mut t, _) = start::<Checkout<1>>(&simulation, config, ())?;
    until_calls(&mut t, 1)?;
    t.advance(ms(200))?;
    t.roll(Version::New)?;
    let run = t.ring(5554).workflow::<Checkout<2>>("a");
    signal(&mut t, &run, "parcel")?;
    t.advance(ms(1_000))?;
    require(CALLS.with_borrow(Vec::len) == 1, "a card is charged twice")?;
    require(t.block_on(run.status())? == Ok(RunStatus::Stuck), "the run is not stuck")?;
    t.roll(Version::Old)?;
    let run = t.ring(5554).workflow::<Checkout<1>>("a");
    require(t.block_on(run.output())? == Ok(Ok("parcel".to_owned())), "the rollback does not help")
}

struct Auction;

impl Workflow for Auction {
    const NAME: &str = "auction";
    type Input = ();
    type Output = Vec<String>;

    async fn run(cx: WorkflowCx, (): ()) -> Result<Vec<String>, WorkflowError> {
        let mut close = cx.sleep("close", ms(1_000));
        let mut bids = Vec::new();
        while let Either::Right(bid) = cx.race(&mut close, cx.signal("bid", EVENT)).await {
            let bid = bid?;
            cx.job("check", CALL, &(bid.clone(), 1_500)).await?;
            bids.push(bid);
        }
        Ok(bids)
    }
}

pub(crate) fn bids_wait_beyond_the_close(config: Config) -> Result<(), Failure> {
    let (mut t, run) = start::<Auction>(&program::<Auction>(), config, ())?;
    ["first", "second"].into_iter().try_for_each(|bid| signal(&mut t, &run, bid))?;
    t.advance(ms(1_100))?;
    signal(&mut t, &run, "late")?;
    let bids = t.block_on(run.output())?.unwrap().unwrap();
    require(bids == ["first", "second"], &format!("the wrong bids count: {bids:?}"))
}

/// Keeps its wait while it charges, and then restarts.
struct Subscription;

impl Workflow for Subscription {
    const NAME: &str = "subscription";
    type Input = ();
    type Output = String;

    async fn run(cx: WorkflowCx, (): ()) -> Result<String, WorkflowError> {
        let mut end = cx.signal("end", EVENT);
        if let Either::Left(end) = cx.race(&mut end, cx.sleep("period", ms(100))).await {
            return end;
        }
        cx.job("charge", CALL, &("charge".to_owned(), 1_000)).await?;
        cx.restart::<Self>(()).await
    }
}

pub(crate) fn a_signal_meets_a_kept_wait(config: Config) -> Result<(), Failure> {
    let (mut t, run) = start::<Subscription>(&program::<Subscription>(), config, ())?;
    t.advance(ms(500))?;
    signal(&mut t, &run, "end")?;
    t.advance(ms(2_500))?;
    require(t.block_on(run.status())? == Ok(RunStatus::Completed), "a signal is lost")?;
    require(CALLS.with_borrow(Vec::len) == 1, "the signal has not met the charge")
}

/// The input tells whether a child makes the charge.
struct Booking;

impl Workflow for Booking {
    const NAME: &str = "booking";
    type Input = Option<bool>;
    type Output = ();

    async fn run(cx: WorkflowCx, has_child: Option<bool>) -> Result<(), WorkflowError> {
        let charge = match has_child {
            Some(true) => cx.workflow::<Booking>("child", "child", None),
            Some(false) | None => cx.job("charge", CALL, &("charge".to_owned(), 1_500)),
        };
        cx.race(charge, cx.sleep("limit", ms(500))).await;
        if has_child.is_some() {
            cx.shielded().job("refund", CALL, &("refund".to_owned(), 0)).await?;
        }
        Ok(())
    }
}

pub(crate) fn a_charge_loses_its_race(config: Config) -> Result<(), Failure> {
    [false, true].into_iter().try_for_each(|has_child| {
        let (mut t, _) = start::<Booking>(&program::<Booking>(), config.clone(), Some(has_child))?;
        until_calls(&mut t, 2)?;
        require(CALLS.take() == ["charge", "refund"], "a refund overtakes its charge")
    })
}

/// Sleeps for its input, and returns that. Its key is free at its end.
struct Check;

impl Workflow for Check {
    const NAME: &str = "check";
    const RETENTION: Duration = Duration::ZERO;
    type Input = u64;
    type Output = u64;

    async fn run(cx: WorkflowCx, millis: u64) -> Result<u64, WorkflowError> {
        cx.sleep("agency", ms(millis)).await.map(|()| millis)
    }
}

/// Has the input of the one check, and a time limit.
struct Order;

impl Workflow for Order {
    const NAME: &str = "order";
    type Input = (u64, u64);
    type Output = u64;

    async fn run(cx: WorkflowCx, (input, limit): (u64, u64)) -> Result<u64, WorkflowError> {
        cx.workflow::<Check>("check", "ann", input).within(ms(limit)).await
    }
}

pub(crate) fn one_of_two_waiters_times_out(config: Config) -> Result<(), Failure> {
    let simulation = program::<Order>().workflow::<Check>();
    let (mut t, patient) = start::<Order>(&simulation, config, (2_000, 60_000))?;
    t.advance(ms(200))?;
    let hasty = t.ring(5554).workflow::<Order>("b");
    t.block_on(hasty.start((2_000, 300)))?.unwrap();
    t.advance(ms(1_000))?;
    require(t.block_on(hasty.status())? == Ok(RunStatus::Failed), "the time-out is late")?;
    require(t.block_on(patient.output())? == Ok(Ok(2_000)), "a shared child is cancelled")
}

#[derive(Default, Serialize, Deserialize)]
struct Shop {
    outputs: Vec<Option<u64>>,
    events: u64,
}

/// Starts and awaits the check with this key and input.
#[derive(Serialize, Deserialize)]
struct Buy(String, u64);
#[derive(Serialize, Deserialize)]
struct Keep(String);
#[derive(Serialize, Deserialize)]
struct CountEvents;
type Checked = RunOutput<Check>;

impl Handle<Buy> for Shop {
    type Reply = ();
    fn handle(&mut self, Buy(key, input): Buy, cx: &mut Cx<Self>) {
        cx.start_run::<Check>(&key, input);
        cx.await_run::<Check>(&key);
    }
}

impl Handle<Checked> for Shop {
    type Reply = ();
    fn handle(&mut self, output: Checked, _: &mut Cx<Self>) {
        self.outputs.push(output.result.ok());
    }
}

impl Handle<Keep> for Shop {
    type Reply = ();
    fn handle(&mut self, Keep(event): Keep, _: &mut Cx<Self>) {
        self.events += u64::from(event.trim() == self.events.to_string());
    }
}

impl Look<CountEvents> for Shop {
    type Reply = u64;
    fn look(&self, _: CountEvents, _: &Cx<Self>) -> u64 {
        self.events
    }
}

entity!(Shop as "shop": Buy, Checked, Keep, CountEvents);

pub(crate) fn a_key_gets_another_input(config: Config) -> Result<(), Failure> {
    let simulation = program::<Order>().workflow::<Check>().with::<Shop>();
    let (mut t, first) = start::<Order>(&simulation, config, (2_000, 60_000))?;
    t.advance(ms(200))?;
    let ring = t.ring(5554);
    let direct = t.block_on(ring.workflow::<Check>("ann").start(5))?.map_err(|it| it.kind());
    require(direct == Err(FailureKind::IdempotencyKeyReused), "another input is accepted")?;
    t.block_on(ring.workflow::<Order>("b").start((5, 60_000)))?.unwrap();
    for input in [5, 2_000] {
        t.block_on(ring.get::<Shop>("s").ask(Buy("ann".to_owned(), input)))?.unwrap();
    }
    require(t.block_on(first.output())? == Ok(Ok(2_000)), "the first order fails")?;
    let all = t.finish()?;
    require(all.runs::<Order>()["b"].status() == RunStatus::Failed, "a step gets another output")?;
    require(all.get::<Shop>("s").outputs == [None, Some(2_000)], "a handler gets another output")
}

pub(crate) fn a_caller_overtakes_the_start(config: Config) -> Result<(), Failure> {
    let mut t = program::<Check>().with::<Shop>().start_cluster(config)?;
    let ring = t.ring(5554);
    let bought = async |key: &str| {
        ring.get::<Shop>("s").ask(Buy(key.to_owned(), 500)).await.unwrap();
        ring.workflow::<Check>(key)
    };
    let output = t.block_on(async { bought("awaited").await.output().await })?;
    require(output == Ok(Ok(500)), "a waiting caller gets no output")?;
    let is_cancelled = t.block_on(async { bought("cancelled").await.cancel().await })?;
    require(is_cancelled == Ok(true), "a cancellation is lost")?;
    require(t.finish()?.get::<Shop>("s").outputs == [Some(500), None], "the outputs are wrong")
}

const EVENTS: u64 = 12;

/// Passes each signal on after a slow job, and then reads how many have arrived in order.
struct Relay;

impl Workflow for Relay {
    const NAME: &str = "relay";
    type Input = ();
    type Output = u64;

    async fn run(cx: WorkflowCx, (): ()) -> Result<u64, WorkflowError> {
        cx.job("login", CALL, &("login".to_owned(), 2_000)).await?;
        for _ in 0..EVENTS {
            cx.send::<Shop, _>("keep", "s", Keep(cx.signal("event", EVENT).await?));
        }
        cx.look::<Shop, _>("count", "s", CountEvents).await
    }
}

pub(crate) fn a_backlog_exceeds_the_outbox(config: Config) -> Result<(), Failure> {
    let (mut t, run) = start::<Relay>(&program::<Relay>().with::<Shop>(), config, ())?;
    let padding = " ".repeat(100_000);
    (0..EVENTS).try_for_each(|number| signal(&mut t, &run, &format!("{number}{padding}")))?;
    require(CALLS.with_borrow(Vec::is_empty), "the signals have not waited")?;
    t.advance(ms(4_000))?;
    require(t.block_on(run.status())? == Ok(RunStatus::Completed), "a backlog holds up the run")?;
    require(t.block_on(run.output())? == Ok(Ok(EVENTS)), "a message is lost or out of order")
}
