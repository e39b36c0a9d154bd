//! Background handlers: a handler runs on a thread of its own, and is abandoned after a timeout.
//!
//! Rust cannot interrupt a function, so an abandoned thread runs until its handler returns.

use super::{INLINE_MAX, Watched, input::HandlerInput, threads};
use simpledynamo_data::entity::{Handled, Handler, Handling, HandlingError};
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

pub(super) enum ThreadOutcome {
    Ended(Result<Handled, HandlingError>),
    /// The thread could not be spawned, or did not start in time.
    NotBegun,
    /// The handler is still running, and its result will be discarded.
    GivenUp,
    /// The handler has crashed, and the process is about to end.
    Crashed,
}

/// The state that a handler's thread shares with its caller.
#[derive(Default)]
struct Run {
    /// The id of the thread, and the handler's start. A message would wake the caller once more.
    began: OnceLock<(usize, Instant)>,
    /// Set by the thread when it finishes, and by the caller on timeout. The first wins.
    is_over: AtomicBool,
}

/// Calls `on_slow` if the handler takes longer than [`INLINE_MAX`].
pub(super) fn run_on_thread(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
    most: Duration,
    on_slow: impl FnOnce(),
) -> ThreadOutcome {
    let (sender, receiver) = mpsc::channel();
    let run = Arc::new(Run::default());
    let work = HandlerInput::of(handling);
    let (stats, shared) = (handling.message.figures.clone(), run.clone());
    let (name, message) = (handling.name.to_owned(), handling.message.name);
    let task = move || {
        let (_, began) =
            shared.began.get_or_init(|| (crate::platform::thread_id(), Instant::now()));
        let watched = Watched::background(type_name, &name, message);
        let end = work.execute(handler);
        drop(watched);
        stats.note_run(&end, began.elapsed());
        if shared.is_over.swap(true, Relaxed) {
            stats.abandoned.fetch_sub(1, Relaxed);
        } else {
            // The caller waits for the winner of `is_over`.
            let _ = sender.send(end);
        }
    };
    if threads::run(Box::new(task)).is_err() {
        return ThreadOutcome::NotBegun;
    }
    let is_pending = |end: &Result<_, _>| matches!(end, Err(RecvTimeoutError::Timeout));
    let submitted = Instant::now();
    let mut end = receiver.recv_timeout(INLINE_MAX);
    while is_pending(&end) && run.began.get().is_none() && submitted.elapsed() < most {
        end = receiver.recv_timeout(INLINE_MAX);
    }
    let began = run.began.get().filter(|_| is_pending(&end));
    if let Some((thread, began)) = began {
        end = receiver.recv_timeout(INLINE_MAX.saturating_sub(began.elapsed()));
        if super::watchdog::crashed_thread() == Some(*thread) {
            return ThreadOutcome::Crashed;
        }
        if is_pending(&end) {
            on_slow();
            end = receiver.recv_timeout(most.saturating_sub(INLINE_MAX));
        }
    }
    if is_pending(&end) {
        let given_up = &handling.message.figures.abandoned;
        given_up.fetch_add(1, Relaxed);
        if !run.is_over.swap(true, Relaxed) {
            return if began.is_some() { ThreadOutcome::GivenUp } else { ThreadOutcome::NotBegun };
        }
        given_up.fetch_sub(1, Relaxed);
        end = receiver.recv().map_err(|_| RecvTimeoutError::Disconnected);
    }
    end.map_or(ThreadOutcome::NotBegun, ThreadOutcome::Ended)
}
