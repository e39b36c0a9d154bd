//! The call of a job's function, as the node's thread supervises it: its start, its time limits and
//! its end.

use super::{
    JobCx, JobError, JobReports, JobWorker, RetryPolicy,
    context::TryState,
    functions::{JobFunction, TryResult},
    threads::{BLOCKED_AFTER, JobCall, JobThread, RunningCall},
};
use crate::api::{Ring, remote::SpanOrigin};
use simpledynamo_data::entity::jobs::{self, LeasedJob};
use std::{future::pending, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How long a thread may take to end a try. It is blocked otherwise.
const DROP_TIME: Duration = Duration::from_millis(500);

/// How a call has ended. The function no longer runs, unless it blocks its thread.
pub(super) enum CallEnd {
    Returned(TryResult),
    /// Its thread has not polled it in time, or it was cancelled first.
    NotStarted,
    /// The node stops.
    Interrupted,
    /// It has aborted, and the process is about to restart. Has the reason.
    Crashed(&'static str),
}

pub(super) struct Call<'a> {
    pub(super) worker: &'a JobWorker,
    pub(super) function: &'a JobFunction,
    pub(super) policy: RetryPolicy,
    pub(super) state: &'a Arc<TryState>,
}

impl Call<'_> {
    pub(super) async fn run(&self, job: LeasedJob) -> CallEnd {
        let Call { worker, function, policy, state } = *self;
        let (name, id) = jobs::names(&state.key).unwrap_or_default();
        let origin = Some(SpanOrigin::new(&(jobs::address(name) + id), job.span));
        let reports = Some(Arc::new(JobReports::new(id)));
        let ring = Ring { origin, reports, ..worker.ring.clone() };
        let id = jobs::without_retry(id).to_owned();
        let cx = JobCx { id, attempt: job.tries, ring, state: state.clone() };
        let call = JobCall { input: job.input, cx, timeout: policy.timeout };
        let RunningCall { mut end, thread } = worker.threads.call(function, call);
        let unfinished = tokio::select! {
            biased;
            result = &mut end => {
                let result = result.unwrap_or_else(|_| Err("the job thread has ended".into()));
                return CallEnd::Returned(result.map_err(|error| self.explain(error)));
            }
            _ = worker.interrupted.wait() => CallEnd::Interrupted,
            reason = self.crash() => return CallEnd::Crashed(reason),
            end = self.watch(thread) => end,
            end = self.grace_period(thread) => end,
            never = self.time_out() => match never {},
        };
        if state.withdraw() {
            return CallEnd::NotStarted;
        }
        state.drop_future();
        // A blocking try ends with the process, and must not use up one of the job's tries.
        match timeout(DROP_TIME, end).await {
            Ok(Ok(Ok(result))) => CallEnd::Returned(Ok(result)),
            _ => unfinished,
        }
    }

    /// Adds the cause to the error of a try that has passed its time-out.
    fn explain(&self, mut error: JobError) -> JobError {
        if let Some(limit) = self.policy.timeout
            && self.state.age() >= Some(limit)
        {
            self.state.cancel();
            let colon = if error.reason.is_empty() { "" } else { ": " };
            error.reason = format!("it took longer than {limit:?}{colon}{}", error.reason);
        }
        error
    }

    async fn crash(&self) -> &'static str {
        let crashed = self.worker.crashed.wait().await;
        if crashed.key.as_bytes() != &self.state.key[..] {
            pending::<()>().await;
        }
        crashed.reason()
    }

    /// Returns when the try cannot go on at its thread, and logs one that takes unusually long.
    async fn watch(&self, thread: Option<&JobThread>) -> CallEnd {
        let Call { worker, policy, state, .. } = *self;
        let (name, id) = jobs::names(&state.key).unwrap_or_default();
        let began = Instant::now();
        let mut is_reported = false;
        loop {
            sleep(BLOCKED_AFTER).await;
            if state.withdraw() {
                return CallEnd::NotStarted;
            }
            if let Some(thread) = thread
                && thread.silent_for() >= policy.grace.max(BLOCKED_AFTER)
                && let Some(blocker) = thread.blocker().filter(|blocker| *blocker != state.key)
            {
                let (other, _) = jobs::names(&blocker).unwrap_or_default();
                return CallEnd::Returned(Err(
                    format!("the job \"{other}\" blocks its thread").into()
                ));
            }
            let limit = worker.with_tries(name, |tries, _| tries.overdue_after());
            if !is_reported && limit.is_some_and(|it| began.elapsed() > Duration::from_millis(it)) {
                is_reported = true;
                worker.log_limiter.warn(|| {
                    let (id, seconds) = (id.escape_debug(), began.elapsed().as_secs());
                    format!(
                        "{id}: the job \"{name}\" has run for {seconds} s, which is unusually long"
                    )
                });
            }
        }
    }

    /// Returns when a cancelled try must be dropped. A blocking one keeps its slot and its lease.
    async fn grace_period(&self, thread: Option<&JobThread>) -> CallEnd {
        self.state.cancelled().await;
        if self.state.withdraw() {
            return CallEnd::NotStarted;
        }
        if thread.is_none() {
            pending::<()>().await;
        }
        let grace = self.policy.grace;
        sleep(grace).await;
        CallEnd::Returned(Err(format!("it has not ended {grace:?} after it was told to").into()))
    }

    /// Tells a try that blocks of its time-out. Its own thread drops any other.
    async fn time_out(&self) -> ! {
        if let Some(limit) = self.policy.timeout
            && let Some(started) = self.state.started().await
        {
            sleep(limit.saturating_sub(started.elapsed())).await;
            self.state.cancel();
        }
        pending().await
    }
}
