//! One try of a job: its lease, the call of its function, and the answer to its entity.

use super::{
    JobCx, JobError, JobReports, JobWorker, RetryPolicy, WorkerPhase,
    error::NextTry,
    functions::{JobTask, TryResult},
};
use crate::api::{Ring, remote::SpanOrigin};
use simpledynamo_actors::{
    common::job_tries::TryEnd,
    entity::Unwritable,
    flow::{Span, SpanOutcome},
    messages::{DECLINED_JOB, RouteNotification},
};
use simpledynamo_data::{
    common::{failure::STORED_CHARS_MAX, splitmix},
    entity::{
        DeliveryKind, DeliveryOutcome, DeliveryReport,
        jobs::{self, JobEnd, LeasedJob},
    },
    frame::Frame,
};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{News, Topic},
    record::Key,
};
use std::{cell::Cell, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};

/// Length of a lease. After it expires, another node may start the job.
const LEASE: Duration = Duration::from_secs(10);
/// How long a worker repeats an answer to an unavailable entity. The try has failed afterwards.
const ANSWER_TIME_MAX: Duration = Duration::from_mins(5);
/// The first and the longest pause between these repetitions.
const ANSWER_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

struct JobTry<'a> {
    worker: &'a JobWorker,
    key: &'a Key,
    name: &'a str,
    id: &'a str,
    job: LeasedJob,
    policy: RetryPolicy,
    /// The due time that this worker has set last.
    lease: Cell<u64>,
}

/// The end of a try, for its span, and the command that stores it.
struct Conclusion {
    outcome: SpanOutcome,
    reason: String,
    command: Command,
}

impl JobWorker {
    /// Runs a job, unless another node holds its lease. Returns the command that stores the result.
    pub(super) async fn take(&self, key: &Key) -> Option<Command> {
        let (name, id) = jobs::names(key)?;
        let policy = self.functions.policy(name)?;
        let lease = self.time_after(LEASE);
        let job = self.acquire(key, lease).await?;
        let began = self.executor.clock().wall_micros();
        self.with_tries(name, |tries, now| tries.begin(now, key, job.tries));
        let current = JobTry { worker: self, key, name, id, job, policy, lease: Cell::new(lease) };
        let mut phase = self.phase.subscribe();
        let Conclusion { outcome, reason, command } = tokio::select! {
            biased;
            conclusion = current.run() => conclusion,
            _ = phase.wait_for(|phase| *phase == WorkerPhase::Interrupted) => current.interrupted(),
        };
        self.record(key, (current.job.span, current.job.parent), began, (outcome, reason));
        Some(command)
    }

    async fn acquire(&self, key: &Key, lease: u64) -> Option<LeasedJob> {
        let mut taken = self.executor.execute_on_key(key, jobs::postpone(key, 0, lease)).await;
        if taken.is_err() {
            // The failed request may still have given this worker the lease. Try to renew it to
            // find out, or the job would not run until the lease expires.
            taken = self.executor.execute_on_key(key, jobs::postpone(key, lease, lease)).await;
        }
        if taken.is_err() {
            let news =
                News { topic: Topic::Awaited, name: key[..].into(), body: DECLINED_JOB.into() };
            self.node.notify.do_send(RouteNotification(news));
        }
        let Ok(Reply::Bulk(job)) = taken.map(Reply::from) else { return None };
        LeasedJob::read(&job)
    }
}

impl JobTry<'_> {
    fn attempt(&self) -> u64 {
        self.job.tries
    }

    async fn run(&self) -> Conclusion {
        let bytes_max = self.worker.executor.context().value_bytes_max / 2;
        let (end, payload) = match self.call_within_limits().await {
            Ok(Ok(result)) if result.len() <= bytes_max => (JobEnd::Succeeded, Ok(result)),
            Ok(Ok(result)) => {
                let why = format!("its result has {} bytes, of at most {bytes_max}", result.len());
                (JobEnd::ResultLost, Err(why))
            }
            Ok(Err(Unwritable(why))) => {
                (JobEnd::ResultLost, Err(format!("its result cannot be encoded: {why}")))
            }
            Err(JobError { reason, next: NextTry::Never }) => (JobEnd::Refused, Err(reason)),
            Err(error) => return self.failed(error),
        };
        let payload = payload.map_err(|why| format!("{why:.STORED_CHARS_MAX$}"));
        let bytes = payload.as_deref().unwrap_or_else(|why| why.as_bytes());
        let body = jobs::answer_body(self.key, end, bytes, self.attempt());
        match (self.while_leased(self.answer(&body)).await, payload) {
            (Ok(()), Ok(_)) => self.finished(SpanOutcome::Handled, String::new()),
            (Ok(()), Err(reason)) => self.finished(SpanOutcome::Refused, reason),
            (Err(why), _) => self.failed(format!("its entity has taken no answer: {why}").into()),
        }
    }

    async fn call_within_limits(&self) -> TryResult {
        if self.attempt() > self.policy.tries {
            return Err("it has had all its tries; the node of the last may have died".into());
        }
        let Some(limit) = self.policy.timeout else { return self.while_leased(self.call()).await };
        let late = |_| Err(format!("it took longer than {limit:?}").into());
        timeout(limit, self.while_leased(self.call())).await.unwrap_or_else(late)
    }

    /// Calls the job's function. Dropping the future cancels it.
    async fn call(&self) -> TryResult {
        let JobTry { worker, name, id, job, .. } = self;
        let origin = Some(SpanOrigin::new(&(jobs::address(name) + id), job.span));
        let reports = Some(Arc::new(JobReports::new(id)));
        let ring = Ring { origin, reports, ..worker.ring.clone() };
        let cx = JobCx { id: (*id).to_owned(), attempt: self.attempt(), ring };
        let (end, ended) = oneshot::channel();
        // If the job thread has ended, `end` is dropped.
        let _ = worker.tasks.send(JobTask {
            name: (*name).to_owned(),
            job: job.input.clone(),
            cx,
            end,
        });
        ended.await.unwrap_or_else(|_| Err("the job thread has ended".into()))
    }

    /// Renews the lease until `work` is done.
    async fn while_leased<T>(&self, work: impl Future<Output = T>) -> T {
        let JobTry { worker, key, name, id, lease, .. } = self;
        let mut work = pin!(work);
        let began = Instant::now();
        let mut is_reported = false;
        loop {
            if let Ok(result) = timeout(LEASE / 3, &mut work).await {
                return result;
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
            let next = worker.time_after(LEASE);
            let renewal =
                worker.executor.execute_on_key(key, jobs::postpone(key, lease.get(), next));
            if let Ok(Reply::Bulk(_)) = renewal.await.map(Reply::from) {
                lease.set(next);
            }
        }
    }

    /// Repeats the answer until the entity has closed the job, unless it expects none.
    async fn answer(&self, body: &[u8]) -> Result<(), String> {
        if !self.name.starts_with(jobs::NAME_PREFIX) {
            return Ok(());
        }
        let executor = &self.worker.executor;
        let entity = jobs::sender(self.id).as_bytes();
        let key = self.job.database.key(entity);
        let deadline = Instant::now() + ANSWER_TIME_MAX;
        let mut pause = ANSWER_PAUSES.0;
        loop {
            let began = executor.clock().wall_micros();
            let command = jobs::answer(entity, self.key, body);
            let why = match executor.execute_on_key(&key, command).await {
                Ok(Frame::Error(why)) => why,
                Err(error) => error.into_text(),
                Ok(reply) => {
                    DeliveryReport::read(reply).into_iter().for_each(|it| self.record(it, began));
                    return Ok(());
                }
            };
            if Instant::now() + pause > deadline {
                return Err(why.into());
            }
            sleep(pause).await;
            pause = (pause * 2).min(ANSWER_PAUSES.1);
        }
    }

    /// Records the span of the answer.
    fn record(&self, DeliveryReport { outcome, letter }: DeliveryReport, began: u64) {
        let JobWorker { node, executor, .. } = self.worker;
        let is_handled = outcome == DeliveryOutcome::Handled;
        node.transactions.spans.record(Span {
            id: letter.span,
            parent: self.job.span,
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

    fn count(&self, end: TryEnd) {
        self.worker.with_tries(self.name, |tries, now| tries.end(now, self.key, end));
    }

    fn finished(&self, outcome: SpanOutcome, reason: String) -> Conclusion {
        let has_succeeded = outcome == SpanOutcome::Handled;
        self.count(if has_succeeded { TryEnd::Succeeded } else { TryEnd::Failed(None) });
        Conclusion { outcome, reason, command: jobs::finish(self.key) }
    }

    fn failed(&self, JobError { reason, next }: JobError) -> Conclusion {
        let JobTry { worker, key, name, id, .. } = self;
        let attempt = self.attempt();
        let pause = self.policy.pause_after(attempt, next, splitmix::nth(key.prefix(), attempt));
        let next = pause.map(|pause| worker.time_after(pause));
        self.count(TryEnd::Failed(next));
        worker.log_limiter.warn(|| {
            let next = pause.map_or("is now a dead letter".to_owned(), |pause| {
                format!("will be retried in {pause:.1?}")
            });
            let (id, reason) = (id.escape_debug(), reason.escape_debug());
            format!("{id}: the job \"{name}\" failed (attempt {attempt}) and {next}: {reason}")
        });
        let lease = self.lease.get();
        let short = format!("{reason:.STORED_CHARS_MAX$}");
        let (outcome, command) = match next {
            Some(next) => (SpanOutcome::Failed, jobs::postpone_after(&short, key, lease, next)),
            None => (SpanOutcome::DeadLetter, jobs::bury(key, lease, &short)),
        };
        Conclusion { outcome, reason, command }
    }

    fn interrupted(&self) -> Conclusion {
        let (id, name) = (self.id.escape_debug(), self.name);
        log::warn!("{id}: the job \"{name}\" is unfinished at the stop, and runs again");
        self.count(TryEnd::Interrupted);
        // A worker asks for a job with the lease 0, so the next try counts as this one.
        let command = jobs::postpone(self.key, self.lease.get(), 0);
        Conclusion { outcome: SpanOutcome::Failed, reason: "its node has stopped".into(), command }
    }
}
