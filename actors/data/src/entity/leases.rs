//! Lease requests: how a worker holds a job and reports its try, and how a replica ends a lease.
//!
//! A request goes to the key that has the lease: the job's own, or its entity's while it is a claim.
//! Each request names its try, so it can be repeated after an unknown outcome.

use super::{DeliveryReport, jobs::LeasedJob};
use crate::{
    frame::Frame,
    operation::{Command, TypedCommand},
    value::{Datum, Key, Value, database::Database},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

pub use crate::types::entity::{
    Claim, ClaimerSlot, JobClaimer, Lease, LeaseTerms, StoredLeases, TryId,
};

/// `KEY JOB REQUEST`: see [`LeaseRequest::command`].
pub(crate) const LEASE: &str = "entity|lease";
/// The same for [`TryReport::Finished`], which a full disk must allow.
pub(crate) const CLOSE: &str = "entity|close";
/// `KEY`: see [`read_claims`].
pub(crate) const CLAIMS: &str = "entity|claims";

/// A replica revokes a lease that it has seen without a renewal for this long.
pub const LEASE_TIME: Duration = Duration::from_secs(10);

/// Nodes exchange the index of a variant, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Takes a job that is due.
    Acquire(LeaseTerms),
    /// Also restores a revoked lease, until another try has begun. It gives a claim its key.
    Renew(TryId),
    Report(TryId, TryReport),
    /// Permits another try.
    Revoke(LeaseExpiry),
    /// Forgets a try that cannot run any more.
    Remove(LeaseExpiry),
}

/// A replica's observation of a lease. It has no effect if the holder has renewed the lease since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseExpiry {
    pub id: TryId,
    pub renewals: u64,
    /// Whether the lease ends before [`LEASE_TIME`], because its holder seems dead.
    pub is_early: bool,
}

/// How a try has ended. Its function no longer runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TryReport {
    /// The function was not called, so the try does not count.
    NotStarted,
    /// The holder stops. The next try takes the number of this one.
    Interrupted,
    Failed {
        error: String,
        pause_millis: u64,
    },
    /// The job becomes a dead letter.
    Exhausted {
        error: String,
    },
    /// Has the [body](super::jobs::answer_body) of the answer.
    Result(Bytes),
    /// A job without an answer has succeeded, or the entity has the answer.
    Finished,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseReply {
    Accepted,
    /// The job needs no try of the caller: it is not due, has ended, or has another try.
    Obsolete,
    /// The entity has no such claim. The job may have got its key.
    NoClaim,
    Granted(LeasedJob),
    /// The caller has the lease of a job with a stored result, and must give its entity this answer.
    Deliver {
        database: Database,
        body: Bytes,
    },
    /// The entity has got the answer of its claim.
    Answered(Box<DeliveryReport>),
}

impl LeaseRequest {
    /// Builds the command for the stored key `at`, which is that of `job` or of its entity. The
    /// reply is a [`LeaseReply`].
    #[must_use]
    pub fn command(&self, at: &Key, job: &[u8]) -> Command {
        let name =
            if let LeaseRequest::Report(_, TryReport::Finished) = self { CLOSE } else { LEASE };
        let request = postcard::to_vec(self).unwrap_or_default();
        Command::Call(TypedCommand::new(&[name.as_bytes(), Database::of(at).1, job, &request], 0))
    }

    pub(crate) fn try_id(&self) -> TryId {
        match self {
            LeaseRequest::Acquire(LeaseTerms { id, .. })
            | LeaseRequest::Renew(id)
            | LeaseRequest::Report(id, _)
            | LeaseRequest::Revoke(LeaseExpiry { id, .. })
            | LeaseRequest::Remove(LeaseExpiry { id, .. }) => *id,
        }
    }
}

impl LeaseReply {
    pub(crate) fn into_frame(self) -> Frame {
        Frame::Array(match self {
            LeaseReply::Accepted => vec![Frame::Int(0)],
            LeaseReply::Obsolete => vec![Frame::Int(1)],
            LeaseReply::NoClaim => vec![Frame::Int(2)],
            LeaseReply::Granted(job) => vec![Frame::Int(3), Frame::Bulk(job.pack())],
            LeaseReply::Deliver { database, body } => {
                vec![Frame::Int(4), Frame::Int(database.number() as i64), Frame::bulk(&body)]
            }
            LeaseReply::Answered(report) => vec![Frame::Int(5), report.into_frame()],
        })
    }

    #[must_use]
    pub fn read(frame: Frame) -> Option<LeaseReply> {
        Some(match &frame.into_parts()?[..] {
            [Frame::Int(0)] => LeaseReply::Accepted,
            [Frame::Int(1)] => LeaseReply::Obsolete,
            [Frame::Int(2)] => LeaseReply::NoClaim,
            [Frame::Int(3), Frame::Bulk(job)] => LeaseReply::Granted(LeasedJob::read(job)?),
            [Frame::Int(4), Frame::Int(database), Frame::Bulk(body)] => LeaseReply::Deliver {
                database: Database::new(usize::try_from(*database).ok()?)?,
                body: Bytes::from_owner(body.clone()),
            },
            [Frame::Int(5), report] => {
                LeaseReply::Answered(DeliveryReport::read(report.clone())?.into())
            }
            _ => return None,
        })
    }
}

/// Builds the command that reads the claims of the entity at a stored key. Its reply is for
/// [`StoredLeases::of`], or nil.
#[must_use]
pub fn read_claims(entity: &Key) -> Command {
    Command::Call(TypedCommand::new(&[CLAIMS.as_bytes(), Database::of(entity).1], 0))
}

/// The header of a committed entity or job, if it has [`StoredLeases`].
#[must_use]
#[inline]
pub fn header_of(stored: &Datum) -> Option<&Value> {
    stored.entity_header().filter(|header| StoredLeases::are_in(header))
}

/// Like [`header_of`], only for an entity. Its leases are claims.
#[must_use]
#[inline]
pub fn header_with_claims<'a>(key: &Key, stored: &'a Datum) -> Option<&'a Value> {
    header_of(stored).filter(|_| !super::jobs::is_job(key))
}

/// A lease or a claim, as a replica needs it to decide on its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedLease {
    pub lease: Lease,
    /// The job's key, if the lease is a claim.
    pub claimed_job: Option<Bytes>,
    pub successor: Successor,
    /// Whether the holder must be told that its try is no longer needed.
    pub is_obsolete: bool,
}

/// What follows if a lease ends without its holder's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// Another try, which is the first to follow an early release or not.
    Try { is_first: bool },
    /// Another worker delivers the stored result.
    Delivery,
    /// The job's failure, which must not precede the end of the try.
    Failure,
    /// Nothing, because the lease is revoked.
    Nothing,
}

impl ObservedLease {
    /// The leases in a [header](header_of).
    #[must_use]
    pub fn all_of(header: &Value) -> Vec<ObservedLease> {
        let StoredLeases { claims, progress } = StoredLeases::of(header).unwrap_or_default();
        let observe = |lease: Lease, claimed_job| {
            let successor = if lease.is_revoked {
                Successor::Nothing
            } else if progress.result().is_some() {
                Successor::Delivery
            } else if progress.has_failed() || lease.attempt >= lease.terms.tries_max {
                Successor::Failure
            } else {
                Successor::Try { is_first: !progress.was_released_early }
            };
            let is_obsolete = lease.is_revoked || progress.ending.is_some();
            ObservedLease { lease, claimed_job, successor, is_obsolete }
        };
        let claims = claims.into_iter().map(|claim| observe(claim.lease(), Some(claim.key)));
        claims.chain(progress.leases.iter().map(|lease| observe(*lease, None))).collect()
    }
}
