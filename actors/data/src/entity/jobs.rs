//! Jobs: work with external side effects that an entity requests. Their keys and their commands.
//!
//! The write that creates a job *claims* it for its own node, if that can start it at once. Otherwise
//! the job is an outgoing message, whose delivery stores it under its own key, and a worker takes its
//! [lease](super::leases).
//!
//! Until all nodes have data format 13, nothing is claimed, and a lease is *timed*: it is the job's
//! due time, as in release 0.7.0.
//!
//! An entity that expects an answer lists the job as *open*. It takes an answer only while the job
//! is open, and closes the job in the same write.

use super::{OutgoingMessage, POSTPONE, SpanId};
use crate::{
    operation::{Command, TypedCommand},
    types::{entity::StoredJob, registry::JOB_TYPE},
    value::{
        Key, Value, WallMillis,
        database::Database,
        packed::{Packer, Unpacker},
    },
};
use bytes::Bytes;

/// `KEY JOB BODY`: see [`answer`].
pub(crate) const ANSWER: &str = "entity|answer";
/// `JOB`: see [`finish`].
pub(crate) const FINISH: &str = "entity|finish";

/// Precedes the name of a typed job in its key, so that no untyped function takes the job.
pub const NAME_PREFIX: char = '@';
const RETRY_SEPARATOR: char = '.';
/// The name of the outgoing message that cancels a job.
const CANCEL: &str = "Cancel";
/// The [`answer`](OutgoingMessage::answer) of a job's answer in its entity's own outbox.
pub(crate) const STORED_ANSWER: &str = "@job";

/// How a job has ended. Stored answers have the index, so add new variants at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEnd {
    Succeeded,
    Refused,
    Exhausted,
    ResultLost,
    Cancelled,
}

impl JobEnd {
    pub const ALL: [JobEnd; 5] =
        [Self::Succeeded, Self::Refused, Self::Exhausted, Self::ResultLost, Self::Cancelled];
}

/// A job as its worker gets it with a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasedJob {
    /// That of the entity that expects the answer.
    pub database: Database,
    /// The tries that have begun, with this one.
    pub tries: u64,
    pub input: Bytes,
    pub span: SpanId,
    pub parent: SpanId,
}

impl LeasedJob {
    pub(crate) fn of(job: &StoredJob) -> LeasedJob {
        LeasedJob {
            database: job.answer_to.as_ref().map_or(Database::ZERO, |it| it.database),
            tries: job.tries,
            input: job.input.clone(),
            span: job.delivery.span,
            parent: job.delivery.parent,
        }
    }

    pub(crate) fn pack(&self) -> Value {
        let mut to = Packer::with_capacity(self.input.len() + 32);
        to.number(self.database.number() as u64);
        to.number(self.tries);
        to.bytes(&self.input);
        to.number(self.span.0);
        to.number(self.parent.0);
        to.into_value()
    }

    #[must_use]
    pub fn read(reply: &Value) -> Option<LeasedJob> {
        let mut from = Unpacker::new(reply);
        let job = LeasedJob {
            database: Database::new(usize::try_from(from.number()?).ok()?)?,
            tries: from.number()?,
            input: from.bytes()?,
            // Release 0.7.0 leaves out the spans of an untraced job.
            span: SpanId(from.number().unwrap_or(0)),
            parent: SpanId(from.number().unwrap_or(0)),
        };
        from.end(job)
    }
}

/// Returns the key prefix of the jobs for worker `name`. The job id is appended to it later.
#[must_use]
pub fn address(name: &str) -> String {
    format!("{JOB_TYPE}/{name}/")
}

#[must_use]
pub fn is_job(key: &[u8]) -> bool {
    key.strip_prefix(JOB_TYPE.as_bytes()).is_some_and(|rest| rest.starts_with(b"/"))
}

/// Splits a job's key into the worker name and the job id.
#[must_use]
pub fn names(key: &[u8]) -> Option<(&str, &str)> {
    super::names(key).filter(|(name, _)| *name == JOB_TYPE)?.1.split_once('/')
}

/// The key of the entity that created the job with this id.
#[must_use]
pub fn sender(id: &str) -> &str {
    id.rsplitn(4, '-').nth(3).unwrap_or(id)
}

/// The key of a job that a retried run starts again. The earlier job may still be closing its own.
#[must_use]
pub fn key_of_retry(key: &str, retry: u64) -> String {
    format!("{}{RETRY_SEPARATOR}{retry}", without_retry(key))
}

/// A job's key or id without the suffix of [`key_of_retry`]. The job's function sees this id.
#[must_use]
pub fn without_retry(id: &str) -> &str {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    id.rsplit_once(RETRY_SEPARATOR).filter(|(_, retry)| is_number(retry)).map_or(id, |(id, _)| id)
}

#[must_use]
pub fn stored_name(name: &str) -> String {
    format!("{NAME_PREFIX}{name}")
}

/// Builds the message that creates a job. With the name of an `answer`, `to` is the job's key.
/// Without one, it is an [`address`], to which the runtime appends an id.
#[must_use]
pub fn start(to: &str, answer: Option<&'static str>, input: Bytes) -> OutgoingMessage {
    OutgoingMessage {
        to: Bytes::from(to.to_owned()),
        body: input,
        answer: answer.unwrap_or_default().into(),
        ..OutgoingMessage::default()
    }
}

#[must_use]
pub fn cancellation(key: &str) -> OutgoingMessage {
    let to = Bytes::from(key.to_owned());
    OutgoingMessage { to, message: CANCEL.into(), ..OutgoingMessage::default() }
}

/// The meaning of an outgoing message to a job's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobRequest {
    Start { is_answered: bool },
    Cancel,
}

impl JobRequest {
    /// `None` if the message has another receiver.
    #[must_use]
    pub fn of(outgoing: &OutgoingMessage) -> Option<JobRequest> {
        if !is_job(&outgoing.to) {
            None
        } else if outgoing.message == CANCEL {
            Some(JobRequest::Cancel)
        } else {
            Some(JobRequest::Start { is_answered: !outgoing.answer.is_empty() })
        }
    }
}

/// The body of an answer, in postcard. `payload` is the encoded result, or the text of the error.
/// The body ends with a number, so no result can make it end like a schema.
#[must_use]
pub fn answer_body(job: &[u8], end: JobEnd, payload: &[u8], tries: u64) -> Bytes {
    let mut body = Packer::with_capacity(job.len() + payload.len() + 24);
    body.bytes(job);
    body.number(end as u64);
    body.bytes(payload);
    body.number(tries);
    body.into_bytes()
}

/// Builds the command that takes or renews a timed lease until `next`. It succeeds if the lease has
/// ended or still equals `lease`, the time that the caller set last. The reply is a [`LeasedJob`],
/// or nil if the job is finished or leased to another worker.
#[must_use]
pub fn postpone(key: &Key, lease: WallMillis, next: WallMillis) -> Command {
    let (lease, next) = (lease.to_string(), next.to_string());
    let args = [POSTPONE.as_bytes(), key, lease.as_bytes(), next.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Like [`postpone`], and stores the error of the try.
#[must_use]
pub fn postpone_after(error: &str, key: &Key, lease: WallMillis, next: WallMillis) -> Command {
    let (lease, next) = (lease.to_string(), next.to_string());
    let args = [POSTPONE.as_bytes(), key, lease.as_bytes(), next.as_bytes(), error.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Builds the command that turns a job into a dead letter, if its timed lease still equals
/// `lease`. A `lease` of 0 matches any lease or claim. The reply is a [report](super::DeliveryReport), or 0.
#[must_use]
pub fn bury(key: &Key, lease: WallMillis, reason: &str) -> Command {
    let lease = lease.to_string();
    let args = [super::BURY.as_bytes(), key, lease.as_bytes(), reason.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Builds the command that gives an entity the answer of its job. The reply is a
/// [report](super::DeliveryReport), or 0 if the job is not open. The job is closed in both cases.
#[must_use]
pub fn answer(entity: &[u8], job: &[u8], body: &[u8]) -> Command {
    Command::Call(TypedCommand::new(&[ANSWER.as_bytes(), entity, job, body], 0))
}

/// Builds the command that deletes a job with a timed lease after its answer, unless a restore has
/// written it meanwhile. The restored entity would wait for it.
#[must_use]
pub fn finish(job: &Key) -> Command {
    Command::Call(TypedCommand::new(&[FINISH.as_bytes(), job], 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entities and dead letters contain these values.
    #[test]
    fn stored_forms_never_change() {
        let ends = JobEnd::ALL.map(|end| answer_body(b"j", end, b"p", 7));
        assert_eq!(ends, [0, 1, 2, 3, 4].map(|end| Bytes::from(vec![1, b'j', end, 1, b'p', 7])));
    }
}
