//! Replays without a cluster: the test delivers each result, and so chooses their order.

use super::{
    journal::{STEPS, STEPS_MAX, StepRecord},
    messages::{Cancel, Replied, Resume, SendSignal, Start, StepId, Terminate},
    *,
};
use crate::entity::{
    Cx, Handle, Job, JobAnswer, JobFailure, JobFailureKind, JobId, Takes, encode_job_value,
    job::EncodedJobAnswer,
    testing::{Effects, HandlerTest},
};
use futures::future::{Either, join_all};
use serde::Deserialize;

const WORK: Job<u64, u64> = Job::new("work");
const GO: Signal<u64> = Signal::new("go");
const HOUR: Duration = Duration::from_secs(3_600);

/// Declares a version of the one workflow.
macro_rules! workflow {
    ($name:ident $(version $version:literal)?, |$cx:ident, $input:pat_param| $body:expr) => {
        struct $name;
        impl Workflow for $name {
            const NAME: &str = "test";
            $(const VERSION: u64 = $version;)?
            type Input = u64;
            type Output = Vec<u64>;
            async fn run($cx: WorkflowCx, $input: u64) -> Result<Vec<u64>, WorkflowError> {
                $body
            }
        }
    };
}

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

crate::entity!(Stock as "stock": Take);

/// A run, with all effects that it has had.
struct Test<W> {
    run: HandlerTest<Run<W>>,
    jobs: Vec<(JobId, u64)>,
    cancelled: Vec<u64>,
    sent: Vec<u64>,
    lines: Vec<String>,
    failures: usize,
}

impl<W: Workflow<Input = u64, Output = Vec<u64>>> Test<W> {
    fn new() -> Test<W> {
        let run = HandlerTest::new("k", Run::default());
        Test {
            run,
            jobs: Vec::new(),
            cancelled: Vec::new(),
            sent: Vec::new(),
            lines: Vec::new(),
            failures: 0,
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
        effects
    }

    fn answer(&mut self, input: u64, result: Result<Vec<u8>, JobFailure>) {
        let (id, _) = self.jobs.iter().find(|(_, it)| *it == input).expect("no such job").clone();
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

    fn pass(&mut self, span: Duration) {
        self.run.now += span.as_millis() as u64;
        self.handle(Resume);
    }

    fn deploy<V: Workflow>(self) -> Test<V> {
        let Test { run: old, jobs, cancelled, sent, lines, failures } = self;
        let mut run = HandlerTest::new("k", Run::<V>::default());
        (run.state.state, run.tables) = (old.state.state, old.tables);
        (run.now, run.seed) = (old.now, old.seed);
        Test { run, jobs, cancelled, sent, lines, failures }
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
fn a_second_start_starts_nothing_and_the_run_expires_after_its_end() {
    let mut t = Test::<TwoJobs>::start(0);
    assert!(!t.run.handle(Start(5)).unwrap().0);
    t.finish([1]);
    let (id, _) = t.jobs[1].clone();
    let result = Ok(encode_job_value(&30_u64).unwrap());
    let effects = t.handle(EncodedJobAnswer(JobAnswer { id, result }));
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![10, 30])));
    assert_eq!(effects.ends_after(), Some(TwoJobs::RETENTION));
}

#[test]
fn a_deploy_adds_and_removes_steps() {
    workflow!(Edited, |cx, _| {
        Ok(vec![cx.job("b", WORK, &2).await?, cx.job("c", WORK, &4).await?])
    });
    let mut t = Test::<TwoJobs>::start(0);
    t.finish([1]);
    let mut t = t.deploy::<Edited>();
    t.finish([3, 2]);
    assert_eq!((t.started(), t.output()), (vec![1, 3, 2], Ok(vec![20, 30])));
}

#[test]
fn a_step_that_no_longer_fits_keeps_its_result_until_a_fix() {
    workflow!(OtherKind, |cx, _| cx.sleep("a", HOUR).await.map(|()| Vec::new()));
    workflow!(OtherResult, |cx, _| cx.job("a", Job::<u64, Vec<u64>>::new("work"), &1).await);
    workflow!(Panics, |cx, _| panic!("{}", cx.job("a", WORK, &1).await?));
    let mut t = Test::<TwoJobs>::start(0).deploy::<Panics>();
    t.finish([1]);
    t.assert_stuck("the function panicked");
    let mut t = t.deploy::<OtherKind>();
    t.pass(HOUR);
    t.assert_stuck("\"a\" is of the kind sleep, but the journal has the kind job");
    let mut t = t.deploy::<OtherResult>();
    assert_eq!(t.handle(Resume).timers::<Resume>().len(), 1);
    t.assert_stuck("the result of the step \"a\" cannot be read");
    let mut t = t.deploy::<TwoJobs>();
    t.pass(HOUR);
    t.finish([3]);
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![10, 30])));
}

#[test]
fn older_code_passes_on_a_run_that_newer_code_has_continued() {
    workflow!(Newer version 2, |cx, input| TwoJobs::run(cx, input).await);
    let mut t = Test::<TwoJobs>::start(0).deploy::<Newer>();
    t.finish([1]);
    let refusal = t.deploy::<TwoJobs>().run.handle(Resume).unwrap_err();
    assert!(refusal.contains("a higher version of its workflow"), "{refusal}");
}

/// Each branch has the same two names.
async fn branches(cx: WorkflowCx, has_extra: bool) -> Result<Vec<u64>, WorkflowError> {
    let branch = async |item: u64| {
        cx.job("pack", WORK, &item).await?;
        if has_extra {
            cx.job("check", WORK, &(item + 50)).await?;
        }
        cx.job("ship", WORK, &(item + 100)).await
    };
    join_all([branch(1), branch(2)]).await.into_iter().collect()
}

workflow!(Branches, |cx, _| branches(cx, false).await);
workflow!(CheckedBranches, |cx, _| branches(cx, true).await);

#[test]
fn concurrent_branches_keep_their_own_results() {
    let mut t = Test::<Branches>::start(0);
    t.finish([2, 1, 101, 102]);
    assert_eq!(t.output(), Ok(vec![1_010, 1_020]));

    let mut t = Test::<Branches>::start(0);
    t.finish([2, 1]);
    let mut t = t.deploy::<CheckedBranches>();
    t.finish([102, 101, 51, 52]);
    assert_eq!((t.started().len(), t.output()), (6, Ok(vec![1_010, 1_020])));
}

#[test]
fn a_branch_never_takes_a_result_that_may_belong_to_another() {
    let mut t = Test::<Branches>::start(0);
    t.finish([2]);
    let mut t = t.deploy::<CheckedBranches>();
    t.finish([102, 1, 51]);
    t.assert_stuck("may be that of a concurrent branch");
}

#[test]
fn a_large_join_wakes_its_steps() {
    workflow!(Wide, |cx, count| {
        join_all((0..count).map(|it| cx.job("part", WORK, &it))).await.into_iter().collect()
    });
    let mut t = Test::<Wide>::start(40);
    t.finish((0..40).rev());
    assert_eq!(t.output(), Ok((0..40).map(|it| 10 * it).collect()));
    Test::<Wide>::start(1_001).assert_stuck("1001 steps would be open");
}

#[test]
fn a_race_has_the_same_winner_in_every_replay() {
    workflow!(Race, |cx, _| {
        let winner = cx.race(cx.job("a", WORK, &1), cx.job("b", WORK, &2)).await.into_inner()?;
        Ok(vec![winner, cx.job("c", WORK, &3).await?])
    });
    let mut t = Test::<Race>::start(0);
    t.finish([2, 1, 3]);
    assert_eq!((t.output(), &t.cancelled), (Ok(vec![20, 30]), &vec![1]));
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
    assert_eq!((t.lines, t.sent), (vec![format!("{seen:?}"), "3600000".to_owned()], vec![1, 9]));
    assert_ne!(seen[1], seen[2]);
}

workflow!(Signals, |cx, count| {
    let mut values = Vec::new();
    for _ in 0..count {
        values.push(cx.signal("wait", GO).within(HOUR).await?);
    }
    Ok(values)
});

#[test]
fn signals_are_kept_from_before_the_start_and_up_to_a_limit() {
    let mut t = Test::<Signals>::new();
    assert!(t.handle(go("1")).ends_after().is_some());
    t.handle(go("2"));
    assert!(t.handle(Start(3)).cancels_end());
    t.handle(go("3"));
    assert_eq!(t.output(), Ok(vec![1, 2, 3]));
    assert!(!t.run.handle(go("4")).unwrap().0);

    let mut t = Test::<Signals>::new();
    let large = format!("{:?}", "x".repeat(250_000));
    let refusal = (0..9).find_map(|_| t.run.handle(go(&large)).err());
    assert!(refusal.unwrap().contains("can wait for a run"));
}

#[test]
fn an_unreadable_signal_is_refused_or_replaced() {
    let mut t = Test::<Signals>::new();
    assert!(t.run.handle(go("{")).unwrap_err().contains("no JSON"));
    t.handle(go("true"));
    t.handle(Start(1));
    t.assert_stuck("the signal \"go\" cannot be read");
    assert!(t.run.handle(go("[]")).unwrap_err().contains("cannot be read"));
    t.handle(go("7"));
    assert_eq!(t.output(), Ok(vec![7]));
}

#[test]
fn a_wait_that_has_lost_its_race_takes_no_signal() {
    workflow!(Impatient, |cx, _| {
        let first = cx.race(cx.signal("early", GO), cx.sleep("limit", HOUR)).await;
        assert!(matches!(first, Either::Right(Ok(()))));
        Ok(vec![cx.signal("late", GO).await?])
    });
    let mut t = Test::<Impatient>::start(0);
    t.pass(HOUR);
    t.handle(go("5"));
    assert_eq!(t.output(), Ok(vec![5]));
}

#[test]
fn a_time_out_cancels_a_job_and_awaits_its_answer() {
    workflow!(Limited, |cx, _| Ok(vec![cx.job("a", WORK, &1).within(HOUR).await?]));
    let mut t = Test::<Limited>::new();
    assert_eq!(t.handle(Start(0)).timers::<Resume>()[0].after, HOUR);
    t.pass(HOUR);
    t.confirm_cancellation(1);
    assert_eq!(t.failures, 1);
    let error = t.output().unwrap_err();
    assert_eq!((error.kind, error.may_have_run), (WorkflowErrorKind::TimedOut, true));
    assert_eq!(t.run.state.status(), RunStatus::Failed);

    let mut t = Test::<Limited>::start(0);
    t.pass(HOUR);
    t.finish([1]);
    assert_eq!(t.output(), Ok(vec![10]));
}

workflow!(Compensates, |cx, is_shielded| {
    let work = async {
        cx.ask::<Stock, _>("reserve", "s", Take(1)).await?;
        Ok(vec![cx.job("a", WORK, &1).await?, cx.job("b", WORK, &2).await?])
    };
    let result = work.await;
    if result.is_err() {
        let cx = if is_shielded == 1 { cx.shielded() } else { cx };
        cx.job("undo", WORK, &9).await?;
    }
    result
});

#[test]
fn a_cancellation_fails_one_step_and_lets_the_function_compensate() {
    // It arrives during the ask, during the job, and too late for the job.
    for case in 0..3 {
        let mut t = Test::<Compensates>::start(0);
        if case > 0 {
            t.reply(0, Ok(1));
        }
        t.handle(Cancel);
        match case {
            0 => t.reply(0, Ok(1)),
            1 => t.confirm_cancellation(1),
            _ => t.finish([1]),
        }
        t.handle(Cancel);
        t.finish([9]);
        let error = t.output().unwrap_err();
        let expected = [("a", false), ("a", true), ("b", false)][case];
        assert_eq!((&error.step[..], error.may_have_run), expected);
        assert!(!t.started().contains(&2) && !t.cancelled.contains(&9));
        assert_eq!((t.run.state.status(), t.failures), (RunStatus::Cancelled, 0));
    }
}

#[test]
fn a_late_cancellation_spares_shielded_steps() {
    for is_shielded in [0, 1] {
        let mut t = Test::<Compensates>::start(is_shielded);
        t.reply(0, Err("REFUSED stock/s: sold out"));
        t.handle(Cancel);
        assert_eq!(t.cancelled.is_empty(), is_shielded == 1);
        t.finish([9]);
        assert_eq!(
            t.output().unwrap_err().to_string(),
            "the step \"reserve\" was refused: sold out"
        );
    }
}

#[test]
fn a_restart_empties_the_journal_and_drops_earlier_results() {
    workflow!(Rounds, |cx, round| {
        let asked = cx.ask::<Stock, _>("take", "s", Take(round));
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
    Test::<Long>::start(0).assert_stuck(&format!("the limit of {STEPS_MAX} steps"));
    let mut t = Test::<TwoJobs>::start(0);
    t.answer(1, Ok(vec![0; 600_000]));
    assert!(t.output().is_err_and(|it| it.may_have_run && it.reason.contains("has room for")));
}

#[test]
fn a_termination_ends_a_stuck_run_and_cancels_its_jobs() {
    workflow!(Broken, |_cx, _| panic!("broken"));
    let mut t = Test::<TwoJobs>::start(0).deploy::<Broken>();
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
fn a_step_that_is_added_to_the_winner_of_a_race_does_not_let_the_loser_win() {
    async fn pay(cx: WorkflowCx, has_check: bool) -> Result<Vec<u64>, WorkflowError> {
        let payment = async {
            if has_check {
                cx.job("check", WORK, &2).await?;
            }
            cx.job("pay", WORK, &1).await
        };
        match cx.race(payment, cx.sleep("limit", HOUR)).await {
            Either::Left(paid) => Ok(vec![paid?, cx.job("ship", WORK, &3).await?]),
            Either::Right(_) => Err("too late".into()),
        }
    }
    workflow!(Old, |cx, _| pay(cx, false).await);
    workflow!(New, |cx, _| pay(cx, true).await);
    let mut t = Test::<Old>::start(0);
    t.finish([1]);
    let mut t = t.deploy::<New>();
    t.finish([3, 2]);
    assert_eq!(t.output(), Ok(vec![10, 30]));
}

#[test]
fn a_changed_order_of_one_name_neither_swaps_results_nor_repeats_an_effect() {
    async fn each(cx: WorkflowCx, items: &[u64]) -> Result<Vec<u64>, WorkflowError> {
        let mut results = Vec::new();
        for item in items {
            results.push(cx.job("ship", WORK, item).await?);
        }
        Ok(results)
    }
    workflow!(Sorted, |cx, _| each(cx, &[1, 2, 3]).await);
    workflow!(Swapped, |cx, _| each(cx, &[2, 1, 3]).await);
    workflow!(Reversed, |cx, _| each(cx, &[4, 1]).await);
    let mut t = Test::<Sorted>::start(0);
    t.finish([1, 2]);
    let mut t = t.deploy::<Swapped>();
    t.finish([3]);
    assert_eq!(t.output(), Ok(vec![20, 10, 30]));

    let mut t = Test::<Sorted>::start(0).deploy::<Reversed>();
    t.finish([1]);
    t.assert_stuck("taken by an earlier step of that name");
    assert_eq!(t.started(), [1]);
}

#[test]
fn only_an_error_that_the_function_gets_ends_a_cancellation() {
    workflow!(Reminder, |cx, _| {
        let _reminder = cx.sleep("reminder", HOUR);
        Ok(vec![cx.shielded().job("a", WORK, &1).await?, cx.job("b", WORK, &2).await?])
    });
    let mut t = Test::<Reminder>::start(0);
    t.handle(Cancel);
    t.finish([1]);
    assert_eq!((t.run.state.status(), t.started()), (RunStatus::Cancelled, vec![1]));

    let mut t = Test::<TwoJobs>::start(0);
    t.handle(Cancel);
    t.answer(1, Err(JobFailure::new(JobFailureKind::Permanent, "declined", 1)));
    assert_eq!(t.run.state.status(), RunStatus::Cancelled);
}

#[test]
fn a_further_cancellation_ends_a_wait() {
    workflow!(Persists, |cx, _| {
        let _ = cx.signal("first", GO).await;
        Ok(vec![cx.signal("second", GO).await?])
    });
    let mut t = Test::<Persists>::start(0);
    t.handle(Cancel);
    assert_eq!(t.run.state.status(), RunStatus::Running);
    t.handle(Cancel);
    assert_eq!(t.run.state.status(), RunStatus::Cancelled);
}

#[test]
fn a_sleep_keeps_its_deadline() {
    workflow!(Long, |cx, _| cx.sleep("until", 2 * HOUR).await.map(|()| Vec::new()));
    workflow!(Short, |cx, _| cx.sleep("until", HOUR).await.map(|()| Vec::new()));
    let mut t = Test::<Long>::start(0).deploy::<Short>();
    t.pass(HOUR);
    assert_eq!(t.run.state.status(), RunStatus::Running);
    t.pass(HOUR);
    assert!(t.output().is_ok());
}

#[test]
fn a_time_out_does_not_wait_for_a_child_and_a_run_cannot_await_itself() {
    workflow!(Parent, |cx, is_own| {
        let key = if is_own == 1 { "k" } else { "child" };
        cx.workflow::<TwoJobs>("child", key, 0).within(HOUR).await
    });
    let mut t = Test::<Parent>::start(0);
    t.pass(HOUR);
    let error = t.output().unwrap_err();
    assert_eq!((error.kind, error.may_have_run), (WorkflowErrorKind::TimedOut, true));
    Test::<Parent>::start(1).assert_stuck("would wait for this run itself");
}

#[test]
fn the_keys_of_open_jobs_count_toward_the_record() {
    workflow!(Wide, |cx, _| {
        join_all((0..500).map(|it| cx.job("part", WORK, &it))).await.into_iter().collect()
    });
    let mut t = Test::<Wide>::new();
    t.run.key = "k".repeat(1_000);
    t.handle(Start(0));
    t.assert_stuck("bytes, of at most");
}

#[test]
fn a_detached_job_outlasts_a_termination_and_a_dropped_ask_is_sent() {
    workflow!(Detaches, |cx, _| {
        cx.job("a", WORK, &1).detach();
        drop(cx.ask::<Stock, _>("take", "s", Take(4)));
        Ok(vec![cx.job("b", WORK, &2).await?])
    });
    let mut t = Test::<Detaches>::start(0);
    t.handle(Terminate);
    assert_eq!((t.started(), t.cancelled, t.sent), (vec![1, 2], vec![2], vec![4]));
}

#[test]
fn the_earlier_of_two_waiting_signals_wins_a_race() {
    workflow!(Decides, |cx, _| {
        let stop = cx.signal("stop", Signal::<u64>::new("stop"));
        Ok(vec![cx.race(stop, cx.signal("go", GO)).await.into_inner()?])
    });
    let mut t = Test::<Decides>::new();
    t.handle(go("1"));
    t.handle(SendSignal { name: "stop".to_owned(), ..go("2") });
    t.handle(Start(0));
    assert_eq!(t.output(), Ok(vec![1]));
}
