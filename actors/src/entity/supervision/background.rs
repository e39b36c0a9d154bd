//! Background handlers: a handler runs on a thread of its own, and is abandoned after a timeout.
//!
//! Rust cannot interrupt a function, so an abandoned thread runs until its handler returns.

use super::INLINE_MAX;
use super::{STACK_BYTES, Watched, input::HandlerInput};
use simpledynamo_data::entity::{Handled, Handler, Handling, HandlingError};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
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

enum HandlerProgress {
    /// Has the id of the thread.
    Begun(usize),
    Ended(Result<Handled, HandlingError>),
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
    // Set by the handler's thread when it finishes, and by the caller on timeout. The first wins.
    let over = Arc::new(AtomicBool::new(false));
    let work = HandlerInput::of(handling);
    let (stats, is_over) = (handling.message.figures.clone(), over.clone());
    let (name, message) = (handling.name.to_owned(), handling.message.name);
    let thread_main = move || {
        // Sending fails only if the caller has stopped waiting. The flag `over` reports that below.
        let _ = sender.send(HandlerProgress::Begun(crate::platform::thread_id()));
        let began = Instant::now();
        let watched = Watched::background(type_name, &name, message);
        let end = work.execute(handler);
        drop(watched);
        stats.note_run(&end, began.elapsed());
        if is_over.swap(true, Relaxed) {
            stats.abandoned.fetch_sub(1, Relaxed);
        } else {
            let _ = sender.send(HandlerProgress::Ended(end));
        }
    };
    let begun = thread::Builder::new()
        .name("handler".to_owned())
        .stack_size(STACK_BYTES)
        .spawn(thread_main)
        .is_ok();
    let wait = || receiver.recv_timeout(most);
    let given_up = &handling.message.figures.abandoned;
    let mut progress = if begun { wait() } else { Err(RecvTimeoutError::Disconnected) };
    let has_begun = matches!(progress, Ok(HandlerProgress::Begun(_)));
    if let Ok(HandlerProgress::Begun(thread)) = progress {
        progress = receiver.recv_timeout(INLINE_MAX);
        if super::watchdog::crashed_thread() == Some(thread) {
            return ThreadOutcome::Crashed;
        }
        if progress.is_err() {
            on_slow();
            progress = receiver.recv_timeout(most.saturating_sub(INLINE_MAX));
        }
    }
    if let Err(RecvTimeoutError::Timeout) = progress {
        given_up.fetch_add(1, Relaxed);
        if !over.swap(true, Relaxed) {
            return if has_begun { ThreadOutcome::GivenUp } else { ThreadOutcome::NotBegun };
        }
        given_up.fetch_sub(1, Relaxed);
        progress = receiver.recv().map_err(|_| RecvTimeoutError::Disconnected);
    }
    match progress {
        Ok(HandlerProgress::Ended(end)) => ThreadOutcome::Ended(end),
        Ok(HandlerProgress::Begun(_)) | Err(_) => ThreadOutcome::NotBegun,
    }
}
