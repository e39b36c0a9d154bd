//! Retries of failed runs.

use super::{
    children::{answered, join, leave},
    *,
};
use crate::entity::workflow::messages::{Join, Retry, RunEnded};
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};

#[track_caller]
fn assert_refused<W: Workflow<Input = u64, Output = Vec<u64>>>(t: &mut Test<W>, part: &str) {
    assert!(!t.describe().can_retry);
    let refusal = t.run.handle(Retry).unwrap_err();
    assert!(refusal.contains(part), "{refusal}");
}

#[test]
fn a_retry_repeats_only_the_failed_step_with_its_id_and_a_new_time_limit() {
    workflow!(Limited, |cx, _| {
        let first = cx.job("a", WORK, &1).await?;
        let second = cx.job("c", WORK, &3).within(HOUR).await;
        Ok(vec![first, second.map_err(|error| format!("no luck: {error}"))?])
    });
    let mut t = Test::<Limited>::start(0);
    t.finish([1]);
    assert!(!t.run.handle(Retry).unwrap().0);
    for _ in 0..2 {
        t.fail(3);
        t.wait(2 * HOUR);
        assert!(t.describe().can_retry && t.handle(Retry).cancels_end());
        assert_eq!(t.timer, Some(HOUR));
    }
    t.finish([3]);
    assert_eq!((t.started(), t.output()), (vec![1, 3, 3, 3], Ok(vec![10, 30])));
    let [_, (first, _), _, (last, _)] = &t.jobs[..] else { unreachable!() };
    assert!(first != last && first.to_string() == last.to_string());
}

#[test]
fn a_retry_keeps_successes_and_restarts_dropped_steps() {
    workflow!(All, |cx, _| try_join_all((1..=4).map(|it| cx.job("part", WORK, &it))).await);
    let mut t = Test::<All>::start(0);
    t.finish([1]);
    t.fail(2);
    t.finish([3]);
    assert_refused(&mut t, "has not ended yet");
    t.confirm_cancellation(4);
    t.handle(Retry);
    t.finish([4, 2]);
    assert_eq!((t.started(), t.output()), (vec![1, 2, 3, 4, 2, 4], Ok(vec![10, 20, 30, 40])));
}

#[test]
fn a_retried_step_may_have_run_before() {
    let mut t = Test::<TwoJobs>::start(0);
    t.fail(1);
    t.handle(Retry);
    t.handle(Cancel);
    t.answer(1, Err(JobFailure::new(JobFailureKind::Cancelled, "", 0)));
    assert!(t.output().unwrap_err().may_have_run);
}

#[test]
fn a_retry_contradicts_no_effect() {
    workflow!(Refunds, |cx, _| {
        let result = cx.job("a", WORK, &1).await;
        cx.send::<Stock, _>("refund", "s", Take(1));
        Ok(vec![result?])
    });
    let mut t = Test::<Refunds>::start(0);
    t.fail(1);
    assert_refused(&mut t, "\"refund\" began after the error");

    workflow!(Own, |_cx, _| Err("no".into()));
    assert_refused(&mut Test::<Own>::start(0), "has not returned the error of a step");

    workflow!(Asks, |cx, _| Ok(vec![cx.ask::<Stock, _>("take", "s", Take(1)).await?]));
    let mut t = Test::<Asks>::start(0);
    let tag = StepId { generation: t.run.state.state.generation, index: 0 }.tag();
    t.handle(Replied { from: String::new(), tag, reply: Ok(vec![0; 600_000].into()) });
    assert_refused(&mut t, "may have been handled");
}

#[test]
fn a_failed_child_is_retried_only_by_its_one_waiter() {
    let retry = |index| Join { is_retry: true, ..join(index) };
    let mut t = Test::<TwoJobs>::new();
    t.handle(join(0));
    t.fail(1);
    assert_refused(&mut t, "test/parent has got its error");
    assert_eq!((answered(&t.handle(retry(0))), t.started()), (Vec::new(), vec![1, 1]));
    t.handle(join(1));
    t.fail(1);
    assert_eq!((answered(&t.handle(retry(0))), t.started()), (vec![0], vec![1, 1]));

    let mut expired = Test::<TwoJobs>::new();
    let effects = expired.handle(retry(0));
    assert!(effects.ends() && effects.sent::<Run<TwoJobs>, Replied>().len() == 1);

    let mut other = Test::<TwoJobs>::start(7);
    other.fail(1);
    assert_eq!(other.handle(retry(0)).sent::<Run<TwoJobs>, Replied>().len(), 1);
    assert_eq!(other.started(), [1], "the key's next run has another input");
}

#[test]
fn a_retry_takes_back_only_the_cancellation_of_a_leaving_step() {
    for is_cancelled_directly in [false, true] {
        let mut t = Test::<TwoJobs>::new();
        t.handle(join(0));
        t.handle(leave(0));
        if is_cancelled_directly {
            t.handle(Cancel);
        }
        t.confirm_cancellation(1);
        t.handle(Join { is_retry: true, ..join(0) });
        assert_eq!(t.run.state.status() == RunStatus::Cancelled, is_cancelled_directly);
    }
}

#[test]
fn a_retry_waits_for_the_answer_of_a_child_that_was_given_up() {
    workflow!(Parent, |cx, _| cx.workflow::<TwoJobs>("child", "child", 0).within(HOUR).await);
    let mut t = Test::<Parent>::start(0);
    (0..2).for_each(|_| t.pass(HOUR));
    assert_refused(&mut t, "has not ended yet");
    let step = Some(StepId { generation: t.run.state.state.generation, index: 0 });
    t.handle(RunEnded { step, key: "child".to_owned(), result: Err("late".into()) });
    assert!(t.handle(Retry).sent::<Run<Parent>, Join>()[0].1.is_retry);
}

#[test]
fn a_step_that_was_dropped_unsent_does_not_prevent_a_retry() {
    workflow!(Buffered, |cx, _| {
        let jobs = stream::iter(1..=3).map(|it| cx.job("part", WORK, &it));
        jobs.buffered(2).try_collect().await
    });
    let mut t = Test::<Buffered>::start(0);
    t.fail(2);
    t.finish([1]);
    assert_eq!((t.steps().len(), t.started()), (3, vec![1, 2]));
    t.handle(Retry);
    t.finish([3, 2]);
    assert_eq!((t.started(), t.output()), (vec![1, 2, 2, 3], Ok(vec![10, 20, 30])));
}
