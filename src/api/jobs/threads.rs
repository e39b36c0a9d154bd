//! Job threads: one for each core runs the `async` functions, and a blocking try has its own.
//!
//! A future cannot leave its thread, so a function that blocks stalls the others there. The node's
//! thread notices that by unanswered pings, and passes that thread no further try.

use super::{
    JobCx,
    context::TryState,
    functions::{AsyncFunction, BlockingFunction, JobFunction, TryResult},
};
use crate::api::{JoinError, user_code};
use bytes::Bytes;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use simpledynamo_actors::entity::supervision::Watched;
use simpledynamo_protocol::record::Key;
use std::{
    cell::Cell,
    future::poll_fn,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_local,
    time::sleep,
};

pub(super) const PING_INTERVAL: Duration = Duration::from_millis(100);
/// A thread that has answered no ping for this long is blocked.
pub(super) const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// One blocked thread must not stop all jobs of a node.
const THREADS_MIN: usize = 2;
/// The result of a simulation must not depend on its host.
const SIMULATED_CORES: usize = 4;

pub(super) struct JobThreads {
    threads: Vec<JobThread>,
    /// False in a simulation, where all functions run on the node's thread.
    has_threads: bool,
    cores: usize,
}

pub(super) struct JobThread {
    /// `None` is a ping.
    tasks: mpsc::UnboundedSender<Option<JobTask>>,
    shared: Arc<ThreadState>,
    /// The sum of the intervals without an answer, which excludes the pauses of the process.
    silent_for: Cell<Duration>,
}

#[derive(Default)]
struct ThreadState {
    /// The tries that it runs, or that wait for it.
    load: AtomicUsize,
    has_ping: AtomicBool,
    /// The job that was polled last. It or a task that it has spawned is what blocks the thread.
    last_job: Mutex<Option<Key>>,
}

/// One call of a function.
pub(super) struct JobCall {
    pub(super) input: Bytes,
    pub(super) cx: JobCx,
    pub(super) timeout: Option<Duration>,
}

struct JobTask {
    function: AsyncFunction,
    call: JobCall,
    end: oneshot::Sender<TryResult>,
    load: Load,
}

/// Counts a try in the load of its thread.
struct Load(Arc<ThreadState>);

impl Load {
    fn of(thread: &Arc<ThreadState>) -> Load {
        thread.load.fetch_add(1, Relaxed);
        Load(thread.clone())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.load.fetch_sub(1, Relaxed);
    }
}

pub(super) struct RunningCall<'a> {
    /// Closes without a result if the function was withdrawn or dropped.
    pub(super) end: oneshot::Receiver<TryResult>,
    /// `None` for a blocking function, which cannot be dropped.
    pub(super) thread: Option<&'a JobThread>,
}

impl JobThreads {
    pub(super) fn start(has_threads: bool) -> Result<JobThreads, JoinError> {
        if !has_threads {
            let threads = vec![JobThread::start(false)?];
            return Ok(JobThreads { threads, has_threads, cores: SIMULATED_CORES });
        }
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads = (0..cores.max(THREADS_MIN)).map(|_| JobThread::start(true));
        Ok(JobThreads { threads: threads.collect::<Result<_, _>>()?, has_threads, cores })
    }

    pub(super) fn cores(&self) -> usize {
        self.cores
    }

    /// An `async` function goes to the least busy of the threads that answer.
    pub(super) fn call(&self, function: &JobFunction, call: JobCall) -> RunningCall<'_> {
        let (sender, end) = oneshot::channel();
        let function = match function {
            JobFunction::Async(function) => function.clone(),
            JobFunction::Blocking(function) => {
                return RunningCall {
                    end: self.call_blocking(function.clone(), call),
                    thread: None,
                };
            }
        };
        let thread = self
            .threads
            .iter()
            .min_by_key(|thread| (thread.silent_for.get(), thread.shared.load.load(Relaxed)));
        if let Some(JobThread { tasks, shared, .. }) = thread {
            // If the thread has ended, `sender` is dropped.
            let _ =
                tasks.send(Some(JobTask { function, call, end: sender, load: Load::of(shared) }));
        }
        RunningCall { end, thread }
    }

    fn call_blocking(
        &self,
        function: BlockingFunction,
        JobCall { input, cx, .. }: JobCall,
    ) -> oneshot::Receiver<TryResult> {
        let (sender, end) = oneshot::channel();
        let is_watched = self.has_threads;
        let run = move || {
            let state = cx.state.clone();
            if state.begin() {
                let result = guarded(&state, is_watched, || function(input, cx));
                let _ = sender.send(result.unwrap_or_else(panicked));
            }
        };
        if !self.has_threads {
            run();
        } else if let Err(JoinError(why)) = user_code::spawn("job", run) {
            let (sender, end) = oneshot::channel();
            let _ = sender.send(Err(why.into()));
            return end;
        }
        end
    }

    /// Must be called every [`PING_INTERVAL`]. Returns the blocked threads.
    pub(super) fn ping(&self) -> impl Iterator<Item = &JobThread> {
        for JobThread { tasks, shared, silent_for } in &self.threads {
            if shared.has_ping.load(Relaxed) {
                silent_for.update(|span| span + PING_INTERVAL);
                continue;
            }
            silent_for.set(Duration::ZERO);
            if shared.load.load(Relaxed) > 0 {
                shared.has_ping.store(true, Relaxed);
                let _ = tasks.send(None);
            }
        }
        self.threads.iter().filter(|thread| thread.silent_for() >= BLOCKED_AFTER)
    }

    pub(super) fn count(&self) -> usize {
        self.threads.len()
    }
}

impl JobThread {
    fn start(has_thread: bool) -> Result<JobThread, JoinError> {
        let (tasks, mut receiver) = mpsc::unbounded_channel::<Option<JobTask>>();
        let shared = Arc::<ThreadState>::default();
        let state = shared.clone();
        let main = async move {
            while let Some(task) = receiver.recv().await {
                match task {
                    Some(task) => drop(spawn_local(task.run(has_thread))),
                    None => state.has_ping.store(false, Relaxed),
                }
            }
        };
        if has_thread {
            user_code::spawn("jobs", move || actix::System::new().block_on(main))?;
        } else {
            spawn_local(main);
        }
        Ok(JobThread { tasks, shared, silent_for: Cell::default() })
    }

    pub(super) fn silent_for(&self) -> Duration {
        self.silent_for.get()
    }

    /// The key of the job that blocks the thread, if it is blocked.
    pub(super) fn blocker(&self) -> Option<Key> {
        self.shared.last_job.lock().clone()
    }
}

impl JobTask {
    async fn run(self, is_watched: bool) {
        let JobTask { function, call, mut end, load } = self;
        let state = call.cx.state.clone();
        let result = tokio::select! {
            biased;
            () = state.dropped() => return,
            // The node has stopped.
            () = end.closed() => return,
            result = call.run(function, &load.0, is_watched) => result,
        };
        if let Some(result) = result {
            let _ = end.send(result);
        }
    }
}

impl JobCall {
    /// `None` if the try was withdrawn.
    async fn run(
        self,
        function: AsyncFunction,
        thread: &ThreadState,
        is_watched: bool,
    ) -> Option<TryResult> {
        let JobCall { input, cx, timeout } = self;
        let state = cx.state.clone();
        let function = function.lock().await;
        if !state.begin() {
            return None;
        }
        let time_out = OptionFuture::from(timeout.map(sleep));
        *thread.last_job.lock() = Some(state.key.clone());
        let mut work = match guarded(&state, is_watched, move || function(input, cx)) {
            Ok(work) => work,
            Err(text) => return Some(panicked(text)),
        };
        let work = poll_fn(|context| {
            *thread.last_job.lock() = Some(state.key.clone());
            let poll = guarded(&state, is_watched, || work.as_mut().poll(context));
            poll.unwrap_or_else(|text| Poll::Ready(panicked(text)))
        });
        // The function comes first, because another one may have blocked the thread past the limit.
        tokio::select! {
            biased;
            result = work => Some(result),
            // The node's thread adds the reason.
            Some(()) = time_out => Some(Err("".into())),
        }
    }
}

/// Runs a job's code under the watchdog, and returns the message of its panic.
fn guarded<T>(state: &TryState, is_watched: bool, code: impl FnOnce() -> T) -> Result<T, String> {
    let _watched = is_watched.then(|| Watched::job(&String::from_utf8_lossy(&state.key)));
    user_code::catch(code)
}

fn panicked(text: String) -> TryResult {
    Err(format!("the function panicked: {text}").into())
}
