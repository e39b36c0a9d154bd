//! Job workers: run the program's functions for the side effects that entities request.
//!
//! When a job is due, its replicas notify all nodes. A node with a function for that job takes a
//! lease by postponing the job's due time, and renews the lease while the function runs. The job is
//! deleted when the function returns `Ok`. If the node dies, the lease expires and another node
//! takes the job.

use super::{JoinError, executor::KeyExecutor};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture};
use serde::de::DeserializeOwned;
use simpledynamo_actors::{common::log_limit::LogLimiter, entity};
use simpledynamo_data::entity::{EntitySnapshot, jobs};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{News, Topic},
    record::Key,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
    thread,
    time::Duration,
};
use tokio::{
    runtime,
    sync::{broadcast, mpsc, oneshot},
    task::LocalSet,
    time::sleep,
};

/// Length of a lease. After it expires, another node may start the job.
const LEASE: Duration = Duration::from_secs(10);
/// The first retry delay. It doubles after each failure, up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The maximum number of jobs that one program runs at a time.
const CONCURRENCY: usize = 64;

/// Runs a job, given its payload and its id.
type JobFunction = Box<dyn Fn(Bytes, String) -> LocalBoxFuture<'static, Result<(), String>> + Send>;

#[derive(Default)]
pub(super) struct JobFunctions(BTreeMap<String, JobFunction>);

impl fmt::Debug for JobFunctions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

struct JobTask {
    name: String,
    id: String,
    job: Bytes,
    end: oneshot::Sender<Result<(), String>>,
}

impl JobFunctions {
    pub(super) fn add<J, F, D, E>(&mut self, name: &str, function: F)
    where
        J: DeserializeOwned,
        F: Fn(J, String) -> D + Send + 'static,
        D: Future<Output = Result<(), E>> + 'static,
        E: fmt::Display,
    {
        let function = move |job: Bytes, id| match entity::job(&job) {
            Ok(job) => {
                let done = function(job, id);
                async move { done.await.map_err(|error| error.to_string()) }.boxed_local()
            }
            Err(error) => {
                let why = format!("cannot deserialize the job: {error}");
                async move { Err(why) }.boxed_local()
            }
        };
        self.0.insert(name.to_owned(), Box::new(function));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts the job thread. A function that blocks delays other jobs, but not the node.
    fn run(self) -> Result<mpsc::UnboundedSender<JobTask>, JoinError> {
        let no_thread = |error| JoinError(format!("cannot start the job thread: {error}"));
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(no_thread)?;
        let (tasks, mut receiver) = mpsc::unbounded_channel::<JobTask>();
        let main = move || {
            LocalSet::new().block_on(&runtime, async move {
                while let Some(JobTask { name, id, job, end }) = receiver.recv().await {
                    let Some(function) = self.0.get(&name) else { continue };
                    let done = tokio::task::spawn_local(function(job, id));
                    tokio::task::spawn_local(async move {
                        let done =
                            done.await.unwrap_or_else(|_| Err("the function panicked".to_owned()));
                        // The node may have stopped.
                        let _ = end.send(done);
                    });
                }
            });
        };
        thread::Builder::new().name("jobs".to_owned()).spawn(main).map_err(no_thread)?;
        Ok(tasks)
    }
}

/// Leases jobs on the node's thread and passes them to the job thread.
struct JobWorker {
    executor: KeyExecutor,
    tasks: mpsc::UnboundedSender<JobTask>,
    /// Jobs in progress at this node.
    busy: RefCell<BTreeSet<Key>>,
    log_limiter: LogLimiter,
}

/// Starts the job worker. Must be called on the node's thread.
pub(super) fn start(
    functions: JobFunctions,
    executor: KeyExecutor,
    mut notifications: broadcast::Receiver<News>,
) -> Result<(), JoinError> {
    if functions.is_empty() {
        return Ok(());
    }
    let names: BTreeSet<String> = functions.0.keys().cloned().collect();
    let (tasks, busy) = (functions.run()?, RefCell::default());
    let worker = Rc::new(JobWorker { executor, tasks, busy, log_limiter: LogLimiter::of(8) });
    tokio::task::spawn_local(async move {
        loop {
            let name = match notifications.recv().await {
                Ok(News { topic: Topic::Written, name, .. }) => name,
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let Some((name, id)) = jobs::names(&name).filter(|(name, _)| names.contains(*name))
            else {
                continue;
            };
            let key = Key::from(format!("{}{id}", jobs::address(name)).as_str());
            if worker.busy.borrow().len() < CONCURRENCY
                && worker.busy.borrow_mut().insert(key.clone())
            {
                let (worker, name, id) = (worker.clone(), name.to_owned(), id.to_owned());
                tokio::task::spawn_local(async move {
                    worker.take(&key, name, id).await;
                    worker.busy.borrow_mut().remove(&key);
                });
            }
        }
    });
    Ok(())
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

impl JobWorker {
    /// Runs a job, unless another node holds its lease.
    async fn take(&self, key: &Key, name: String, id: String) {
        let mut lease_end = self.executor.now() + millis(LEASE);
        let mut taken = self.executor.execute(key, jobs::postpone(key, 0, lease_end)).await;
        if taken.is_err() {
            // The failed request may still have given this worker the lease. Try to renew it to
            // find out, or the job would not run until the lease expires.
            taken = self.executor.execute(key, jobs::postpone(key, lease_end, lease_end)).await;
        }
        let Ok(Reply::Bulk(job)) = taken else { return };
        let Some(EntitySnapshot { type_version: tries, state: job, .. }) =
            EntitySnapshot::read(&job)
        else {
            return;
        };
        let (end, mut ended) = oneshot::channel();
        let task = JobTask { name: name.clone(), id: id.clone(), job, end };
        if self.tasks.send(task).is_err() {
            return;
        }
        let end = loop {
            tokio::select! {
                end = &mut ended => break end.unwrap_or_else(|_| Err("the job thread has ended".to_owned())),
                () = sleep(LEASE / 3) => {
                    let next = self.executor.now() + millis(LEASE);
                    if let Ok(Reply::Bulk(_)) = self.executor.execute(key, jobs::postpone(key, lease_end, next)).await {
                        lease_end = next;
                    }
                }
            }
        };
        let last = match end {
            Ok(()) => self.executor.execute(key, Command::Del).await,
            Err(why) => {
                let doublings = u32::try_from(tries.saturating_sub(1).min(16)).unwrap_or(0);
                let pause = BACKOFF_MIN.saturating_mul(1 << doublings).min(BACKOFF_MAX);
                self.log_limiter.warn(|| {
                    format!(
                        "{id}: the job \"{name}\" failed (attempt {tries}) and will be retried in \
                         {pause:?}: {why}"
                    )
                });
                let next = self.executor.now() + millis(pause);
                self.executor.execute(key, jobs::postpone(key, lease_end, next)).await
            }
        };
        if let Err(why) = last {
            self.log_limiter.warn(|| {
                format!(
                    "{id}: the job \"{name}\" will run again, because its result could not be \
                     stored: {why}"
                )
            });
        }
    }
}
