//! Timed leases: the lease requests in the commands of release 0.7.0, for a cluster that still has
//! such a node. The lease is the job's due time, by the wall clock of its worker.

use simpledynamo_data::{
    entity::{
        jobs::{self, LeasedJob},
        leases::{LEASE_TIME, LeaseReply, LeaseRequest, TryReport},
    },
    frame::Frame,
    value::database::Database,
};
use simpledynamo_protocol::{command::Command, outcome::Outcome, record::Key, time::WallMillis};
use std::cell::Cell;

#[derive(Default)]
pub(super) struct TimedLease {
    /// The due time that this worker has set last, or 0.
    until: Cell<WallMillis>,
    database: Cell<Database>,
}

impl TimedLease {
    pub(super) async fn send(
        &self,
        job: &Key,
        request: &LeaseRequest,
        now: WallMillis,
        execute: impl AsyncFn(Command) -> Outcome,
    ) -> Outcome<LeaseReply> {
        let until = self.until.get();
        // Commands take a time as a signed number.
        let after = |millis: u64| now.saturating_add(millis).min(i64::MAX.cast_unsigned());
        let next = after(LEASE_TIME.as_secs() * 1_000);
        let command = match request {
            LeaseRequest::Acquire(_) => {
                // A repetition renews the lease that the first request may have taken.
                let next = if until == 0 { next } else { until };
                self.until.set(next);
                let Frame::Bulk(reply) = execute(jobs::postpone(job, until, next)).await? else {
                    return Ok(LeaseReply::Obsolete);
                };
                let leased = LeasedJob::read(&reply).inspect(|it| self.database.set(it.database));
                return Ok(leased.map_or(LeaseReply::Obsolete, LeaseReply::Granted));
            }
            LeaseRequest::Renew(_) => {
                // A refusal may follow this worker's own renewal, and so cancels nothing.
                if let Frame::Bulk(_) = execute(jobs::postpone(job, until, next)).await? {
                    self.until.set(next);
                }
                return Ok(LeaseReply::Accepted);
            }
            LeaseRequest::Report(_, TryReport::Result(body)) => {
                return Ok(LeaseReply::Deliver {
                    database: self.database.get(),
                    body: body.clone(),
                });
            }
            LeaseRequest::Report(_, TryReport::NotStarted | TryReport::Interrupted) => {
                jobs::postpone(job, until, 0)
            }
            LeaseRequest::Report(_, TryReport::Failed { error, pause_millis }) => {
                jobs::postpone_after(error, job, until, after(*pause_millis))
            }
            LeaseRequest::Report(_, TryReport::Exhausted { error }) => {
                jobs::bury(job, until, error)
            }
            LeaseRequest::Report(_, TryReport::Finished) => jobs::finish(job),
            LeaseRequest::Revoke(_) | LeaseRequest::Remove(_) => return Ok(LeaseReply::Obsolete),
        };
        match execute(command).await {
            // A repetition could find the job due, and would count a further try.
            Err(error)
                if error.is_unknown()
                    && !matches!(request, LeaseRequest::Report(_, TryReport::Finished)) =>
            {
                Ok(LeaseReply::Accepted)
            }
            outcome => outcome.map(|_| LeaseReply::Accepted),
        }
    }
}
