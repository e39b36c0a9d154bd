//! Job workers: run the program's functions for the side effects that entities request.
//!
//! A job reaches a worker as a claim of its own node's write, or as a replica's offer, for which the
//! worker takes the lease. It renews the lease while the function runs, and then reports the end.
//! Each name has its own slots, so jobs that hang delay no other name.

mod calls;
mod capacity;
mod context;
mod error;
mod functions;
mod lease;
mod monitor;
mod policy;
mod reports;
mod slots;
mod threads;
mod timed_lease;
mod tries;

pub use context::JobCx;
pub use error::JobError;
pub(crate) use functions::JobFunctions;
pub use policy::RetryPolicy;
pub(super) use reports::JobReports;

use super::{JoinError, Ring};
use crate::common::plural::plural;
use capacity::{Capacity, ClaimedJob};
use lease::HeldLease;
use simpledynamo_actors::{
    common::{job_tries::JobTries, log_limit::LogLimiter},
    entity::{lease_reminder::LeaseReminder, supervision::CrashedJob},
    execution::Executor,
    flow::{Span, SpanOutcome},
    messages::{AddJobWorker, NodeHandle},
};
use simpledynamo_data::{
    entity::{
        DeliveryKind, SpanId,
        jobs::{self, LeasedJob},
        leases::{self, JobClaimer, LEASE_TIME, LeaseTerms, StoredLeases, TryId, TryReport},
    },
    frame::Frame,
    value::database::Database,
};
use simpledynamo_protocol::{
    message::{News, Topic},
    record::Key,
};
use slots::JobSlots;
use std::{
    cell::Cell,
    collections::BTreeMap,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};
use threads::JobThreads;
use tokio::{
    sync::{SetOnce, broadcast, mpsc, watch},
    task::spawn_local,
    time::{Instant, sleep},
};
use tries::JobTry;

/// How long a stop waits for the write of a claim, in order to give that back.
const CLAIM_TIME: Duration = Duration::from_millis(500);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Holds the leases of jobs on the node's thread, and passes their functions to the job threads.
pub(super) struct JobWorker {
    this: Weak<JobWorker>,
    node: NodeHandle,
    executor: Executor,
    ring: Ring,
    functions: JobFunctions,
    threads: JobThreads,
    capacity: Arc<Capacity>,
    /// The jobs from their slot until their end is stored.
    active: watch::Sender<BTreeMap<Key, Rc<HeldLease>>>,
    /// The claims that are being given back.
    returning: Cell<usize>,
    /// Makes the tries end at once.
    interrupted: SetOnce<()>,
    crashed: SetOnce<&'static CrashedJob>,
    log_limiter: LogLimiter,
}

/// Starts the job worker, if there are functions. Must be called on the node's thread.
pub(super) fn start(
    functions: JobFunctions,
    executor: Executor,
    node: &NodeHandle,
    ring: &Ring,
    has_threads: bool,
) -> Result<Option<Rc<JobWorker>>, JoinError> {
    if functions.is_empty() {
        return Ok(None);
    }
    let names = functions.names();
    let threads = JobThreads::start(has_threads)?;
    let slots = names.iter().map(|name| {
        let slots = JobSlots::new(functions.concurrency(name, threads.cores()));
        (name.clone(), (functions.policy(name), slots))
    });
    // A copy of an entity from another cluster must not have the id of a try in this one.
    let number = executor.clock().wall_micros();
    let first_id = TryId { node: executor.me().0, incarnation: node.clients.incarnation, number };
    let (capacity, claimed) = Capacity::new(slots.collect(), first_id, node.transactions.claimer);
    let worker = Rc::new_cyclic(|this| JobWorker {
        this: this.clone(),
        node: node.clone(),
        executor,
        ring: ring.clone(),
        functions,
        threads,
        capacity: Arc::new(capacity),
        active: watch::Sender::default(),
        returning: Cell::new(0),
        interrupted: SetOnce::new(),
        crashed: SetOnce::new(),
        log_limiter: LogLimiter::of(8),
    });
    if has_threads {
        spawn_local(worker.clone().bury_culprit());
        spawn_local(worker.clone().monitor_threads());
    }
    node.metrics.job_tries.lock().extend(names.iter().map(|it| (it.clone(), JobTries::default())));
    node.add_job_worker.do_send(AddJobWorker(names));
    if let Some(slot) = node.transactions.claimer {
        slot.set(Arc::<Capacity>::downgrade(&worker.capacity));
    }
    spawn_local(worker.clone().receive_notifications(node.notifications.subscribe()));
    spawn_local(worker.clone().receive_claims(claimed));
    Ok(Some(worker))
}

impl JobWorker {
    async fn receive_notifications(self: Rc<Self>, mut notifications: broadcast::Receiver<News>) {
        loop {
            let news = match notifications.recv().await {
                Ok(news @ News { topic: Topic::Written, .. }) => news,
                // A replica repeats a lost offer or reminder.
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => return,
            };
            if let Some(reminder) = LeaseReminder::of(&news) {
                self.take_reminder(reminder);
            } else if let Some((name, _)) = jobs::names(&news.name)
                && !self.active.borrow().contains_key(&news.name[..])
            {
                self.change_slots(name, |slots| slots.offer(Instant::now(), news.name[..].into()));
            }
        }
    }

    fn take_reminder(self: &Rc<Self>, LeaseReminder { key, id }: LeaseReminder) {
        if let Some(lease) = self.active.borrow().get(&key).filter(|lease| lease.terms.id == id) {
            return lease.reminded.notify_one();
        }
        if jobs::is_job(&key) && self.capacity.withdraw(id) {
            // The claim has got its key before its report.
            let terms = LeaseTerms { id, ..LeaseTerms::default() };
            return self.give_back(HeldLease::new(self.executor.clone(), key, terms, false));
        }
        if !self.capacity.is_issued(id) {
            return;
        }
        let worker = self.clone();
        spawn_local(async move {
            // Only a read shows that the claim's write is chosen.
            let read = worker.executor.execute_on_key(&key, leases::read_claims(&key)).await;
            let Ok(Frame::Bulk(header)) = read else { return };
            for claim in StoredLeases::of(&header).unwrap_or_default().claims {
                worker.capacity.start(&key, claim);
            }
        });
    }

    async fn receive_claims(self: Rc<Self>, mut claimed: mpsc::UnboundedReceiver<ClaimedJob>) {
        while let Some(ClaimedJob { entity, claim, issued }) = claimed.recv().await {
            let key = Key::from(&claim.key[..]);
            let (name, _) = jobs::names(&claim.key).unwrap_or_default();
            let job = LeasedJob {
                database: Database::of(&entity).0,
                tries: 1,
                input: claim.input,
                span: claim.delivery.span,
                parent: claim.delivery.parent,
            };
            let is_new = !self.active.borrow().contains_key(&key);
            let lease = HeldLease::new(self.executor.clone(), key, claim.terms, false);
            let lease = lease.claimed_at(entity, issued);
            let take = |slots: &mut JobSlots| slots.take_for_claim(claim.terms.id.number);
            if is_new && self.capacity.with_slots(name, take) == Some(true) {
                self.spawn_try(lease, Some(job));
            } else {
                self.give_back(lease);
            }
        }
    }

    /// Leaves a claimed job to the offers of its replicas.
    fn give_back(self: &Rc<Self>, lease: HeldLease) {
        let worker = self.clone();
        worker.returning.update(|count| count + 1);
        spawn_local(async move {
            // The claim would also expire, but count as a try.
            let _ = lease.report(TryReport::NotStarted, LEASE_TIME).await;
            worker.returning.update(|count| count - 1);
        });
    }

    /// Changes the slots of a name, and then gives the free ones to offered jobs.
    fn change_slots(&self, name: &str, change: impl FnOnce(&mut JobSlots)) {
        self.capacity.with_slots(name, change);
        while let Some(Some(key)) = self.capacity.with_slots(name, |it| it.take(Instant::now())) {
            if self.active.borrow().contains_key(&key) {
                // Its claim was reported after the offer.
                self.capacity.with_slots(name, JobSlots::give_back);
                continue;
            }
            let terms = self.capacity.new_terms(self.functions.policy(name));
            let is_timed = !self.capacity.has_leases();
            self.spawn_try(HeldLease::new(self.executor.clone(), key, terms, is_timed), None);
        }
    }

    /// Runs a try in a slot that was taken for it. Without `claimed`, it must acquire its lease.
    fn spawn_try(&self, lease: HeldLease, claimed: Option<LeasedJob>) {
        let Some(worker) = self.this.upgrade() else { return };
        let lease = Rc::new(lease);
        self.active.send_modify(|active| _ = active.insert(lease.key().clone(), lease.clone()));
        spawn_local(async move {
            if let Some((name, id)) = jobs::names(lease.key())
                && let Some(function) = worker.functions.get(name)
            {
                let policy = worker.functions.policy(name);
                let current = JobTry { worker: &worker, lease: &lease, function, policy, name, id };
                match claimed {
                    Some(job) => current.run(job).await,
                    None => current.take().await,
                }
            }
            worker.active.send_modify(|active| _ = active.remove(lease.key()));
        });
    }

    fn with_tries<T>(&self, name: &str, change: impl FnOnce(&mut JobTries, u64) -> T) -> Option<T> {
        let now = self.executor.clock().wall();
        self.node.metrics.job_tries.lock().get_mut(name).map(|tries| change(tries, now))
    }

    /// Takes no new job, and waits for the running ones.
    pub(super) async fn drain(&self) {
        let running = self.active.borrow().len();
        if running > 0 {
            log::info!("the stop waits for {}", plural(running, "running job"));
        }
        self.close().await;
    }

    /// Cancels the running jobs, and waits until their leases are released.
    pub(super) async fn interrupt(&self) {
        let _ = self.interrupted.set(());
        self.close().await;
    }

    async fn close(&self) {
        self.capacity.close();
        self.node.add_job_worker.do_send(AddJobWorker(Vec::new()));
        // `self` keeps the channel open.
        let _ = self.active.subscribe().wait_for(BTreeMap::is_empty).await;
        loop {
            // The task that receives a reported claim has its turn.
            sleep(STOP_POLL_INTERVAL).await;
            if self.returning.get() == 0 && !self.capacity.has_issued_within(CLAIM_TIME) {
                return;
            }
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
}
