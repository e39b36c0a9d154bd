//! Jobs that block, on the threads of a real node.

use crate::support::{LocalNodes, runtime, until};
use simpledynamo::{Job, JobCx, JobError, RetryPolicy, Ring, Workflow, WorkflowCx, WorkflowError};
use std::{
    num::NonZero,
    sync::{
        Arc, Barrier, RwLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

const RENDER: Job<(), u64> = Job::new("render");
const CHARGE: Job<(), u64> = Job::new("charge");

struct Task;

impl Workflow for Task {
    const NAME: &str = "task";
    type Input = bool;
    type Output = u64;
    async fn run(cx: WorkflowCx, renders: bool) -> Result<u64, WorkflowError> {
        cx.job("work", if renders { RENDER } else { CHARGE }, &()).await
    }
}

async fn charge((): (), cx: JobCx) -> Result<u64, JobError> {
    Ok(cx.attempt)
}

fn start(ring: &Ring, name: &str, renders: bool) {
    runtime().block_on(ring.workflow::<Task>(name).start(renders)).unwrap();
}

fn output(ring: &Ring, name: &str) -> Result<u64, WorkflowError> {
    runtime().block_on(ring.workflow::<Task>(name).output()).unwrap()
}

#[test]
fn a_job_that_blocks_is_named_and_costs_no_other_job_a_try() {
    let nodes = LocalNodes::configure(&[1], "replicas = 1");
    let gate = Arc::new(RwLock::new(()));
    let renders = Arc::new(AtomicUsize::new(0));
    let closed = gate.write().unwrap();
    let render = {
        let (gate, renders) = (gate.clone(), renders.clone());
        move |(), _| {
            let (gate, renders) = (gate.clone(), renders.clone());
            async move {
                renders.fetch_add(1, SeqCst);
                drop(gate.read());
                Ok(0)
            }
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get).max(2);
    let program = nodes.joining().workflow::<Task>().worker(RENDER, render).worker(CHARGE, charge);
    let policy = RetryPolicy::tries(1).timeout(Duration::from_millis(200));
    let ring = program.retry("charge", policy).concurrency("render", threads).join(1).unwrap();
    for number in 1..=threads {
        // A thread that is not blocked is left.
        start(&ring, &format!("charge-{number}"), false);
        assert_eq!(output(&ring, &format!("charge-{number}")), Ok(1));
        start(&ring, &format!("render-{number}"), true);
        until("the job blocks", || renders.load(SeqCst) == number);
    }
    start(&ring, "late", false);
    let warning = format!(r#"jobs named "@render" block {threads} job threads"#);
    until("status names the job", || nodes.output("status").1.contains(&warning));
    until("the charge is released", || nodes.output("status --json").1.contains("@job/@charge"));
    drop(closed);
    assert_eq!(output(&ring, "late"), Ok(1));
    until("the warning ends", || !nodes.output("status").1.contains("job thread"));
}

#[test]
fn a_blocking_worker_has_its_own_thread_and_sees_its_time_out() {
    let nodes = LocalNodes::configure(&[1], "replicas = 1");
    let render = |(), cx: JobCx| {
        assert_eq!(thread::current().name(), Some("job"));
        futures::executor::block_on(cx.cancelled());
        Err(JobError::permanent("told"))
    };
    let policy = RetryPolicy::tries(2).timeout(Duration::from_millis(200));
    let program = nodes.joining().workflow::<Task>().blocking_worker(RENDER, render);
    let ring = program.retry("render", policy).join(1).unwrap();
    start(&ring, "a", true);
    let error = output(&ring, "a").unwrap_err().to_string();
    assert!(error.ends_with("try 2 was the last: it took longer than 200ms: told"), "{error}");
}

#[test]
fn a_stop_uses_up_no_try_of_a_blocking_worker() {
    let nodes = LocalNodes::configure(&[1], "replicas = 1");
    let join = |render: Box<dyn Fn((), JobCx) -> Result<u64, JobError> + Send + Sync>| {
        let program = nodes.joining().workflow::<Task>().blocking_worker(RENDER, render);
        program.retry("render", RetryPolicy::tries(1)).join(1).unwrap()
    };
    let barrier = Arc::new(Barrier::new(2));
    let shared = barrier.clone();
    let ring = join(Box::new(move |(), _| {
        shared.wait();
        shared.wait();
        Ok(0)
    }));
    start(&ring, "a", true);
    barrier.wait();
    drop(ring);
    let ring = join(Box::new(|(), cx| Ok(cx.attempt)));
    assert_eq!(output(&ring, "a"), Ok(1));
    barrier.wait();
}
