//! Workflows on real processes, of which one is killed.

use crate::{
    child,
    fixtures::{Add, Counter, Get},
    support::{LocalNodes, runtime, until},
};
use simpledynamo::{DryRuns, Job, Ring, Signal, Workflow, WorkflowCx, WorkflowError};
use std::{env, io::Read, process::Stdio};

const IDS: [u32; 3] = [1, 2, 3];
const DOUBLE: Job<u64, u64> = Job::new("double");
const GO: Signal<()> = Signal::new("go");

/// Each round has two steps. The run waits for a signal in the middle.
struct Rounds;

impl Workflow for Rounds {
    const NAME: &str = "rounds";
    type Input = u64;
    type Output = u64;

    async fn run(cx: WorkflowCx, rounds: u64) -> Result<u64, WorkflowError> {
        let mut sum = 0;
        for round in 1..=rounds {
            sum += cx.job("double", DOUBLE, &round).await?;
            cx.ask::<Counter, _>("count", "rounds", Add(1)).await?;
            if round == rounds / 2 {
                cx.signal("middle", GO).await?;
            }
        }
        Ok(sum)
    }
}

#[test]
#[ignore = "runs as a child process of another test"]
fn manual_node() {
    let id: u32 = env::var(crate::NODE).unwrap().parse().unwrap();
    let joining = Ring::open("cluster.toml").unwrap().with::<Counter>().workflow::<Rounds>();
    let joining = joining.worker(DOUBLE, async |number: u64, _| Ok(2 * number));
    let _ring = joining.dry_runs(DryRuns::Sampled).join(id).unwrap();
    // The test holds the other end of standard input until it ends.
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

fn run_through_a_kill(rounds: u64) {
    let mut nodes = LocalNodes::configure(&IDS, "");
    for id in IDS {
        nodes.spawn(&id.to_string(), child("long_runs::manual_node", id).stdin(Stdio::piped()));
    }
    nodes.wait_in_sync();
    let client = Ring::open(nodes.path("cluster.toml")).unwrap().visit().unwrap();
    let run = client.workflow::<Rounds>("a");
    let count = || runtime().block_on(client.get::<Counter>("rounds").look(Get));
    until("the run starts", || runtime().block_on(run.start(rounds)).is_ok());
    until("the run is in the middle", || count() == Ok(rounds / 2));
    nodes.kill("1");
    until("the signal arrives", || {
        runtime().block_on(run.clone().once("go").signal(GO, ())).is_ok()
    });
    assert_eq!(runtime().block_on(run.output()), Ok(Ok(rounds * (rounds + 1))));
    until("each round has counted once", || count() == Ok(rounds));
}

#[test]
fn a_run_continues_after_a_kill() {
    run_through_a_kill(6);
}

#[test]
#[ignore = "long tier"]
fn a_run_has_a_thousand_steps() {
    run_through_a_kill(500);
}
