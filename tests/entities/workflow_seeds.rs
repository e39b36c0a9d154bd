//! Workflows in simulated clusters: the scenes of their rules, and generated ones under faults.

use crate::{seeds, support::strategy_tests, workflow_scenes as scenes};
use programs::{EVENT, Edit, Effect, Generated, Ledger, Program, TASK};
use simpledynamo::{
    Cx, Handle, Job, JobCx, JobError, Look, RetryPolicy, RunStatus, Signal, Workflow, WorkflowCx,
    WorkflowError, entity,
    harness::{Config, Failure, Rng, Simulation, ms, sleep},
};
use simpledynamo_actors::settings::Replication;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

#[path = "../../actors/src/entity/workflow/tests/programs.rs"]
#[allow(dead_code, reason = "the model in that folder uses the rest")]
mod programs;

fn config(strategy: &str) -> Config {
    let replication = if strategy == "chain" { Replication::Chain } else { Replication::Quorum };
    Config { replication, ..Config::new(1) }
}

macro_rules! scenes {
    ($($name:ident: $scene:ident, $quorums:ident, $chains:ident;)+) => {
        $(strategy_tests!($name, |it| scenes::$scene(config(it)).unwrap(), $quorums, $chains);)+
    };
}

scenes! {
    a_renamed_step_is_not_repeated: a_step_is_renamed, long, long;
    signals_and_deadlines_have_one_order: bids_wait_beyond_the_close, quick, long;
    a_restart_loses_no_signal: a_signal_meets_a_kept_wait, quick, long;
    a_refund_follows_its_charge: a_charge_loses_its_race, quick, long;
    a_shared_child_outlasts_one_waiter: one_of_two_waiters_times_out, quick, long;
    a_key_has_one_input: a_key_gets_another_input, quick, long;
    a_run_that_a_handler_starts_can_be_awaited_and_cancelled: a_caller_overtakes_the_start, quick, long;
    a_backlog_of_signals_is_passed_on: a_backlog_exceeds_the_outbox, quick, long;
}

const RUNS_PER_SESSION: usize = 4;

thread_local! {
    /// The ids of the jobs of each step of each run.
    static JOBS: RefCell<BTreeMap<(String, u64), BTreeSet<String>>> = RefCell::default();
}

async fn task(effect: Effect, cx: JobCx) -> Result<u64, JobError> {
    let step = (effect.root, effect.step);
    JOBS.with_borrow_mut(|jobs| jobs.entry(step).or_default().insert(cx.id.clone()));
    sleep(ms(effect.step * 37 % 400)).await;
    if effect.fails { Err(JobError::permanent("no")) } else { Ok(cx.attempt) }
}

fn program<const VERSION: u64>() -> Simulation {
    let simulation = Simulation::new().workflow::<Generated<VERSION, false>>().with::<Ledger>();
    simulation.worker(TASK, task).retry("task", RetryPolicy::default().grace(ms(2_000)))
}

/// The simulation adds its faults, and fails if a run of an unchanged function stays stuck.
fn generated_runs(seed: u64) -> Result<(), Failure> {
    use Edit::*;
    let edits = [Rename, Remove, ChangeInput, AddBefore, ReverseSequences, RestartEarlier];
    let edit = (seed % 2 == 1).then(|| edits[seed as usize / 2 % edits.len()]);
    let simulation = match edit {
        Some(_) => program::<1>().upgrade_to(program::<2>()).allow_dead_letters(),
        None => program::<1>(),
    };
    let session = move |ring: simpledynamo::Ring, mut rng: Rng| async move {
        // Some runs precede the deploy, and some follow it.
        for _ in 0..RUNS_PER_SESSION {
            let key = rng.any().to_string();
            let run = ring.workflow::<Generated<1, false>>(&key);
            run.start(Program::generate(&key, &mut rng, 2, edit)).await?;
            for value in 0..rng.below(3) {
                sleep(ms(rng.below(400))).await;
                run.signal(EVENT, value).await?;
            }
            if rng.chance(200) {
                run.cancel().await?;
            }
            sleep(ms(2_500)).await;
        }
        Ok(())
    };
    JOBS.take();
    let simulation = simulation.sessions(2, session).at_end("each effect happens once", |all| {
        let is_once = |Ledger(steps): &Ledger| BTreeSet::from_iter(steps).len() == steps.len();
        let runs = all.runs::<Generated<1, false>>();
        assert!(runs.len() >= 3 && runs.values().all(|run| run.status() != RunStatus::Running));
        all.all::<Ledger>().values().all(is_once)
            && JOBS.with_borrow(|jobs| jobs.values().all(|ids| ids.len() == 1))
    });
    simulation.seeds(seed..=seed).run()
}

/// `FROM` and `COUNT` in the environment select other seeds.
#[test]
#[ignore = "long tier"]
fn generated_workflows_have_each_effect_once_under_faults() {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().unwrap());
    let first = number("FROM").unwrap_or(0);
    let seeds = first..first + number("COUNT").unwrap_or(seeds::by_scale(4, 300));
    let failures = seeds.filter_map(|seed| Some((seed, generated_runs(seed).err()?.text)));
    assert_eq!(Vec::from_iter(failures.take(3)), []);
}
