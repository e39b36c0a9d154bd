//! Job workers: run the program's functions for the side effects that entities request.
//!
//! When a job is due, its replicas offer it to the nodes. A node with a function for it takes a
//! lease by postponing the job's due time, and renews the lease while the function runs. The job is
//! deleted when the function returns `Ok`. If the node dies, the lease expires and another node
//! takes the job. Each name has its own slots, so jobs that hang delay no other name.

mod error;
mod functions;
mod policy;
mod reports;
mod slots;
mod tries;

pub use error::JobError;
pub use functions::JobCx;
pub(crate) use functions::JobFunctions;
pub use policy::RetryPolicy;
pub(super) use reports::JobReports;

use super::{JoinError, Ring};
use crate::common::plural::plural;
use functions::JobTask;
use simpledynamo_actors::execution::Executor;
use simpledynamo_actors::{
    common::{job_tries::JobTries, log_limit::LogLimiter},
    entity::supervision::last_culprit,
    flow::{Span, SpanOutcome},
    messages::{AddJobWorker, NodeHandle},
};
use simpledynamo_data::entity::{DeliveryKind, DeliveryReport, SpanId, jobs};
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
    sync::{broadcast, mpsc, watch},
    task::spawn_local,
    time::{Instant, sleep},
};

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
}
