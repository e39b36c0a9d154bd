//! The error of a job function, which decides about the next try.

use std::{error::Error, fmt, time::Duration};

/// The error of the function of a [typed job](crate::Job).
///
/// `?` converts any error or text into one that is retried by the job's
/// [`RetryPolicy`](crate::RetryPolicy).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobError {
    pub(super) reason: String,
    pub(super) next: NextTry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextTry {
    ByPolicy,
    After(Duration),
    Never,
}

impl JobError {
    /// Ends the job without a further try, and without a dead letter. Its entity gets `reason`.
    pub fn permanent(reason: impl fmt::Display) -> JobError {
        JobError { reason: reason.to_string(), next: NextTry::Never }
    }

    /// Asks for the next try after at least `pause`, in place of the policy's backoff. This try
    /// still counts toward the policy's limit.
    pub fn retry_after(pause: Duration, reason: impl fmt::Display) -> JobError {
        JobError { reason: reason.to_string(), next: NextTry::After(pause) }
    }
}

impl<E: Into<Box<dyn Error>>> From<E> for JobError {
    fn from(error: E) -> JobError {
        JobError { reason: error.into().to_string(), next: NextTry::ByPolicy }
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}
