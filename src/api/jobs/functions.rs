//! Job functions: a program's registry of them, and the thread on which they run.

use super::{JobError, RetryPolicy};
use crate::api::{JoinError, Ring, user_code};
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture, ready};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{self, Unwritable, supervision::Watched};
use simpledynamo_data::entity::jobs;
use std::{collections::BTreeMap, fmt, future::poll_fn, pin::pin, sync::Arc, task::Poll};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_local,
};

/// The default number of jobs of one name that a node runs at a time.
const CONCURRENCY: usize = 64;

/// A job function's context.
#[derive(Clone)]
#[non_exhaustive]
pub struct JobCx {
    /// The job's id. It stays the same across retries, so an external service can detect duplicates.
    pub id: String,
    /// The number of this try, from 1.
    pub attempt: u64,
    /// A handle to the cluster, for example to report a result to an entity.
    pub ring: Ring,
}

/// The function's error, or its encoded result.
pub(super) type TryResult = Result<Result<Vec<u8>, Unwritable>, JobError>;

type JobFuture = LocalBoxFuture<'static, TryResult>;

/// Runs a job, given its payload. The lock lets the nodes of a simulation share the function.
type JobFunction = Arc<Mutex<dyn Fn(Bytes, JobCx) -> JobFuture + Send>>;

#[derive(Clone, Default)]
pub(crate) struct JobFunctions {
    functions: BTreeMap<String, JobFunction>,
    policies: BTreeMap<String, RetryPolicy>,
    concurrencies: BTreeMap<String, usize>,
}

impl fmt::Debug for JobFunctions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.functions.keys()).finish()
    }
}

pub(super) struct JobTask {
    pub(super) name: String,
    pub(super) job: Bytes,
    pub(super) cx: JobCx,
    /// Dropping the receiver cancels the job.
    pub(super) end: oneshot::Sender<TryResult>,
}

impl JobFunctions {
    /// `name` is that in the keys of the jobs.
    pub(crate) fn add<I, O, D>(
        &mut self,
        name: String,
        function: impl Fn(I, JobCx) -> D + Send + 'static,
    ) where
        I: DeserializeOwned,
        O: Serialize + DeserializeOwned + 'static,
        D: Future<Output = Result<O, JobError>> + 'static,
    {
        let function = move |input: Bytes, cx| match entity::job(&input) {
            Ok(input) => {
                function(input, cx).map(|end| Ok(entity::encode_job_value(&end?))).boxed_local()
            }
            Err(why) => {
                ready(Err(format!("cannot deserialize the job: {why}").into())).boxed_local()
            }
        };
        self.functions.insert(name, Arc::new(Mutex::new(function)));
    }

    /// Adds the functions and the settings of `other`, which replace those of the same names.
    pub(crate) fn extend(&mut self, other: JobFunctions) {
        self.functions.extend(other.functions);
        self.policies.extend(other.policies);
        self.concurrencies.extend(other.concurrencies);
    }

    pub(crate) fn set_policy(&mut self, name: &str, policy: RetryPolicy) {
        self.policies.insert(declared_name(name).to_owned(), policy);
    }

    pub(crate) fn set_concurrency(&mut self, name: &str, jobs: usize) {
        self.concurrencies.insert(declared_name(name).to_owned(), jobs);
    }

    pub(super) fn concurrency(&self, name: &str) -> usize {
        self.concurrencies.get(declared_name(name)).copied().unwrap_or(CONCURRENCY)
    }

    /// Fails for a setting whose job name has no function, which is probably a typo.
    pub(crate) fn check(&self) -> Result<(), JoinError> {
        let policies = self.policies.keys().map(|name| (name, "a retry policy"));
        let mut settings =
            policies.chain(self.concurrencies.keys().map(|it| (it, "a concurrency")));
        if let Some((name, setting)) =
            settings.find(|(name, _)| !self.functions.keys().any(|it| declared_name(it) == *name))
        {
            return Err(JoinError(format!(
                "jobs named \"{name}\" have {setting}, but no function"
            )));
        }
        match self.concurrencies.iter().find(|(_, jobs)| **jobs == 0) {
            Some((name, _)) => Err(JoinError(format!(
                "jobs named \"{name}\" have a concurrency of 0: leave out their function instead"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.functions.is_empty()
    }

    /// The policy for jobs of this name. `None` if they have no function.
    pub(super) fn policy(&self, name: &str) -> Option<RetryPolicy> {
        let policy = self.policies.get(declared_name(name)).copied().unwrap_or_default();
        self.functions.contains_key(name).then_some(policy)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.functions.keys().cloned().collect()
    }

    /// Starts the task that runs jobs. On its own thread, a function that blocks delays other jobs,
    /// but not the node.
    pub(super) fn run(self, has_thread: bool) -> Result<mpsc::UnboundedSender<JobTask>, JoinError> {
        let (tasks, mut receiver) = mpsc::unbounded_channel::<JobTask>();
        let main = async move {
            while let Some(task) = receiver.recv().await {
                if let Some(function) = self.functions.get(&task.name) {
                    spawn_local(task.run(function.clone(), has_thread));
                }
            }
        };
        if has_thread {
            user_code::spawn("jobs", move || actix::System::new().block_on(main))?;
        } else {
            spawn_local(main);
        }
        Ok(tasks)
    }
}

/// The name of a job's settings, which a typed and an untyped job of one name share.
fn declared_name(stored: &str) -> &str {
    stored.strip_prefix(jobs::NAME_PREFIX).unwrap_or(stored)
}

impl JobTask {
    async fn run(self, function: JobFunction, is_watched: bool) {
        let JobTask { name, job, cx, mut end } = self;
        let key = jobs::address(&name) + &cx.id;
        let mut work = pin!(async move {
            let work = function.lock()(job, cx);
            work.await
        });
        let watched = poll_fn(|context| {
            let _watched = is_watched.then(|| Watched::job(&key));
            user_code::catch(|| work.as_mut().poll(context)).unwrap_or_else(|text| {
                Poll::Ready(Err(format!("the function panicked: {text}").into()))
            })
        });
        let result = tokio::select! {
            biased;
            () = end.closed() => return,
            result = watched => result,
        };
        // The node may have stopped.
        let _ = end.send(result);
    }
}
