//! Full means wait: unsent steps, and waiting signals.

use super::*;

workflow!(Wide, |cx, count| {
    join_all((0..count).map(|it| cx.job("part", WORK, &it))).await.into_iter().collect()
});

#[test]
fn a_large_join_wakes_its_steps() {
    let mut t = Test::<Wide>::start(40);
    t.finish((0..40).rev());
    assert_eq!(t.output(), Ok((0..40).map(|it| 10 * it).collect()));
}

#[test]
fn steps_beyond_the_open_ones_are_sent_in_order() {
    let mut t = Test::<Wide>::start(1_002);
    assert_eq!((t.started(), t.timer), (Vec::from_iter(0..1_000), None));
    t.finish([500]);
    assert_eq!(t.started(), Vec::from_iter(0..1_001));

    let mut t = Test::<Wide>::new();
    t.run.key = "k".repeat(1_000);
    t.handle(Start(500));
    assert!((100..200).contains(&t.started().len()), "their keys count");
}

#[test]
fn a_run_returns_only_after_its_messages_have_found_room() {
    workflow!(Sends, |cx, count| {
        (0..count).for_each(|it| cx.send::<Stock, _>("take", "s", Take(it)));
        Ok(vec![count])
    });
    let mut t = Test::<Sends>::new();
    t.run.room.outbox = 1;
    t.run.room.bytes = t.run.room.bytes_max / 4 + 1_000;
    t.handle(Start(100));
    assert!((1..100).contains(&t.sent.len()) && t.run.state.status() == RunStatus::Running);
    t.run.room.bytes -= 1_000;
    t.pass(HOUR);
    assert_eq!(t.timer, Some(Duration::from_secs(10)));
    t.run.room.bytes += 1_000;
    t.handle(Resume);
    t.settle();
    assert_eq!((t.output(), &t.sent), (Ok(vec![100]), &Vec::from_iter(0..100)));
}

#[test]
fn a_message_that_can_never_fit_is_named() {
    workflow!(Large, |cx, kilobytes| {
        let text = "x".repeat(1_000 * kilobytes as usize);
        cx.job("print", Job::<String, ()>::new("print"), &text).await.map(|()| Vec::new())
    });
    assert!(!Test::<Large>::start(1_000).describe().steps[0].is_unsent);
    Test::<Large>::start(1_100).assert_stuck("the message of the step \"print\" has 1100");
}

#[test]
fn large_inputs_are_sent_by_several_replays() {
    const PRINT: Job<String, ()> = Job::new("print");
    workflow!(Prints, |cx, _| {
        (0..12).for_each(|it| cx.job("print", PRINT, &format!("{it:x}").repeat(500_000)).detach());
        Ok(Vec::new())
    });
    let mut t = Test::<Prints>::new();
    let mut printed = t.handle(Start(0)).started_jobs(PRINT);
    while t.timer.is_some() {
        printed.extend(t.handle(Resume).started_jobs(PRINT));
    }
    assert_eq!(String::from_iter(printed.iter().map(|(_, text)| &text[..1])), "0123456789ab");
    assert!(t.output().is_ok());
}

#[test]
fn a_full_run_postpones_a_signal_unless_it_takes_it_at_once() {
    workflow!(Other, |cx, _| Ok(vec![
        cx.signal("other", Signal::<String>::new("other")).await?.len() as u64
    ]));
    let mut t = Test::<Other>::start(0);
    let large = || go(&format!("{:?}", "x".repeat(250_000)));
    let refusal = (0..9).find_map(|_| t.run.handle(large()).err());
    assert!(refusal.unwrap().contains("can wait for a run"));
    t.handle(SendSignal { name: "other".to_owned(), ..large() });
    assert_eq!(t.output(), Ok(vec![250_000]));
}

#[test]
fn a_backlog_is_taken_in_parts() {
    workflow!(Ticks, |cx, count| {
        for _ in 0..count {
            cx.sleep("tick", Duration::ZERO).await?;
        }
        Ok(Vec::new())
    });
    let mut t = Test::<Ticks>::start(300);
    assert_eq!((t.run.state.status(), t.timer), (RunStatus::Running, Some(Duration::ZERO)));
    t.settle();
    assert!(t.output().is_ok());
}
