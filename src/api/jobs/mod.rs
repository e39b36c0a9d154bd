//! Job workers: run the program's functions for the side effects that entities request.
//!
//! When a job is due, its replicas offer it to the nodes. A node with a function for it takes a
//! lease by postponing the job's due time, and renews the lease while the function runs. The job is
//! deleted when the function returns `Ok`. If the node dies, the lease expires and another node
//! takes the job. Each name has its own slots, so jobs that hang delay no other name.

mod functions;
mod policy;
mod slots;

pub use functions::JobCx;
pub(crate) use functions::JobFunctions;
pub use policy::RetryPolicy;

use super::{JoinError, Ring, remote::SpanOrigin};
use crate::common::plural::plural;
use functions::JobTask;
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    common::{
        job_tries::{JobTries, TryEnd},
        log_limit::LogLimiter,
    },
    entity::supervision::last_culprit,
    flow::{Span, SpanOutcome},
    messages::{AddJobWorker, DECLINED_JOB, NodeHandle, RouteNotification},
};
use simpledynamo_data::entity::{DeliveryKind, DeliveryReport, EntitySnapshot, SpanId, jobs};
use simpledynamo_protocol::{
    command::{Command, Reply},
    message::{News, Topic},
    record::Key,
};
use slots::JobSlots;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    task::spawn_local,
    time::{Instant, sleep, timeout},
};

/// Length of a lease. After it expires, another node may start the job.
const LEASE: Duration = Duration::from_secs(10);
/// The pause between tries to make a dead letter of a job that has crashed this process.
const BURY_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkerPhase {
    Running,
    /// The worker takes no new job.
    Draining,
    /// The worker cancels its jobs.
    Interrupted,
}

/// Leases jobs on the node's thread and passes them to the job thread.
pub(super) struct JobWorker {
    node: NodeHandle,
    executor: Executor,
    ring: Ring,
    functions: JobFunctions,
    tasks: mpsc::UnboundedSender<JobTask>,
    slots: RefCell<BTreeMap<String, JobSlots>>,
    /// The jobs from their request for a lease until their result is stored.
    active: watch::Sender<BTreeSet<Key>>,
    phase: watch::Sender<WorkerPhase>,
    log_limiter: LogLimiter,
}

/// Starts the job worker, if there are functions. Must be called on the node's thread.
pub(super) fn start(
    functions: JobFunctions,
    executor: Executor,
    node: &NodeHandle,
    ring: &Ring,
    has_thread: bool,
) -> Result<Option<Rc<JobWorker>>, JoinError> {
    if functions.is_empty() {
        return Ok(None);
    }
    let names = functions.names();
    let slots = names.iter().map(|name| (name.clone(), JobSlots::new(functions.concurrency(name))));
    let worker = Rc::new(JobWorker {
        node: node.clone(),
        executor,
        ring: ring.clone(),
        tasks: functions.clone().run(has_thread)?,
        slots: RefCell::new(slots.collect()),
        functions,
        active: watch::Sender::default(),
        phase: watch::Sender::new(WorkerPhase::Running),
        log_limiter: LogLimiter::of(8),
    });
    if has_thread {
        spawn_local(worker.clone().bury_culprit());
    }
    node.metrics.job_tries.lock().extend(names.iter().map(|it| (it.clone(), JobTries::default())));
    node.add_job_worker.do_send(AddJobWorker(names));
    spawn_local(worker.clone().receive_offers(node.notifications.subscribe()));
    Ok(Some(worker))
}

impl JobWorker {
    async fn receive_offers(self: Rc<Self>, mut notifications: broadcast::Receiver<News>) {
        loop {
            let key = match notifications.recv().await {
                Ok(News { topic: Topic::Written, name, .. }) => name,
                // A replica repeats a lost offer.
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            let Some((name, _)) = jobs::names(&key) else { continue };
            let job = Key::from(&key[..]);
            if !self.active.borrow().contains(&job) {
                self.with_slots(name, |slots| slots.offer(Instant::now(), job));
                self.fill_slots(name);
            }
        }
    }

    fn with_slots<T>(&self, name: &str, change: impl FnOnce(&mut JobSlots) -> T) -> Option<T> {
        self.slots.borrow_mut().get_mut(name).map(change)
    }

    fn with_tries<T>(&self, name: &str, change: impl FnOnce(&mut JobTries, u64) -> T) -> Option<T> {
        let now = self.executor.clock().wall();
        self.node.metrics.job_tries.lock().get_mut(name).map(|tries| change(tries, now))
    }

    fn fill_slots(self: &Rc<Self>, name: &str) {
        while *self.phase.borrow() == WorkerPhase::Running
            && let Some(Some(key)) = self.with_slots(name, |slots| slots.take(Instant::now()))
        {
            self.active.send_modify(|active| _ = active.insert(key.clone()));
            let (worker, name) = (self.clone(), name.to_owned());
            spawn_local(async move {
                let result = worker.take(&key).await;
                // The next job need not wait for the write of this one's result.
                worker.with_slots(&name, JobSlots::release);
                worker.fill_slots(&name);
                if let Some(result) = result {
                    worker.store_result(&key, result).await;
                }
                worker.active.send_modify(|active| _ = active.remove(&key));
            });
        }
    }

    /// Takes no new job, and waits for the running ones.
    pub(super) async fn drain(&self) {
        let running = self.active.borrow().len();
        if running > 0 {
            log::info!("the stop waits for {}", plural(running, "running job"));
        }
        self.enter(WorkerPhase::Draining).await;
    }

    /// Cancels the running jobs, and waits until their leases are released.
    pub(super) async fn interrupt(&self) {
        self.enter(WorkerPhase::Interrupted).await;
    }

    async fn enter(&self, phase: WorkerPhase) {
        if self.phase.send_replace(phase) == WorkerPhase::Running {
            self.node.add_job_worker.do_send(AddJobWorker(Vec::new()));
        }
        // `self` keeps the channel open.
        let _ = self.active.subscribe().wait_for(BTreeSet::is_empty).await;
    }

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
        self.node.transactions.spans.record(Span {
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

    /// Runs a job, unless another node holds its lease. Returns the command that stores the result.
    async fn take(&self, key: &Key) -> Option<Command> {
        let (name, id) = jobs::names(key)?;
        let policy = self.functions.policy(name)?;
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
        if taken.is_err() {
            let news =
                News { topic: Topic::Awaited, name: key[..].into(), body: DECLINED_JOB.into() };
            self.node.notify.do_send(RouteNotification(news));
        }
        let Ok(Reply::Bulk(job)) = taken else { return None };
        let job = EntitySnapshot::read(&job)?;
        let (attempt, began) = (job.type_version, self.executor.clock().wall_micros());
        self.with_tries(name, |tries, now| tries.begin(now, key, attempt));
        let work = async {
            if attempt > policy.tries {
                return Err(
                    "it has had all its tries; the node of the last may have died".to_owned()
                );
            }
            let work = self.run((key, name, id), &job, &mut lease);
            match policy.timeout {
                Some(limit) => timeout(limit, work)
                    .await
                    .unwrap_or_else(|_| Err(format!("it took longer than {limit:?}"))),
                None => work.await,
            }
        };
        let mut phase = self.phase.subscribe();
        let result = tokio::select! {
            biased;
            result = work => Some(result),
            _ = phase.wait_for(|phase| *phase == WorkerPhase::Interrupted) => None,
        };
        let (outcome, reason, command) = match result {
            None => {
                let id = id.escape_debug();
                log::warn!("{id}: the job \"{name}\" is unfinished at the stop, and runs again");
                self.with_tries(name, |tries, now| tries.end(now, key, TryEnd::Interrupted));
                // A worker asks for a job with the lease 0, so the next try counts as this one.
                let release = jobs::postpone(key, lease, 0);
                (SpanOutcome::Failed, "its node has stopped".to_owned(), release)
            }
            Some(Ok(())) => {
                self.with_tries(name, |tries, now| tries.end(now, key, TryEnd::Succeeded));
                (SpanOutcome::Handled, String::new(), Command::Del)
            }
            Some(Err(reason)) => {
                let pause = policy.pause_after(attempt);
                let end = TryEnd::Failed(pause.map(|pause| self.time_after(pause)));
                self.with_tries(name, |tries, now| tries.end(now, key, end));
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
        Some(command)
    }

    async fn store_result(&self, key: &Key, command: Command) {
        let Some((name, id)) = jobs::names(key) else { return };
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
        let began = Instant::now();
        let mut is_reported = false;
        loop {
            if let Ok(result) = timeout(LEASE / 3, &mut ended).await {
                return result.unwrap_or_else(|_| Err("the job thread has ended".to_owned()));
            }
            let limit = self.with_tries(name, |tries, _| tries.overdue_after());
            if !is_reported && limit.is_some_and(|it| began.elapsed() > Duration::from_millis(it)) {
                is_reported = true;
                self.log_limiter.warn(|| {
                    let (id, seconds) = (id.escape_debug(), began.elapsed().as_secs());
                    format!(
                        "{id}: the job \"{name}\" has run for {seconds} s, which is unusually long"
                    )
                });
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
