//! Background handlers: a handler runs on a thread of its own, and is abandoned after a timeout.
//!
//! Rust cannot interrupt a function, so an abandoned thread runs until its handler returns.

use super::{
    INLINE_MAX, Watched,
    input::HandlerInput,
    own_time::{Limit, Stopwatch, TICK},
    threads, watchdog,
};
use crate::platform::{self, procfs};
use simpledynamo_data::entity::{Handled, Handler, Handling, HandlingError};
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    time::Instant,
};

#[allow(clippy::large_enum_variant, reason = "it is returned once, and nearly always `Ended`")]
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
    /// The id of the thread, once the handler has begun. A message would wake the caller once more.
    thread: OnceLock<usize>,
    /// Set by the thread when it finishes, and by the caller on timeout. The first wins.
    is_over: AtomicBool,
}

/// Calls `on_slow` if the handler takes longer than [`INLINE_MAX`], or is abandoned.
pub(super) fn run_on_thread(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
    limit: Limit,
    on_slow: impl FnOnce(),
) -> ThreadOutcome {
    let (sender, receiver) = mpsc::channel();
    let run = Arc::new(Run::default());
    let work = HandlerInput::of(handling);
    let (stats, shared) = (handling.message.figures.clone(), run.clone());
    let (name, message) = (handling.name.to_owned(), handling.message.name);
    let task = move || {
        shared.thread.get_or_init(platform::thread_id);
        let began = Instant::now();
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
    let mut on_slow = Some(on_slow);
    let mut stopwatch = Stopwatch::start();
    while !stopwatch.has_reached(limit) {
        match receiver.recv_timeout(TICK) {
            Ok(end) => return ThreadOutcome::Ended(end),
            Err(RecvTimeoutError::Disconnected) => return ThreadOutcome::NotBegun,
            Err(RecvTimeoutError::Timeout) => {}
        }
        let thread = run.thread.get().copied();
        if thread.is_some() && thread == watchdog::crashed_thread() {
            return ThreadOutcome::Crashed;
        }
        stopwatch.tick(|| thread.and_then(procfs::usage_of_thread));
        if let Some(on_slow) =
            on_slow.take_if(|_| stopwatch.has_reached(Limit::Own(INLINE_MAX)) && thread.is_some())
        {
            on_slow();
        }
    }
    let given_up = &handling.message.figures.abandoned;
    given_up.fetch_add(1, Relaxed);
    if run.is_over.swap(true, Relaxed) {
        given_up.fetch_sub(1, Relaxed);
        return receiver.recv().map_or(ThreadOutcome::NotBegun, ThreadOutcome::Ended);
    }
    if run.thread.get().is_none() {
        return ThreadOutcome::NotBegun;
    }
    on_slow.into_iter().for_each(|it| it());
    ThreadOutcome::GivenUp
}
