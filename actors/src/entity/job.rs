//! Typed jobs: their declarations, and the answers that their entities get.

use super::{Unwritable, encoding};
use serde::{Deserialize, Deserializer, Serialize, de, de::DeserializeOwned};
use simpledynamo_data::{
    entity::jobs::{self, JobEnd},
    types::tables::is_valid_name,
};
use std::{fmt, marker::PhantomData};

/// The declaration of a job with the input `I` and the result `O`. An entity starts it with
/// [`Cx::start_job`](super::Cx::start_job), and then gets exactly one [`JobAnswer`].
///
/// ```
/// # use simpledynamo_actors::entity::Job;
/// const CHARGE: Job<u64, String> = Job::new("charge");
/// ```
#[derive(Debug)]
pub struct Job<I, O> {
    name: &'static str,
    types: PhantomData<fn(I) -> O>,
}

impl<I, O> Clone for Job<I, O> {
    fn clone(&self) -> Job<I, O> {
        *self
    }
}

impl<I, O> Copy for Job<I, O> {}

impl<I, O> Job<I, O> {
    /// Declares a job. Its name is stored, and so must never change.
    ///
    /// # Panics
    /// Unless the name consists of 1 to 64 ASCII letters, digits, `_`, `-` and `.`. In a constant,
    /// that is a compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Job<I, O> {
        assert!(is_valid_name(name), "a job's name has 1 to 64 ASCII letters, digits, _, - or .");
        Job { name, types: PhantomData }
    }

    /// The name under which a program sets the job's retries and concurrency.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }
}

/// Encodes the input or the result of a typed job.
#[doc(hidden)]
pub fn encode_job_value<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, Unwritable> {
    let (check, decode) = (encoding::check_decoding::<T>, encoding::decode_without::<T>);
    encoding::encode_with_defaults(value, check, decode).map_err(Unwritable)
}

/// Identifies one started job. An entity can keep it in its state, to cancel the job or to
/// recognize its answer. It is displayed as the `cx.id` of the job's function.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JobId(pub(super) String);

impl JobId {
    pub(super) fn new(name: &str, id: fmt::Arguments<'_>) -> JobId {
        JobId(format!("{}{id}", jobs::address(&jobs::stored_name(name))))
    }

    /// The [name](Job::name) of the job.
    #[must_use]
    pub fn name(&self) -> &str {
        let (name, _) = jobs::names(self.0.as_bytes()).unwrap_or_default();
        name.trim_start_matches(jobs::NAME_PREFIX)
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(jobs::without_retry(jobs::names(self.0.as_bytes()).unwrap_or_default().1))
    }
}

/// The message that answers a [`Job`] whose result is an `O`.
///
/// [`entity!`](crate::entity!) lists it under an alias: `type Charged = JobAnswer<Payment>;`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JobAnswer<O> {
    /// The job, as [`Cx::start_job`](super::Cx::start_job) has returned it.
    pub id: JobId,
    /// The result of the first try that has answered, or the final failure.
    pub result: Result<O, JobFailure>,
}

/// The final failure of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobFailure {
    /// Why the job has ended.
    pub kind: JobFailureKind,
    /// The error of the last try, or its first 1,000 characters. After a cancellation, it is empty
    /// unless a try has failed.
    pub reason: String,
    /// The tries that have begun.
    pub tries: u64,
}

/// The kind of a [`JobFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobFailureKind {
    /// The function has returned a permanent error.
    Permanent,
    /// The job has had all its tries, or has crashed its process. It is also a dead letter.
    Exhausted,
    /// The function has returned, but its result is too large or cannot be encoded.
    ResultLost,
    /// The entity has cancelled the job.
    Cancelled,
}

impl JobFailure {
    /// Creates a failure, for unit tests.
    #[must_use]
    pub fn new(kind: JobFailureKind, reason: impl Into<String>, tries: u64) -> JobFailure {
        JobFailure { kind, reason: reason.into(), tries }
    }

    /// Whether a try has begun, and so may have had its side effect.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        self.tries > 0
    }
}

impl fmt::Display for JobFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JobFailure { kind, reason, tries } = self;
        match kind {
            JobFailureKind::Permanent | JobFailureKind::ResultLost => f.write_str(reason),
            JobFailureKind::Exhausted => write!(f, "try {tries} was the last: {reason}"),
            JobFailureKind::Cancelled => f.write_str("the job was cancelled"),
        }
    }
}

impl std::error::Error for JobFailure {}

/// An answer whose result is still encoded.
#[derive(Serialize)]
pub(super) struct EncodedJobAnswer(pub(super) JobAnswer<Vec<u8>>);

/// The runtime assembles an answer: see [`jobs::answer_body`].
impl<'de> Deserialize<'de> for EncodedJobAnswer {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<EncodedJobAnswer, D::Error> {
        let (id, end, payload, tries) = <(JobId, usize, bytes::Bytes, u64)>::deserialize(input)?;
        let failure = |kind| Err(JobFailure::new(kind, String::from_utf8_lossy(&payload), tries));
        let result = match JobEnd::ALL.get(end) {
            Some(JobEnd::Succeeded) => Ok(payload.to_vec()),
            Some(JobEnd::Refused) => failure(JobFailureKind::Permanent),
            Some(JobEnd::Exhausted) => failure(JobFailureKind::Exhausted),
            Some(JobEnd::ResultLost) => failure(JobFailureKind::ResultLost),
            Some(JobEnd::Cancelled) => failure(JobFailureKind::Cancelled),
            None => return Err(de::Error::custom("the job has ended in an unknown way")),
        };
        Ok(EncodedJobAnswer(JobAnswer { id, result }))
    }
}

impl<'de, O: DeserializeOwned> Deserialize<'de> for JobAnswer<O> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<JobAnswer<O>, D::Error> {
        let JobAnswer { id, result } = EncodedJobAnswer::deserialize(input)?.0;
        let result = match result {
            Ok(result) => {
                Ok(encoding::decode_nested::<_, D::Error>(&result, encoding::no_reencode)?)
            }
            Err(failure) => Err(failure),
        };
        Ok(JobAnswer { id, result })
    }
}
