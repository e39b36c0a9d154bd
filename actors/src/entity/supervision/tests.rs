//! Tests of the rules that choose where a handler runs. The policy is that of an embedded node.

use super::*;
use simpledynamo_data::entity::{BodyForm, MessageType, Room, SpanId};
use std::{sync::atomic::AtomicUsize, thread};

fn trusted(handler: Handler) -> MessageType {
    let message = MessageType::new("Message", handler);
    message.figures.is_trusted.store(true, Relaxed);
    message
}

fn handling(message: &MessageType, waiter: Waiter, is_suspect: bool) -> Handling<'_> {
    Handling {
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
    }
}

fn supervised(handling: &Handling<'_>) -> Result<Handled, HandlingError> {
    handler_slots::scope(|| supervise("room", handling, handling.message.handle)).0
}

fn run(message: &MessageType, waiter: Waiter, is_suspect: bool) -> HandlingError {
    supervised(&handling(message, waiter, is_suspect)).unwrap_err()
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

#[test]
fn a_fallback_call_is_not_refused_for_the_faults_of_the_first_one() {
    let message = trusted(|handling| {
        let reply = format!("{:?} {}", handling.failure, handling.room.bytes).into_bytes();
        Ok(Handled { reply, ..Handled::default() })
    });
    let first = Handling {
        span: SpanId(0xfa11_bac0),
        tries_left: Some(0),
        room: Room { bytes: 7, ..Room::default() },
        ..handling(&message, Waiter::Caller, false)
    };
    // A hang has left these.
    TIMEOUTS.lock().add(Instant::now(), Try::of(&first).unwrap(), Timeout::Final);
    message.figures.abandoned.store(ABANDONED_MAX, Relaxed);
    assert!(supervised(&first).is_err());
    let second = supervised(&Handling { failure: Some("why"), ..first });
    assert_eq!(second.unwrap().reply, b"Some(\"why\") 7");
}

#[test]
fn a_real_run_knows_that_its_dry_run_was_incomplete() {
    if crate::platform::IS_PORTABLE {
        return;
    }
    // Like a handler with a cache, this one goes on without rows only in the node's process.
    let handler: Handler = |handling| {
        if handling.now != u64::from(std::process::id()) || handling.is_dry_run_incomplete {
            return Err(HandlingError::NeedsRows(Default::default()));
        }
        Ok(Handled::default())
    };
    let is_stopped = || {
        let message = trusted(handler);
        let now = std::process::id().into();
        let result = supervised(&Handling { now, ..handling(&message, Waiter::Caller, true) });
        matches!(result, Err(HandlingError::NeedsRows(_)))
    };
    // A busy host may give the process no sandbox for a while.
    let began = Instant::now();
    while !is_stopped() {
        assert!(began.elapsed() < Duration::from_secs(30), "the real run passes its dry run");
    }
}
