//! Typed jobs: each has exactly one answer, however it ends.

use super::assert_fails;
use crate::{
    Cx, Handle, Job, JobAnswer, JobCx, JobError, JobFailureKind, JobId, RetryPolicy, entity,
    harness::{HandlerTest, Scenario, Simulation, ms, sleep},
};
use JobFailureKind::{Cancelled, Exhausted, Permanent, ResultLost};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;

const NODES: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
const WORK: Job<Plan, String> = Job::new("work");

thread_local! {
    /// The start of each try.
    static TRIES: RefCell<Vec<tokio::time::Instant>> = RefCell::default();
}

fn tries() -> usize {
    TRIES.with_borrow(Vec::len)
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Plan {
    SucceedAfter(u64),
    ReturnBytes(usize),
    Fail,
    FailForGood,
    AskForLaterTry,
}

async fn work(plan: Plan, cx: JobCx) -> Result<String, JobError> {
    TRIES.with_borrow_mut(|tries| tries.push(tokio::time::Instant::now()));
    match plan {
        Plan::SucceedAfter(millis) => sleep(ms(millis)).await,
        Plan::ReturnBytes(count) => return Ok("x".repeat(count)),
        Plan::Fail => Err("down")?,
        Plan::FailForGood => Err(JobError::permanent("declined"))?,
        Plan::AskForLaterTry if cx.attempt == 1 => Err(JobError::retry_after(ms(3_000), "429"))?,
        Plan::AskForLaterTry => {}
    }
    Ok(format!("try {}", cx.attempt))
}

type Outcome = Result<String, (JobFailureKind, String, u64)>;

#[derive(Default, Serialize, Deserialize)]
struct Owner {
    started: Vec<JobId>,
    answers: Vec<(JobId, Outcome)>,
    refuses_answers: bool,
}

#[derive(Serialize, Deserialize)]
enum Do {
    Start(Plan),
    StartAndCancel,
    Cancel,
    RefuseAnswers(bool),
    End,
}
type Done = JobAnswer<String>;

impl Handle<Do> for Owner {
    type Reply = ();
    fn handle(&mut self, action: Do, cx: &mut Cx<Self>) {
        match action {
            Do::Start(plan) => self.started.push(cx.start_job(WORK, plan)),
            Do::StartAndCancel => {
                self.handle(Do::Start(Plan::SucceedAfter(0)), cx);
                self.handle(Do::Cancel, cx);
            }
            Do::Cancel => self.started.last().into_iter().for_each(|job| cx.cancel_job(job)),
            Do::RefuseAnswers(refuses) => self.refuses_answers = refuses,
            Do::End => cx.end(),
        }
    }
}

impl Handle<Done> for Owner {
    type Reply = ();
    fn handle(&mut self, JobAnswer { id, result }: Done, cx: &mut Cx<Self>) {
        if self.refuses_answers {
            cx.refuse("not now");
        }
        self.answers.push((id, result.map_err(|it| (it.kind, it.reason, it.tries))));
    }
}

entity!(Owner as "owner": Do, Done);

fn simulation() -> Simulation {
    Simulation::new().with::<Owner>().worker(WORK, work).retry("work", RetryPolicy::tries(3))
}

fn start(simulation: Simulation, actions: impl IntoIterator<Item = Do>) -> Scenario {
    TRIES.take();
    let mut t = simulation.start(1).unwrap();
    actions.into_iter().for_each(|action| ask(&mut t, action));
    t
}

fn ask(t: &mut Scenario, action: Do) {
    let owner = t.ring(5554).get::<Owner>("a");
    t.block_on(owner.ask(action)).unwrap().unwrap();
}

fn await_tries(t: &mut Scenario, count: usize) {
    assert!(t.run_until(ms(20_000), || tries() >= count).unwrap());
}

fn answers(t: Scenario) -> Vec<Outcome> {
    t.finish().unwrap().get::<Owner>("a").answers.into_iter().map(|(_, it)| it).collect()
}

#[test]
fn a_permanent_error_answers_at_once_and_is_no_dead_letter() {
    let t = start(simulation(), [Do::Start(Plan::FailForGood)]);
    assert_eq!(answers(t), [Err((Permanent, "declined".into(), 1))]);
    assert_eq!(tries(), 1);
}

#[test]
fn the_last_failure_answers_and_its_dead_letter_is_final() {
    let mut t = start(simulation().allow_dead_letters(), [Do::Start(Plan::Fail)]);
    await_tries(&mut t, 3);
    t.advance(ms(500)).unwrap();
    let [letter] = &t.dead_letters()[..] else { panic!("{:?}", t.dead_letters()) };
    assert!(matches!(letter.payload, simpledynamo_data::entity::DeadLetterPayload::ForDisplay(_)));
    assert_eq!(answers(t), [Err((Exhausted, "down".into(), 3))]);
}

#[test]
fn a_function_can_ask_for_a_later_try() {
    let mut t = start(simulation(), [Do::Start(Plan::AskForLaterTry)]);
    await_tries(&mut t, 2);
    assert!(TRIES.with_borrow(|tries| tries[1] - tries[0]) >= ms(3_000));
    assert_eq!(answers(t), [Ok("try 2".into())]);
}

#[test]
fn a_result_that_is_too_large_answers_as_a_failure() {
    let answers = answers(start(simulation(), [Do::Start(Plan::ReturnBytes(600_000))]));
    assert!(matches!(&answers[..], [Err((ResultLost, why, 1))] if why.contains("bytes")));
}

#[test]
fn a_job_that_is_cancelled_in_the_outbox_never_runs() {
    let t = start(simulation(), [Do::StartAndCancel]);
    assert_eq!(answers(t), [Err((Cancelled, String::new(), 0))]);
    assert_eq!(tries(), 0);
}

#[test]
fn a_cancelled_job_gets_no_further_try_and_answers_with_a_late_result() {
    let cancelled = Err((Cancelled, "429".to_owned(), 1));
    for (plan, answer) in
        [(Plan::AskForLaterTry, cancelled), (Plan::SucceedAfter(1_000), Ok("try 1".into()))]
    {
        let mut t = start(simulation(), [Do::Start(plan)]);
        await_tries(&mut t, 1);
        ask(&mut t, Do::Cancel);
        ask(&mut t, Do::Cancel);
        t.advance(ms(5_000)).unwrap();
        assert_eq!(answers(t), [answer]);
        assert_eq!(tries(), 1);
    }
}

#[test]
fn a_failing_handler_gets_the_answer_later_and_the_job_runs_once() {
    let mut t = start(simulation(), [Do::RefuseAnswers(true), Do::Start(Plan::SucceedAfter(0))]);
    t.advance(ms(600)).unwrap();
    assert!(t.spans().iter().any(|span| span.reason.ends_with("not now")));
    ask(&mut t, Do::RefuseAnswers(false));
    assert_eq!(answers(t), [Ok("try 1".into())]);
    assert_eq!(tries(), 1);
}

#[test]
fn an_answer_does_not_bring_back_an_entity_that_has_ended() {
    // The first answer is still to come, and the second waits in the outbox.
    for millis in [2_000, 0] {
        let actions = [Do::RefuseAnswers(true), Do::Start(Plan::SucceedAfter(millis))];
        let mut t = start(simulation(), actions);
        t.advance(ms(600)).unwrap();
        ask(&mut t, Do::End);
        assert!(t.finish().unwrap().all::<Owner>().is_empty());
        assert_eq!(tries(), 1);
    }
}

#[test]
fn a_job_that_fails_to_the_end_fails_the_run() {
    let failing = |policy| start(simulation().retry("work", policy), [Do::Start(Plan::Fail)]);
    assert_fails(failing(RetryPolicy::default()).finish(), &["dead letter", "down"]);
    assert_eq!(tries(), 12);
}

#[test]
fn a_job_whose_last_try_dies_with_its_node_answers() {
    let simulation = simulation().retry("work", RetryPolicy::tries(1)).allow_dead_letters();
    let mut t = start(simulation, [Do::Start(Plan::SucceedAfter(5_000))]);
    await_tries(&mut t, 1);
    NODES.into_iter().for_each(|node| t.crash(node));
    NODES.into_iter().for_each(|node| t.restart(node).keep_disk());
    assert!(matches!(&answers(t)[..], [Err((Exhausted, why, 1))] if why.contains("may have died")));
}

#[test]
fn every_job_has_one_answer_under_faults() {
    let simulation = simulation().allow_dead_letters().sessions(4, |ring, mut rng| async move {
        let owner = ring.get::<Owner>(rng.below(2).to_string());
        for plan in [Plan::SucceedAfter(rng.below(300)), Plan::Fail, Plan::FailForGood] {
            owner.ask(Do::Start(plan)).await?;
            sleep(ms(rng.below(200))).await;
            if rng.below(3) == 0 {
                owner.ask(Do::Cancel).await?;
            }
        }
        Ok(())
    });
    let is_answered = |mut owner: Owner| {
        owner.started.sort();
        owner.answers.sort_by(|one, other| one.0.cmp(&other.0));
        owner.answers.iter().map(|(id, _)| id).eq(&owner.started)
    };
    let simulation = simulation
        .at_end("one answer each", move |all| all.all::<Owner>().into_values().all(is_answered));
    simulation.seeds(1..=4).run().unwrap();
}

#[test]
fn an_untyped_function_of_the_same_name_takes_no_typed_job() {
    let untyped =
        Simulation::new().with::<Owner>().job("work", async |_: Plan, _| Ok::<_, String>(()));
    let t = start(untyped.time_limit(ms(500)), [Do::Start(Plan::Fail)]);
    assert_fails(t.finish(), &["the job \"work\" is not registered", "Simulation::worker"]);
}

#[test]
fn a_unit_test_sees_started_and_cancelled_jobs() {
    let mut owner = HandlerTest::new("a", Owner::default());
    let ((), effects) = owner.handle(Do::StartAndCancel).unwrap();
    let [(id, plan)] = &effects.started_jobs(WORK)[..] else { panic!("{effects:?}") };
    assert_eq!((id.name(), *plan), ("work", Plan::SucceedAfter(0)));
    assert!(effects.cancels_job(id) && effects.timers::<Done>().is_empty());
    owner.key = "b".to_owned();
    assert!(owner.handle(Do::Cancel).unwrap_err().contains("belongs to another entity"));
}
