//! Jobs under seeded faults, deploys and restores, with both strategies.

use crate::{
    job_scenes::{
        Do, Event, Order, Plan, Show, backup, count, require, require_order, require_serial_tries,
        restore, simulation_without_worker, start, with_policy,
    },
    seeds,
};
use simpledynamo::{
    RetryPolicy,
    harness::{Config, Failure, Faults, Rng, Scenario, Version, ms, sleep},
};
use simpledynamo_actors::settings::Replication;
use std::collections::BTreeMap;

const ORDERS_PER_NODE: usize = 4;

/// What the operator does among the faults of a seed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    Nothing,
    /// A rolling deploy and its rollback. The new version has fewer slots, or lacks the function.
    Deploy,
    RestoreIntoEmptyCluster,
    RestoreIntoSameCluster,
}

/// The faults of a seed, from the mildest.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FaultClass {
    /// Short stalls, slow disks and wrong clocks repeat no job.
    Delays,
    /// With crashes, no try overlaps another one or the answer.
    Crashes,
    /// With pauses and partitions, each job still has one answer.
    Silences,
}

fn inject(t: &mut Scenario, class: FaultClass, rng: &mut Rng) -> Result<(), Failure> {
    let node = *rng.pick(&t.ids()).unwrap();
    let span = rng.span(&(ms(100)..ms(2_500)));
    match (class, rng.below(3)) {
        (FaultClass::Delays, 0) => t.pause(node, ms(400)),
        (FaultClass::Delays, 1) => t.disk(node).slow(span..span + ms(1)),
        (FaultClass::Delays, _) => t.skew(node, 15_000),
        (FaultClass::Crashes, 0) => t.restart(node).keep_disk(),
        (FaultClass::Crashes, _) | (FaultClass::Silences, 0) => t.crash(node),
        (FaultClass::Silences, 1) => t.pause(node, span),
        (FaultClass::Silences, _) => drop(t.partition(&[node])),
    }
    t.advance(span.max(ms(500)))?;
    t.heal();
    t.disk(node).slow(ms(0)..ms(1));
    if !t.is_running(node) {
        t.restart(node).keep_disk();
    }
    t.advance(rng.span(&(ms(100)..ms(600))))
}

fn spawn_sessions(t: &mut Scenario, seed: u64) {
    for (session, node) in t.ids().into_iter().enumerate() {
        let ring = t.ring(node);
        let mut rng = Rng::new(seed, session as u64);
        t.spawn(async move {
            for number in 0..ORDERS_PER_NODE {
                let order = ring.get::<Order>((session * ORDERS_PER_NODE + number).to_string());
                let longest = if rng.chance(300) { 5_000 } else { 300 };
                let plan = if rng.chance(250) { Plan::FailAndTake } else { Plan::Take };
                let _ = order.ask(Do::Start(plan(rng.below(longest)), 1 + rng.below(2))).await;
                sleep(ms(rng.below(1_500))).await;
                if rng.chance(400) {
                    let _ = order.ask(Do::Cancel).await;
                }
            }
        });
    }
}

/// The checks of `finish` know only the states that handlers have produced.
fn finish_restored(mut t: Scenario) -> Result<BTreeMap<String, Order>, Failure> {
    t.heal_and_settle()?;
    t.settle_entities(ms(60_000))?;
    require(!t.has_due_entities() && t.dead_letters().is_empty(), "work is left")?;
    let ring = t.ring(5554);
    let mut orders = BTreeMap::new();
    for name in (0..t.ids().len() * ORDERS_PER_NODE).map(|it| it.to_string()) {
        let order = t.block_on(ring.get::<Order>(&name).look(Show))?.unwrap();
        orders.extend((!order.jobs.is_empty()).then_some((name, order)));
    }
    Ok(orders)
}

fn jobs_under_faults(seed: u64) -> Result<(), Failure> {
    use {FaultClass::*, Operation::*};
    let class = [Delays, Crashes, Silences][seed as usize % 3];
    let replication = [Replication::Quorum, Replication::Chain][seed as usize % 2];
    let operation =
        [Nothing, Deploy, RestoreIntoEmptyCluster, RestoreIntoSameCluster][seed as usize / 6 % 4];
    let mut rng = Rng::new(seed, 99);
    let program =
        |slots| with_policy(RetryPolicy::default().grace(ms(2_000))).concurrency("work", slots);
    let new = if rng.chance(500) { program(1) } else { simulation_without_worker() };
    let simulation = program(4).upgrade_to(new);
    let config = Config { replication, ..Config::new(seed) };
    let mut t = start(&simulation, config.clone())?;
    spawn_sessions(&mut t, seed);
    inject(&mut t, class, &mut rng)?;
    let backup = backup(&mut t)?;
    if operation == Deploy {
        t.roll(Version::New)?;
    }
    inject(&mut t, class, &mut rng)?;
    match operation {
        Nothing => {}
        Deploy => t.roll(Version::Old)?,
        RestoreIntoEmptyCluster => {
            drop(t);
            t = start(&simulation, config)?;
            restore(&mut t, &backup)?;
        }
        RestoreIntoSameCluster => restore(&mut t, &backup)?,
    }
    inject(&mut t, class, &mut rng)?;
    t.advance(ms(3_000))?;
    let orders = match operation {
        Nothing | Deploy => t.finish()?.all::<Order>(),
        RestoreIntoEmptyCluster | RestoreIntoSameCluster => finish_restored(t)?,
    };
    let saved = backup.keys().filter(|key| key.starts_with(b"order/")).count();
    let least = if operation == RestoreIntoEmptyCluster { saved.max(3) } else { 10 };
    require(orders.len() >= least, "too few jobs have started")?;
    for Order { mut jobs, mut answers } in orders.into_values() {
        jobs.sort();
        answers.sort();
        require(answers.iter().map(|(job, _)| job).eq(&jobs), "a job lacks its one answer")?;
    }
    if class == Delays && matches!(operation, Nothing | RestoreIntoEmptyCluster) {
        require(count(Event::Repeated) == 0, "a job runs twice")?;
    }
    match (class, operation) {
        (Silences, _) => Ok(()),
        (_, RestoreIntoSameCluster) => require_serial_tries(),
        _ => require_order(),
    }
}

/// `FROM` and `COUNT` in the environment select other seeds.
#[test]
#[ignore = "long tier"]
fn each_job_has_one_answer_and_its_tries_overlap_only_beside_a_silent_node() {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().unwrap());
    let first = number("FROM").unwrap_or(0);
    let seeds = first..first + number("COUNT").unwrap_or(seeds::by_scale(24, 1_000));
    let failures = seeds.filter_map(|seed| Some((seed, jobs_under_faults(seed).err()?.text)));
    assert_eq!(Vec::from_iter(failures.take(3)), []);
}
