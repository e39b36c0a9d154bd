//! One try of a job: the call of its function under its lease, and the report of its end.

use super::{
    JobError, JobWorker, RetryPolicy,
    calls::{Call, CallEnd},
    error::NextTry,
    functions::JobFunction,
    lease::{HeldLease, REPORT_TIME_MAX},
};
use bytes::Bytes;
use simpledynamo_actors::{
    common::job_tries::TryEnd,
    entity::{Unwritable, supervision::CrashedJob},
    flow::{Span, SpanOutcome},
    messages::{DECLINED_JOB, RouteNotification},
};
use simpledynamo_data::{
    common::{failure::STORED_CHARS_MAX, splitmix},
    entity::{
        DeliveryKind, DeliveryOutcome, DeliveryReport, SpanId,
        jobs::{self, JobEnd, LeasedJob},
        leases::{LEASE_TIME, LeaseReply, TryReport},
    },
    value::database::Database,
};
use simpledynamo_protocol::{
    message::{News, Topic},
    outcome::CommandError,
};

/// A try that has a slot, and must free it.
pub(super) struct JobTry<'a> {
    pub(super) worker: &'a JobWorker,
    pub(super) lease: &'a HeldLease,
    pub(super) function: &'a JobFunction,
    pub(super) policy: RetryPolicy,
    pub(super) name: &'a str,
    pub(super) id: &'a str,
}

/// The end of a try, for its lease, its span and the metrics.
struct Conclusion {
    report: TryReport,
    outcome: SpanOutcome,
    reason: String,
}

impl Conclusion {
    fn unfinished(report: TryReport, reason: &str) -> Conclusion {
        Conclusion { report, outcome: SpanOutcome::Failed, reason: reason.to_owned() }
    }
}

impl JobTry<'_> {
    /// Runs an offered job, unless another try holds it.
    pub(super) async fn take(&self) {
        match self.lease.acquire().await {
            Ok(LeaseReply::Granted(job)) => self.run(job).await,
            Ok(LeaseReply::Deliver { database, body }) => {
                let delivery = self.lease.keep_during(self.deliver(database, &body, None));
                self.without_slot(body.len(), delivery).await;
            }
            Ok(_) => self.without_slot(0, async {}).await,
            Err(error) => {
                let name = self.lease.key()[..].into();
                let news = News { topic: Topic::Awaited, name, body: DECLINED_JOB.into() };
                self.worker.node.notify.do_send(RouteNotification(news));
                let release = async {
                    if error.is_unknown() {
                        // The lease would also expire, but count as a try.
                        let _ = self.lease.report(TryReport::NotStarted, LEASE_TIME).await;
                    }
                };
                self.without_slot(0, release).await;
            }
        }
    }

    /// Runs a job whose lease this worker has got.
    pub(super) async fn run(&self, job: LeasedJob) {
        let JobTry { worker, lease, name, .. } = *self;
        let LeasedJob { tries: attempt, span, parent, .. } = job;
        let began = worker.executor.clock().wall_micros();
        let is_valid = lease.is_valid().await;
        let whole_try = async {
            worker.with_tries(name, |tries, now| tries.begin(now, lease.key(), attempt));
            let end = if is_valid { self.call(job).await } else { CallEnd::NotStarted };
            let has_crashed = matches!(end, CallEnd::Crashed(_));
            let Conclusion { report, mut outcome, reason } = self.conclude(end, attempt);
            let bytes = if let TryReport::Result(body) = &report { body.len() } else { 0 };
            let is_obsolete = self.without_slot(bytes, self.report(report.clone(), span)).await;
            if !is_obsolete {
                self.log(&report, attempt.min(self.policy.tries), &reason);
            } else if outcome == SpanOutcome::DeadLetter {
                outcome = SpanOutcome::Failed;
            }
            if report != TryReport::NotStarted {
                worker.record(lease.key(), (span, parent), began, (outcome, reason));
            }
            if has_crashed {
                CrashedJob::current().into_iter().for_each(CrashedJob::note_buried);
            }
        };
        lease.keep_during(whole_try).await;
    }

    async fn call(&self, job: LeasedJob) -> CallEnd {
        let JobTry { worker, lease, function, policy, .. } = *self;
        if job.tries > policy.tries {
            let error = "it has had all its tries; the node of the last may have died".into();
            return CallEnd::Returned(Err(error));
        }
        Call { worker, function, policy, state: &lease.state }.run(job).await
    }

    /// Frees the slot for the next job, which need not wait for the writes of this one.
    async fn without_slot<T>(&self, bytes: usize, writes: impl Future<Output = T>) -> T {
        self.worker.change_slots(self.name, |slots| slots.release(bytes));
        let result = writes.await;
        self.worker.change_slots(self.name, |slots| slots.reported(bytes));
        result
    }

    /// Also counts the try.
    fn conclude(&self, end: CallEnd, attempt: u64) -> Conclusion {
        let bytes_max = self.worker.executor.context().value_bytes_max / 2;
        let lost = |why| self.finished(JobEnd::ResultLost, Err(why), attempt);
        let conclusion = match end {
            CallEnd::NotStarted => Conclusion::unfinished(TryReport::NotStarted, ""),
            CallEnd::Interrupted => {
                Conclusion::unfinished(TryReport::Interrupted, "its node has stopped")
            }
            CallEnd::Crashed(why) => {
                self.failed(JobError::permanent(format!("the job {why}")), attempt)
            }
            CallEnd::Returned(Ok(Ok(result))) if result.len() <= bytes_max => {
                self.finished(JobEnd::Succeeded, Ok(result), attempt)
            }
            CallEnd::Returned(Ok(Ok(result))) => {
                lost(format!("its result has {} bytes, of at most {bytes_max}", result.len()))
            }
            CallEnd::Returned(Ok(Err(Unwritable(why)))) => {
                lost(format!("its result cannot be encoded: {why}"))
            }
            // The error may only be the reaction to the cancellation, and must not outdo another try's result.
            CallEnd::Returned(Err(JobError { reason, next: NextTry::Never }))
                if self.lease.state.is_cancelled() =>
            {
                self.failed(reason.into(), attempt)
            }
            CallEnd::Returned(Err(JobError { reason, next: NextTry::Never })) => {
                self.finished(JobEnd::Refused, Err(reason), attempt)
            }
            CallEnd::Returned(Err(error)) => self.failed(error, attempt),
        };
        self.worker.with_tries(self.name, |tries, now| {
            let end = match conclusion.report {
                _ if conclusion.outcome == SpanOutcome::Handled => TryEnd::Succeeded,
                TryReport::NotStarted | TryReport::Interrupted => TryEnd::Interrupted,
                TryReport::Failed { pause_millis, .. } => {
                    TryEnd::Failed(Some(now.saturating_add(pause_millis)))
                }
                _ => TryEnd::Failed(None),
            };
            tries.end(now, self.lease.key(), end);
        });
        conclusion
    }

    /// The conclusion of a job that needs no further try.
    fn finished(&self, end: JobEnd, payload: Result<Vec<u8>, String>, attempt: u64) -> Conclusion {
        let payload = payload.map_err(|why| format!("{why:.STORED_CHARS_MAX$}"));
        let bytes = payload.as_deref().unwrap_or_else(|why| why.as_bytes());
        let report = match self.name.starts_with(jobs::NAME_PREFIX) {
            true => TryReport::Result(jobs::answer_body(self.lease.key(), end, bytes, attempt)),
            false => TryReport::Finished,
        };
        match payload {
            Ok(_) => Conclusion { report, outcome: SpanOutcome::Handled, reason: String::new() },
            Err(reason) => Conclusion { report, outcome: SpanOutcome::Refused, reason },
        }
    }

    fn failed(&self, JobError { reason, next }: JobError, attempt: u64) -> Conclusion {
        let random = splitmix::nth(self.lease.key().prefix(), attempt);
        let error = format!("{reason:.STORED_CHARS_MAX$}");
        let Some(pause) = self.policy.pause_after(attempt, next, random) else {
            let report = TryReport::Exhausted { error };
            return Conclusion { report, outcome: SpanOutcome::DeadLetter, reason };
        };
        let pause_millis = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        Conclusion::unfinished(TryReport::Failed { error, pause_millis }, &reason)
    }

    /// Returns whether the job had ended before, as by a cancellation.
    async fn report(&self, report: TryReport, span: SpanId) -> bool {
        let began = self.worker.executor.clock().wall_micros();
        match self.lease.report(report, REPORT_TIME_MAX).await {
            Ok(LeaseReply::Obsolete) => return true,
            Ok(LeaseReply::Deliver { database, body }) => {
                self.deliver(database, &body, Some(span)).await
            }
            Ok(LeaseReply::Answered(report)) => self.record_answer(*report, began, Some(span)),
            Ok(LeaseReply::Accepted | LeaseReply::NoClaim | LeaseReply::Granted(_)) => {}
            Err(error) => self.warn_of_unfinished(error),
        }
        false
    }

    async fn deliver(&self, database: Database, body: &Bytes, span: Option<SpanId>) {
        let began = self.worker.executor.clock().wall_micros();
        match self.lease.deliver(database, body).await {
            Ok(Some(report)) => self.record_answer(report, began, span),
            Ok(None) => {}
            Err(error) => self.warn_of_unfinished(error),
        }
    }

    fn warn_of_unfinished(&self, error: CommandError) {
        self.worker.log_limiter.warn(|| {
            let (id, name, why) = (self.id.escape_debug(), self.name, error.into_text());
            format!(
                "{id}: the job \"{name}\" stays due, because its result could not be stored: {why}"
            )
        });
    }

    fn log(&self, report: &TryReport, attempt: u64, reason: &str) {
        let (id, name) = (self.id.escape_debug(), self.name);
        let next = match report {
            TryReport::Failed { pause_millis, .. } => {
                format!(
                    "will be retried in {:.1?}",
                    std::time::Duration::from_millis(*pause_millis)
                )
            }
            TryReport::Exhausted { .. } => "is now a dead letter".to_owned(),
            TryReport::Interrupted => {
                return log::warn!(
                    "{id}: the job \"{name}\" is unfinished at the stop, and runs again"
                );
            }
            TryReport::NotStarted | TryReport::Result(_) | TryReport::Finished => return,
        };
        self.worker.log_limiter.warn(|| {
            let reason = reason.escape_debug();
            format!("{id}: the job \"{name}\" failed (attempt {attempt}) and {next}: {reason}")
        });
    }

    /// Records the span of the answer. `span` is that of the try, if it has run here.
    fn record_answer(
        &self,
        DeliveryReport { outcome, letter }: DeliveryReport,
        began: u64,
        span: Option<SpanId>,
    ) {
        let JobWorker { node, executor, .. } = self.worker;
        let is_handled = outcome == DeliveryOutcome::Handled;
        node.transactions.spans.record(Span {
            id: letter.span,
            parent: span.unwrap_or(letter.parent),
            kind: DeliveryKind::Answer,
            from: jobs::address(self.name) + self.id,
            to: jobs::sender(self.id).to_owned(),
            message: String::from_utf8_lossy(&letter.message).into_owned(),
            outcome: if is_handled { SpanOutcome::Handled } else { SpanOutcome::Failed },
            reason: letter.reason,
            node: executor.me(),
            began,
            took: executor.clock().wall_micros().saturating_sub(began),
            request: None,
        });
    }
}
