//! Watchdog: restarts the process when a user's code crashes, or blocks a node's thread.
//!
//! A stack overflow ends in `abort`. The handler of that signal parks the thread, and the watchdog
//! executes the program again with the same arguments. To the store and the peers that is a crash.
//! An environment variable tells the new process the [`Culprit`].

#![expect(unsafe_code, reason = "a signal handler has no safe interface")]

use super::{Policy, SelfRestart};
use super::{quarantine, sandbox};
use crate::platform::{self, procfs};
use nix::{
    sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction},
    unistd::{self, alarm},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    cell::{Cell, OnceCell},
    env, io,
    os::unix::process::CommandExt,
    process::{self, Command},
    ptr,
    sync::{
        Arc, LazyLock, Once, OnceLock, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
        mpsc,
    },
    thread,
    time::{Duration, SystemTime},
};

pub(super) const CRASH: &str =
    "crashed a node, probably by an aborting panic or an endless recursion";
const TICK: Duration = Duration::from_millis(100);
/// A handler counts as hanging after this many ticks. Ticks do not pass while the process is paused.
const HANG_TICKS: u32 = 30;
/// Other nodes are warned of a handler after this many ticks. A pause of the host causes two.
const ALARM_TICKS: u32 = 3;
/// A crashed node stays silent for this long, so that its peers suspect it before its clients lose
/// their connections and resend the message there.
const SUSPICION_DELAY: Duration = Duration::from_millis(500);
/// After the crash of a job, the restart waits this many further ticks for the job's burial. Its lease
/// ends with this process, and another node would then run it.
const BURIAL_TICKS: u32 = 30;
/// The process ends after this many seconds if the crashed thread's locks prevent a restart.
const RESTART_SECONDS: u32 = 10;
const SIGNAL_STACK_BYTES: usize = 64 * 1024;
const CULPRIT_VARIABLE: &str = "DYNAMO_CULPRIT";
/// A later restart keeps the environment, and must not report the culprit again.
const CULPRIT_TTL: Duration = Duration::from_mins(2);
/// Longer keys are cut, to fit into the environment.
const KEY_CHARS_MAX: usize = 4_096;

/// The message or job for which this process was restarted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Culprit {
    pub key: String,
    /// Empty for a job.
    pub message: String,
    /// Continues a sentence whose subject is the message.
    pub reason: String,
    pid: u32,
    at: SystemTime,
}

#[must_use]
pub fn last_culprit() -> Option<&'static Culprit> {
    static CULPRIT: LazyLock<Option<Culprit>> =
        LazyLock::new(|| serde_json::from_str(&env::var(CULPRIT_VARIABLE).ok()?).ok());
    let is_recent = |it: &Culprit| it.at.elapsed().is_ok_and(|age| age < CULPRIT_TTL);
    CULPRIT.as_ref().filter(|culprit| culprit.pid == process::id() && is_recent(culprit))
}

/// The user's code that one thread runs.
#[derive(Default)]
struct ThreadActivity {
    thread: usize,
    is_running: bool,
    key: String,
    /// Empty for a job.
    message: &'static str,
    /// How long the code has blocked a node's thread. `None` on other threads.
    ticks: Option<Ticks>,
}

#[derive(Default)]
struct Ticks {
    blocked: u32,
    /// The ticks that count toward a restart.
    busy: u32,
}

static THREADS: Mutex<Vec<Weak<Mutex<ThreadActivity>>>> = Mutex::new(Vec::new());
/// The id of the thread that has crashed, or 0.
static CRASHED: AtomicUsize = AtomicUsize::new(0);
/// Whether that thread has run a job.
static HAS_JOB_CRASHED: AtomicBool = AtomicBool::new(false);
static CRASHED_JOB: OnceLock<CrashedJob> = OnceLock::new();

/// The job for which this process is about to restart.
#[derive(Debug)]
pub struct CrashedJob {
    pub key: String,
    is_buried: AtomicBool,
}

impl CrashedJob {
    #[must_use]
    pub fn current() -> Option<&'static CrashedJob> {
        CRASHED_JOB.get()
    }

    /// Continues a sentence whose subject is the job.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        CRASH
    }

    /// Lets the restart go on.
    pub fn note_buried(&self) {
        self.is_buried.store(true, SeqCst);
    }
}

thread_local! {
    static ACTIVITY: OnceCell<(Arc<Mutex<ThreadActivity>>, SignalStack)> = const { OnceCell::new() };
    /// A copy of `is_running` that the signal handler can read.
    static IS_WATCHED: Cell<bool> = const { Cell::new(false) };
    static IS_JOB_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks the current thread as running a user's code, until it is dropped.
pub struct Watched(());

impl Watched {
    pub(super) fn handler(type_name: &str, name: &str, message: &'static str) -> Watched {
        Watched::begin([type_name, "/", name], message, Some(Ticks::default()))
    }

    /// Watches for a crash of a handler that has its own thread.
    pub(super) fn background(type_name: &str, name: &str, message: &'static str) -> Watched {
        Watched::begin([type_name, "/", name], message, None)
    }

    /// Watches for a crash of the job with this key.
    #[must_use]
    pub fn job(key: &str) -> Watched {
        IS_JOB_THREAD.set(true);
        Watched::begin([key, "", ""], "", None)
    }

    fn begin(key: [&str; 3], message: &'static str, ticks: Option<Ticks>) -> Watched {
        ACTIVITY.with(|activity| {
            let mut activity =
                activity.get_or_init(|| (register(), SignalStack::install())).0.lock();
            (activity.is_running, activity.message, activity.ticks) = (true, message, ticks);
            activity.key.clear();
            activity.key.extend(key);
        });
        IS_WATCHED.set(true);
        Watched(())
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        IS_WATCHED.set(false);
        ACTIVITY.with(|activity| activity.get().map(|it| it.0.lock().is_running = false));
    }
}

/// A thread's stack for signal handlers. That of the standard library has no room for the nested
/// signal of a stack overflow.
struct SignalStack {
    _memory: Vec<u8>,
}

impl SignalStack {
    fn install() -> SignalStack {
        let mut memory = Vec::<u8>::with_capacity(SIGNAL_STACK_BYTES);
        let stack = libc::stack_t {
            ss_sp: memory.as_mut_ptr().cast(),
            ss_flags: 0,
            ss_size: SIGNAL_STACK_BYTES,
        };
        // SAFETY: nothing else uses the memory, and `drop` disables the stack before it is freed.
        unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
        SignalStack { _memory: memory }
    }
}

impl Drop for SignalStack {
    fn drop(&mut self) {
        let stack =
            libc::stack_t { ss_sp: ptr::null_mut(), ss_flags: libc::SS_DISABLE, ss_size: 0 };
        // SAFETY: a disabled stack is not accessed.
        unsafe { libc::sigaltstack(&raw const stack, ptr::null_mut()) };
    }
}

pub(super) fn crashed_thread() -> Option<usize> {
    Some(CRASHED.load(SeqCst)).filter(|thread| *thread != 0)
}

pub(super) fn has_job_crashed() -> bool {
    HAS_JOB_CRASHED.load(SeqCst)
}

/// The key and the message of each handler that blocks a node's thread.
pub(super) fn blocking_handlers() -> Vec<(String, &'static str)> {
    let threads = Vec::from_iter(THREADS.lock().iter().filter_map(Weak::upgrade));
    let handler_of = |activity: &Arc<Mutex<ThreadActivity>>| {
        let ThreadActivity { is_running, key, message, ticks, .. } = &*activity.lock();
        (*is_running && ticks.as_ref()?.blocked >= ALARM_TICKS).then(|| (key.clone(), *message))
    };
    threads.iter().filter_map(handler_of).collect()
}

fn register() -> Arc<Mutex<ThreadActivity>> {
    start();
    let thread = platform::thread_id();
    let activity = Arc::new(Mutex::new(ThreadActivity { thread, ..ThreadActivity::default() }));
    let mut threads = THREADS.lock();
    threads.retain(|other| other.strong_count() > 0);
    threads.push(Arc::downgrade(&activity));
    activity
}

/// Starts the watchdog, unless it runs already.
pub(super) fn start() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let (started, has_started) = mpsc::channel();
        let main = move || {
            let _ = started.send(());
            watch();
        };
        if let Err(error) = thread::Builder::new().name("watchdog".to_owned()).spawn(main) {
            return log::warn!("handlers have no watchdog: {error}");
        }
        // After a stack overflow no thread can start, because the standard library's signal handler
        // keeps the lock on its table of threads.
        let _ = has_started.recv();
        let action =
            SigAction::new(SigHandler::Handler(on_abort), SaFlags::SA_ONSTACK, SigSet::empty());
        // SAFETY: `on_abort` calls only async-signal-safe functions, and the previous action is
        // restored as it was.
        unsafe {
            // A program that handles the signal itself keeps doing so.
            if let Ok(previous) = sigaction(Signal::SIGABRT, &action)
                && !matches!(previous.handler(), SigHandler::SigDfl)
            {
                let _ = sigaction(Signal::SIGABRT, &previous);
            }
        }
    });
}

extern "C" fn on_abort(signal: i32) {
    if IS_WATCHED.get() {
        alarm::set(RESTART_SECONDS);
        HAS_JOB_CRASHED.store(IS_JOB_THREAD.get(), SeqCst);
        CRASHED.store(platform::thread_id(), SeqCst);
        loop {
            unistd::pause();
        }
    }
    // SAFETY: both functions are async-signal-safe.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

fn watch() {
    loop {
        thread::sleep(TICK);
        let threads = Vec::from_iter(THREADS.lock().iter().filter_map(Weak::upgrade));
        for shared in threads {
            let mut activity = shared.lock();
            let policy = Policy::current().self_restart;
            if activity.thread == CRASHED.load(SeqCst) {
                let key = activity.key.clone();
                // The node's thread may need the lock until it has buried a job.
                drop(activity);
                delay_restart(key);
                restart(&shared.lock(), CRASH);
            }
            let (thread, is_running) = (activity.thread, activity.is_running);
            let Some(Ticks { blocked, busy }) = activity.ticks.as_mut().filter(|_| is_running)
            else {
                continue;
            };
            *blocked += 1;
            if *blocked % HANG_TICKS == ALARM_TICKS {
                quarantine::note_blocking();
            }
            *busy += u32::from(match policy {
                SelfRestart::Always => true,
                SelfRestart::UnlessWaiting => procfs::is_sleeping(thread) == Some(false),
                SelfRestart::Never => false,
            });
            if *busy >= HANG_TICKS {
                restart(&activity, "blocked a node for 3 s");
            } else if *blocked == HANG_TICKS {
                let ThreadActivity { key, message, .. } = &*activity;
                print(&format!(
                    "{key:?} {message} has held a node's thread for 3 s; the node serves again when it returns"
                ));
            }
        }
        sandbox::tidy();
    }
}

fn delay_restart(key: String) {
    let is_buried = AtomicBool::new(false);
    let job = has_job_crashed().then(|| CRASHED_JOB.get_or_init(|| CrashedJob { key, is_buried }));
    thread::sleep(SUSPICION_DELAY);
    for _ in 0..BURIAL_TICKS {
        if job.is_some_and(|job| !job.is_buried.load(SeqCst)) {
            thread::sleep(TICK);
        }
    }
}

/// Writes to standard error, because the stopped thread may hold the logger's lock.
fn print(line: &str) {
    let _ = unistd::write(io::stderr(), format!("{line}\n").as_bytes());
}

fn restart(activity: &ThreadActivity, reason: &str) -> ! {
    let culprit = Culprit {
        key: activity.key.chars().take(KEY_CHARS_MAX).collect(),
        message: activity.message.to_owned(),
        reason: reason.to_owned(),
        pid: process::id(),
        at: SystemTime::now(),
    };
    let Culprit { key, message, .. } = &culprit;
    if Policy::current().self_restart == SelfRestart::Never {
        print(&format!("{key:?} {message} {reason}"));
        process::abort();
    }
    // The new process logs the culprit.
    print(&format!("{key:?} {message} {reason}: restarting"));
    let mut again = Command::new(platform::own_executable());
    let mut arguments = env::args_os();
    again.arg0(arguments.next().unwrap_or_default()).args(arguments);
    again.env(CULPRIT_VARIABLE, serde_json::to_string(&culprit).unwrap_or_default());
    alarm::cancel();
    platform::signals::prepare_exec();
    print(&format!("the process cannot restart itself: {}", again.exec()));
    process::abort()
}
