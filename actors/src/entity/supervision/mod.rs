//! Supervision: a handler that is slow, hangs or crashes harms only its own message.
//!
//! Rust can neither interrupt a function nor survive a stack overflow. A handler therefore has a
//! *dry run* in a [`sandbox`] process before it runs in the node. Handlers are deterministic, so the
//! dry run predicts the real one.
//!
//! Dry runs for all messages would cost too much. A client's message skips it if its variant has a
//! clean record, its type is not in [`quarantine`], and the thread has used up its time for dry
//! runs. If such a message crashes or hangs, the [`watchdog`] restarts the process. A retry at
//! another node always has a dry run, so it cannot harm that node too.
//!
//! A node's thread serves many keys, and gives a handler only [`INLINE_MAX`]. After that the
//! caller's node takes over: it runs the handler in the [`background`], for up to [`HANDLER_MAX`].

mod background;
mod input;
pub(crate) mod quarantine;
mod sandbox;
mod watchdog;

pub use watchdog::{Culprit, Watched, last_culprit};

use crate::common::log_limit::LogLimiter;
use background::{ThreadOutcome, run_on_thread};
use sandbox::DryRun;
use simpledynamo_data::entity::{
    BodyForm, Handled, Handler, Handling, HandlingError, Refusal, RefusalCause, Waiter,
};
use std::{
    cell::Cell,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// The stack of a thread that runs handlers. It exceeds that of a dry run.
pub const STACK_BYTES: usize = 8 << 20;
/// How long a handler may block a node's thread.
const INLINE_MAX: Duration = Duration::from_millis(50);
/// How long a handler may keep its caller waiting.
const HANDLER_MAX: Duration = Duration::from_secs(1);
/// How long a variant stays marked as slow. Its handlers then run only in the background.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// The most abandoned threads of one message type that may still be running. Further background
/// messages of that type are refused.
const ABANDONED_MAX: u64 = 4;
/// The number of consecutive fast dry runs that make a clean record. A variant's record holds this
/// count. A larger value means that it is slow until that many milliseconds after `BEGIN`.
const CLEAN: u64 = 8;
/// Optional dry runs take at most a thread's time divided by this, averaged over [`BUDGET_WINDOW`].
const BUDGET_DIVISOR: u32 = 100;
const BUDGET_WINDOW: Duration = Duration::from_secs(2);

static BEGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
static LOG: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(8));

thread_local! {
    /// The time from which this thread can afford another optional dry run.
    static AFFORDABLE_FROM: Cell<Option<Instant>> = const { Cell::new(None) };
}

fn millis(at: Instant) -> u64 {
    u64::try_from(at.saturating_duration_since(*BEGIN).as_millis()).unwrap_or(u64::MAX)
}

/// A hash that tells the variants of an enum apart, without decoding it: postcard starts with the
/// variant's index, and JSON with its name.
fn variant_of(body: &[u8], form: BodyForm) -> u8 {
    match form {
        BodyForm::Binary => body.first().copied().unwrap_or(0),
        BodyForm::Json => {
            let name = body.split(|byte| *byte == b'"').nth(1).unwrap_or_default();
            name.iter().fold(u8::MAX, |hash, byte| hash.wrapping_mul(31).wrapping_add(*byte))
        }
    }
}

/// One message under supervision.
struct Supervised<'a> {
    type_name: &'static str,
    handling: &'a Handling<'a>,
    handler: Handler,
    record: &'a AtomicU64,
}

/// Runs a handler within the limits of `handling.waiter`.
pub(super) fn supervise(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    let record = handling.message.figures.variants.of(variant_of(handling.body, handling.form));
    let message = Supervised { type_name, handling, handler, record };
    if handling.waiter == Waiter::Caller { message.in_background() } else { message.inline() }
}

impl Supervised<'_> {
    fn inline(&self) -> Result<Handled, HandlingError> {
        let (record, now) = (self.record.load(Relaxed), Instant::now());
        if record > CLEAN && record > millis(now) {
            return Err(HandlingError::Slow);
        }
        let is_optional = record == CLEAN
            && self.handling.waiter == Waiter::Thread
            && self.handling.message.figures.is_trusted.load(Relaxed);
        let affordable_from = AFFORDABLE_FROM.get();
        if is_optional && affordable_from.is_some_and(|from| from > now) {
            return self.run_here(now);
        }
        let dry_run = sandbox::dry_run(self.handling, self.handler, INLINE_MAX, false);
        if is_optional {
            let from = affordable_from.max(now.checked_sub(BUDGET_WINDOW)).unwrap_or(now);
            AFFORDABLE_FROM.set(Some(from + now.elapsed() * BUDGET_DIVISOR));
        }
        if matches!(dry_run, DryRun::TimedOut) && self.handling.waiter == Waiter::ThreadInDoubt {
            // The message may be blocking the node that had it first.
            quarantine::raise_alarm(self.handling.message);
        }
        let clean_runs = if record > CLEAN { 0 } else { record };
        match dry_run {
            DryRun::Returned => {
                self.record.store(CLEAN.min(clean_runs + 1), Relaxed);
                self.run_here(Instant::now())
            }
            DryRun::Unavailable if is_optional => self.run_here(Instant::now()),
            DryRun::Unavailable => self.without_sandbox(),
            DryRun::Crashed(why) => Err(self.fault(&why, RefusalCause::Permanent)),
            // One timeout of a variant that has been fast may come from a busy host.
            DryRun::TimedOut if clean_runs > 0 => {
                self.record.store(0, Relaxed);
                Err(HandlingError::Slow)
            }
            DryRun::TimedOut => {
                self.slow("takes longer than 50 ms");
                Err(HandlingError::Slow)
            }
        }
    }

    /// A thread protects the node from a hang. A crash restarts the process.
    fn without_sandbox(&self) -> Result<Handled, HandlingError> {
        match run_on_thread(self.type_name, self.handling, self.handler, INLINE_MAX) {
            ThreadOutcome::Ended(end) => {
                self.record.store(CLEAN, Relaxed);
                end
            }
            ThreadOutcome::NotBegun => Err(HandlingError::Slow),
            ThreadOutcome::GivenUp => {
                self.slow("takes longer than 50 ms");
                Err(HandlingError::Slow)
            }
        }
    }

    fn run_here(&self, began: Instant) -> Result<Handled, HandlingError> {
        let Handling { name, message, .. } = self.handling;
        let watched = Watched::handler(self.type_name, name, message.name);
        let end = (self.handler)(self.handling);
        drop(watched);
        let took = began.elapsed();
        message.figures.ended(end.is_ok(), took);
        if took > INLINE_MAX {
            self.slow(&format!("took {} ms", took.as_millis()));
        }
        end
    }

    fn in_background(&self) -> Result<Handled, HandlingError> {
        const TOO_SLOW: &str = "takes longer than 1 s, so it was abandoned";
        if self.handling.message.figures.abandoned.load(Relaxed) >= ABANDONED_MAX {
            let why = "timed out earlier, and some of those handlers are still running";
            return Err(self.refusal(why, RefusalCause::Failure));
        }
        let outcome = match sandbox::dry_run(self.handling, self.handler, HANDLER_MAX, true) {
            DryRun::Returned | DryRun::Unavailable => {
                run_on_thread(self.type_name, self.handling, self.handler, HANDLER_MAX)
            }
            DryRun::Crashed(why) => return Err(self.fault(&why, RefusalCause::Permanent)),
            DryRun::TimedOut => ThreadOutcome::GivenUp,
        };
        match outcome {
            ThreadOutcome::Ended(end) => end,
            ThreadOutcome::NotBegun => {
                Err(self.refusal("could not get a thread in time", RefusalCause::Failure))
            }
            ThreadOutcome::GivenUp => {
                self.slow(TOO_SLOW);
                Err(self.fault(TOO_SLOW, RefusalCause::Failure))
            }
        }
    }

    fn refusal(&self, why: &str, cause: RefusalCause) -> HandlingError {
        let Handling { name, message, .. } = self.handling;
        let why = format!("{} {why}", message.name);
        HandlingError::Refused(Refusal::new(self.type_name, name, why, cause))
    }

    /// Refuses a message that would have harmed the node, and puts its type in quarantine.
    fn fault(&self, why: &str, cause: RefusalCause) -> HandlingError {
        let Handling { name, message, .. } = self.handling;
        message.figures.ended(false, Duration::ZERO);
        quarantine::report(message, format!("{}/{name}", self.type_name), why.to_owned());
        self.refusal(why, cause)
    }

    /// Marks the variant as slow for [`SLOW_FOR`], and logs a warning.
    fn slow(&self, how: &str) {
        let Handling { name, message, .. } = self.handling;
        message.figures.was_slow();
        self.record.store(millis(Instant::now() + SLOW_FOR), Relaxed);
        LOG.warn(|| {
            format!(
                "{}/{}: the handler of {} {how}; a handler should only change its state and return",
                self.type_name,
                name.escape_debug(),
                message.name
            )
        });
    }
}
