//! Stored jobs: the input of a job, and the state of its tries.

use super::{DeliveryState, Lease, LeaseTerms, OutgoingMessage};
use crate::value::{WallMillis, database::Database};
use bytes::Bytes;

/// A job under its own key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredJob {
    pub input: Bytes,
    /// The tries that have begun.
    pub tries: u64,
    /// The end of a backoff, or of a timed lease. At 0, a stop has interrupted the last try, and the
    /// next one takes its number.
    pub not_before: WallMillis,
    /// Empty until a try has failed.
    pub last_error: Bytes,
    /// `None` if the job's entity expects no answer.
    pub answer_to: Option<AnswerTo>,
    pub delivery: DeliveryState,
    /// Whether the job waits for the end of a restore.
    pub is_paused: bool,
    pub progress: JobProgress,
}

/// The receiver of a job's answer. The job's key has the key of that entity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerTo {
    pub database: Database,
    /// The name of the message that takes the answer.
    pub message: Bytes,
}

/// The tries of a job that may still run, and the end that waits for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobProgress {
    /// All but one are revoked.
    pub leases: Vec<Lease>,
    pub ending: Option<JobEnding>,
    /// Whether a lease has ended with its holder. The job may have crashed that node.
    pub was_released_early: bool,
}

/// Why a job gets no further try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobEnding {
    /// Has the body of the answer, which a worker must deliver.
    Result(Bytes),
    Cancelled,
    /// Has the error of the last try.
    Exhausted(Bytes),
}

/// A job that has no key yet, because its first try began with the write that created it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// The key that the job gets if the try fails or takes long.
    pub key: Bytes,
    pub input: Bytes,
    /// The name of the message that takes the answer. Empty if the entity expects none.
    pub answer: Bytes,
    pub delivery: DeliveryState,
    pub terms: LeaseTerms,
}

impl JobProgress {
    pub(crate) fn has_valid_lease(&self) -> bool {
        self.leases.iter().any(|lease| !lease.is_revoked)
    }

    pub(crate) fn result(&self) -> Option<&Bytes> {
        match &self.ending {
            Some(JobEnding::Result(body)) => Some(body),
            Some(JobEnding::Cancelled | JobEnding::Exhausted(_)) | None => None,
        }
    }

    /// Whether the job's answer is a failure, which also awaits the tries with revoked leases.
    pub(crate) fn has_failed(&self) -> bool {
        self.ending.is_some() && self.result().is_none()
    }

    /// Whether no worker can take the job.
    pub(crate) fn is_held(&self) -> bool {
        self.has_valid_lease() || (self.has_failed() && !self.leases.is_empty())
    }
}

impl StoredJob {
    /// The time from which a worker can take the job, apart from a pause. `None` while a try holds it.
    #[must_use]
    pub fn due(&self) -> Option<WallMillis> {
        if self.progress.is_held() { None } else { Some(self.not_before) }
    }

    pub(crate) fn is_due(&self, now: WallMillis) -> bool {
        !self.is_paused && self.due().is_some_and(|at| at <= now)
    }
}

impl Claim {
    pub(crate) fn lease(&self) -> Lease {
        Lease { terms: self.terms, attempt: 1, is_counted: true, renewals: 0, is_revoked: false }
    }

    /// The job under its own key, for an entity in `database`.
    pub(crate) fn into_job(self, database: Database, now: WallMillis) -> StoredJob {
        let progress = JobProgress { leases: vec![self.lease()], ..JobProgress::default() };
        let Claim { input, answer: message, delivery, .. } = self;
        StoredJob {
            input,
            tries: 1,
            not_before: now,
            answer_to: if message.is_empty() { None } else { Some(AnswerTo { database, message }) },
            delivery,
            progress,
            ..StoredJob::default()
        }
    }

    /// The message that creates the job, with the try of the claim as a failed one.
    pub(super) fn into_message(self) -> OutgoingMessage {
        let Claim { key: to, input: body, answer, delivery, .. } = self;
        let delivery = DeliveryState { failures: 1, ..delivery };
        OutgoingMessage { to, body, answer, delivery, ..OutgoingMessage::default() }
    }
}
