//! Journals of release 0.7.0. `tests/released` has real ones.

use super::*;
use crate::entity::{
    Table,
    workflow::{
        header::{Generation, HEADER, Header},
        legacy::hash_of,
    },
};
use bytes::Bytes;
use futures::FutureExt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The order, the time and the result.
type End = (u64, u64, Result<Bytes, WorkflowError>);
/// The name, kind, target, cause, digest, start, deadline, stop and end.
type Row = (String, StepKind, String, u64, u64, u64, Option<u64>, Option<u8>, Option<End>);

const DROPPED: Option<u8> = Some(0);

fn job(name: &str, input: &impl Serialize, cause: u64, result: Option<(u64, u64)>) -> Row {
    let digest = xxh3_64_with_seed(b"work", hash_of(input));
    let end = |(order, value)| (order, 100 * order, Ok(encode_job_value(&value).unwrap().into()));
    let target = format!("@job/@work/test/k-0-0-{name}");
    (name.to_owned(), StepKind::Job, target, cause, digest, 0, None, None, result.map(end))
}

fn wait(name: &str, cause: u64, result: Option<(u64, u64)>) -> Row {
    let end = |(order, value): (u64, u64)| (order, 100 * order, Ok(value.to_string().into()));
    let digest = xxh3_64_with_seed(b"go", 0);
    (
        name.to_owned(),
        StepKind::Signal,
        "go".to_owned(),
        cause,
        digest,
        0,
        None,
        None,
        result.map(end),
    )
}

/// A run whose last replay has revealed all of its results.
fn stored<W: Workflow<Input = u64, Output = Vec<u64>>>(rows: Vec<Row>) -> Test<W> {
    let mut t = Test::<W>::new();
    t.run.state.state = RunState {
        input: Some("0".to_owned()),
        generation: 7,
        first_version: 1,
        version: 1,
        first_unseen: rows.iter().filter(|row| row.8.is_some()).count() as u64 + 1,
        ..RunState::default()
    };
    for (row, number) in rows.into_iter().zip(1_u64..) {
        t.run.tables.put(Table::with_fixed_layout("steps"), number, row);
    }
    t
}

/// Replays the run twice, so that it is also matched by the new rules.
fn output_after_signal<W: Workflow<Input = u64, Output = Vec<u64>>>(t: &mut Test<W>) -> Vec<u64> {
    (0..2).for_each(|_| t.pass(HOUR));
    t.handle(go("5"));
    t.output().unwrap()
}

#[test]
fn a_race_keeps_its_left_winner_and_the_function_its_times() {
    workflow!(Races, |cx, _| {
        let kept = cx.job("kept", WORK, &1);
        let earlier = cx.job("earlier", WORK, &2);
        cx.job("last", WORK, &3).await?;
        // Release 0.7.0 has never polled the right side.
        let never = async { cx.job("never", WORK, &4).await.and(earlier.await) };
        let winner = cx.race(kept, never).await.into_inner()?;
        cx.log("passed");
        Ok(vec![winner, cx.now(), cx.signal("end", GO).await?])
    });
    let mut t = stored::<Races>(vec![
        job("kept", &1, 0, Some((2, 10))),
        job("earlier", &2, 0, Some((1, 20))),
        job("last", &3, 0, Some((3, 30))),
        wait("end", 3, None),
    ]);
    assert_eq!(output_after_signal(&mut t), [10, 300, 5]);
    assert!(t.jobs.is_empty() && t.lines.is_empty());
}

#[test]
fn a_revealed_result_stays_ready_without_a_wait() {
    workflow!(Peeks, |cx, _| {
        let kept = cx.job("kept", WORK, &1);
        cx.job("last", WORK, &2).await?;
        let seen = kept.now_or_never().ok_or("it was ready")??;
        Ok(vec![seen, cx.signal("end", GO).await?])
    });
    let rows = [job("kept", &1, 0, Some((1, 10))), job("last", &2, 0, Some((2, 20)))];
    let mut t = stored::<Peeks>([&rows[..], &[wait("end", 2, None)]].concat());
    assert_eq!(output_after_signal(&mut t), [10, 5]);
}

#[test]
fn a_signal_that_a_kept_wait_has_consumed_outlasts_a_restart() {
    workflow!(Keeps, |cx, round| {
        let kept = cx.signal("kept", GO);
        if round == 1 {
            return Ok(vec![kept.await?]);
        }
        cx.ask::<Stock, _>("take", "s", Take(1)).await?;
        cx.restart::<Self>(1).await
    });
    let digest = xxh3_64_with_seed(b"stock/s", hash_of(&1));
    let ask = ("take".into(), StepKind::Ask, "stock/s".into(), 0, digest, 0, None, None, None);
    let mut t = stored::<Keeps>(vec![wait("kept", 0, Some((1, 8))), ask]);
    t.reply(1, Ok(1));
    t.settle();
    assert_eq!((t.output(), t.sent), (Ok(vec![8]), Vec::new()));
}

#[test]
fn a_step_that_was_added_to_the_winner_of_a_race_does_not_let_the_loser_win() {
    workflow!(Added, |cx, _| {
        let payment = async {
            cx.job("check", WORK, &2).await?;
            cx.job("pay", WORK, &1).await
        };
        match cx.race(payment, cx.signal("abort", GO)).await {
            Either::Left(paid) => Ok(vec![paid?, cx.signal("end", GO).await?]),
            Either::Right(_) => Err("aborted".into()),
        }
    });
    let mut loser = wait("abort", 0, None);
    loser.7 = DROPPED;
    loser.8 = Some((2, 200, Err(WorkflowError::of_kind(WorkflowErrorKind::Cancelled, ""))));
    let mut t =
        stored::<Added>(vec![loser, job("pay", &1, 0, Some((1, 10))), wait("end", 2, None)]);
    (0..2).for_each(|_| t.pass(HOUR));
    t.finish([2]);
    assert_eq!((output_after_signal(&mut t), t.started()), (vec![10, 5], vec![2]));
}

#[test]
fn an_old_run_accepts_any_start_and_any_order_of_a_list() {
    thread_local!(static ITEMS: std::cell::RefCell<Vec<u64>> = vec![1, 2, 3].into());
    workflow!(Lists, |cx, _| {
        ITEMS.with_borrow_mut(|items| items.rotate_left(1));
        let items = ITEMS.with_borrow(Clone::clone);
        let job = Job::<Vec<u64>, u64>::new("work");
        let old = cx.job("old", job, &items).await?;
        let _new = cx.job("new", Job::<Vec<u64>, u64>::new("other"), &items);
        Ok(vec![old, cx.signal("end", GO).await?])
    });
    let mut t = stored::<Lists>(vec![job("old", &[1, 2, 3], 0, Some((1, 10)))]);
    assert!(!t.run.handle(Start(9)).unwrap().0);
    assert_eq!(output_after_signal(&mut t), [10, 5]);
}

#[test]
fn a_migrated_journal_is_strict() {
    workflow!(Edited, |cx, _| Ok(vec![cx.job("a", WORK, &2).await?]));
    let mut t = stored::<TwoJobs>(vec![job("a", &1, 0, None)]);
    t.handle(Resume);
    let mut t = t.deploy::<Edited>();
    t.handle(Resume);
    t.assert_stuck("another input");
}

#[test]
fn a_generation_that_an_old_node_has_begun_owns_its_children() {
    workflow!(Parent, |cx, _| cx.workflow::<TwoJobs>("child", "child", 0).await);
    let digest = xxh3_64_with_seed(b"test/child", hash_of(&0));
    let row =
        ("child".into(), StepKind::Workflow, "test/child".into(), 0, digest, 0, None, None, None);
    let mut t = stored::<Parent>(vec![row]);
    // This release has restarted the run, and the other one has handled its timer.
    let generation = Generation { id: 7, input_version: 1, ..Generation::default() };
    t.run.tables.put(HEADER, 0, Header { generation, ..Header::default() });
    assert!(t.handle(Cancel).sent::<Run<Parent>, messages::Leave>()[0].1.is_owner);
}
