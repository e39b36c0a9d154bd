//! Tests of the rules that choose where a handler runs. The policy is that of an embedded node.

use super::*;
use simpledynamo_data::entity::{BodyForm, MessageType, Room, SpanId};
use std::{sync::atomic::AtomicUsize, thread};

fn trusted(handler: Handler) -> MessageType {
    let message = MessageType::new("Message", handler);
    message.figures.is_trusted.store(true, Relaxed);
    message
}

fn run(message: &MessageType, waiter: Waiter, is_suspect: bool) -> HandlingError {
    let handling = Handling {
        name: "a",
        now: 0,
        state: None,
        body: &[],
        form: BodyForm::Binary,
        message,
        waiter,
        is_suspect,
        tries_left: None,
        span: SpanId::NONE,
        rows: None,
        room: Room::default(),
        failure: None,
        is_dry_run_incomplete: false,
    };
    handler_slots::scope(|| supervise("room", &handling, message.handle)).0.unwrap_err()
}

fn record_of(message: &MessageType) -> VariantRecord {
    VariantRecord::load(message.figures.variants.of(0), Instant::now())
}

/// Stands for a handler that takes 5 ms.
fn work(_: &Handling<'_>) -> Result<Handled, HandlingError> {
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(5) {
        thread::park_timeout(Duration::from_millis(1));
    }
    Err(HandlingError::Newer)
}

/// A message with many reads would otherwise reach the code after them without a dry run.
#[test]
fn an_incomplete_run_does_not_count_toward_a_clean_record() {
    // Only a suspect message has a sandbox.
    for is_suspect in [false, true] {
        let message = trusted(|_| Err(HandlingError::NeedsRows(Default::default())));
        turn_budget::end_turn();
        run(&message, Waiter::Thread, is_suspect);
        assert!(record_of(&message) != VariantRecord::Fast(1));
    }
}

#[test]
fn a_series_of_quick_handlers_leaves_the_thread_of_a_node() {
    let message = trusted(work);
    let is_refused_unseen = |_| {
        VariantRecord::Fast(0).store(message.figures.variants.of(0));
        matches!(run(&message, Waiter::Thread, false), HandlingError::Slow)
            && record_of(&message) == VariantRecord::Fast(0)
    };
    assert!((0..100).any(is_refused_unseen));
}

#[test]
fn no_more_handlers_run_in_the_background_than_there_are_slots() {
    static RUNNING: AtomicUsize = AtomicUsize::new(0);
    static MOST: AtomicUsize = AtomicUsize::new(0);
    let message = trusted(|handling| {
        MOST.fetch_max(RUNNING.fetch_add(1, Relaxed) + 1, Relaxed);
        let end = work(handling);
        RUNNING.fetch_sub(1, Relaxed);
        end
    });
    thread::scope(|scope| {
        for _ in 0..8 * *handler_slots::COUNT {
            scope.spawn(|| run(&message, Waiter::Caller, false));
        }
    });
    assert!((1..=*handler_slots::COUNT).contains(&MOST.load(Relaxed)), "{MOST:?}");
}
