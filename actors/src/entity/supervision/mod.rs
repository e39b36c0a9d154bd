//! Supervision: a handler that is slow, hangs or crashes harms only its own message.
//!
//! Rust can neither interrupt a function nor survive a stack overflow. A handler therefore has a
//! *dry run* in a `sandbox` process before it runs in the node. Handlers are deterministic, so the
//! dry run predicts the real one.
//!
//! Dry runs for all messages would cost too much. A client's message skips it if its variant has a
//! clean record, its type is not in `quarantine`, and the thread has used up its time for dry
//! runs. If such a message crashes or hangs, the `watchdog` restarts the process. A retry at
//! another node always has a dry run, and so has every message beside `silent_peers`, so the same
//! message cannot harm a second node.
//!
//! A fork can double the memory of a program that embeds a node. Its `policy` therefore keeps only
//! the dry runs of suspect messages, and gives the others a thread in place of a sandbox.
//!
//! A node's thread serves many keys, and gives a handler only `INLINE_MAX`, within its
//! `turn_budget`. Beyond these the caller's node takes over: it runs the handler in the
//! `background`, in one of the `handler_slots`, for up to `HANDLER_MAX` of its `own_time`.

mod background;
mod input;
mod own_time;
mod policy;
pub(crate) mod quarantine;
mod sandbox;
mod threads;
mod timeouts;
mod variants;
mod watchdog;

pub use crate::common::threads::STACK_BYTES;
pub use policy::{DryRuns, Policy, SelfRestart};
pub use watchdog::{CrashedJob, Culprit, Watched, last_culprit};

use crate::common::{handler_slots, log_limit::LogLimiter, silent_peers::is_wary, turn_budget};
use background::{ThreadOutcome, run_on_thread};
use own_time::Limit;
use sandbox::DryRun;
use simpledynamo_data::entity::EntityTypes;
use simpledynamo_data::entity::{
    Handled, Handler, HandlerRefusal, Handling, HandlingError, MessageType, RefusalCause, Waiter,
};
use std::{
    cell::Cell,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use timeouts::{TIMEOUTS, Timeout, Try};
use variants::{VariantRecord, millis, variant_of};

/// The stack of a dry run, which must be able to read every stored value.
const DRY_STACK_BYTES: usize = 2 * super::encoding::VALUE_STACK_BYTES;
// A handler that has passed its dry run must also fit on a thread that has used some of its stack.
const _: () = assert!(STACK_BYTES >= 2 * DRY_STACK_BYTES);
/// How long a handler may block a node's thread.
const INLINE_MAX: Duration = Duration::from_millis(50);
/// How long a handler may keep its caller waiting.
const HANDLER_MAX: Duration = Duration::from_secs(1);
/// How long a variant stays marked as slow. Its handlers then run only in the background.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// How long a variant that works only outside a sandbox has no dry runs.
const BYPASS_FOR: Duration = Duration::from_secs(60);
/// The most abandoned threads of one message type that may still be running. A message of that type
/// then needs a successful dry run.
const ABANDONED_MAX: u64 = 4;
/// The number of consecutive fast dry runs that make a clean record.
const CLEAN: u64 = 8;
/// Optional dry runs take at most a thread's time divided by this, averaged over [`BUDGET_WINDOW`].
const BUDGET_DIVISOR: u32 = 100;
const BUDGET_WINDOW: Duration = Duration::from_secs(2);

static LOG: LazyLock<LogLimiter> = LazyLock::new(|| LogLimiter::of(8));
/// Stands for the type of all [fallback](MessageType::has_fallback) calls. They thus have their own
/// records, abandoned threads and culprit, and nothing that a first call has left refuses them.
static FALLBACK: LazyLock<MessageType> =
    LazyLock::new(|| MessageType::new("@fallback", |_| Ok(Handled::default())));

thread_local! {
    /// The time from which this thread can afford another optional dry run.
    static AFFORDABLE_FROM: Cell<Option<Instant>> = const { Cell::new(None) };
    pub(super) static IS_SUPERVISED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread runs the handlers of a real node, unlike that of a simulation or a checker.
pub(super) fn is_supervised() -> bool {
    IS_SUPERVISED.get()
}

/// Whether a message could cause a needless fork, because the node has not read the quarantine yet.
#[must_use]
pub fn awaits_quarantine(entities: EntityTypes) -> bool {
    let mut messages = entities.iter().flat_map(|kind| &kind.messages);
    entities.waiter() != Waiter::Unlimited
        && Policy::current().dry_runs == DryRuns::Suspect
        && messages.any(|message| !message.figures.is_trust_known.load(Relaxed))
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
    IS_SUPERVISED.set(true);
    while watchdog::crashed_thread().is_some() {
        // No thread or sandbox can start until the process has restarted. The peers take over.
        if watchdog::has_job_crashed() && handling.waiter != Waiter::Caller {
            // The node's thread has yet to bury that job.
            return Err(HandlingError::Slow);
        }
        std::thread::park();
    }
    if handling.failure.is_some() {
        return supervise_fallback(type_name, handling, handler);
    }
    let record = handling.message.figures.variants.of(variant_of(handling.body, handling.form));
    let message = Supervised { type_name, handling, handler, record };
    if handling.waiter == Waiter::Caller {
        return message.in_background();
    }
    if turn_budget::is_used_up() {
        return Err(HandlingError::Slow);
    }
    let began = Instant::now();
    let end = message.inline(began);
    let took = began.elapsed();
    turn_budget::spend(took);
    handling.message.figures.note_inline_time(took.min(INLINE_MAX));
    end
}

/// A fallback call runs in the background, where it has the whole time limit.
fn supervise_fallback(
    type_name: &'static str,
    handling: &Handling<'_>,
    handler: Handler,
) -> Result<Handled, HandlingError> {
    if handling.waiter != Waiter::Caller {
        return Err(HandlingError::Slow);
    }
    // Without `tries_left`, the time-out of this try does not apply.
    let handling = &Handling { message: &FALLBACK, tries_left: None, ..*handling };
    let record = FALLBACK.figures.variants.of(0);
    Supervised { type_name, handling, handler, record }.in_background()
}

impl Supervised<'_> {
    /// Whether the policy lets this message have a dry run.
    fn may_fork(&self, now: Instant) -> bool {
        let figures = &self.handling.message.figures;
        match Policy::current().dry_runs {
            // The libraries of macOS may abort in a fork, which would look like a handler's crash.
            _ if crate::platform::IS_PORTABLE => false,
            DryRuns::Sampled => true,
            DryRuns::Suspect => {
                self.handling.is_suspect
                    || !figures.is_trusted.load(Relaxed)
                    || figures.abandoned.load(Relaxed) >= ABANDONED_MAX
                    || is_wary(now)
            }
            DryRuns::Never => false,
        }
    }

    fn inline(&self, now: Instant) -> Result<Handled, HandlingError> {
        let clean_runs = match VariantRecord::load(self.record, now) {
            VariantRecord::Fast(runs) => runs,
            VariantRecord::SlowUntil(_) => return Err(HandlingError::Slow),
            VariantRecord::BypassUntil(_) => return self.without_sandbox(),
        };
        let is_optional = clean_runs == CLEAN
            && self.handling.waiter == Waiter::Thread
            && self.handling.message.figures.is_trusted.load(Relaxed)
            && !is_wary(now);
        let affordable_from = AFFORDABLE_FROM.get();
        if is_optional && affordable_from.is_some_and(|from| from > now) {
            return self.run_here(now);
        }
        let charge = || {
            if is_optional {
                let from = affordable_from.max(now.checked_sub(BUDGET_WINDOW)).unwrap_or(now);
                AFFORDABLE_FROM.set(Some(from + now.elapsed() * BUDGET_DIVISOR));
            }
        };
        if !self.may_fork(now) {
            let end = self.without_sandbox();
            charge();
            let clean_runs = match end {
                // One timeout of a variant that has been fast may come from a busy host.
                Err(HandlingError::Slow) => (clean_runs > 0).then_some(0),
                Err(HandlingError::NeedsRows(_)) => None,
                _ => Some(CLEAN.min(clean_runs + 1)),
            };
            clean_runs.into_iter().for_each(|runs| VariantRecord::Fast(runs).store(self.record));
            return end;
        }
        if Policy::current().dry_runs == DryRuns::Suspect
            && !self.handling.is_suspect
            && !self.handling.message.figures.is_trust_known.load(Relaxed)
        {
            // This node has just started. The caller's node knows the quarantine, and need not fork.
            return Err(HandlingError::Slow);
        }
        let dry_run = sandbox::dry_run(self.handling, self.handler, Limit::Elapsed(INLINE_MAX));
        charge();
        match dry_run {
            DryRun::Returned { is_incomplete } => {
                let handling = &Handling { is_dry_run_incomplete: is_incomplete, ..*self.handling };
                let end = Supervised { handling, ..*self }.run_here(Instant::now());
                let is_unchanged =
                    VariantRecord::load(self.record, now) == VariantRecord::Fast(clean_runs);
                // An incomplete run says nothing about the code after its read.
                if is_unchanged && !matches!(end, Err(HandlingError::NeedsRows(_))) {
                    VariantRecord::Fast(CLEAN.min(clean_runs + 1)).store(self.record);
                }
                end
            }
            DryRun::Unavailable if is_optional => self.run_here(Instant::now()),
            DryRun::Unavailable => self.without_sandbox(),
            DryRun::Crashed(why) => Err(self.fault(&why, RefusalCause::Permanent)),
            DryRun::TimedOut { .. } => {
                if self.handling.waiter == Waiter::ThreadInDoubt {
                    // The message may be blocking the node that had it first.
                    quarantine::raise_alarm(self.handling.message);
                }
                // One timeout of a variant that has been fast may come from a busy host.
                if clean_runs > 0 {
                    VariantRecord::Fast(0).store(self.record);
                } else {
                    self.slow("takes longer than 50 ms");
                }
                Err(HandlingError::Slow)
            }
        }
    }

    fn without_sandbox(&self) -> Result<Handled, HandlingError> {
        match self.on_thread(Limit::Elapsed(INLINE_MAX)) {
            ThreadOutcome::Ended(end) => end,
            ThreadOutcome::Crashed => Err(self.fault(watchdog::CRASH, RefusalCause::Permanent)),
            ThreadOutcome::NotBegun => Err(HandlingError::Slow),
            ThreadOutcome::GivenUp => {
                self.slow("takes longer than 50 ms");
                Err(HandlingError::Slow)
            }
        }
    }

    /// Runs a handler that has had no successful dry run. A thread protects the node from a hang, but
    /// a crash restarts the process.
    fn on_thread(&self, limit: Limit) -> ThreadOutcome {
        let Handling { name, message, .. } = self.handling;
        // A crash in a fallback call also stops the first call, or the two would crash in turn.
        let is_this = |it: &&Culprit| {
            (it.message == message.name || (message.has_fallback && it.message == FALLBACK.name))
                && it.key.split_once('/') == Some((self.type_name, name))
        };
        if let Some(culprit) = last_culprit().filter(is_this) {
            return ThreadOutcome::Ended(Err(
                self.refusal(&culprit.reason, RefusalCause::Permanent)
            ));
        }
        if message.figures.abandoned.load(Relaxed) >= ABANDONED_MAX {
            return ThreadOutcome::GivenUp;
        }
        // A slow handler may yet crash, so no other node may run the message untried.
        run_on_thread(self.type_name, self.handling, self.handler, limit, || {
            quarantine::raise_alarm(message)
        })
    }

    fn run_here(&self, began: Instant) -> Result<Handled, HandlingError> {
        let Handling { name, message, .. } = self.handling;
        let watched = Watched::handler(self.type_name, name, message.name);
        let end = (self.handler)(self.handling);
        drop(watched);
        let took = began.elapsed();
        message.figures.note_run(&end, took);
        if took > INLINE_MAX {
            self.slow(&format!("took {} ms", took.as_millis()));
        }
        end
    }

    fn in_background(&self) -> Result<Handled, HandlingError> {
        const TOO_SLOW: &str = "takes longer than 1 s, so it was abandoned";
        const WAITS: &str = "waits for longer than 1 s in its dry run";
        let this_try = Try::of(self.handling);
        let timeout_of = |it: Option<Try>| TIMEOUTS.lock().of(Instant::now(), it?);
        match timeout_of(this_try) {
            Some(Timeout::InSandbox) => return Err(self.refusal(WAITS, RefusalCause::Failure)),
            Some(Timeout::Final) => return Err(self.refusal(TOO_SLOW, RefusalCause::Failure)),
            None => {}
        }
        let is_deferred = timeout_of(this_try.map(Try::previous)) == Some(Timeout::InSandbox);
        let limit = Limit::Own(HANDLER_MAX);
        // The message may become suspect during this wait.
        handler_slots::hold();
        let dry_run = match VariantRecord::load(self.record, Instant::now()) {
            VariantRecord::BypassUntil(_) => DryRun::Unavailable,
            _ if !self.may_fork(Instant::now()) => DryRun::Unavailable,
            _ if is_deferred => DryRun::TimedOut { was_blocked: true },
            VariantRecord::Fast(_) | VariantRecord::SlowUntil(_) => {
                let is_trusted = self.handling.message.figures.is_trusted.load(Relaxed);
                let _share = (!is_trusted).then(handler_slots::hold_distrusted);
                sandbox::dry_run(self.handling, self.handler, limit)
            }
        };
        let outcome = match dry_run {
            DryRun::Returned { is_incomplete } => {
                let handling = &Handling { is_dry_run_incomplete: is_incomplete, ..*self.handling };
                run_on_thread(self.type_name, handling, self.handler, limit, || ())
            }
            DryRun::Unavailable => self.on_thread(limit),
            DryRun::Crashed(why) => return Err(self.fault(&why, RefusalCause::Permanent)),
            DryRun::TimedOut { was_blocked: false } => ThreadOutcome::GivenUp,
            // The handler may need threads that a sandbox lacks, such as those of a thread pool.
            DryRun::TimedOut { was_blocked: true } => {
                let defer = |it| TIMEOUTS.lock().defer(Instant::now(), it);
                if !is_deferred && this_try.is_some_and(defer) {
                    return Err(self.refusal(WAITS, RefusalCause::Failure));
                }
                let outcome = self.on_thread(limit);
                this_try.into_iter().for_each(|it| TIMEOUTS.lock().remove(it));
                if matches!(outcome, ThreadOutcome::Ended(Ok(_) | Err(HandlingError::NeedsRows(_))))
                {
                    VariantRecord::BypassUntil(millis(Instant::now() + BYPASS_FOR))
                        .store(self.record);
                }
                outcome
            }
        };
        match outcome {
            ThreadOutcome::Ended(end) => end,
            ThreadOutcome::Crashed => Err(self.fault(watchdog::CRASH, RefusalCause::Permanent)),
            ThreadOutcome::NotBegun => {
                Err(self.refusal("could not get a thread in time", RefusalCause::Failure))
            }
            ThreadOutcome::GivenUp => {
                if let Some(this_try) = this_try {
                    TIMEOUTS.lock().add(Instant::now(), this_try, Timeout::Final);
                }
                self.slow(TOO_SLOW);
                Err(self.fault(TOO_SLOW, RefusalCause::Failure))
            }
        }
    }

    fn refusal(&self, why: &str, cause: RefusalCause) -> HandlingError {
        let Handling { name, message, .. } = self.handling;
        let why = format!("{} {why}", message.name);
        HandlingError::Refused(HandlerRefusal::new(self.type_name, name, why, cause))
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
        VariantRecord::SlowUntil(millis(Instant::now() + SLOW_FOR)).store(self.record);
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

#[cfg(test)]
mod tests;
