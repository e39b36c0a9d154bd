//! Stored jobs: the input of a job, and the state of its tries.

use super::DeliveryState;
use crate::value::{WallMillis, database::Database};
use bytes::Bytes;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredJob {
    pub input: Bytes,
    /// The tries that have begun.
    pub tries: u64,
    /// No other worker takes the job before this time. A running try renews it, and a failed one
    /// sets it to the end of its backoff.
    pub leased_until: WallMillis,
    /// Empty until a try has failed.
    pub last_error: Bytes,
    /// `None` if the job's entity expects no answer.
    pub answer_to: Option<AnswerTo>,
    pub delivery: DeliveryState,
    /// Whether the job waits for the end of a restore.
    pub is_paused: bool,
}

/// The receiver of a job's answer. The job's key has the key of that entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerTo {
    pub database: Database,
    /// The name of the message that takes the answer.
    pub message: Bytes,
}

impl StoredJob {
    /// Whether a worker that has last set the lease to `lease` still holds it.
    pub(crate) fn is_leased_with(&self, lease: WallMillis) -> bool {
        !self.is_paused && self.leased_until == lease
    }

    pub(crate) fn is_due(&self, now: WallMillis) -> bool {
        !self.is_paused && self.leased_until <= now
    }
}
