//! The order of events: races, joins, signals and deadlines.

use super::*;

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
fn a_race_of_finished_steps_returns_the_earlier_event() {
    workflow!(Late, |cx, _| {
        let job = cx.job("a", WORK, &1);
        let signal = cx.signal("go", GO);
        let sleep = cx.sleep("limit", HOUR);
        cx.job("first", WORK, &2).await?;
        let winner = tokio::select! {
            result = job => result?,
            value = signal => value?,
            _ = sleep => 0,
        };
        cx.job("last", WORK, &3).await?;
        Ok(vec![winner])
    });
    let events: [fn(&mut Test<Late>); 3] =
        [|t| t.finish([1]), |t| drop(t.handle(go("5"))), |t| t.wait(2 * HOUR)];
    for (first, winner) in [10, 5, 0].into_iter().enumerate() {
        let mut t = Test::<Late>::start(0);
        (first..first + 3).for_each(|at| events[at % 3](&mut t));
        t.finish([2]);
        (0..10).for_each(|_| t.pass(HOUR));
        t.finish([3]);
        assert_eq!(t.output(), Ok(vec![winner]));
    }
}

#[test]
fn a_past_date_has_its_own_place() {
    workflow!(Dated, |cx, date| {
        let signal = cx.signal("go", GO);
        cx.job("first", WORK, &1).await?;
        let race = cx.race(signal, cx.sleep_until("date", date)).await;
        Ok(vec![u64::from(matches!(race, Either::Left(_)))])
    });
    for (date, has_signal_won) in [(START + 9, 0), (START + 10, 1)] {
        let mut t = Test::<Dated>::start(date);
        t.run.now += 10;
        t.handle(go("0"));
        t.wait(HOUR);
        t.finish([1]);
        assert_eq!(t.output(), Ok(vec![has_signal_won]));
    }
}

#[test]
fn a_slow_clock_does_not_reorder_events() {
    workflow!(Times, |cx, _| {
        let first = cx.signal("first", GO).await.map(|_| cx.now())?;
        Ok(vec![first, cx.signal("second", GO).await.map(|_| cx.now())?])
    });
    let mut t = Test::<Times>::start(0);
    t.run.now += 500;
    t.handle(go("0"));
    t.run.now -= 400;
    t.handle(go("0"));
    assert_eq!(t.output(), Ok(vec![START + 500; 2]));
}

#[test]
fn branches_in_any_order_keep_their_own_rows() {
    thread_local!(static IS_REVERSED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    workflow!(Branches, |cx, _| {
        let branch = async |item: u64| {
            cx.sleep("wait", HOUR * item as u32).await?;
            Ok::<_, WorkflowError>(item + cx.job("ship", WORK, &item).await?)
        };
        let items = if IS_REVERSED.replace(!IS_REVERSED.get()) { [2, 1] } else { [1, 2] };
        let mut results: Vec<_> = join_all(items.map(branch)).await.into_iter().flatten().collect();
        results.sort_unstable();
        Ok(results)
    });
    let mut t = Test::<Branches>::start(0);
    t.pass(HOUR);
    assert_eq!(t.started(), [1]);
    t.pass(HOUR);
    t.finish([2, 1]);
    assert_eq!(t.output(), Ok(vec![11, 22]));
}

#[test]
fn a_kept_wait_takes_no_signal_until_it_is_awaited() {
    workflow!(Keeps, |cx, round| {
        let mut kept = cx.signal("kept", GO);
        if let Either::Left(value) = cx.race(&mut kept, cx.sleep("none", Duration::ZERO)).await {
            return Ok(vec![round, value?]);
        }
        let other = cx.signal("other", GO).await?;
        cx.job("work", WORK, &other).await?;
        cx.restart::<Self>(round + 1).await
    });
    let mut t = Test::<Keeps>::start(0);
    t.wait(HOUR);
    t.handle(go("1"));
    t.handle(go("2"));
    t.finish([1]);
    t.settle();
    assert_eq!(t.output(), Ok(vec![1, 2]));
}

#[test]
fn a_passed_deadline_that_is_not_awaited_sets_no_timer() {
    workflow!(Keeps, |cx, _| {
        let mut sleep = cx.sleep("kept", HOUR);
        cx.race(&mut sleep, cx.job("a", WORK, &1)).await;
        Ok(vec![cx.signal("wait", GO).await?])
    });
    let mut t = Test::<Keeps>::start(0);
    t.finish([1]);
    t.pass(2 * HOUR);
    assert_eq!((t.run.state.status(), t.timer), (RunStatus::Running, None));
}

workflow!(Signals, |cx, count| {
    let mut values = Vec::new();
    for _ in 0..count {
        values.push(cx.signal("wait", GO).within(HOUR).await?);
    }
    Ok(values)
});

#[test]
fn signals_are_kept_from_before_the_start() {
    let mut t = Test::<Signals>::new();
    t.handle(go("1"));
    t.handle(go("2"));
    t.handle(Start(3));
    t.handle(go("3"));
    assert_eq!(t.output(), Ok(vec![1, 2, 3]));
    assert!(!t.run.handle(go("4")).unwrap().0);

    let mut t = Test::<Signals>::new();
    t.handle(go("1"));
    t.wait(HOUR);
    assert!(!t.handle(Resume).ends());
    t.pass(t.timer.unwrap());
    assert_eq!(t.lines, ["the run was never started, and its signals expire: 1"]);
    assert_eq!((t.run.now, t.describe().waiting_signals.len()), (START + 7 * 24 * 3_600_000, 0));
}

#[test]
fn an_unreadable_signal_is_refused_or_skipped() {
    let started = || {
        let mut t = Test::<Signals>::new();
        t.handle(go("true"));
        t.handle(Start(1));
        t
    };
    let mut t = started();
    assert!(t.run.handle(go("{")).unwrap_err().contains("no JSON"));
    assert!(t.run.handle(go("[]")).unwrap_err().contains("cannot be read"));
    t.handle(go("7"));
    assert_eq!((t.output(), t.describe().waiting_signals.len()), (Ok(vec![7]), 0));
    assert!(matches!(&t.lines[..], [line] if line.contains("the wait skips it")), "{:?}", t.lines);

    let mut t = started();
    t.pass(t.timer.unwrap());
    assert_eq!(t.output().unwrap_err().kind, WorkflowErrorKind::TimedOut);
}

#[test]
fn a_punctual_signal_wins_also_while_the_run_is_stuck() {
    workflow!(Broken, |_cx, _| panic!("broken"));
    for (delay, is_punctual) in [(HOUR, true), (2 * HOUR, false)] {
        let mut t = Test::<Signals>::start(1).deploy::<Broken>();
        t.wait(delay);
        t.handle(go("7"));
        let mut t = t.deploy::<Signals>();
        t.pass(HOUR);
        assert_eq!(t.output().is_ok(), is_punctual);
    }
}
