//! The lease commands: a job's tries, from their acquisition to their reports or expiries.
//!
//! A job lists each try that may still run. A result answers once no valid lease is left but that of
//! its deliverer, and a failure once no lease is left at all.

use super::{
    arity_error,
    claims::{load_if_claimed, take_job},
    handling::store,
    jobs::{answer_entity, answer_failure, bury_job, load_job, set_last_error, store_job},
};
use crate::{
    commands::execution::{CommandResult, Execution, Stop},
    common::args::SYNTAX,
    entity::{
        jobs::{JobEnd, LeasedJob},
        leases::{LeaseExpiry, LeaseReply, LeaseRequest, TryReport},
    },
    types::entity::{JobEnding, Lease, LeaseTerms, StoredJob, TryId},
    value::{NEVER, WallMillis, database::Database},
};
use bytes::Bytes;

/// Executes [`LeaseRequest::command`].
pub(super) fn lease(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, job_key, request] = args else { return Err(arity_error(args).into()) };
    let request = postcard::from_bytes(request).map_err(|_| SYNTAX)?;
    let reply = if key != job_key {
        at_claim(exec, key, job_key, request)?
    } else if let Some(job) = load_job(exec, key)? {
        at_job(exec, key, job, request)?
    } else {
        LeaseReply::Obsolete
    };
    Ok(reply.into_frame())
}

/// A try that succeeds costs one write of its entity. Any other request gives the job its key.
fn at_claim(
    exec: &mut Execution,
    key: &Bytes,
    job_key: &Bytes,
    request: LeaseRequest,
) -> Result<LeaseReply, Stop> {
    let mut entity = load_if_claimed(exec, key)?.unwrap_or_default();
    let id = request.try_id();
    let Some(index) = entity.claims.iter().position(|it| it.terms.id == id && it.key == job_key)
    else {
        return Ok(LeaseReply::NoClaim);
    };
    match request {
        LeaseRequest::Report(_, TryReport::Result(body))
            if entity.open_jobs.iter().any(|open| open.key == job_key) =>
        {
            entity.claims.remove(index);
            Ok(LeaseReply::Answered(answer_entity(exec, key, entity, job_key, &body)?.into()))
        }
        LeaseRequest::Report(_, TryReport::Result(_) | TryReport::Finished) => {
            entity.claims.remove(index);
            store(exec, key, entity)?;
            Ok(LeaseReply::Accepted)
        }
        request => {
            let Some(job) = take_job(exec, &mut entity, job_key)? else {
                return Ok(LeaseReply::NoClaim);
            };
            store(exec, key, entity)?;
            exec.within(Database::ZERO, |exec| {
                // Only a copy of the entity has a claim for a job with a key.
                if exec.exists(job_key)? {
                    return Ok(LeaseReply::NoClaim);
                }
                store_job(exec, job_key, job.clone())?;
                at_job(exec, job_key, job, request)
            })
        }
    }
}

fn at_job(
    exec: &mut Execution,
    key: &Bytes,
    before: StoredJob,
    request: LeaseRequest,
) -> Result<LeaseReply, Stop> {
    let mut job = before.clone();
    let now = exec.wall();
    let reply = match request {
        LeaseRequest::Acquire(terms) => acquire(&mut job, terms, now),
        LeaseRequest::Renew(id) => renew(&mut job, id),
        LeaseRequest::Report(id, TryReport::Finished) if is_finished_by(&job, id) => {
            exec.put(key, None)?;
            return Ok(LeaseReply::Accepted);
        }
        LeaseRequest::Report(id, report) => {
            if let TryReport::Failed { error, .. } = &report
                && index_of(&job, id).is_some()
            {
                set_last_error(exec, &mut job, error.clone().into());
            }
            take_report(&mut job, id, report, now)
        }
        LeaseRequest::Revoke(expiry) => expire(&mut job, expiry, now, |leases, index| {
            leases.get_mut(index).into_iter().for_each(|lease| lease.is_revoked = true);
        }),
        LeaseRequest::Remove(expiry) => {
            expire(&mut job, expiry, now, |leases, index| _ = leases.remove(index))
        }
    };
    debug_assert!(job.progress.leases.iter().filter(|it| !it.is_revoked).count() <= 1);
    let may_answer = job.progress.leases.is_empty() && !job.is_paused;
    match job.progress.ending.clone() {
        Some(JobEnding::Cancelled) if may_answer => {
            let error = String::from_utf8_lossy(&job.last_error);
            answer_failure(exec, key, &job, JobEnd::Cancelled, &error)?;
            exec.put(key, None)?;
        }
        Some(JobEnding::Exhausted(error)) if may_answer => _ = bury_job(exec, key, job, &error)?,
        _ if job != before => store_job(exec, key, job)?,
        _ => {}
    }
    Ok(reply)
}

fn index_of(job: &StoredJob, id: TryId) -> Option<usize> {
    job.progress.leases.iter().position(|lease| lease.terms.id == id)
}

/// A restore may have written the job meanwhile, and its entity would then wait for it.
fn is_finished_by(job: &StoredJob, id: TryId) -> bool {
    let has_delivered = job.progress.result().is_some() && index_of(job, id).is_some();
    !job.is_paused && (job.answer_to.is_none() || has_delivered)
}

/// The work of the holder of the valid lease.
fn assignment(job: &StoredJob) -> LeaseReply {
    let leased = LeasedJob::of(job);
    match &job.progress.ending {
        None => LeaseReply::Granted(leased),
        Some(JobEnding::Result(body)) => {
            LeaseReply::Deliver { database: leased.database, body: body.clone() }
        }
        Some(JobEnding::Cancelled | JobEnding::Exhausted(_)) => LeaseReply::Obsolete,
    }
}

fn acquire(job: &mut StoredJob, terms: LeaseTerms, now: WallMillis) -> LeaseReply {
    if job.progress.leases.iter().any(|lease| lease.terms.id == terms.id && !lease.is_revoked) {
        renew(job, terms.id);
        return assignment(job);
    }
    if index_of(job, terms.id).is_some() || !job.is_due(now) || job.progress.has_failed() {
        return LeaseReply::Obsolete;
    }
    let is_counted = job.progress.ending.is_none() && job.not_before != 0;
    job.tries += u64::from(is_counted);
    let lease = Lease { terms, attempt: job.tries, is_counted, renewals: 0, is_revoked: false };
    job.progress.leases.push(lease);
    assignment(job)
}

/// An obsolete try renews its lease too, because a failure must wait for it.
fn renew(job: &mut StoredJob, id: TryId) -> LeaseReply {
    let has_ended = job.progress.ending.is_some();
    let is_free = !has_ended && !job.progress.has_valid_lease();
    let Some(lease) = job.progress.leases.iter_mut().find(|lease| lease.terms.id == id) else {
        return LeaseReply::Obsolete;
    };
    lease.renewals += 1;
    if is_free && lease.attempt == job.tries {
        lease.is_revoked = false;
    }
    if lease.is_revoked || has_ended { LeaseReply::Obsolete } else { LeaseReply::Accepted }
}

fn take_report(job: &mut StoredJob, id: TryId, report: TryReport, now: WallMillis) -> LeaseReply {
    let lease = index_of(job, id).map(|index| job.progress.leases.remove(index));
    let has_ended = job.progress.ending.is_some();
    let is_free = !job.progress.has_valid_lease();
    let is_latest = is_free && lease.is_some_and(|lease| lease.attempt == job.tries);
    match report {
        TryReport::Result(body) if !job.is_paused => {
            if job.progress.result().is_none() {
                job.progress.ending = Some(JobEnding::Result(body));
                // The result needs the space.
                job.input = Bytes::new();
                job.last_error = Bytes::new();
                job.not_before = job.not_before.min(now);
            }
            if let Some(lease) = lease.filter(|_| is_free) {
                let renewals = lease.renewals + 1;
                job.progress.leases.push(Lease {
                    is_counted: false,
                    is_revoked: false,
                    renewals,
                    ..lease
                });
                return assignment(job);
            }
        }
        TryReport::NotStarted if is_latest && lease.is_some_and(|lease| lease.is_counted) => {
            job.tries -= 1;
        }
        TryReport::Interrupted if is_latest => job.not_before = 0,
        TryReport::Failed { pause_millis, .. } if is_latest && !has_ended => {
            job.not_before = now.saturating_add(pause_millis).min(NEVER / 2);
        }
        // A restore may have given the job its tries back.
        TryReport::Exhausted { error }
            if lease.is_some_and(|lease| lease.attempt <= job.tries) && !has_ended =>
        {
            // A worker that finds no try left does not call the function.
            if is_latest && lease.is_some_and(|it| it.is_counted && it.attempt > it.terms.tries_max)
            {
                job.tries -= 1;
            }
            job.progress.ending = Some(JobEnding::Exhausted(error.into()));
            job.last_error = Bytes::new();
        }
        _ => {}
    }
    if has_ended { LeaseReply::Obsolete } else { LeaseReply::Accepted }
}

/// Calls `end` with the index of the lease, unless its holder has renewed it.
fn expire(
    job: &mut StoredJob,
    LeaseExpiry { id, renewals, is_early }: LeaseExpiry,
    now: WallMillis,
    end: impl FnOnce(&mut Vec<Lease>, usize),
) -> LeaseReply {
    let is_expired = |lease: &Lease| lease.terms.id == id && lease.renewals == renewals;
    let Some(index) = job.progress.leases.iter().position(is_expired) else {
        return LeaseReply::Obsolete;
    };
    let had_valid_lease = job.progress.has_valid_lease();
    end(&mut job.progress.leases, index);
    if had_valid_lease && !job.progress.has_valid_lease() {
        job.progress.was_released_early |= is_early;
        // The try counts, even if it has followed an interrupted one.
        if job.not_before == 0 {
            job.not_before = now;
        }
    }
    LeaseReply::Accepted
}
