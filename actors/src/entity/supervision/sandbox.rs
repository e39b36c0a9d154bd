//! Sandboxes: forked copies of this process, in which handlers have their dry runs.
//!
//! A sandbox has the program's code and a snapshot of its memory, but none of its open files. It
//! serves one dry run after another over a socket, which is also its standard error. A request is
//! the handler's address and its input. The response is the byte [`DONE`] or [`INCOMPLETE`], or the
//! end of the stream after the last words of a crash.
//!
//! A fork has none of the parent's other threads, but copies the locks that they hold. A handler that
//! waits in a sandbox may therefore work in the node.

#![expect(unsafe_code, reason = "fork has no safe interface")]

use super::{DRY_STACK_BYTES, DryRuns, Policy};
use super::{
    LOG,
    input::HandlerInput,
    own_time::{Limit, Stopwatch, TICK},
    watchdog,
};
use crate::{
    common::{cgroup, open_files},
    platform::{
        self,
        procfs::{self, status_bytes},
    },
};
use nix::{
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{ForkResult, Pid, alarm, fork},
};
use parking_lot::Mutex;
use simpledynamo_data::entity::{Handler, Handling, HandlingError};
use std::{
    fs,
    io::{self, ErrorKind, Read, Write},
    os::{fd::AsRawFd, unix::net::UnixStream},
    panic, thread,
    time::{Duration, Instant},
};

/// Ends a response. It never occurs in UTF-8.
const DONE: u8 = 0xff;
/// The same for a handler that needs further rows.
const INCOMPLETE: u8 = 0xfe;
/// A sandbox may add half of the cgroup's free memory to its snapshot, within these bounds.
const MEMORY_BYTES: (u64, u64) = (32 << 20, 1 << 30);
/// Unless dry runs are sampled, an unused sandbox ends after this time.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// A sandbox is replaced at this age, because its snapshot pins the pages that the node has since
/// changed.
const AGE_MAX: Duration = Duration::from_secs(30);
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// A sandbox that cannot start its thread ends after this many seconds, also if its node has died.
const START_SECONDS: u32 = 10;
/// How much of a crashed sandbox's output is kept.
const LAST_WORDS_BYTES: usize = 1_024;
/// The standard library prints this before it aborts for lack of memory.
const OUT_OF_MEMORY: &str = "memory allocation of";

pub(super) enum DryRun {
    /// The handler has returned or panicked.
    Returned {
        /// Whether it has stopped at a row that was not loaded.
        is_incomplete: bool,
    },
    /// The text continues a sentence whose subject is the message.
    Crashed(String),
    TimedOut {
        /// Whether the handler was waiting, perhaps for a thread or a lock of the parent.
        was_blocked: bool,
    },
    /// The system gave this process no sandbox.
    Unavailable,
}

struct Sandbox {
    pid: Pid,
    socket: UnixStream,
    forked: Instant,
    used: Instant,
    /// The anonymous memory of the snapshot, and the limit on further memory.
    snapshot_bytes: u64,
    memory_bytes: u64,
}

struct SandboxPool {
    idle: Vec<Sandbox>,
    /// The processes that have been told to end.
    unreaped: Vec<Pid>,
    /// No fork is tried until then, after one has failed.
    paused_until: Option<Instant>,
}

static POOL: Mutex<SandboxPool> =
    Mutex::new(SandboxPool { idle: Vec::new(), unreaped: Vec::new(), paused_until: None });

/// Runs the handler in a sandbox for at most `limit`, and discards its result.
pub(super) fn dry_run(handling: &Handling<'_>, handler: Handler, limit: Limit) -> DryRun {
    let idle = POOL.lock().idle.pop();
    let request = postcard::to_vec(&(handler as usize, HandlerInput::of(handling)));
    let run = |mut sandbox: Sandbox| {
        let outcome = sandbox.run(request.as_deref().unwrap_or_default(), limit);
        let mut pool = POOL.lock();
        if matches!(outcome, DryRun::Returned { .. }) {
            pool.idle.push(Sandbox { used: Instant::now(), ..sandbox });
        } else {
            pool.unreaped.push(sandbox.pid);
            // The next try must see the program's current memory, which may have changed.
            pool.retire(|_| true);
        }
        outcome
    };
    match idle.map(run) {
        // An idle sandbox may have been killed.
        None | Some(DryRun::Unavailable) => start(limit).map_or(DryRun::Unavailable, run),
        Some(outcome) => outcome,
    }
}

/// Ends old sandboxes, and reaps those that have ended. Call it periodically.
pub(super) fn tidy() {
    let mut pool = POOL.lock();
    let idle_max = if Policy::current().dry_runs == DryRuns::Sampled { AGE_MAX } else { IDLE_MAX };
    pool.retire(|sandbox| sandbox.forked.elapsed() > AGE_MAX || sandbox.used.elapsed() > idle_max);
    let is_alive = |pid| waitpid(pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive);
    pool.unreaped.retain(|pid| is_alive(*pid));
}

impl SandboxPool {
    /// An idle sandbox ends when its socket is closed.
    fn retire(&mut self, is_old: impl Fn(&Sandbox) -> bool) {
        self.unreaped.extend(self.idle.extract_if(.., |it| is_old(it)).map(|sandbox| sandbox.pid));
    }
}

/// Only the kind of `limit` matters.
fn start(limit: Limit) -> Option<Sandbox> {
    watchdog::start();
    if POOL.lock().paused_until.is_some_and(|until| until > Instant::now()) {
        return None;
    }
    let failed = |error: &io::Error| {
        POOL.lock().paused_until = Some(Instant::now() + Duration::from_secs(1));
        LOG.warn(|| format!("handlers have no dry run, because no process can be forked: {error}"));
    };
    let limit = match limit {
        Limit::Elapsed(_) => Limit::Elapsed(START_TIMEOUT),
        Limit::Own(_) => Limit::Own(START_TIMEOUT),
    };
    // A second try helps if the first has copied a lock that starting a thread needs.
    Sandbox::fork(limit).or_else(|_| Sandbox::fork(limit)).inspect_err(failed).ok()
}

impl Sandbox {
    fn fork(limit: Limit) -> io::Result<Sandbox> {
        let (socket, theirs) = open_files::with_reserve(UnixStream::pair)?;
        socket.set_write_timeout(Some(START_TIMEOUT))?;
        socket.set_read_timeout(Some(TICK))?;
        let free = cgroup::memory().map_or(u64::MAX, |memory| memory.free);
        let memory_bytes = (free / 2).clamp(MEMORY_BYTES.0, MEMORY_BYTES.1);
        // SAFETY: the child uses only its own copy of memory, and never returns from `serve`. The C
        // library makes its allocator usable after a fork. Any other lock can only block the child.
        let pid = match unsafe { fork() }? {
            ForkResult::Child => {
                drop(socket);
                serve(theirs, memory_bytes)
            }
            ForkResult::Parent { child } => child,
        };
        drop(theirs);
        let (now, snapshot_bytes) = (Instant::now(), status_bytes(pid, "RssAnon:").unwrap_or(0));
        let mut sandbox =
            Sandbox { pid, socket, forked: now, used: now, snapshot_bytes, memory_bytes };
        if matches!(sandbox.response(limit), DryRun::Returned { .. }) {
            return Ok(sandbox);
        }
        POOL.lock().unreaped.push(pid);
        Err(io::Error::other("the process did not start"))
    }

    fn run(&mut self, request: &[u8], limit: Limit) -> DryRun {
        let frame = [&request.len().to_ne_bytes()[..], request].concat();
        match self.socket.write_all(&frame) {
            Ok(()) => self.response(limit),
            // The sandbox ends once its socket is closed.
            Err(_) => DryRun::Unavailable,
        }
    }

    fn response(&mut self, limit: Limit) -> DryRun {
        let mut stopwatch = Stopwatch::start();
        let mut output = Vec::new();
        let mut buffer = [0; 512];
        loop {
            match self.socket.read(&mut buffer) {
                Ok(0) => return DryRun::Crashed(describe_crash(&output, self.memory_bytes)),
                Ok(read) => output.extend(buffer.iter().take(read)),
                Err(error)
                    if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {}
                Err(_) => return DryRun::Unavailable,
            }
            if let Some(end @ (DONE | INCOMPLETE)) = output.last().copied() {
                return DryRun::Returned { is_incomplete: end == INCOMPLETE };
            }
            // A backtrace may follow this message.
            if String::from_utf8_lossy(&output).contains(OUT_OF_MEMORY) {
                output = OUT_OF_MEMORY.into();
            }
            output.drain(..output.len().saturating_sub(LAST_WORDS_BYTES));
            // `RLIMIT_DATA` misses the address space that an allocator has reserved before the fork.
            if status_bytes(self.pid, "RssAnon:") > Some(self.snapshot_bytes + self.memory_bytes) {
                let _ = kill(self.pid, Signal::SIGKILL);
                return DryRun::Crashed(describe_crash(
                    OUT_OF_MEMORY.as_bytes(),
                    self.memory_bytes,
                ));
            }
            stopwatch.tick(|| procfs::usage_of_process(self.pid));
            if stopwatch.has_reached(limit) {
                let was_blocked =
                    procfs::usage_of_process(self.pid).is_some_and(|it| !it.is_runnable);
                // The stream has not ended, so the pid is still this sandbox's.
                let _ = kill(self.pid, Signal::SIGKILL);
                return DryRun::TimedOut { was_blocked };
            }
        }
    }
}

fn describe_crash(output: &[u8], memory_bytes: u64) -> String {
    let output = String::from_utf8_lossy(output);
    if output.contains("stack overflow") {
        format!("overflows its stack of {} MiB: is a recursion endless?", DRY_STACK_BYTES >> 20)
    } else if output.contains(OUT_OF_MEMORY) {
        format!("needs more than {} MiB of memory", memory_bytes >> 20)
    } else {
        let last_words = output.split_whitespace().collect::<Vec<_>>().join(" ");
        let colon = if last_words.is_empty() { "" } else { ": " };
        format!("ends its process{colon}{last_words}")
    }
}

/// The main function of a sandbox.
fn serve(socket: UnixStream, memory_bytes: u64) -> ! {
    isolate(&socket, memory_bytes);
    alarm::set(START_SECONDS);
    let mut hang_up = libc::pollfd { fd: socket.as_raw_fd(), events: 0, revents: 0 };
    let worker = thread::Builder::new().stack_size(DRY_STACK_BYTES).spawn(move || {
        let _ = panic::catch_unwind(|| serve_requests(socket));
        exit()
    });
    // A handler that never returns must end with its node, which closes the socket.
    // SAFETY: the pointer is that of one valid entry.
    while worker.is_ok() && unsafe { libc::poll(&raw mut hang_up, 1, -1) } < 0 {}
    exit()
}

fn exit() -> ! {
    // SAFETY: `_exit` runs none of the parent's exit handlers.
    unsafe { libc::_exit(0) }
}

fn serve_requests(mut socket: UnixStream) -> io::Result<()> {
    alarm::cancel();
    socket.write_all(&[DONE])?;
    loop {
        let mut length = 0_usize.to_ne_bytes();
        socket.read_exact(&mut length)?;
        let mut request = vec![0; usize::from_ne_bytes(length)];
        socket.read_exact(&mut request)?;
        let (address, input): (usize, HandlerInput) =
            postcard::from_bytes(&request).map_err(io::Error::other)?;
        // SAFETY: only the parent has the socket. It sent the address of a `Handler`, and this
        // process has the same code at the same addresses.
        let handler = unsafe { std::mem::transmute::<usize, Handler>(address) };
        let is_incomplete = matches!(input.execute(handler), Err(HandlingError::NeedsRows(_)));
        socket.write_all(&[if is_incomplete { INCOMPLETE } else { DONE }])?;
    }
}

/// Detaches a new sandbox from its parent's files and signal handlers, and limits its memory. The
/// parent's locks on files and its listening sockets must end with the parent.
fn isolate(socket: &UnixStream, memory_bytes: u64) {
    let own = socket.as_raw_fd();
    // The program may have used up the descriptors below the node's reserve.
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    let null = fs::File::options().read(true).write(true).open("/dev/null");
    let null = null.map_or(own, std::os::fd::IntoRawFd::into_raw_fd);
    let open = procfs::numbers("self/fd").unwrap_or_default();
    // SAFETY: the owners of these descriptors are on the parent's threads, or on this thread's stack
    // below `serve`, which never returns. The calls change no memory.
    unsafe {
        for (from, to) in [(null, 0), (null, 1), (own, 2)] {
            libc::dup2(from, to);
        }
        for descriptor in open.into_iter().filter(|it| *it > 2 && *it != own) {
            libc::close(descriptor);
        }
        for signal in [libc::SIGABRT, libc::SIGALRM, libc::SIGCHLD] {
            libc::signal(signal, libc::SIG_DFL);
        }
        // These are meant for the node, and would make a dry run look like a crash.
        for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
            libc::signal(signal, libc::SIG_IGN);
        }
    }
    if let Some(data) = status_bytes(Pid::this(), "VmData:") {
        // A thread's stack counts as data.
        let limit = data + memory_bytes + DRY_STACK_BYTES as u64;
        let _ = setrlimit(Resource::RLIMIT_DATA, limit, limit);
    }
    platform::mark_as_sandbox();
}
