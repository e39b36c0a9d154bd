//! Replays without a cluster: the test delivers each result, and so chooses their order.

use super::{
    journal::{STEPS, STEPS_MAX},
    messages::{Cancel, Replied, Resume, SendSignal, Start, StepId, Terminate},
    step_record::StepRecord,
    *,
};
use crate::entity::{
    Cx, Handle, Job, JobAnswer, JobFailure, JobFailureKind, JobId, Look, Takes, encode_job_value,
    job::EncodedJobAnswer,
    testing::{Effects, HandlerTest},
};
use crate::{entity, harness::Rng};
use futures::future::{Either, join_all};
use serde::Deserialize;

const WORK: Job<u64, u64> = Job::new("work");
const GO: Signal<u64> = Signal::new("go");
const START: u64 = 1_000_000;
const HOUR: Duration = Duration::from_secs(3_600);

/// Declares a version of the one workflow.
macro_rules! workflow {
    ($name:ident $(version $version:literal)? $(edited $edited:expr)?, |$cx:ident, $input:pat_param| $body:expr) => {
        struct $name;
        impl Workflow for $name {
            const NAME: &str = "test";
            $(const VERSION: u64 = $version;)?
            $(const EDITED: &[&str] = &$edited;)?
            type Input = u64;
            type Output = Vec<u64>;
            async fn run($cx: WorkflowCx, $input: u64) -> Result<Vec<u64>, WorkflowError> {
                $body
            }
        }
    };
}

mod cache;
mod cancellation;
mod children;
mod deploys;
mod generated;
mod migration;
mod order;
mod programs;
mod retries;
mod room;
mod world;

#[derive(Default, Serialize, Deserialize)]
struct Stock;
#[derive(Serialize, Deserialize)]
struct Take(u64);

impl Handle<Take> for Stock {
    type Reply = u64;
    fn handle(&mut self, Take(count): Take, _: &mut Cx<Self>) -> u64 {
        count
    }
}

#[derive(Serialize, Deserialize)]
struct Peek(u64);

impl Look<Peek> for Stock {
    type Reply = u64;
    fn look(&self, Peek(count): Peek, _: &Cx<Self>) -> u64 {
        count
    }
}

entity!(Stock as "stock": Take, Peek);

/// A run, with all effects that it has had.
struct Test<W> {
    run: HandlerTest<Run<W>>,
    jobs: Vec<(JobId, u64)>,
    cancelled: Vec<u64>,
    sent: Vec<u64>,
    lines: Vec<String>,
    failures: usize,
    /// The span of the timer that the last message has set.
    timer: Option<Duration>,
}

impl<W: Workflow<Input = u64, Output = Vec<u64>>> Test<W> {
    fn new() -> Test<W> {
        let mut run = HandlerTest::new("k", Run::default());
        run.now = START;
        Test {
            run,
            jobs: Vec::new(),
            cancelled: Vec::new(),
            sent: Vec::new(),
            lines: Vec::new(),
            failures: 0,
            timer: None,
        }
    }

    fn start(input: u64) -> Test<W> {
        let mut test = Test::new();
        test.handle(Start(input));
        test
    }

    fn handle<M>(&mut self, message: M) -> Effects<Run<W>>
    where
        Run<W>: Handle<M> + Takes<M>,
    {
        let (_, effects) = self.run.handle(message).unwrap();
        self.jobs.extend(effects.started_jobs(WORK));
        let cancelled = self.jobs.iter().filter(|(id, _)| effects.cancels_job(id));
        self.cancelled.extend(cancelled.map(|(_, input)| input));
        self.sent.extend(effects.sent::<Stock, Take>().into_iter().map(|(_, Take(count))| count));
        self.lines.extend(effects.logged());
        let counts = effects.sent::<RunCounts, counts::Recount>();
        self.failures += counts.iter().filter(|(_, count)| count.has_failed).count();
        self.timer = effects.timers::<Resume>().first().map(|timer| timer.after);
        effects
    }

    fn answer(&mut self, input: u64, result: Result<Vec<u8>, JobFailure>) {
        let (id, _) = self.jobs.iter().rfind(|(_, it)| *it == input).expect("no such job").clone();
        self.handle(EncodedJobAnswer(JobAnswer { id, result }));
    }

    /// Ends jobs in this order, each with ten times its input.
    fn finish(&mut self, inputs: impl IntoIterator<Item = u64>) {
        for input in inputs {
            self.answer(input, Ok(encode_job_value(&(10 * input)).unwrap()));
        }
    }

    fn confirm_cancellation(&mut self, input: u64) {
        assert!(self.cancelled.contains(&input));
        self.answer(input, Err(JobFailure::new(JobFailureKind::Cancelled, "", 1)));
    }

    fn reply(&mut self, index: usize, reply: Result<u64, &str>) {
        let tag = StepId { generation: self.run.state.state.generation, index }.tag();
        let reply = reply.map(|it| encode_job_value(&it).unwrap().into()).map_err(str::to_owned);
        self.handle(Replied { from: String::new(), tag, reply });
    }

    fn fail(&mut self, input: u64) {
        self.answer(input, Err(JobFailure::new(JobFailureKind::Exhausted, "down", 3)));
    }

    /// Lets time pass without a message.
    fn wait(&mut self, span: Duration) {
        self.run.now += span.as_millis() as u64;
    }

    /// Fires the timer for as long as it is due within a second.
    fn settle(&mut self) {
        while let Some(span) = self.timer.filter(|span| span.as_secs() == 0) {
            self.pass(span);
        }
    }

    fn describe(&mut self) -> RunDescription {
        self.run.look(DescribeRun { skip: 0, count: 500 }).unwrap()
    }

    fn pass(&mut self, span: Duration) {
        self.wait(span);
        self.handle(Resume);
    }

    fn deploy<V: Workflow>(self) -> Test<V> {
        let Test { run: old, jobs, cancelled, sent, lines, failures, timer } = self;
        let mut run = HandlerTest::new("k", Run::<V>::default());
        (run.state.state, run.tables) = (old.state.state, old.tables);
        (run.now, run.seed) = (old.now, old.seed);
        Test { run, jobs, cancelled, sent, lines, failures, timer }
    }

    fn started(&self) -> Vec<u64> {
        self.jobs.iter().map(|(_, input)| *input).collect()
    }

    fn steps(&self) -> Vec<StepRecord> {
        self.run.tables.rows(STEPS).into_values().collect()
    }

    #[track_caller]
    fn assert_stuck(&self, part: &str) {
        let cause = self.run.state.stuck_cause();
        assert!(cause.is_some_and(|cause| cause.contains(part)), "{cause:?}");
    }

    #[track_caller]
    fn output(&self) -> Result<Vec<u64>, WorkflowError> {
        self.run.state.output().unwrap_or_else(|| panic!("{:?}", self.run.state.state))
    }
}

fn go(json: &str) -> SendSignal {
    SendSignal { name: "go".to_owned(), json: json.to_owned() }
}

workflow!(TwoJobs, |cx, _| Ok(vec![cx.job("a", WORK, &1).await?, cx.job("c", WORK, &3).await?]));

#[test]
fn a_key_has_one_input_until_its_retention_has_passed() {
    let mut t = Test::<TwoJobs>::start(0);
    assert!(!t.run.handle(Start(0)).unwrap().0);
    assert!(t.run.handle(Start(5)).unwrap_err().contains("another input"));
    t.finish([1]);
    let (id, _) = t.jobs[1].clone();
    let result = Ok(encode_job_value(&30_u64).unwrap());
    let effects = t.handle(EncodedJobAnswer(JobAnswer { id, result }));
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![10, 30])));
    assert_eq!(effects.ends_after(), Some(TwoJobs::RETENTION));

    let mut earlier = Run::default();
    earlier.state = t.run.state.state.clone();
    t.wait(TwoJobs::RETENTION);
    assert!(t.run.handle(go("1")).unwrap_err().contains("stays readable"));
    t.handle(Start(5));
    assert!(t.run.state.replaces(&earlier) && t.started() == [1, 3, 1] && t.steps().len() == 1);
}

#[test]
fn a_restarted_run_accepts_only_its_first_input() {
    workflow!(Counts, |cx, round| {
        cx.signal("next", GO).await?;
        cx.restart::<Self>(round + 1).await
    });
    let mut t = Test::<Counts>::start(0);
    let mut earlier = Run::default();
    earlier.state = t.run.state.state.clone();
    t.wait(Counts::RETENTION);
    t.handle(go("1"));
    assert!(t.run.handle(Start(0)).is_ok() && t.run.handle(Start(1)).is_err());
    assert!(!t.run.state.replaces(&earlier));
}

#[test]
fn a_foreign_future_is_named() {
    workflow!(Hangs, |_cx, _| std::future::pending().await);
    workflow!(Sleeps, |_cx, _| {
        tokio::time::sleep(HOUR).await;
        Ok(Vec::new())
    });
    workflow!(Spins, |_cx, _| {
        let spin = |context: &mut std::task::Context<'_>| {
            context.waker().wake_by_ref();
            std::task::Poll::Pending
        };
        std::future::poll_fn(spin).await
    });
    workflow!(KeepsWait, |cx, _| {
        let mut kept = cx.signal("kept", GO);
        cx.race(&mut kept, cx.sleep("none", Duration::ZERO)).await;
        std::future::pending().await
    });
    Test::<KeepsWait>::start(0).assert_stuck("a future that is no step");
    Test::<Hangs>::start(0).assert_stuck("a future that is no step");
    Test::<Sleeps>::start(0).assert_stuck("a future that is no step");
    Test::<Spins>::start(0).assert_stuck("a future that is no step");
}

#[test]
fn times_random_numbers_lines_and_messages_happen_once() {
    struct Guard(WorkflowCx);
    impl Drop for Guard {
        fn drop(&mut self) {
            self.0.send::<Stock, _>("at exit", "s", Take(9));
        }
    }
    workflow!(Replayed, |cx, _| {
        let _guard = Guard(cx.clone());
        let seen = [cx.now(), cx.random("dice"), cx.random("dice")];
        cx.log(format_args!("{seen:?}"));
        cx.send::<Stock, _>("take", "s", Take(1));
        cx.sleep("first", HOUR).await?;
        cx.log(cx.now());
        cx.sleep("second", HOUR).await?;
        Ok(seen.to_vec())
    });
    let mut t = Test::<Replayed>::start(0);
    t.pass(HOUR / 2);
    t.pass(HOUR / 2);
    assert_eq!(t.sent, [1]);
    t.pass(HOUR);
    let seen = t.output().unwrap();
    assert_eq!((t.lines, t.sent), (vec![format!("{seen:?}"), "4600000".to_owned()], vec![1, 9]));
    assert_ne!(seen[1], seen[2]);
}

#[test]
fn a_restart_empties_the_journal_and_drops_earlier_results() {
    workflow!(Rounds, |cx, round| {
        let asked = cx.look::<Stock, _>("peek", "s", Peek(round));
        match cx.race(asked, cx.signal("again", GO)).await {
            Either::Left(reply) => Ok(vec![round, reply?]),
            Either::Right(next) => cx.restart::<Self>(next?).await,
        }
    });
    let mut t = Test::<Rounds>::start(1);
    let tag = StepId { generation: t.run.state.state.generation, index: 0 }.tag();
    t.handle(go("2"));
    assert!(t.steps().is_empty());
    t.handle(Resume);
    let stale =
        || Replied { from: String::new(), tag: tag.clone(), reply: Err("stale".to_owned()) };
    t.handle(stale());
    t.reply(0, Ok(7));
    assert_eq!(t.output(), Ok(vec![2, 7]));
    assert!(Test::<Rounds>::new().handle(stale()).ends());
}

#[test]
fn the_journal_has_limits() {
    workflow!(Long, |cx, _| loop {
        cx.sleep("tick", Duration::ZERO).await?;
    });
    let mut t = Test::<Long>::start(0);
    t.settle();
    t.assert_stuck(&format!("the limit of {STEPS_MAX} steps: call `cx.restart` once"));
    let mut t = Test::<TwoJobs>::start(0);
    t.answer(1, Ok(vec![0; 600_000]));
    assert!(t.output().is_err_and(|it| it.may_have_run && it.reason.contains("has room for")));
}

#[test]
fn a_termination_ends_a_stuck_run_and_cancels_its_jobs() {
    workflow!(Broken, |_cx, _| panic!("broken"));
    let mut t = Test::<TwoJobs>::start(0).deploy::<Broken>();
    t.run.now = 0;
    let mut counts = HandlerTest::new(RunCounts::KEY, RunCounts::default());
    let mut count_after = |effects: Effects<_>, now| {
        counts.now = now;
        let changes = effects.sent::<RunCounts, counts::Recount>();
        changes.into_iter().for_each(|(_, change)| drop(counts.handle(change).unwrap()));
        counts.state.at(now)["test"]
    };
    assert_eq!(count_after(t.handle(Resume), 0), RunCount { failed: 0, stuck: 1 });
    t.run.now = 1_800_000;
    assert_eq!(count_after(t.handle(Resume), 3_000_000).stuck, 1, "the run extends its time");
    assert_eq!(count_after(t.handle(Resume), 4_000_000).stuck, 0, "a deleted run drops out");
    assert_eq!(count_after(t.handle(Terminate), 3_000_000), RunCount::default());
    assert_eq!((t.run.state.status(), t.cancelled), (RunStatus::Cancelled, vec![1]));
}

#[test]
fn a_failed_replay_keeps_its_event_and_pauses_for_a_minute() {
    let mut t = Test::<TwoJobs>::start(0);
    t.run.failure = Some("JobEnded takes longer than 1 s".to_owned());
    t.finish([1]);
    t.assert_stuck("takes longer than 1 s");
    assert_eq!((t.started(), t.timer), (vec![1], Some(Duration::from_mins(1))));
    t.run.failure = None;
    t.handle(Resume);
    t.finish([3]);
    assert_eq!(t.output(), Ok(vec![10, 30]));
}

#[test]
fn the_progress_is_that_of_the_last_committed_replay() {
    workflow!(Reports, |cx, _| {
        for done in 0..3_u64 {
            cx.set_progress(&done);
            if cx.job("part", WORK, &done).await? == 10 {
                cx.set_progress(&"x".repeat(5_000));
            }
        }
        Ok(Vec::new())
    });
    let mut t = Test::<Reports>::start(0);
    t.finish([0]);
    assert_eq!(t.run.look(messages::ReadProgress), Ok(Some("1".to_owned())));
    t.finish([1]);
    t.assert_stuck("the progress has 5002 bytes");
    assert_eq!((t.describe().progress.as_deref(), t.steps().len()), (Some("1"), 2));
}
