//! How long a handler may take: its asker may have to wait, its node does not.
//!
//! A node's thread serves many keys, and nothing in Rust can end a function from outside. So a message that was quick
//! so far is handled on the node's thread, and every other one on a thread of its own, for which the node's thread waits
//! no longer than [`SHARED_MAX`]. After that the asker's node takes over: it handles the message apart from all others, and
//! gives it up after [`ALONE_MAX`].
//!
//! Caveats. A thread that was given up goes on until its handler returns. A message that was always quick and then
//! does not end holds up the thread that trusted it; other nodes get the message as one in doubt, and do not trust it.
//! [`watch`](self::watchdog) has the log say so.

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

/// For so long a handler may hold up a thread of its node.
const SHARED_MAX: Duration = Duration::from_millis(50);
/// For so long a handler may keep its asker waiting.
const ALONE_MAX: Duration = Duration::from_secs(1);
/// For so long a message that was slow goes to a thread of its own at once.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// Handlers of one message that were given up and go on. Further messages of its name are refused.
const GIVEN_UP_MAX: u64 = 4;

/// What [`MessageFigures::pace`](simpledynamo_data::entity::MessageFigures::pace) is of a message that was quick. 0: nobody has
/// handled it here. Any other number: it was slow, and counts as slow until then.
const QUICK: u64 = 1;

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static LINES: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(8));

fn millis(at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(*BEGIN).as_millis()).unwrap_or(u64::MAX)
}

/// Has a message handled, for as long as whoever waits can wait.
pub(super) fn bounded(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    let (figures, name) = (&handling.message.figures, handling.message.name);
    let (pace, now) = (figures.pace.load(Relaxed), millis(Instant::now()));
    match handling.waiter {
        Waiter::Nobody => handler(handling),
        Waiter::Thread if pace == QUICK => here(type_name, handling, handler),
        Waiter::Thread | Waiter::ThreadInDoubt if pace > now.max(QUICK) => Err(HandlingError::Slow),
        Waiter::Thread | Waiter::ThreadInDoubt => match apart(handling, handler, SHARED_MAX) {
            Apart::Ended(end) => {
                figures.pace.store(QUICK, Relaxed);
                end
            }
            Apart::NotBegun => Err(HandlingError::Slow),
            Apart::GivenUp => {
                slow(type_name, handling, "takes longer than 50 ms");
                Err(HandlingError::Slow)
            }
        },
        Waiter::Asker => {
            let refused = |why: &str| {
                let text = format!("REFUSED {type_name}/{}: {name} {why}", handling.name);
                Err(HandlingError::Refused(text.into()))
            };
            if figures.given_up.load(Relaxed) >= GIVEN_UP_MAX {
                return refused(
                    "took too long before, and some of its handlers have not ended yet",
                );
            }
            match apart(handling, handler, ALONE_MAX) {
                Apart::Ended(end) => end,
                Apart::NotBegun => refused("found no thread in time"),
                Apart::GivenUp => {
                    slow(type_name, handling, "takes longer than 1 s and was given up");
                    refused("takes longer than 1 s, so it was given up")
                }
            }
        }
    }
}

/// The message counts as slow for a while.
fn slow(type_name: &str, handling: &Handling<'_>, how: &str) {
    let figures = &handling.message.figures;
    figures.was_slow();
    figures.pace.store(millis(Instant::now() + SLOW_FOR).max(QUICK + 1), Relaxed);
    let (entity, message) = (handling.name, handling.message.name);
    LINES.warn(|| {
        format!("{type_name}/{entity}: the handler of {message} {how}; a handler should only change its state and return")
    });
}

/// On the thread that waits.
fn here(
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
    if took > SHARED_MAX {
        slow(type_name, handling, &format!("took {} ms", took.as_millis()));
    }
    end
}

/// What became of a handler on a thread of its own.
enum Apart {
    Ended(Result<Handled, HandlingError>),
    /// The machine had no thread for it, or no time.
    NotBegun,
    /// It goes on, and what it gives is dropped.
    GivenUp,
}

enum HandlerProgress {
    Begun,
    Ended(Result<Handled, HandlingError>),
}

fn apart(handling: &Handling<'_>, handler: Handler, most: Duration) -> Apart {
    let (tell, told) = mpsc::channel();
    // Whoever sets it first decides: the handler has ended, or was given up.
    let over = Arc::new(AtomicBool::new(false));
    let work = HandlerWork {
        name: handling.name.to_owned(),
        now: handling.now,
        state: handling.state.map(|(version, state)| (version, state.clone())),
        body: handling.body.to_vec(),
        form: handling.form,
        message: handling.message.clone(),
    };
    let (figures, is_over) = (handling.message.figures.clone(), over.clone());
    let life = move || {
        // Err: nobody waits any more, which `over` says, too.
        let _ = tell.send(HandlerProgress::Begun);
        let began = Instant::now();
        let end = work.carry_out(handler);
        figures.ended(end.is_ok(), began.elapsed());
        if is_over.swap(true, Relaxed) {
            figures.given_up.fetch_sub(1, Relaxed);
        } else {
            let _ = tell.send(HandlerProgress::Ended(end));
        }
    };
    let begun = thread::Builder::new().name("handler".to_owned()).spawn(life).is_ok();
    let wait = || told.recv_timeout(most);
    let given_up = &handling.message.figures.given_up;
    let mut progress = if begun { wait() } else { Err(RecvTimeoutError::Disconnected) };
    let has_begun = matches!(progress, Ok(HandlerProgress::Begun));
    if has_begun {
        progress = wait();
    }
    if let Err(RecvTimeoutError::Timeout) = progress {
        given_up.fetch_add(1, Relaxed);
        if !over.swap(true, Relaxed) {
            return if has_begun { Apart::GivenUp } else { Apart::NotBegun };
        }
        given_up.fetch_sub(1, Relaxed);
        progress = told.recv().map_err(|_| RecvTimeoutError::Disconnected);
    }
    match progress {
        Ok(HandlerProgress::Ended(end)) => Apart::Ended(end),
        Ok(HandlerProgress::Begun) | Err(_) => Apart::NotBegun,
    }
}

/// A message with all that its handler is given.
struct HandlerWork {
    name: String,
    now: u64,
    state: Option<(u64, bytes::Bytes)>,
    body: Vec<u8>,
    form: BodyForm,
    message: MessageType,
}

impl HandlerWork {
    fn carry_out(&self, handler: Handler) -> Result<Handled, HandlingError> {
        let HandlerWork { name, now, state, body, form, message } = self;
        let state = state.as_ref().map(|(version, state)| (*version, state));
        let (now, form, waiter) = (*now, *form, Waiter::Nobody);
        handler(&Handling { name, now, state, body, form, message, waiter })
    }
}
