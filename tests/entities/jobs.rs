//! Claims, leases and cancellations of jobs, in simulations with both strategies.

use crate::{
    job_scenes::{
        self, Do, Event, Order, Plan, answers, ask, count, holder, require_order, simulation,
        start, with_policy, within,
    },
    support::strategy_tests,
};
use futures::future::join_all;
use simpledynamo::{
    Job, RetryPolicy, Workflow, WorkflowCx, WorkflowError,
    harness::{Config, Failure, Faults, Simulation, events::on, message, ms, sleep},
};
use simpledynamo_actors::settings::Replication;
use simpledynamo_protocol::message::chain::Forward;
use std::collections::BTreeSet;

fn config(strategy: &str) -> Config {
    let replication = if strategy == "chain" { Replication::Chain } else { Replication::Quorum };
    Config { replication, ..Config::new(1) }
}

macro_rules! scenes {
    ($($name:ident: $scene:path, $quorums:ident, $chains:ident;)+) => {
        $(strategy_tests!($name, |it| $scene(config(it)).unwrap(), $quorums, $chains);)+
    };
}

scenes! {
    a_run_of_three_jobs_takes_four_writes: three_jobs, quick, quick;
    a_claim_starts_if_another_node_completes_its_write: job_scenes::the_holder_misses_its_own_write, quick, quick;
    a_wrong_clock_repeats_no_job: job_scenes::one_clock_is_ahead, quick, long;
    slow_disks_repeat_no_job: job_scenes::all_disks_stall, long, long;
    a_lease_ends_with_its_holder: job_scenes::the_holder_dies, long, long;
    a_short_stall_repeats_no_job: job_scenes::the_holder_stalls, quick, long;
    a_lease_ends_early_only_once: job_scenes::the_job_takes_its_nodes_with_it, quick, long;
    a_cancelled_job_answers_after_its_try: job_scenes::a_running_job_is_cancelled, quick, long;
    no_try_follows_the_answer: job_scenes::the_holder_dies_after_the_answer, long, long;
    an_expiry_spares_a_renewed_lease: job_scenes::a_renewal_overtakes_an_expiry, long, long;
    no_try_begins_on_an_old_lease: job_scenes::the_holder_starts_late, long, long;
    a_restore_repeats_no_running_try: job_scenes::a_restore_meets_a_running_try, long, long;
    a_cancelled_try_is_told_and_then_dropped: cancelled_tries, quick, long;
    the_first_result_waits_for_the_try_that_has_taken_over: a_paused_holder, quick, long;
    the_last_try_keeps_its_lease_through_a_pause: a_paused_last_try, quick, long;
    a_hundred_cancelled_jobs_answer_together: many_cancellations, long, long;
    claims_beyond_the_slots_cost_no_try: a_burst, quick, long;
}

const CALL: Job<u32, u32> = Job::new("call");

struct Checkout;

impl Workflow for Checkout {
    const NAME: &str = "checkout";
    type Input = ();
    type Output = u32;
    async fn run(cx: WorkflowCx, (): ()) -> Result<u32, WorkflowError> {
        let mut sum = 0;
        for step in 1..=3 {
            sum += cx.job("call", CALL, &step).await?;
        }
        Ok(sum)
    }
}

fn three_jobs(config: Config) -> Result<(), Failure> {
    let call = async |step, _| {
        sleep(ms(400)).await;
        Ok(step)
    };
    let mut t = start(&Simulation::new().workflow::<Checkout>().worker(CALL, call), config)?;
    t.record_events();
    let run = t.ring(5554).workflow::<Checkout>("7");
    t.block_on(run.start(()))?.unwrap();
    t.advance(ms(1_240))?;
    let accepts = t.events(on::<message::Accept>());
    let accepts = accepts.iter().filter_map(|it| it.message::<message::Accept>());
    let forwards = t.events(on::<Forward>());
    let forwards = forwards.iter().filter_map(|it| it.message::<Forward>());
    let writes = accepts
        .map(|it| (&it.key, it.record.stamp))
        .chain(forwards.filter_map(|it| Some((&it.key, it.record.as_ref()?.stamp))));
    let writes = BTreeSet::from_iter(writes.filter(|(key, _)| key.contains(&b'/')));
    assert_eq!(writes.len(), 4, "{writes:?}");
    assert_eq!(t.block_on(run.output())?, Ok(Ok(6)));
    Ok(())
}

fn cancelled_tries(config: Config) -> Result<(), Failure> {
    let simulation = with_policy(RetryPolicy::default().grace(ms(2_000))).concurrency("work", 1);
    let mut t = start(&simulation, Config { nodes: vec![1], replicas: 1, ..config })?;
    // The second job needs the only slot.
    for (jobs, plan, least) in [(1, Plan::Hang, 2_000), (2, Plan::AwaitCancellation, 0)] {
        ask(&mut t, &jobs.to_string(), Do::Start(plan, 1))?;
        within(&mut t, ms(50), jobs, Event::Began)?;
        ask(&mut t, &jobs.to_string(), Do::Cancel)?;
        t.advance(ms(least))?;
        assert_eq!(count(Event::Ended), jobs - 1);
        within(&mut t, ms(300), jobs, Event::Followed)?;
    }
    assert_eq!(answers(t)?, ["Cancelled 1"; 2]);
    require_order()
}

fn a_paused_holder(config: Config) -> Result<(), Failure> {
    let mut t = start(&simulation(), config)?;
    ask(&mut t, "a", Do::Start(Plan::Take(4_000), 1))?;
    within(&mut t, ms(50), 1, Event::Began)?;
    let holder = holder(&mut t)?;
    t.pause(holder, ms(2_000));
    within(&mut t, ms(1_500), 2, Event::Began)?;
    within(&mut t, ms(5_000), 1, Event::Followed)?;
    assert_eq!(count(Event::Ended), 2);
    assert_eq!(answers(t)?, ["1"]);
    Ok(())
}

fn a_paused_last_try(config: Config) -> Result<(), Failure> {
    let mut t = start(&with_policy(RetryPolicy::tries(1)), config)?;
    ask(&mut t, "a", Do::Start(Plan::AwaitCancellation, 1))?;
    within(&mut t, ms(50), 1, Event::Began)?;
    let holder = holder(&mut t)?;
    t.pause(holder, ms(2_000));
    t.advance(ms(4_500))?;
    assert_eq!([Event::Began, Event::Ended].map(count), [1, 0]);
    Ok(())
}

struct Batch;

impl Workflow for Batch {
    const NAME: &str = "batch";
    type Input = ();
    type Output = Vec<u64>;
    async fn run(cx: WorkflowCx, (): ()) -> Result<Vec<u64>, WorkflowError> {
        let step = |it| cx.job(&format!("work {it}"), job_scenes::WORK, &Plan::FailAndTake(0));
        join_all((0..100).map(step)).await.into_iter().collect()
    }
}

fn many_cancellations(config: Config) -> Result<(), Failure> {
    let policy = RetryPolicy::default().backoff(ms(3_600_000), ms(3_600_000));
    let mut t = start(&with_policy(policy).workflow::<Batch>(), config)?;
    let run = t.ring(5554).workflow::<Batch>("a");
    t.block_on(run.start(()))?.unwrap();
    within(&mut t, ms(5_000), 100, Event::Ended)?;
    t.advance(ms(500))?;
    for (from, to) in t.ids().into_iter().flat_map(|from| crate::IDS.map(|to| (from, to))) {
        if from.0 != to {
            t.latency(from, to, ms(50)..ms(51));
        }
    }
    // A transaction for each answer would take a minute.
    t.block_on(run.cancel())?.unwrap();
    let began = t.elapsed();
    assert!(t.block_on(run.output())?.unwrap().is_err());
    assert!(t.elapsed() - began < ms(10_000), "{:?}", t.elapsed() - began);
    Ok(())
}

fn a_burst(config: Config) -> Result<(), Failure> {
    let mut t = start(&simulation().concurrency("work", 1), config)?;
    let ring = t.ring(5554);
    let start = async |name: u32| {
        ring.get::<Order>(name.to_string()).ask(Do::Start(Plan::Take(20), 1)).await
    };
    assert!(t.block_on(join_all((0..20).map(start)))?.iter().all(Result::is_ok));
    within(&mut t, ms(2_000), 20, Event::Followed)?;
    assert_eq!(answers(t)?, ["1"; 20]);
    Ok(())
}
