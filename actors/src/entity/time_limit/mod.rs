//! Handler time limits: a slow handler may delay its caller, but not its node.
//!
//! A node's thread serves many keys, and Rust cannot interrupt a function. Only message types that
//! have been fast so far are handled inline. Others run on a new thread, for which the node waits
//! up to [`INLINE_MAX`]. After that the caller's node takes over: it runs the handler in the
//! background, and abandons it after [`HANDLER_MAX`].
//!
//! Caveats. An abandoned thread runs until its handler returns. A handler that was always fast and
//! then hangs blocks the node's thread, which the [`watchdog`] logs. Other nodes never handle the
//! retry inline, so it cannot block them too.

mod watchdog;

use crate::common::log_limit::LogLimiter;
use simpledynamo_data::entity::{
    BodyForm, Handled, Handler, Handling, HandlingError, MessageType, Waiter,
};
use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};
use watchdog::WatchedHandler;

/// How long a handler may block a node's thread.
const INLINE_MAX: Duration = Duration::from_millis(50);
/// How long a handler may keep its caller waiting.
const HANDLER_MAX: Duration = Duration::from_secs(1);
/// How long a message type stays marked as slow. Its handlers then run only in the background.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// The most abandoned handlers of one message type that may still be running. Further messages of
/// that type are refused.
const ABANDONED_MAX: u64 = 4;

/// The value of `pace` (a message type's speed so far) that means "the handler was fast". 0 means
/// that it has never run here. A larger value means that it counts as slow until that many
/// milliseconds after `BEGIN`.
const FAST: u64 = 1;

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static LOG: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(8));

fn millis(at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(*BEGIN).as_millis()).unwrap_or(u64::MAX)
}

/// Runs a handler within the time limit of `handling.waiter`.
pub(super) fn with_time_limit(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    let (stats, name) = (&handling.message.figures, handling.message.name);
    let (pace, now) = (stats.pace.load(Relaxed), millis(Instant::now()));
    match handling.waiter {
        Waiter::Unlimited => handler(handling),
        Waiter::Thread if pace == FAST => run_inline(type_name, handling, handler),
        Waiter::Thread | Waiter::ThreadInDoubt if pace > now.max(FAST) => Err(HandlingError::Slow),
        Waiter::Thread | Waiter::ThreadInDoubt => {
            match run_on_thread(handling, handler, INLINE_MAX) {
                ThreadOutcome::Ended(end) => {
                    stats.pace.store(FAST, Relaxed);
                    end
                }
                ThreadOutcome::NotBegun => Err(HandlingError::Slow),
                ThreadOutcome::GivenUp => {
                    slow(type_name, handling, "takes longer than 50 ms");
                    Err(HandlingError::Slow)
                }
            }
        }
        Waiter::Caller => {
            let refused = |why: &str| {
                let text = format!("REFUSED {type_name}/{}: {name} {why}", handling.name);
                Err(HandlingError::Refused(text.into()))
            };
            if stats.abandoned.load(Relaxed) >= ABANDONED_MAX {
                return refused("timed out earlier, and some of those handlers are still running");
            }
            match run_on_thread(handling, handler, HANDLER_MAX) {
                ThreadOutcome::Ended(end) => end,
                ThreadOutcome::NotBegun => refused("could not get a thread in time"),
                ThreadOutcome::GivenUp => {
                    slow(type_name, handling, "takes longer than 1 s and was abandoned");
                    refused("takes longer than 1 s, so it was abandoned")
                }
            }
        }
    }
}

/// Marks the message type as slow for [`SLOW_FOR`], and logs a warning.
fn slow(type_name: &str, handling: &Handling<'_>, how: &str) {
    let stats = &handling.message.figures;
    stats.was_slow();
    stats.pace.store(millis(Instant::now() + SLOW_FOR).max(FAST + 1), Relaxed);
    let (entity, message) = (handling.name, handling.message.name);
    LOG.warn(|| {
        format!("{type_name}/{entity}: the handler of {message} {how}; a handler should only change its state and return")
    });
}

fn run_inline(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    let began = Instant::now();
    let watched = WatchedHandler::begin(began, type_name, handling.message.name);
    let end = handler(handling);
    drop(watched);
    let took = began.elapsed();
    handling.message.figures.ended(end.is_ok(), took);
    if took > INLINE_MAX {
        slow(type_name, handling, &format!("took {} ms", took.as_millis()));
    }
    end
}

enum ThreadOutcome {
    Ended(Result<Handled, HandlingError>),
    /// The thread could not be spawned, or did not start in time.
    NotBegun,
    /// The handler is still running, and its result will be discarded.
    GivenUp,
}

enum HandlerProgress {
    Begun,
    Ended(Result<Handled, HandlingError>),
}

fn run_on_thread(handling: &Handling<'_>, handler: Handler, most: Duration) -> ThreadOutcome {
    let (sender, receiver) = mpsc::channel();
    // Set by the handler's thread when it finishes, and by the caller on timeout. The first wins.
    let over = Arc::new(AtomicBool::new(false));
    let work = HandlerWork {
        name: handling.name.to_owned(),
        now: handling.now,
        state: handling.state.map(|(version, state)| (version, state.clone())),
        body: handling.body.to_vec(),
        form: handling.form,
        message: handling.message.clone(),
    };
    let (stats, is_over) = (handling.message.figures.clone(), over.clone());
    let thread_main = move || {
        // Sending fails only if the caller has stopped waiting. The flag `over` reports that below.
        let _ = sender.send(HandlerProgress::Begun);
        let began = Instant::now();
        let end = work.execute(handler);
        stats.ended(end.is_ok(), began.elapsed());
        if is_over.swap(true, Relaxed) {
            stats.abandoned.fetch_sub(1, Relaxed);
        } else {
            let _ = sender.send(HandlerProgress::Ended(end));
        }
    };
    let begun = thread::Builder::new().name("handler".to_owned()).spawn(thread_main).is_ok();
    let wait = || receiver.recv_timeout(most);
    let given_up = &handling.message.figures.abandoned;
    let mut progress = if begun { wait() } else { Err(RecvTimeoutError::Disconnected) };
    let has_begun = matches!(progress, Ok(HandlerProgress::Begun));
    if has_begun {
        progress = wait();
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
        Ok(HandlerProgress::Begun) | Err(_) => ThreadOutcome::NotBegun,
    }
}

/// An owned copy of a handler's input.
struct HandlerWork {
    name: String,
    now: u64,
    state: Option<(u64, bytes::Bytes)>,
    body: Vec<u8>,
    form: BodyForm,
    message: MessageType,
}

impl HandlerWork {
    fn execute(&self, handler: Handler) -> Result<Handled, HandlingError> {
        let HandlerWork { name, now, state, body, form, message } = self;
        let state = state.as_ref().map(|(version, state)| (*version, state));
        let (now, form, waiter) = (*now, *form, Waiter::Unlimited);
        handler(&Handling { name, now, state, body, form, message, waiter })
    }
}
