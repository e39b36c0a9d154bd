//! Schedules for the rules of claims and leases. `tests/controls.rs` runs them without their rules.

use serde::{Deserialize, Serialize};
use simpledynamo::{
    Cx, Handle, Job, JobAnswer, JobCx, JobError, JobId, Look, RetryPolicy, entity,
    harness::{
        Cluster, Command, Config, Failure, Key, Scenario, Simulation, events::on, message, ms,
        sleep,
    },
};
use simpledynamo_actors::{
    broken::{Rule, is_broken},
    settings::Replication,
};
use simpledynamo_data::{
    entity::{
        leases::{LeaseReply, LeaseRequest},
        pause,
    },
    frame::Frame,
    operation::TypedCommand,
    rdb,
    types::{KeyData, StoredEntity},
};
use simpledynamo_protocol::{
    message::{Outcome, chain::Acked},
    ring::NodeId,
};
use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    future::pending,
    rc::Rc,
    time::Duration,
};

pub(crate) const WORK: Job<Plan, u64> = Job::new("work");

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Plan {
    /// Returns the number of the try after this many milliseconds, even if it is cancelled.
    Take(u64),
    /// The same, after a first try that fails.
    FailAndTake(u64),
    AwaitCancellation,
    Hang,
}

/// An effect of a job outside the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Began,
    Ended,
    /// A further job, which the answer's handler has started. It stands for a refund.
    Followed,
    /// Precedes a try that no failure has called for.
    Repeated,
}

thread_local! {
    /// The events of each job, in their order.
    static EVENTS: RefCell<BTreeMap<String, Vec<Event>>> = RefCell::default();
}

fn note(job: &str, event: Event) {
    EVENTS.with_borrow_mut(|all| all.entry(job.to_owned()).or_default().push(event));
}

pub(crate) fn count(event: Event) -> usize {
    EVENTS.with_borrow(|all| all.values().flatten().filter(|it| **it == event).count())
}

/// Ends a try, also if it is dropped or its node crashes.
struct Running(String);

impl Drop for Running {
    fn drop(&mut self) {
        note(&self.0, Event::Ended);
    }
}

async fn work(plan: Plan, cx: JobCx) -> Result<u64, JobError> {
    let failures = usize::from(matches!(plan, Plan::FailAndTake(_)));
    if EVENTS.with_borrow(|all| all.get(&cx.id).map_or(0, Vec::len)) > 2 * failures {
        note(&cx.id, Event::Repeated);
    }
    note(&cx.id, Event::Began);
    let _running = Running(cx.id.clone());
    match plan {
        Plan::FailAndTake(_) if cx.attempt == 1 => Err("down")?,
        Plan::Take(millis) | Plan::FailAndTake(millis) => sleep(ms(millis)).await,
        Plan::AwaitCancellation => {
            cx.cancelled().await;
            Err(JobError::permanent("it was cancelled"))?;
        }
        Plan::Hang => pending().await,
    }
    Ok(cx.attempt)
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) jobs: Vec<JobId>,
    /// The result of each answer, or the kind of its failure with its tries.
    pub(crate) answers: Vec<(JobId, String)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Do {
    Start(Plan, u64),
    Cancel,
}
type Done = JobAnswer<u64>;

impl Handle<Do> for Order {
    type Reply = ();
    fn handle(&mut self, action: Do, cx: &mut Cx<Self>) {
        match action {
            Do::Start(plan, jobs) => self.jobs.extend((0..jobs).map(|_| cx.start_job(WORK, plan))),
            Do::Cancel => self.jobs.iter().for_each(|job| cx.cancel_job(job)),
        }
    }
}

impl Handle<Done> for Order {
    type Reply = ();
    fn handle(&mut self, JobAnswer { id, result }: Done, cx: &mut Cx<Self>) {
        cx.job("follow", id.to_string());
        let text =
            result.map_or_else(|it| format!("{:?} {}", it.kind, it.tries), |it| it.to_string());
        self.answers.push((id, text));
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Show;

impl Look<Show> for Order {
    type Reply = Order;
    fn look(&self, _: Show, _: &Cx<Self>) -> Order {
        self.clone()
    }
}

entity!(Order as "order": Do, Done, Show);

pub(crate) fn simulation() -> Simulation {
    simulation_without_worker().worker(WORK, work)
}

pub(crate) fn simulation_without_worker() -> Simulation {
    let follow = async |job: String, _| {
        note(&job, Event::Followed);
        Ok::<_, !>(())
    };
    Simulation::new().with::<Order>().job("follow", follow)
}

pub(crate) fn start(simulation: &Simulation, config: Config) -> Result<Scenario, Failure> {
    EVENTS.take();
    let mut t = simulation.start_cluster(config)?;
    // The nodes learn of each other's data formats and workers.
    t.advance(ms(1_200))?;
    Ok(t)
}

pub(crate) fn ask(t: &mut Scenario, name: &str, action: Do) -> Result<(), Failure> {
    let node = t.ids().into_iter().find(|node| t.is_running(*node)).unwrap();
    let order = t.ring(node).get::<Order>(name);
    t.block_on(order.ask(action))?.map_err(|failed| failure(&failed.to_string()))
}

pub(crate) fn answers(t: Scenario) -> Result<Vec<String>, Failure> {
    let orders = t.finish()?.all::<Order>().into_values();
    Ok(orders.flat_map(|order| order.answers).map(|(_, text)| text).collect())
}

fn failure(text: &str) -> Failure {
    Failure { text: text.to_owned() }
}

pub(crate) fn require(holds: bool, otherwise: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(failure(otherwise)) }
}

/// Waits until the jobs have had this many such events.
pub(crate) fn within(
    t: &mut Scenario,
    limit: Duration,
    events: usize,
    event: Event,
) -> Result<(), Failure> {
    let has_happened = t.run_until(limit, || count(event) >= events)?;
    require(has_happened, &format!("a job is late: {} of {events} times {event:?}", count(event)))
}

/// Checks that no try has overlapped another one of its job, or the effects of its answer.
pub(crate) fn require_order() -> Result<(), Failure> {
    EVENTS.with_borrow(Clone::clone).into_iter().try_for_each(|(job, mut events)| {
        events.retain(|it| *it != Event::Repeated);
        let tries = events.iter().take_while(|it| **it != Event::Followed).count();
        let (tries, rest) = events.split_at(tries);
        let has_tried = rest.iter().any(|it| *it != Event::Followed);
        require(!has_tried, &format!("{job} runs after its answer: {events:?}"))?;
        let is_serial = tries.chunks(2).all(|it| it == [Event::Began, Event::Ended]);
        require(is_serial, &format!("{job} runs beside another try or its answer: {events:?}"))
    })
}

/// Checks only that no try has overlapped another one, because a restore repeats answers.
pub(crate) fn require_serial_tries() -> Result<(), Failure> {
    EVENTS.with_borrow(Clone::clone).into_iter().try_for_each(|(job, mut events)| {
        events.retain(|it| matches!(it, Event::Began | Event::Ended));
        let is_serial = events.chunks(2).all(|it| it == [Event::Began, Event::Ended]);
        require(is_serial, &format!("{job} runs beside another try: {events:?}"))
    })
}

pub(crate) type Backup = BTreeMap<Key, StoredEntity>;

pub(crate) fn backup(t: &mut Scenario) -> Result<Backup, Failure> {
    for _ in 0..6_000 {
        if let Some(entities) = t.stored_entities() {
            return Ok(entities);
        }
        t.advance(ms(5))?;
    }
    Err(failure("a transaction does not end"))
}

/// Sends the commands of `dynamo restore --replace`.
pub(crate) fn restore(t: &mut Scenario, backup: &Backup) -> Result<(), Failure> {
    // The first pass stops the entities, and the second one undoes what they have got meanwhile.
    for (key, entity) in backup.iter().chain(backup) {
        let mut entity = StoredEntity { is_paused: true, ..entity.clone() };
        entity.release_tries();
        let payload = rdb::dump(&mut KeyData::Entity(entity.into())).unwrap();
        if is_broken(Rule::LeasesOutlastRestore) {
            execute(t, key, &[b"DEL", key])?;
        }
        execute(t, key, &[b"RESTORE", key, b"0", &payload, b"REPLACE"])?;
    }
    let resume = |key| execute(t, key, &pause::command(key).each_ref().map(|it| &it[..]));
    backup.keys().try_for_each(resume)
}

fn execute(t: &mut Scenario, key: &Key, args: &[&[u8]]) -> Result<(), Failure> {
    for node in t.ids().into_iter().cycle().take(50) {
        let Some(executor) = t.executor(node) else { continue };
        let (at, command) = (key.clone(), Command::Call(TypedCommand::new(args, 0)));
        match t.inside(node, async move |_| Some(executor.execute_on_key(&at, command).await))? {
            Ok(Frame::Ok | Frame::Int(_)) => return Ok(()),
            Ok(other) => return Err(failure(&format!("{key}: {other:?}"))),
            Err(_) => t.advance(ms(100))?,
        }
    }
    Err(failure(&format!("{key} cannot be written")))
}

/// The one node that runs a try.
pub(crate) fn holder(t: &mut Scenario) -> Result<NodeId, Failure> {
    for node in Vec::from_iter(t.ids().into_iter().filter(|node| t.is_running(*node))) {
        let running = t.inside(node, async |node| {
            Some(node.metrics.job_tries.lock().get("@work").map_or(0, |it| it.running()))
        })?;
        if running > 0 {
            return Ok(node);
        }
    }
    Err(failure("no node runs a try"))
}

/// Starts one job, and lets it run for `age`.
fn running_job(config: Config, plan: Plan, age: Duration) -> Result<(Scenario, NodeId), Failure> {
    let mut t = start(&simulation(), config)?;
    ask(&mut t, "a", Do::Start(plan, 1))?;
    t.advance(age)?;
    let holder = holder(&mut t)?;
    Ok((t, holder))
}

/// The coordinator never learns that its write is chosen, so the client's request is hedged.
pub(crate) fn the_holder_misses_its_own_write(config: Config) -> Result<(), Failure> {
    let replication = config.replication;
    let mut t = start(&simulation(), config)?;
    let replicas = t.holders("order/a")?;
    let client = t.ids().into_iter().find(|node| !replicas.contains(node)).unwrap();
    // The key's coordinator needs no further ballot.
    let order = t.ring(client).get::<Order>("a");
    t.block_on(order.ask(Do::Cancel))?.unwrap();
    t.advance(ms(200))?;
    if replication == Replication::Chain {
        t.link(replicas[1], replicas[0]).only::<Acked>().drop(1.0);
    } else {
        t.hold(on::<message::Accepted>().to(format!("{}/coordinator", replicas[0])).key("order/a"));
    }
    t.block_on(order.ask(Do::Start(Plan::Take(1_000), 1)))?.unwrap();
    within(&mut t, ms(900), 1, Event::Began)?;
    require(holder(&mut t)? == replicas[0], "another node has claimed the job")
}

pub(crate) fn one_clock_is_ahead(config: Config) -> Result<(), Failure> {
    let mut t = start(&simulation(), config)?;
    t.skew(5558, 15_000);
    for number in 0..8 {
        ask(&mut t, &number.to_string(), Do::Start(Plan::Take(5_000), 1))?;
    }
    t.advance(ms(6_000))?;
    require(count(Event::Began) == 8, "a job runs twice")
}

pub(crate) fn all_disks_stall(config: Config) -> Result<(), Failure> {
    let mut t = start(&simulation(), config)?;
    for number in 0..10 {
        ask(&mut t, &number.to_string(), Do::Start(Plan::Take(22_000), 1))?;
        t.advance(ms(330))?;
    }
    // The first stall meets the claims, and the second one the renewals of their keys.
    for _ in 0..2 {
        t.ids().into_iter().for_each(|node| t.disk(node).slow(ms(2_500)..ms(2_501)));
        t.advance(ms(1_000))?;
        t.ids().into_iter().for_each(|node| t.disk(node).slow(ms(0)..ms(1)));
        t.advance(ms(5_000))?;
    }
    require(answers(t)? == ["1"; 10] && count(Event::Began) == 10, "a job runs twice")
}

/// The holder of a claim or of a key dies, for good or for a moment.
pub(crate) fn the_holder_dies(config: Config) -> Result<(), Failure> {
    for (age, restarts) in [(100, false), (4_000, false), (100, true), (4_000, true)] {
        let (mut t, holder) = running_job(config.clone(), Plan::Take(5_000), ms(age))?;
        t.crash(holder);
        if restarts {
            t.restart(holder).keep_disk();
        }
        within(&mut t, ms(1_500), 2, Event::Began)?;
        require(answers(t)? == ["2"], "the second try has not answered")?;
        require_order()?;
    }
    Ok(())
}

pub(crate) fn the_holder_stalls(config: Config) -> Result<(), Failure> {
    let (mut t, holder) = running_job(config, Plan::Take(6_000), ms(100))?;
    // The stalls meet the probes at different times.
    t.stall(holder, ms(400), ms(430), 6);
    t.advance(ms(6_000))?;
    require(count(Event::Began) == 1, "a job runs twice")
}

/// The job crashes each node that runs it, as by a segmentation fault.
pub(crate) fn the_job_takes_its_nodes_with_it(config: Config) -> Result<(), Failure> {
    let (mut t, first) = running_job(config, Plan::Hang, ms(100))?;
    t.restart(first).keep_disk();
    within(&mut t, ms(1_500), 2, Event::Began)?;
    let second = holder(&mut t)?;
    t.restart(second).keep_disk();
    t.advance(ms(9_000))?;
    require(count(Event::Began) == 2, "a third node runs the job at once")?;
    within(&mut t, ms(3_000), 3, Event::Began)
}

/// The try is a claim or has its key, and goes on although it is told.
pub(crate) fn a_running_job_is_cancelled(config: Config) -> Result<(), Failure> {
    for (plan, answer) in [(Plan::Take(2_000), "1"), (Plan::FailAndTake(2_000), "2")] {
        let (mut t, _) = running_job(config.clone(), plan, ms(600))?;
        ask(&mut t, "a", Do::Cancel)?;
        within(&mut t, ms(2_500), 1, Event::Followed)?;
        require_order()?;
        require(answers(t)? == [answer], "the result is lost")?;
    }
    Ok(())
}

/// The holder of a key dies between the answer and the deletion of the job.
pub(crate) fn the_holder_dies_after_the_answer(config: Config) -> Result<(), Failure> {
    let (mut t, holder) = running_job(config, Plan::FailAndTake(1_000), ms(600))?;
    let is_deletion = |request: &message::Request| {
        let Command::Call(call) = &request.command else { return false };
        let name = call.args().unwrap_or_default().swap_remove(0);
        request.key.starts_with(b"@job/@work/")
            && (name == "entity|close" || name == "entity|finish")
    };
    t.hold(on::<message::Request>().filter(is_deletion));
    within(&mut t, ms(2_000), 1, Event::Followed)?;
    t.crash(holder);
    t.advance(ms(12_000))?;
    require_order()
}

/// The replicas revoke the lease of a paused holder, whose renewal then overtakes their requests.
pub(crate) fn a_renewal_overtakes_an_expiry(config: Config) -> Result<(), Failure> {
    let (mut t, holder) = running_job(config, Plan::Take(10_000), ms(5_400))?;
    let is_revocation = |request: &message::Request| {
        let Command::Call(call) = &request.command else { return false };
        let last = call.args().unwrap_or_default().pop().unwrap_or_default();
        matches!(postcard::from_bytes(&last), Ok(LeaseRequest::Revoke(_)))
    };
    let revocations = t.hold(on::<message::Request>().filter(is_revocation));
    t.pause(holder, ms(1_300));
    t.advance(ms(1_600))?;
    t.release(revocations);
    t.advance(ms(5_000))?;
    require(count(Event::Began) == 1, "a job runs twice")
}

/// A worker learns of its lease only after another one has run the job.
pub(crate) fn the_holder_starts_late(config: Config) -> Result<(), Failure> {
    let mut t = start(&simulation(), Config { deadline: ms(8_000), ..config })?;
    let holder = Rc::new(OnceCell::new());
    let first = holder.clone();
    let is_first_grant = move |answer: &message::Answer| {
        let Outcome::Done { reply, .. } = &answer.outcome else { return false };
        matches!(LeaseReply::read(reply.clone().into()), Some(LeaseReply::Granted(_)))
            && *first.get_or_init(|| answer.op.router) == answer.op.router
    };
    ask(&mut t, "a", Do::Start(Plan::FailAndTake(10), 1))?;
    let grants = t.hold(on::<message::Answer>().filter(is_first_grant));
    t.run_until(ms(2_000), || holder.get().is_some())?;
    let cut_at = t.elapsed();
    t.partition(&[*holder.get().unwrap()]);
    within(&mut t, ms(3_400), 1, Event::Followed)?;
    let rest = cut_at + ms(3_500) - t.elapsed();
    t.advance(rest)?;
    t.heal();
    t.release(grants);
    t.advance(ms(1_000))?;
    require_order()
}

/// The job is a claim or has its key at the backup, and so at the restore.
pub(crate) fn a_restore_meets_a_running_try(config: Config) -> Result<(), Failure> {
    for (age, delay) in [(100, 0), (100, 4_000), (4_000, 0)] {
        let (mut t, _) = running_job(config.clone(), Plan::Take(6_000), ms(age))?;
        let backup = backup(&mut t)?;
        t.advance(ms(delay))?;
        restore(&mut t, &backup)?;
        let has_key = self::backup(&mut t)?.keys().any(|key| key.starts_with(b"@job/@work/"));
        require(has_key || is_broken(Rule::LeasesOutlastRestore), "the job has no key")?;
        within(&mut t, ms(7_000), 1, Event::Followed)?;
        require_serial_tries()?;
        require(count(Event::Began) == 1, "the result of the running try is lost")?;
    }
    Ok(())
}

pub(crate) fn with_policy(policy: RetryPolicy) -> Simulation {
    simulation().retry("work", policy)
}
