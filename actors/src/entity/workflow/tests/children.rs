//! Children and their waiters.

use super::*;
use crate::entity::workflow::messages::{Await, Join, Leave, RunEnded};

workflow!(Parent, |cx, is_own| {
    let key = if is_own == 1 { "k" } else { "child" };
    cx.workflow::<TwoJobs>("child", key, 0).within(HOUR).await
});

pub(super) fn waiter(index: usize) -> Await {
    let step = Some(StepId { generation: 1, index });
    Await { entity: "test/parent".to_owned(), message: "RunEnded".to_owned(), step }
}

pub(super) fn join(index: usize) -> Join {
    Join { input: "0".to_owned(), waiter: Some(waiter(index)), is_retry: false }
}

pub(super) fn leave(index: usize) -> Leave {
    Leave { waiter: waiter(index), is_owner: false }
}

/// The numbers of the steps that get an answer.
pub(super) fn answered<W: Workflow>(effects: &Effects<Run<W>>) -> Vec<usize> {
    let ended = effects.sent::<Run<W>, RunEnded>();
    ended.into_iter().map(|(_, ended)| ended.step.unwrap().index).collect()
}

#[test]
fn a_step_gives_up_a_silent_child_a_minute_after_its_deadline() {
    for (is_cancelled, kind) in
        [(false, WorkflowErrorKind::TimedOut), (true, WorkflowErrorKind::Cancelled)]
    {
        let mut t = Test::<Parent>::start(0);
        if is_cancelled {
            assert_eq!(t.handle(Cancel).sent::<Run<Parent>, Leave>().len(), 1);
        }
        t.pass(HOUR);
        assert_eq!(
            (t.run.state.status(), t.timer),
            (RunStatus::Running, Some(Duration::from_mins(1)))
        );
        t.pass(Duration::from_mins(1));
        let error = t.output().unwrap_err();
        assert_eq!((error.kind, error.may_have_run), (kind, true));
    }
}

#[test]
fn a_run_cannot_await_itself() {
    Test::<Parent>::start(1).assert_stuck("would wait for this run itself");
}

#[test]
fn a_child_is_cancelled_when_its_last_waiter_leaves() {
    let mut t = Test::<TwoJobs>::new();
    (0..2).for_each(|index| drop(t.handle(join(index))));
    assert_eq!((answered(&t.handle(leave(0))), &t.cancelled), (vec![0], &Vec::new()));
    assert_eq!((answered(&t.handle(leave(1))), &t.cancelled), (Vec::new(), &vec![1]));
    let result = Err(JobFailure::new(JobFailureKind::Cancelled, "", 1));
    let effects = t.handle(EncodedJobAnswer(JobAnswer { id: t.jobs[0].0.clone(), result }));
    assert_eq!((answered(&effects), t.run.state.status()), (vec![1], RunStatus::Cancelled));
}

#[test]
fn a_run_that_a_program_has_started_or_joined_outlasts_its_waiters() {
    for is_first in [true, false] {
        let mut t = if is_first { Test::<TwoJobs>::start(0) } else { Test::new() };
        t.handle(join(0));
        t.handle(Start(0));
        assert_eq!((answered(&t.handle(leave(0))), t.cancelled), (vec![0], Vec::new()));
    }
    let mut t = Test::<TwoJobs>::start(0);
    t.handle(waiter(0));
    t.handle(Leave { is_owner: true, ..leave(0) });
    assert_eq!(t.cancelled, [1], "a parent of release 0.7.0 has started it");
}

#[test]
fn a_child_that_is_stuck_or_missing_answers_its_leaver() {
    workflow!(Fragile, |cx, _| Ok(vec![cx.job("a", WORK, &1).await.unwrap()]));
    let mut t = Test::<Fragile>::new();
    t.handle(join(0));
    assert_eq!(answered(&t.handle(leave(0))), [0_usize; 0]);
    let result = Err(JobFailure::new(JobFailureKind::Cancelled, "", 1));
    let effects = t.handle(EncodedJobAnswer(JobAnswer { id: t.jobs[0].0.clone(), result }));
    assert_eq!((answered(&effects), t.run.state.status()), (vec![0], RunStatus::Stuck));

    let effects = Test::<Fragile>::new().handle(leave(0));
    assert!(answered(&effects) == [0] && effects.ends());
}

#[test]
fn a_child_answers_only_after_its_dropped_jobs() {
    workflow!(Races, |cx, _| {
        cx.race(cx.job("loser", WORK, &1), cx.signal("winner", GO)).await;
        Ok(Vec::new())
    });
    let mut t = Test::<Races>::new();
    t.handle(join(0));
    assert_eq!(answered(&t.handle(go("0"))), [0_usize; 0]);
    t.finish([1]);
    assert!(t.output().is_ok());

    let mut t = Test::<Races>::start(0);
    t.handle(go("0"));
    assert!(t.output().is_ok(), "a program's run does not wait");
}

#[test]
fn a_step_with_another_input_is_refused_and_gets_no_output() {
    let mut child = Test::<TwoJobs>::start(7);
    let mut parent = Test::<Parent>::start(0);
    let step = Some(StepId { generation: parent.run.state.state.generation, index: 0 });
    let effects = child.handle(Join { waiter: Some(Await { step, ..waiter(0) }), ..join(0) });
    assert!(child.run.state.state.waiters.is_empty());
    parent.handle(effects.sent::<Run<Parent>, Replied>().remove(0).1);
    let error = parent.output().unwrap_err();
    assert_eq!((error.kind, error.may_have_run), (WorkflowErrorKind::Refused, false));
    assert!(error.reason.contains("another input"), "{error}");
}

#[test]
fn a_failed_child_answers_only_after_its_messages() {
    workflow!(Sends, |cx, _| {
        cx.send::<Stock, _>("reserve", "s", Take(1));
        Err("no".into())
    });
    let mut t = Test::<Sends>::new();
    assert!(answered(&t.handle(join(0))).is_empty());
    t.run.room.outbox = 1;
    assert!(answered(&t.handle(Resume)).is_empty() && t.timer.is_some());
    t.run.room.outbox = 0;
    assert_eq!(answered(&t.handle(Resume)), [0]);
}

#[test]
fn many_open_children_do_not_hold_up_a_job() {
    workflow!(Invites, |cx, _| {
        let children = (0..1_001).map(|it| cx.workflow::<TwoJobs>("child", &it.to_string(), 0));
        let _children = Vec::from_iter(children);
        Ok(vec![cx.job("invite", WORK, &1).await?])
    });
    assert_eq!(Test::<Invites>::start(0).started(), [1]);
}
