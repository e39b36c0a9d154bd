//! The lease of one try, at its holder: its requests, its renewals, and the job's answer.

use super::{context::TryState, timed_lease::TimedLease};
use bytes::Bytes;
use simpledynamo_actors::{
    broken::{Rule, is_broken},
    execution::Executor,
};
use simpledynamo_data::{
    entity::{
        DeliveryReport, jobs,
        leases::{LEASE_TIME, LeaseReply, LeaseRequest, LeaseTerms, TryReport},
    },
    frame::Frame,
    value::database::Database,
};
use simpledynamo_protocol::{
    command::Command,
    outcome::{CommandError, Outcome, UNREADABLE},
    record::Key,
};
use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

pub(super) const RENEWAL_INTERVAL: Duration = LEASE_TIME.checked_div(3).unwrap();
/// The pause after a renewal without a reply.
const RENEWAL_PAUSE: Duration = Duration::from_millis(500);
/// How long a worker repeats a report or an answer. Another worker takes over afterwards.
pub(super) const REPORT_TIME_MAX: Duration = Duration::from_mins(5);
/// The first and the longest pause between these repetitions.
const REPORT_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

pub(super) struct HeldLease {
    executor: Executor,
    pub(super) state: Arc<TryState>,
    pub(super) terms: LeaseTerms,
    /// The stored key of the job's entity, while the lease may be a claim there.
    entity: RefCell<Option<Key>>,
    /// Until all nodes have the data format of leases.
    timed: Option<TimedLease>,
    /// When the last request was sent that has taken or renewed the lease.
    renewed: Cell<Instant>,
    pub(super) reminded: Notify,
}

impl HeldLease {
    /// For an offered job, whose [acquisition](HeldLease::acquire) must follow.
    pub(super) fn new(
        executor: Executor,
        job: Key,
        terms: LeaseTerms,
        is_timed: bool,
    ) -> HeldLease {
        HeldLease {
            executor,
            state: TryState::new(job),
            terms,
            entity: RefCell::new(None),
            timed: is_timed.then(TimedLease::default),
            renewed: Cell::new(Instant::now()),
            reminded: Notify::new(),
        }
    }

    /// Makes this the lease of a claim that was issued at this time.
    pub(super) fn claimed_at(self, entity: Key, issued: Instant) -> HeldLease {
        HeldLease { entity: RefCell::new(Some(entity)), renewed: Cell::new(issued), ..self }
    }

    pub(super) fn key(&self) -> &Key {
        &self.state.key
    }

    async fn execute(&self, key: &Key, command: Command) -> Outcome {
        match self.executor.execute_on_key(key, command).await? {
            Frame::Error(why) => Err(CommandError::from(String::from(why))),
            reply => Ok(reply),
        }
    }

    async fn send(&self, request: &LeaseRequest) -> Outcome<LeaseReply> {
        let job = self.key();
        let execute = async |command| self.execute(job, command).await;
        let now = self.executor.clock().wall();
        if let Some(timed) = &self.timed {
            return timed.send(job, request, now, execute).await;
        }
        if is_broken(Rule::ResultStoredFirst)
            && let LeaseRequest::Report(_, TryReport::Result(_) | TryReport::Finished) = request
            && self.entity.borrow().is_none()
        {
            return TimedLease::default().send(job, request, now, execute).await;
        }
        loop {
            let entity = self.entity.borrow().clone();
            let at = entity.as_ref().unwrap_or(job);
            let reply = self.execute(at, request.command(at, job)).await?;
            let reply = LeaseReply::read(reply).ok_or(UNREADABLE)?;
            // Each request that finds the claim ends it.
            self.entity.take();
            if reply != LeaseReply::NoClaim || entity.is_none() {
                return Ok(reply);
            }
        }
    }

    pub(super) async fn acquire(&self) -> Outcome<LeaseReply> {
        let request = LeaseRequest::Acquire(self.terms);
        match self.send(&request).await {
            // The request may have given this worker the lease.
            Err(error) if error.is_unknown() => self.send(&request).await.or(Err(error)),
            outcome => outcome,
        }
    }

    /// Whether the try may begin. An old lease may have expired, and another try may have answered.
    pub(super) async fn is_valid(&self) -> bool {
        self.renewed.get().elapsed() < RENEWAL_INTERVAL
            || is_broken(Rule::LateStartRenews)
            || self.renew().await == Some(LeaseReply::Accepted)
    }

    async fn renew(&self) -> Option<LeaseReply> {
        let sent = Instant::now();
        let reply = self.send(&LeaseRequest::Renew(self.terms.id)).await.ok()?;
        self.renewed.set(sent);
        if reply == LeaseReply::Obsolete {
            self.state.cancel();
        }
        Some(reply)
    }

    /// Renews the lease until `work` is done. A reminder causes a renewal at once, whose reply
    /// tells whether the try is cancelled.
    pub(super) async fn keep_during<T>(&self, work: impl Future<Output = T>) -> T {
        let renewals = async {
            loop {
                let due = self.renewed.get() + RENEWAL_INTERVAL;
                let is_reminded = timeout_at(due, self.reminded.notified()).await.is_ok();
                if !(is_reminded && self.state.is_cancelled()) && self.renew().await.is_none() {
                    sleep(RENEWAL_PAUSE).await;
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            never = renewals => never,
        }
    }

    /// Repeats a report until it has a reply, for at most `limit`.
    pub(super) async fn report(&self, report: TryReport, limit: Duration) -> Outcome<LeaseReply> {
        let request = LeaseRequest::Report(self.terms.id, report);
        repeat(limit, async || self.send(&request).await).await
    }

    /// Gives the entity its answer, and then deletes the job. Returns the report of the answer,
    /// unless the job was not open.
    pub(super) async fn deliver(
        &self,
        database: Database,
        body: &Bytes,
    ) -> Outcome<Option<DeliveryReport>> {
        let (_, id) = jobs::names(self.key()).unwrap_or_default();
        let entity = jobs::sender(id).as_bytes();
        let key = database.key(entity);
        let answer = async || self.execute(&key, jobs::answer(entity, self.key(), body)).await;
        let answered = repeat(REPORT_TIME_MAX, answer).await;
        if answered.is_ok() {
            self.report(TryReport::Finished, REPORT_TIME_MAX).await?;
        } else if self.timed.is_none() {
            // A timed lease has stored no result. It must expire, so that the next try counts.
            self.report(TryReport::NotStarted, REPORT_TIME_MAX).await?;
        }
        Ok(DeliveryReport::read(answered?))
    }
}

async fn repeat<T>(limit: Duration, request: impl AsyncFn() -> Outcome<T>) -> Outcome<T> {
    let deadline = Instant::now() + limit;
    let (mut pause, pause_max) = REPORT_PAUSES;
    loop {
        match request().await {
            Err(_) if Instant::now() + pause <= deadline => sleep(pause).await,
            outcome => return outcome,
        }
        pause = (pause * 2).min(pause_max);
    }
}
