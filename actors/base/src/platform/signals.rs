//! Signal dispositions, and the termination of process 1.
//!
//! The kernel discards a signal for process 1 of a container unless it is handled or blocked. A node
//! therefore has a handler that exits while no store is open, and blocks the signals across `exec`.

#![expect(unsafe_code, reason = "a signal handler has no safe interface")]

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use std::{
    io, mem, process, ptr,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
};

/// SIGALRM ends a crashed process that the watchdog cannot restart.
const TERMINATING: [Signal; 3] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGALRM];

static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
/// Whether the event loop handles SIGTERM and SIGINT. Its handler also calls [`on_signal`].
static IS_DEFERRED: AtomicBool = AtomicBool::new(false);
static WAS_RECEIVED: AtomicBool = AtomicBool::new(false);

fn disposition(signal: Signal) -> libc::sighandler_t {
    // SAFETY: zeros are a valid `sigaction`, and without a new action the call only fills it in.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(signal as i32, ptr::null(), &raw mut action);
        action.sa_sigaction
    }
}

/// Whether SIGHUP is ignored, as under `nohup`.
#[must_use]
pub fn hangup_ignored() -> bool {
    disposition(Signal::SIGHUP) == libc::SIG_IGN
}

/// Makes the terminating signals end process 1, as they end any other process by default.
pub fn exit_on_termination() -> io::Result<()> {
    if process::id() != 1 {
        return Ok(());
    }
    let action =
        SigAction::new(SigHandler::Handler(on_signal), SaFlags::SA_RESTART, SigSet::empty());
    for signal in TERMINATING.into_iter().filter(|it| disposition(*it) == libc::SIG_DFL) {
        // SAFETY: `on_signal` is async-signal-safe.
        unsafe { sigaction(signal, &action) }?;
    }
    IS_INSTALLED.store(true, SeqCst);
    Ok(SigSet::from_iter(TERMINATING).thread_unblock()?)
}

/// Leaves SIGTERM and SIGINT to the handlers that the caller has registered for a clean shutdown.
pub fn defer_termination() {
    IS_DEFERRED.store(true, SeqCst);
}

/// Exits if a deferred signal has arrived. A later signal stays pending until the new program calls
/// [`exit_on_termination`].
pub fn prepare_exec() {
    if !IS_INSTALLED.load(SeqCst) {
        return;
    }
    IS_DEFERRED.store(false, SeqCst);
    // The call fails only for invalid arguments.
    let _ = SigSet::from_iter(TERMINATING).thread_block();
    if WAS_RECEIVED.load(SeqCst) {
        exit(0);
    }
}

extern "C" fn on_signal(signal: i32) {
    if signal == libc::SIGALRM {
        exit(128 + signal);
    }
    WAS_RECEIVED.store(true, SeqCst);
    if !IS_DEFERRED.load(SeqCst) {
        exit(0);
    }
}

fn exit(code: i32) -> ! {
    // SAFETY: `_exit` is async-signal-safe, and runs no exit handlers.
    unsafe { libc::_exit(code) }
}
