//! Job functions: a program's registry of them, and of their settings.

use super::{JobCx, JobError, RetryPolicy};
use crate::api::JoinError;
use bytes::Bytes;
use futures::future::{FutureExt, LocalBoxFuture, ready};
use serde::{Serialize, de::DeserializeOwned};
use simpledynamo_actors::entity::{self, Unwritable};
use simpledynamo_data::entity::jobs;
use std::{collections::BTreeMap, fmt, sync::Arc};
use tokio::sync::Mutex;

/// The default number of jobs of one name that a node runs at a time, unless they block.
const CONCURRENCY: usize = 64;

/// The function's error, or its encoded result.
pub(super) type TryResult = Result<Result<Vec<u8>, Unwritable>, JobError>;

type JobFuture = LocalBoxFuture<'static, TryResult>;

/// The job threads share it through the lock, which they hold only to create the future.
pub(super) type AsyncFunction = Arc<Mutex<dyn Fn(Bytes, JobCx) -> JobFuture + Send>>;
pub(super) type BlockingFunction = Arc<dyn Fn(Bytes, JobCx) -> TryResult + Send + Sync>;

/// Runs a job, given its input.
#[derive(Clone)]
pub(super) enum JobFunction {
    Async(AsyncFunction),
    Blocking(BlockingFunction),
}

fn decode<I: DeserializeOwned>(input: &Bytes) -> Result<I, JobError> {
    entity::job(input).map_err(|why| format!("cannot deserialize the job: {why}").into())
}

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
        let function = move |input: Bytes, cx| match decode(&input) {
            Ok(input) => {
                function(input, cx).map(|end| Ok(entity::encode_job_value(&end?))).boxed_local()
            }
            Err(error) => ready(Err(error)).boxed_local(),
        };
        self.functions.insert(name, JobFunction::Async(Arc::new(Mutex::new(function))));
    }

    pub(crate) fn add_blocking<I, O>(
        &mut self,
        name: String,
        function: impl Fn(I, JobCx) -> Result<O, JobError> + Send + Sync + 'static,
    ) where
        I: DeserializeOwned,
        O: Serialize + DeserializeOwned,
    {
        let function =
            move |input: Bytes, cx| Ok(entity::encode_job_value(&function(decode(&input)?, cx)?));
        self.functions.insert(name, JobFunction::Blocking(Arc::new(function)));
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

    pub(super) fn concurrency(&self, name: &str, cores: usize) -> usize {
        let is_blocking = matches!(self.functions.get(name), Some(JobFunction::Blocking(_)));
        let default = if is_blocking { cores } else { CONCURRENCY };
        self.concurrencies.get(declared_name(name)).copied().unwrap_or(default)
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

    pub(super) fn policy(&self, name: &str) -> RetryPolicy {
        self.policies.get(declared_name(name)).copied().unwrap_or_default()
    }

    pub(super) fn get(&self, name: &str) -> Option<&JobFunction> {
        self.functions.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &JobFunction)> {
        self.functions.iter()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.functions.keys().cloned().collect()
    }
}

/// The name of a job's settings, which a typed and an untyped job of one name share.
fn declared_name(stored: &str) -> &str {
    stored.strip_prefix(jobs::NAME_PREFIX).unwrap_or(stored)
}
