//! Job workers: run the program's functions for the side effects that entities request.
//!
//! When a job is due, its replicas offer it to other nodes. A node with a function for it takes a
//! lease by postponing the job's due time, and renews the lease while the function runs. The job is
//! deleted when the function returns `Ok`. If the node dies, the lease expires and another node
//! takes the job.

mod functions;
mod policy;

pub use functions::JobCx;
pub(crate) use functions::JobFunctions;
pub use policy::RetryPolicy;

use super::{JoinError, Ring, remote::SpanOrigin};
use functions::JobTask;
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    common::log_limit::LogLimiter,
    entity::supervision::last_culprit,
    flow::{Span, SpanLog, SpanOutcome},
    messages::{AddJobWorker, NodeHandle},
};
use simpledynamo_data::entity::{DeliveryKind, DeliveryReport, EntitySnapshot, SpanId, jobs};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{News, Topic},
    record::Key,
};
use std::{cell::RefCell, collections::BTreeSet, rc::Rc, time::Duration};
use tokio::{
    sync::{broadcast, mpsc, oneshot},
    task::spawn_local,
    time::{sleep, timeout},
};

/// Length of a lease. After it expires, another node may start the job.
const LEASE: Duration = Duration::from_secs(10);
/// The maximum number of jobs that one program runs at a time.
const CONCURRENCY: usize = 64;
/// The pause between tries to make a dead letter of a job that has crashed this process.
const BURY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Leases jobs on the node's thread and passes them to the job thread.
struct JobWorker {
    executor: Executor,
    ring: Ring,
    spans: SpanLog,
    tasks: mpsc::UnboundedSender<JobTask>,
    /// Jobs in progress at this node.
    busy: RefCell<BTreeSet<Key>>,
    log_limiter: LogLimiter,
}

/// Starts the job worker. Must be called on the node's thread.
pub(super) fn start(
    functions: JobFunctions,
    executor: Executor,
    node: &NodeHandle,
    ring: &Ring,
    has_thread: bool,
) -> Result<(), JoinError> {
    if functions.is_empty() {
        return Ok(());
    }
    let worker = Rc::new(JobWorker {
        executor,
        ring: ring.clone(),
        spans: node.transactions.spans.clone(),
        tasks: functions.clone().run(has_thread)?,
        busy: RefCell::default(),
        log_limiter: LogLimiter::of(8),
    });
    if has_thread {
        spawn_local(worker.clone().bury_culprit());
    }
    node.add_job_worker.do_send(AddJobWorker(functions.names()));
    let mut notifications = node.notifications.subscribe();
    spawn_local(async move {
        loop {
            let key = match notifications.recv().await {
                Ok(News { topic: Topic::Written, name, .. }) => name,
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let Some(policy) = jobs::names(&key).and_then(|(name, _)| functions.policy(name))
            else {
                continue;
            };
            let key = Key::from(&key[..]);
            if worker.busy.borrow().len() < CONCURRENCY
                && worker.busy.borrow_mut().insert(key.clone())
            {
                let worker = worker.clone();
                spawn_local(async move {
                    worker.take(&key, policy).await;
                    worker.busy.borrow_mut().remove(&key);
                });
            }
        }
    });
    Ok(())
}

impl JobWorker {
    fn time_after(&self, span: Duration) -> u64 {
        let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        // Commands take a time as a signed number.
        self.executor.clock().wall().saturating_add(millis).min(i64::MAX.cast_unsigned())
    }

    /// Makes a dead letter of the job that has crashed this process, before its lease ends and
    /// another node runs it.
    async fn bury_culprit(self: Rc<Self>) {
        let Some(culprit) = last_culprit().filter(|it| jobs::is_job(it.key.as_bytes())) else {
            return;
        };
        let (key, reason) =
            (Key::from(culprit.key.as_str()), format!("the job {}", culprit.reason));
        log::error!("{}: {reason}", culprit.key.escape_debug());
        let reply = loop {
            match self
                .executor
                .execute_on_key(&key, jobs::bury(&key, 0, &reason))
                .await
                .map(Reply::from)
            {
                Ok(reply) => break reply,
                Err(_) => sleep(BURY_RETRY_DELAY).await,
            }
        };
        if let Some(DeliveryReport { letter, .. }) = DeliveryReport::read(reply.into()) {
            let (spans, began) =
                ((letter.span, letter.parent), self.executor.clock().wall_micros());
            self.record(&key, spans, began, (SpanOutcome::DeadLetter, reason));
        }
    }

    /// Records the span of one try, which has ended now.
    fn record(
        &self,
        key: &Key,
        (span, parent): (SpanId, SpanId),
        began: u64,
        (outcome, reason): (SpanOutcome, String),
    ) {
        let Some((name, id)) = jobs::names(key) else { return };
        self.spans.record(Span {
            id: span,
            parent,
            kind: DeliveryKind::Job,
            from: jobs::sender(id).to_owned(),
            to: jobs::address(name) + id,
            message: name.to_owned(),
            outcome,
            reason,
            node: self.executor.me(),
            began,
            took: self.executor.clock().wall_micros().saturating_sub(began),
            request: None,
        });
    }

    /// Runs a job, unless another node holds its lease.
    async fn take(&self, key: &Key, policy: RetryPolicy) {
        let Some((name, id)) = jobs::names(key) else { return };
        let mut lease = self.time_after(LEASE);
        let mut taken =
            self.executor.execute_on_key(key, jobs::postpone(key, 0, lease)).await.map(Reply::from);
        if taken.is_err() {
            // The failed request may still have given this worker the lease. Try to renew it to
            // find out, or the job would not run until the lease expires.
            taken = self
                .executor
                .execute_on_key(key, jobs::postpone(key, lease, lease))
                .await
                .map(Reply::from);
        }
        let Ok(Reply::Bulk(job)) = taken else { return };
        let Some(job) = EntitySnapshot::read(&job) else { return };
        let (attempt, began) = (job.type_version, self.executor.clock().wall_micros());
        let result = if attempt > policy.tries {
            Err("it has had all its tries; the node of the last may have died".to_owned())
        } else {
            let work = self.run((key, name, id), &job, &mut lease);
            match policy.timeout {
                Some(limit) => timeout(limit, work)
                    .await
                    .unwrap_or_else(|_| Err(format!("it took longer than {limit:?}"))),
                None => work.await,
            }
        };
        let (outcome, reason, command) = match result {
            Ok(()) => (SpanOutcome::Handled, String::new(), Command::Del),
            Err(reason) => {
                let pause = policy.pause_after(attempt);
                self.log_limiter.warn(|| {
                    let next = pause.map_or("is now a dead letter".to_owned(), |pause| {
                        format!("will be retried in {pause:?}")
                    });
                    let (id, reason) = (id.escape_debug(), reason.escape_debug());
                    format!(
                        "{id}: the job \"{name}\" failed (attempt {attempt}) and {next}: {reason}"
                    )
                });
                let (outcome, command) = match pause {
                    Some(pause) => {
                        (SpanOutcome::Failed, jobs::postpone(key, lease, self.time_after(pause)))
                    }
                    None => (SpanOutcome::DeadLetter, jobs::bury(key, lease, &reason)),
                };
                (outcome, reason, command)
            }
        };
        self.record(key, job.spans, began, (outcome, reason));
        let why = match self.executor.execute_on_key(key, command).await.map(Reply::from) {
            Ok(Reply::Error(why)) => why.into(),
            Err(error) => error.into_text(),
            Ok(_) => return,
        };
        self.log_limiter.warn(|| {
            let id = id.escape_debug();
            format!(
                "{id}: the job \"{name}\" stays due, because its result could not be stored: {why}"
            )
        });
    }

    /// Calls the job's function, and renews the lease until it returns.
    async fn run(
        &self,
        (key, name, id): (&Key, &str, &str),
        job: &EntitySnapshot,
        lease: &mut u64,
    ) -> Result<(), String> {
        let origin = SpanOrigin::new(&(jobs::address(name) + id), job.spans.0);
        let ring = Ring { origin: Some(origin), ..self.ring.clone() };
        let cx = JobCx { id: id.to_owned(), attempt: job.type_version, ring };
        let (end, mut ended) = oneshot::channel();
        // If the job thread has ended, `end` is dropped.
        let _ = self.tasks.send(JobTask { name: name.to_owned(), job: job.state.clone(), cx, end });
        loop {
            if let Ok(result) = timeout(LEASE / 3, &mut ended).await {
                return result.unwrap_or_else(|_| Err("the job thread has ended".to_owned()));
            }
            let next = self.time_after(LEASE);
            if let Ok(Reply::Bulk(_)) = self
                .executor
                .execute_on_key(key, jobs::postpone(key, *lease, next))
                .await
                .map(Reply::from)
            {
                *lease = next;
            }
        }
    }
}
