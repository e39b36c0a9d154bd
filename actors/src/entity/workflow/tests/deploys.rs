//! Edited functions: a replay has effects only if it has reproduced its journal.

use super::*;
use std::collections::HashMap;

/// The run has finished the job `a`, and waits for `c`.
fn halfway() -> Test<TwoJobs> {
    let mut t = Test::start(0);
    t.finish([1]);
    t
}

#[test]
fn an_added_step_needs_a_guard() {
    async fn edited(cx: WorkflowCx, is_guarded: bool) -> Result<Vec<u64>, WorkflowError> {
        if !is_guarded || cx.first_version >= 2 {
            cx.send::<Stock, _>("added", "s", Take(2));
        }
        TwoJobs::run(cx, 0).await
    }
    workflow!(Unguarded version 2, |cx, _| edited(cx, false).await);
    workflow!(Guarded version 2, |cx, _| edited(cx, true).await);
    let mut t = halfway().deploy::<Unguarded>();
    t.finish([3]);
    t.assert_stuck("starts the send \"added\", which the journal does not have here: spare older");
    let mut t = t.deploy::<Guarded>();
    t.handle(Resume);
    assert_eq!((t.output(), &t.sent), (Ok(vec![10, 30]), &Vec::new()));
    assert_eq!(Test::<Guarded>::start(0).sent, [2]);
}

#[test]
fn a_removed_step_must_be_listed() {
    workflow!(Unlisted version 2, |cx, _| Ok(vec![cx.job("c", WORK, &3).await?]));
    workflow!(Listed version 2 edited ["a"], |cx, _| Unlisted::run(cx, 0).await);
    let mut t = halfway().deploy::<Unlisted>();
    t.finish([3]);
    t.assert_stuck("does not start the job \"a\" of the journal: if it was removed, raise");
    let mut t = t.deploy::<Listed>();
    t.handle(Resume);
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![30])));

    let mut t = Test::<TwoJobs>::start(0).deploy::<Listed>();
    t.handle(Resume);
    t.finish([1, 3]);
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![30])), "the open step was removed");
}

#[test]
fn a_removal_excuses_no_later_edit() {
    workflow!(Listed version 2 edited ["a"], |cx, _| Ok(vec![cx.job("c", WORK, &3).await?]));
    workflow!(Later version 3 edited ["a"], |cx, _| {
        cx.send::<Stock, _>("added", "s", Take(2));
        Listed::run(cx, 0).await
    });
    let mut t = Test::<TwoJobs>::start(0).deploy::<Listed>();
    t.handle(Resume);
    let mut t = t.deploy::<Later>();
    t.handle(Resume);
    t.assert_stuck("starts the send \"added\"");
}

#[test]
fn a_removed_step_does_not_answer_a_later_one_of_its_name() {
    async fn mails(cx: WorkflowCx, has_greeting: bool) -> Result<Vec<u64>, WorkflowError> {
        if has_greeting {
            cx.job("mail", WORK, &1).await?;
        }
        cx.signal("wait", GO).await?;
        Ok(vec![cx.job("mail", WORK, &2).await?])
    }
    workflow!(Old, |cx, _| mails(cx, true).await);
    workflow!(New version 2 edited ["mail"], |cx, _| mails(cx, false).await);
    let mut t = Test::<Old>::start(0);
    t.finish([1]);
    let mut t = t.deploy::<New>();
    t.handle(go("0"));
    t.finish([2]);
    assert_eq!(t.output(), Ok(vec![20]));
}

#[test]
fn a_renamed_step_is_never_repeated() {
    async fn renamed(cx: WorkflowCx, name: &str) -> Result<Vec<u64>, WorkflowError> {
        Ok(vec![cx.job(name, WORK, &1).await?, cx.job("c", WORK, &3).await?])
    }
    workflow!(Renamed version 2 edited ["a"], |cx, _| renamed(cx, "b").await);
    workflow!(Fixed version 2, |cx, _| {
        let name = if cx.first_version >= 2 { "b" } else { "a" };
        renamed(cx, name).await
    });
    let mut t = Test::<TwoJobs>::start(0).deploy::<Renamed>();
    t.finish([1]);
    t.assert_stuck("would repeat the effect of the step \"a\" in the journal: keep that name");
    let mut t = t.deploy::<Fixed>();
    t.handle(Resume);
    t.finish([3]);
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![10, 30])));
}

#[test]
fn a_changed_input_must_be_listed_in_a_higher_version() {
    async fn changed(cx: WorkflowCx) -> Result<Vec<u64>, WorkflowError> {
        Ok(vec![cx.job("a", WORK, &2).await?, cx.job("c", WORK, &3).await?])
    }
    workflow!(SameVersion edited ["a"], |cx, _| changed(cx).await);
    workflow!(Unlisted version 2, |cx, _| changed(cx).await);
    workflow!(Listed version 2 edited ["a"], |cx, _| changed(cx).await);
    let mut t = halfway().deploy::<SameVersion>();
    t.finish([3]);
    t.assert_stuck("the step \"a\" has another input or target than in the journal");
    let mut t = t.deploy::<Unlisted>();
    t.handle(Resume);
    t.assert_stuck("list that name in `EDITED`");
    let mut t = t.deploy::<Listed>();
    t.handle(Resume);
    assert_eq!((t.started(), t.output()), (vec![1, 3], Ok(vec![10, 30])));
}

#[test]
fn an_input_may_gain_a_default_and_have_any_hash_order() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        prices: HashMap<u64, u64>,
    }
    #[derive(Serialize, Deserialize)]
    struct New {
        prices: HashMap<u64, u64>,
        #[serde(default)]
        discount: u64,
    }
    async fn bill<T>(cx: WorkflowCx, input: T) -> Result<Vec<u64>, WorkflowError>
    where
        T: Serialize + serde::de::DeserializeOwned,
    {
        cx.job("bill", Job::<T, ()>::new("bill"), &input).await.map(|()| Vec::new())
    }
    fn prices() -> HashMap<u64, u64> {
        (0..20).map(|it| (it, it)).collect()
    }
    workflow!(Before, |cx, _| bill(cx, Old { prices: prices() }).await);
    workflow!(Unused, |cx, _| bill(cx, New { prices: prices(), discount: 0 }).await);
    workflow!(Used, |cx, _| bill(cx, New { prices: prices(), discount: 1 }).await);
    let mut t = Test::<Before>::start(0).deploy::<Unused>();
    t.handle(Resume);
    assert_eq!(t.run.state.status(), RunStatus::Running);
    let mut t = t.deploy::<Used>();
    t.handle(Resume);
    t.assert_stuck("another input");
}

async fn each(cx: WorkflowCx, items: &[u64]) -> Result<Vec<u64>, WorkflowError> {
    let mut results = Vec::new();
    for item in items {
        results.push(cx.job("ship", WORK, item).await?);
    }
    Ok(results)
}

workflow!(Sorted, |cx, _| each(cx, &[1, 2, 3]).await);

#[test]
fn a_changed_order_of_one_name_neither_swaps_results_nor_repeats_an_effect() {
    workflow!(Swapped version 2, |cx, _| each(cx, &[2, 1, 3]).await);
    workflow!(Listed version 2 edited ["ship"], |cx, _| each(cx, &[2, 1, 3]).await);
    workflow!(Displacing version 2 edited ["ship"], |cx, _| each(cx, &[4, 1]).await);
    let mut t = Test::<Sorted>::start(0);
    t.finish([1, 2]);
    let mut t = t.deploy::<Swapped>();
    t.finish([3]);
    t.assert_stuck("the order of a `HashMap`");
    let mut t = t.deploy::<Listed>();
    t.handle(Resume);
    assert_eq!(t.output(), Ok(vec![20, 10, 30]));

    let mut t = Test::<Sorted>::start(0).deploy::<Displacing>();
    t.handle(Resume);
    t.finish([1]);
    t.assert_stuck("taken by an earlier step of that name");
    assert_eq!(t.started(), [1]);
}

#[test]
fn a_replay_neither_returns_nor_restarts_before_the_end_of_its_journal() {
    workflow!(Returns version 2, |cx, _| each(cx, &[1]).await);
    workflow!(Restarts version 2, |cx, _| {
        each(cx.clone(), &[1]).await?;
        cx.restart::<Self>(0).await
    });
    let mut t = Test::<Sorted>::start(0);
    t.finish([1]);
    let mut t = t.deploy::<Returns>();
    t.handle(Resume);
    t.assert_stuck("the function returns where the journal has the job \"ship\"");
    let mut t = t.deploy::<Restarts>();
    t.handle(Resume);
    t.assert_stuck("the function restarts where");
}

#[test]
fn a_replay_repeats_each_drop_and_no_other() {
    workflow!(Drops, |cx, _| {
        drop(cx.job("a", WORK, &1));
        Ok(vec![cx.signal("wait", GO).await?])
    });
    workflow!(Keeps, |cx, _| {
        let _kept = cx.job("a", WORK, &1);
        Ok(vec![cx.signal("wait", GO).await?])
    });
    let mut t = Test::<Drops>::start(0).deploy::<Keeps>();
    t.handle(Resume);
    t.assert_stuck("keeps the step \"a\", which the journal drops");
    let mut t = Test::<Keeps>::start(0).deploy::<Drops>();
    t.handle(Resume);
    t.assert_stuck("drops the step \"a\"");
    assert_eq!(t.cancelled, [0_u64; 0]);
}

#[test]
fn the_hint_to_restart_is_first_given_beyond_the_journal() {
    async fn batches(cx: WorkflowCx, first: u64, asks: bool) -> Result<Vec<u64>, WorkflowError> {
        for batch in first..8 {
            if asks && cx.should_restart() {
                cx.signal("last", GO).await?;
                return cx.restart::<Plain>(batch).await;
            }
            (0..100).for_each(|it| cx.send::<Stock, _>("bill", "s", Take(100 * batch + it)));
            cx.signal("night", GO).await?;
        }
        Ok(Vec::new())
    }
    workflow!(Plain, |cx, first| batches(cx, first, false).await);
    workflow!(Asks, |cx, first| batches(cx, first, true).await);
    let mut t = Test::<Plain>::start(0);
    (0..5).for_each(|_| drop(t.handle(go("0"))));
    let mut t = t.deploy::<Asks>();
    (0..2).for_each(|_| drop(t.handle(go("0"))));
    assert!(t.steps().is_empty());
    t.settle();
    (0..2).for_each(|_| drop(t.handle(go("0"))));
    assert_eq!((t.output(), &t.sent), (Ok(Vec::new()), &Vec::from_iter(0..800)));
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
fn older_code_stores_an_event_and_passes_the_run_on() {
    workflow!(Newer version 2, |cx, input| TwoJobs::run(cx, input).await);
    let mut t = Test::<TwoJobs>::start(0).deploy::<Newer>();
    t.finish([1]);
    let mut t = t.deploy::<TwoJobs>();
    t.finish([3]);
    assert_eq!((t.run.state.status(), t.timer), (RunStatus::Running, Some(Duration::ZERO)));
    let refusal = t.run.handle(Resume).unwrap_err();
    assert!(refusal.contains("a higher version of its workflow"), "{refusal}");
    t.pass(Duration::from_secs(30));
    t.assert_stuck("to roll back, give the older function the higher `VERSION`");
    let mut t = t.deploy::<Newer>();
    t.handle(Resume);
    assert_eq!(t.output(), Ok(vec![10, 30]));
}

#[derive(Serialize, Deserialize)]
struct Price {
    cents: u64,
}

/// Its input has lost the field `discount`.
struct Undiscounted<const VERSION: u64>;

impl<const VERSION: u64> Workflow for Undiscounted<VERSION> {
    const NAME: &str = "test";
    const VERSION: u64 = VERSION;
    type Input = Price;
    type Output = Vec<u64>;

    async fn run(cx: WorkflowCx, price: Price) -> Result<Vec<u64>, WorkflowError> {
        Ok(vec![price.cents + cx.signal("tip", Signal::<Price>::new("go")).await?.cents])
    }
}

#[test]
fn only_a_higher_version_drops_a_field_of_the_input() {
    workflow!(Waits, |cx, _| Ok(vec![cx.signal("tip", GO).await?]));
    let mut t = Test::<Waits>::start(0);
    t.run.state.state.input = Some(r#"{"cents":900,"discount":300}"#.to_owned());
    let mut run = t.deploy::<Undiscounted<1>>().run;
    run.handle(go(r#"{"cents":1}"#)).unwrap();
    assert!(run.handle(Resume).unwrap_err().contains("`discount`"));
    let mut newer = HandlerTest::new("k", Run::<Undiscounted<2>>::default());
    (newer.state.state, newer.tables) = (run.state.state, run.tables);
    newer.handle(Resume).unwrap();
    assert_eq!(newer.state.output(), Some(Ok(vec![901])));
}

#[test]
fn a_signal_for_a_newer_program_waits_only_briefly_for_one() {
    let tip = || go(r#"{"cents":1,"currency":"yen"}"#);
    let mut run = HandlerTest::new("k", Run::<Undiscounted<1>>::default());
    run.handle(tip()).unwrap();
    run.handle(Start(Price { cents: 900 })).unwrap();
    assert!(run.handle(Resume).unwrap_err().contains("`currency`"));
    run.now += 31_000;
    assert!(run.handle(Resume).unwrap().1.logged()[0].contains("the wait skips it"));
    assert!(run.handle(tip()).unwrap_err().contains("`currency`"));
    run.handle(go(r#"{"cents":2}"#)).unwrap();
    assert_eq!(run.state.output(), Some(Ok(vec![902])));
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
fn a_higher_version_drops_a_field_of_a_signal_that_was_waiting() {
    let mut older = HandlerTest::new("k", Run::<Undiscounted<1>>::default());
    older.handle(go(r#"{"cents":1,"note":"thanks"}"#)).unwrap();
    let mut newer = HandlerTest::new("k", Run::<Undiscounted<2>>::default());
    newer.tables = older.tables;
    newer.handle(Start(Price { cents: 900 })).unwrap();
    assert_eq!(newer.state.output(), Some(Ok(vec![901])));
}
