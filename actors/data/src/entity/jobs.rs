//! Jobs: work with external side effects that an entity requests.
//!
//! A job is stored under its own key, as an entity without a type. The transaction that delivers
//! the job's outgoing message creates the key, so each message makes exactly one job. The job's
//! only timer holds the time of the next attempt. A worker first postpones that timer, which acts
//! as a lease, and deletes the key when it has finished.

use crate::{
    operation::{Command, TypedCommand},
    types::registry::JOB_TYPE,
    value::{Key, WallMillis},
};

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

/// Builds the command that takes or renews a job's lease until `next`. It succeeds if the timer is
/// due or still equals `lease`, the time that the caller set last. The reply is the
/// [job](super::EntitySnapshot), or nil if it is finished or leased to another worker.
#[must_use]
pub fn postpone(key: &Key, lease: WallMillis, next: WallMillis) -> Command {
    let (lease, next) = (lease.to_string(), next.to_string());
    let args = [super::POSTPONE.as_bytes(), key, lease.as_bytes(), next.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

/// Builds the command that turns a job into a dead letter, if its timer still equals `lease`. A
/// `lease` of 0 matches any. The reply is a [report](super::DeliveryReport), or 0.
#[must_use]
pub fn bury(key: &Key, lease: WallMillis, reason: &str) -> Command {
    let lease = lease.to_string();
    let args = [super::BURY.as_bytes(), key, lease.as_bytes(), reason.as_bytes()];
    Command::Call(TypedCommand::new(&args, 0))
}

/// The key of the entity that created the job with this id.
#[must_use]
pub fn sender(id: &str) -> &str {
    id.rsplitn(4, '-').nth(3).unwrap_or(id)
}
