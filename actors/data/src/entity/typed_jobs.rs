//! Typed jobs: jobs whose entity gets exactly one answer. Their stored form, and their commands.
//!
//! The entity lists each *open* job as a timer that is never due, under the job's key. It takes an
//! answer only while the job is open, and closes the job in the same write.
//!
//! The job's own timer has the name of the answer as its message, the entity's database as its
//! period, and the last error as its body.

use super::{OutgoingMessage, POSTPONE, Timer, jobs};
use crate::{
    operation::{Command, TypedCommand},
    value::{Key, NEVER, WallMillis, packed::Packer},
};
use bytes::Bytes;

/// `KEY JOB BODY`: see [`answer`].
pub(crate) const ANSWER: &str = "entity|answer";
/// `JOB`: see [`finish`].
pub(crate) const FINISH: &str = "entity|finish";

/// Precedes the name of a typed job in its key, so that no untyped function takes the job.
pub const NAME_PREFIX: char = '@';
/// The time of the timer that lists an open job.
pub const OPEN_AT: WallMillis = NEVER - 3;
/// The name of the outgoing message that cancels a job.
pub const CANCEL: &str = "Cancel";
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

#[must_use]
pub fn stored_name(name: &str) -> String {
    format!("{NAME_PREFIX}{name}")
}

/// Builds the message that creates the job at `key`, and the timer that lists it as open.
#[must_use]
pub fn start(key: &str, answer: &'static str, input: Bytes) -> (OutgoingMessage, Timer) {
    let to = Bytes::from(key.to_owned());
    let open = Timer { at: OPEN_AT, name: to.clone(), message: answer.into(), ..Timer::default() };
    (OutgoingMessage { to, body: input, answer: answer.into(), ..OutgoingMessage::default() }, open)
}

#[must_use]
pub fn cancellation(key: &str) -> OutgoingMessage {
    let to = Bytes::from(key.to_owned());
    OutgoingMessage { to, message: CANCEL.into(), ..OutgoingMessage::default() }
}

/// Whether a message creates or cancels a typed job. The sender of an untyped one knows no id.
pub(crate) fn is_addressed_by(outgoing: &OutgoingMessage) -> bool {
    jobs::is_job(&outgoing.to) && !(outgoing.answer.is_empty() && outgoing.message.is_empty())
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

/// Builds the command that gives an entity the answer of its job. The reply is a
/// [report](super::DeliveryReport), or 0 if the job is not open. The job is closed in both cases.
#[must_use]
pub fn answer(entity: &[u8], job: &[u8], body: &[u8]) -> Command {
    Command::Call(TypedCommand::new(&[ANSWER.as_bytes(), entity, job, body], 0))
}

/// Builds the command that deletes a job after its answer, unless a restore has written it meanwhile.
/// The restored entity would wait for it.
#[must_use]
pub fn finish(job: &Key) -> Command {
    Command::Call(TypedCommand::new(&[FINISH.as_bytes(), job], 0))
}

/// Like [`jobs::postpone`], and stores the error of the try.
#[must_use]
pub fn postpone_after(error: &str, key: &Key, lease: WallMillis, next: WallMillis) -> Command {
    let (lease, next) = (lease.to_string(), next.to_string());
    let args = [POSTPONE.as_bytes(), key, lease.as_bytes(), next.as_bytes(), error.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Entities and dead letters contain these values.
    #[test]
    fn stored_forms_never_change() {
        let (outgoing, open) = start("@job/@j/e/1-2-3-4", "A", "i".into());
        assert_eq!(
            (open.at, open.name, open.message),
            (u64::MAX - 3, outgoing.to, outgoing.answer)
        );
        let ends = JobEnd::ALL.map(|end| answer_body(b"j", end, b"p", 7));
        assert_eq!(ends, [0, 1, 2, 3, 4].map(|end| Bytes::from(vec![1, b'j', end, 1, b'p', 7])));
    }
}
