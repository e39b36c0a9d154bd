//! Cancellations, time-outs and compensation.

use super::*;
use futures::future::try_join;

#[test]
fn a_time_out_cancels_a_job_and_awaits_its_answer() {
    workflow!(Limited, |cx, _| Ok(vec![cx.job("a", WORK, &1).within(HOUR).await?]));
    let mut t = Test::<Limited>::new();
    assert_eq!(t.handle(Start(0)).timers::<Resume>()[0].after, HOUR);
    t.pass(HOUR);
    assert_eq!(t.cancelled, [1]);
    t.answer(1, Err(JobFailure::new(JobFailureKind::Cancelled, "503", 4)));
    let step = t.describe().steps.remove(0);
    assert_eq!((step.tries, step.last_error.as_deref()), (Some(4), Some("503")));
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
fn a_further_cancellation_lasts_until_a_wait_fails() {
    workflow!(Monitor, |cx, _| {
        let _ = cx.job("probe", WORK, &1).await;
        let _ = cx.job("probe", WORK, &2).await;
        cx.sleep("pause", HOUR).await.map(|()| Vec::new())
    });
    for is_early in [false, true] {
        let mut t = Test::<Monitor>::start(0);
        (0..=u8::from(is_early)).for_each(|_| drop(t.handle(Cancel)));
        t.confirm_cancellation(1);
        if !is_early {
            t.handle(Cancel);
        }
        t.finish([2]);
        assert_eq!((t.run.state.status(), t.cancelled), (RunStatus::Cancelled, vec![1]));
    }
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
fn compensation_waits_for_the_dropped_job_and_its_time_starts_then() {
    workflow!(Books, |cx, _| {
        let both = try_join(cx.job("flight", WORK, &1), cx.job("hotel", WORK, &2)).await;
        let refund = cx.shielded().job("refund", WORK, &9).within(HOUR);
        cx.send::<Stock, _>("count", "s", Take(5));
        refund.await?;
        both.map(|(flight, hotel)| vec![flight, hotel])
    });
    let mut t = Test::<Books>::start(0);
    t.fail(1);
    t.pass(2 * HOUR);
    assert_eq!((t.started(), &t.sent), (vec![1, 2], &vec![5]));
    assert!(t.describe().steps[2].is_unsent);
    t.finish([2]);
    assert_eq!((t.started(), t.timer), (vec![1, 2, 9], Some(HOUR)));
}

#[test]
fn later_drops_do_not_hold_up_a_compensation() {
    workflow!(Races, |cx, _| {
        cx.race(cx.job("loser", WORK, &1), cx.signal("first", GO)).await;
        let refund = cx.shielded().job("refund", WORK, &9);
        cx.race(cx.job("loser", WORK, &2), cx.signal("second", GO)).await;
        Ok(vec![refund.await?])
    });
    let mut t = Test::<Races>::start(0);
    (0..2).for_each(|_| drop(t.handle(go("0"))));
    t.confirm_cancellation(1);
    assert_eq!(t.started(), [1, 2, 9]);
}

#[test]
fn a_restart_waits_for_the_jobs_that_it_cancels() {
    workflow!(Rounds, |cx, round| {
        let _job = cx.job("work", WORK, &round);
        cx.signal("next", GO).await?;
        cx.restart::<Self>(round + 1).await
    });
    let mut t = Test::<Rounds>::start(1);
    t.handle(go("0"));
    t.pass(HOUR);
    assert_eq!(t.started(), [1]);
    t.confirm_cancellation(1);
    t.settle();
    assert_eq!(t.started(), [1, 2]);
}

#[test]
fn a_cancellation_reaches_a_branch_whose_step_outlives_it() {
    workflow!(Joins, |cx, _| {
        let order = async {
            cx.job("charge", WORK, &1).await?;
            cx.job("ship", WORK, &2).await
        };
        let (_, shipped) = cx.join(cx.sleep("reminder", HOUR), order).await;
        Ok(vec![shipped?])
    });
    let mut t = Test::<Joins>::start(0);
    t.handle(Cancel);
    t.finish([1]);
    assert_eq!((t.run.state.status(), t.started()), (RunStatus::Cancelled, vec![1]));
}

#[test]
fn compensation_waits_for_a_dropped_ask() {
    workflow!(Reserves, |cx, _| {
        drop(cx.shielded().ask::<Stock, _>("reserve", "s", Take(1)));
        Ok(vec![cx.shielded().job("release", WORK, &9).await?])
    });
    let mut t = Test::<Reserves>::start(0);
    assert_eq!((t.started(), &t.sent), (Vec::new(), &vec![1]));
    t.reply(0, Ok(1));
    assert_eq!(t.started(), [9]);
}
