//! Outbox: delivers entities' outgoing messages and the topics to which they subscribe, fires their
//! timers, offers their jobs to workers, and ends the leases of absent workers.
//!
//! The entity's first unsuspected replica does this work. Each later replica waits longer, so it
//! acts only if the earlier ones are down or slow. Two nodes acting together
//! duplicate nothing: one transaction removes a message from the sender and applies it to the
//! receiver, and the write that handles a timer also removes it.

mod availability;
mod calls;
mod declined;
mod delegation;
mod deliveries;
mod due_queue;
mod forwarding;
mod lags;
mod lease_table;
mod leases;
mod offers;
mod postponements;
mod replicas;
mod reports;
mod schedule;
mod subscriptions;
mod tickets;
mod turns;
mod waits;

pub(crate) use calls::RepeatedCalls;
pub(crate) use delegation::Delegation;
pub(crate) use forwarding::FORWARDED_MAX;
pub(crate) use replicas::Replicas;

use crate::{
    broken::{Rule, is_broken},
    common::{
        claim_feed::ClaimFeed, clock::Clock, log_limit::LogLimiter, metrics::Metrics,
        peer_status::PeerStatuses,
    },
    execution::Executor,
    flow::SpanLog,
    messages::{DelegationRequest, FromNode, LocalGet},
    replica::{
        timer_index::{DueChange, DueEntry, TimerIndex},
        watchers::WatchNotifier,
    },
    transaction::Transactions,
};
use actix::Recipient;
use availability::Availability;
use bytes::Bytes;
use declined::DeclinedWork;
use deliveries::RunningDeliveries;
use due_queue::DueWork;
use futures::future::join5;
use offers::{JobOffer, JobOffers};
use postponements::Postponements;
use simpledynamo_data::{
    entity::{self, Decline, DueParts, EntityTypes, heads, jobs},
    frame::Frame,
    operation::{Command, Context, Expiry},
    value::{Datum, database::Database},
};
use simpledynamo_protocol::{
    clients::interests::WorkersByName, execution::Body, message::deliveries::DeliveryProgress,
    outcome::Outcome,
};
use simpledynamo_protocol::{record::Key, ring::NodeId, time::WallMillis};
use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    task::yield_now,
    time::{Instant, sleep_until},
};
use turns::Turns;
use waits::{Queue, Waits};
use xxhash_rust::xxh3::xxh3_64;

/// The first backoff after a failure. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The longest sleep between checks, because the wall clock may jump.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// After this many changes of due entities, the other tasks of the node get their turn.
const YIELD_AFTER: usize = 256;
/// Milliseconds after which timers that keep firing must let a due message pass.
const STARVED_AFTER: WallMillis = 1_000;

pub(crate) struct Outbox {
    pub(crate) me: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) claims: ClaimFeed,
    pub(crate) replicas: Replicas,
    pub(crate) store: Recipient<LocalGet>,
    pub(crate) clock: Clock,
    pub(crate) due: TimerIndex,
    pub(crate) transactions: Transactions,
    pub(crate) entities: EntityTypes,
    pub(crate) value_bytes_max: usize,
    pub(crate) notifier: WatchNotifier,
    pub(crate) workers: watch::Receiver<WorkersByName>,
    pub(crate) spans: SpanLog,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) log_limiter: LogLimiter,
    pub(crate) peers: PeerStatuses,
    pub(crate) forwarded: RepeatedCalls<Option<DeliveryProgress>>,
    pub(crate) delegation: Delegation,
    pub(crate) waits: RefCell<Waits>,
    pub(crate) postponements: RefCell<Postponements>,
    pub(crate) availability: RefCell<Availability>,
    pub(crate) running: RunningDeliveries,
}

/// The circumstances of an entity's turn.
#[derive(Clone, Copy, Default)]
struct Turn {
    /// The entity's due time.
    at: WallMillis,
    /// Whether another node, or this one before its start, has left the work undone. The message
    /// may have stopped that node.
    is_suspect: bool,
    /// The result of the previous turn, if a pause has followed it.
    previous: Option<DeliveryProgress>,
    /// Whether the turn has skipped an unavailable receiver, whose messages stay due.
    has_skipped: bool,
    /// The time at which further work becomes due. The due time hides it while other work waits.
    next_due: Option<WallMillis>,
    /// The hash of the record in which a due timer has not fired, as in a full entity. Other
    /// transactions' intents resume a pause, and the handler need not run for each of them.
    stalled_record: Option<u64>,
}

impl Outbox {
    /// `inbox` has the peers' messages about forwarded deliveries and delegated commands.
    pub(crate) async fn run(
        self,
        inbox: mpsc::Receiver<FromNode>,
        delegations: mpsc::Receiver<DelegationRequest>,
    ) {
        let outbox = Rc::new(self);
        let serve_peers = outbox.clone().serve_peers(inbox);
        let serve_executors = outbox.clone().serve_executors(delegations);
        let serve_due_entities = outbox.clone().serve_due_entities();
        let serve_leases = outbox.clone().serve_leases();
        let serve_subscriptions = outbox.serve_subscriptions();
        join5(serve_due_entities, serve_subscriptions, serve_peers, serve_executors, serve_leases)
            .await;
    }

    async fn serve_due_entities(self: Rc<Self>) {
        if self.entities == EntityTypes::NONE {
            // Most such nodes never store an entity.
            self.due.changed().await;
        }
        let started = (Instant::now(), self.clock.now().wall);
        let turns: Rc<RefCell<Turns>> = Rc::default();
        let mut offers = JobOffers::default();
        let mut workers = self.workers.clone();
        let mut ring = self.replicas.ring.get();
        let mut next_release = started.0;
        loop {
            let (now, wall) = (Instant::now(), self.clock.now().wall);
            let mut changes = Vec::new();
            if self.replicas.ring.refresh(&mut ring) {
                changes = self.reranked(turns.borrow().queue.iter().chain(offers.iter()));
            }
            if now >= next_release {
                next_release = now + PAUSE_MAX;
                self.release_unranked(turns.borrow().queue.iter().chain(offers.iter()));
            }
            for (key, change) in self.due.take_changes(wall) {
                let work = match change {
                    DueChange::Due(DueEntry { at, changed, is_suspect }) => {
                        let age = Duration::from_millis(wall.saturating_sub(at));
                        let due = now.checked_sub(age).filter(|_| at > 0);
                        Some(DueWork {
                            at,
                            waits_since: due.map_or(changed, |due| due.max(changed)),
                            rank: self.replicas.rank(&key),
                            is_suspect: is_suspect || (changed <= started.0 && at <= started.1),
                        })
                    }
                    DueChange::Done => {
                        self.metrics.awaited_messages.forget(&key);
                        self.waits.borrow_mut().end(&key);
                        None
                    }
                    DueChange::Evicted => None,
                };
                changes.push((key, work));
            }
            let is_large_batch = changes.len() > YIELD_AFTER;
            for (key, work) in changes {
                if jobs::names(&key).is_some() {
                    offers.update(now, &key, work);
                } else {
                    turns.borrow_mut().update(&key, work);
                }
            }
            for job in self.due.take_declined() {
                if let Some(at) = offers.decline(now, wall, &job) {
                    self.due.note_failure(&job, at, false);
                }
            }
            let stagger = self.replicas.stagger();
            for offer in offers.poll(now, stagger, &workers.borrow()) {
                self.offer(&offer);
            }
            while let Some((key, mut turn)) = turns.borrow_mut().begin(now, stagger) {
                let (outbox, turns) = (self.clone(), turns.clone());
                tokio::task::spawn_local(async move {
                    if let Some(progress) = outbox.process(&key, &mut turn, &turns).await {
                        let wall = outbox.clock.now().wall;
                        turns.borrow_mut().end(Instant::now(), wall, &key, turn, progress);
                        if progress != DeliveryProgress::Made {
                            // Every takeover is suspect anyway.
                            let is_suspect = turn.is_suspect && outbox.replicas.is_first(&key);
                            outbox.due.note_failure(&key, turn.at, is_suspect);
                        }
                    }
                    outbox.due.wake();
                });
            }
            let timer = self.due.next().map(|at| Duration::from_millis(at.saturating_sub(wall)));
            let delays = turns.borrow().queue.next_due().into_iter().chain(offers.next_due());
            let next = delays.fold(now + timer.unwrap_or(SLEEP_MAX).min(SLEEP_MAX), Instant::min);
            if is_large_batch {
                yield_now().await;
            }
            tokio::select! {
                // A random choice would make a simulation irreproducible.
                biased;
                Ok(()) = workers.changed() => offers.wake_all(Instant::now()),
                () = self.due.changed() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// The work of a range that is moving to this node has no turns here. If the move stalls, it
    /// must not fill the timer index.
    fn release_unranked<'a>(&self, all: impl Iterator<Item = (&'a Key, DueWork)>) {
        for (key, work) in all.filter(|(_, work)| work.rank.is_none()) {
            self.due.note_failure(key, work.at, false);
        }
    }

    /// Returns the work for which this node has another rank in the current ring.
    fn reranked<'a>(
        &self,
        all: impl Iterator<Item = (&'a Key, DueWork)>,
    ) -> Vec<(Key, Option<DueWork>)> {
        let changed = |(key, work): (&Key, DueWork)| {
            let rank = self.replicas.rank(key);
            (rank != work.rank).then(|| (key.clone(), Some(DueWork { rank, ..work })))
        };
        all.filter_map(changed).collect()
    }

    /// Delivers some of an entity's outgoing messages, and fires its timers. Returns `None` if
    /// its receiver has too many turns already.
    async fn process(
        self: &Rc<Self>,
        key: &Key,
        turn: &mut Turn,
        turns: &Rc<RefCell<Turns>>,
    ) -> Option<DeliveryProgress> {
        use DeliveryProgress::{Made, NothingDue};
        self.metrics.outbox_retries.add(usize::from(turn.previous.is_some()));
        // The rank in the ring counts here. A message may be the cause of a suspicion.
        if !self.replicas.is_first(key) {
            turn.is_suspect = true;
            self.replicas.check_predecessors(key);
        }
        // A due time of 0 is that of a message. Any other may be the end of a message's backoff.
        let mut timers = if turn.at == 0 { None } else { Some(self.wake(key, *turn).await) };
        // If the due time was a message's, it is still due, and grows old.
        if timers == Some(Made) && self.clock.now().wall.saturating_sub(turn.at) < STARVED_AFTER {
            return Some(Made);
        }
        // The hash of the record, if that has a due timer.
        let mut timer_record = None;
        let mut is_admitted = false;
        let mut has_passed_barrier = is_broken(Rule::BarrierBeforePause);
        let messages = loop {
            // An outdated record costs only time, because the commands read the entity themselves.
            let Some(record) = self.stored(key).await else { break NothingDue };
            let due = DueParts::of(&record, self.clock.now().wall);
            timer_record = None;
            if due.has_timer {
                timer_record = record.entity_header().map(|header| xxh3_64(header));
            }
            turn.next_due = due.next;
            let delivery = self.plan_delivery(key, due.messages, turns);
            turn.has_skipped = delivery.has_skipped;
            if delivery.messages.is_empty() {
                break NothingDue;
            }
            if !is_admitted && let Some(receiver) = delivery.first_receiver() {
                if !turns.borrow_mut().admit(key, receiver) {
                    return None;
                }
                is_admitted = true;
            }
            let progress = self.deliver(&delivery, &record, turn, turns).await;
            if progress != NothingDue || has_passed_barrier || !self.pass_barrier(key).await {
                break progress;
            }
            // The next messages may have other receivers, which the delivery must declare.
            has_passed_barrier = true;
        };
        if timers.is_none() && timer_record.is_some() {
            let is_stalled = messages != Made && timer_record == turn.stalled_record;
            timers = Some(if is_stalled { NothingDue } else { self.wake(key, *turn).await });
        }
        turn.stalled_record = if timers == Some(NothingDue) { timer_record } else { None };
        let timers = timers.unwrap_or(messages);
        Some(if messages == Made || timers == Made { Made } else { messages.max(timers) })
    }

    /// An entity as this replica has it.
    async fn stored(&self, key: &Key) -> Option<Datum> {
        Some(self.store.send(LocalGet { key: key.clone() }).await.ok()??.datum)
    }

    /// Waits for the entity's writes in flight, and returns whether it could. This replica stores a
    /// write before a quorum or the chain's tail has it, so a command may have read the entity too
    /// early.
    async fn pass_barrier(&self, key: &Key) -> bool {
        // A write that changes nothing is answered after the key's earlier writes.
        let barrier = Command::GetEx(Expiry::Keep);
        let executor = Executor::new(&self.transactions, self.context(Turn::default()));
        executor.execute_on_key(key, barrier).await.is_ok()
    }

    fn offer(&self, JobOffer { key, worker, is_overdue }: &JobOffer) {
        self.replicas.check_predecessors(key);
        self.notifier.offer_job(key, self.me, *worker);
        if let Some((name, id)) = jobs::names(key).filter(|_| *is_overdue) {
            self.log_limiter.warn(|| {
                let cause =
                    if worker.is_some() { "all workers are busy" } else { "no node has a worker" };
                format!("{}: a job waits: {cause} for jobs named {name:?}", id.escape_debug())
            });
        }
    }

    fn context(&self, turn: Turn) -> Context {
        let entities = if turn.is_suspect { self.entities.in_doubt() } else { self.entities };
        Context { entities, ..Context::new(self.clock.now().wall, self.value_bytes_max) }
    }

    async fn wake(&self, key: &Key, turn: Turn) -> DeliveryProgress {
        let command = entity::wake(&Key::from(Database::of(key).1));
        let Command::Call(call) = &command else { return DeliveryProgress::NothingDue };
        let args = || call.args().unwrap_or_default();
        let context = self.context(turn);
        // The key's coordinator would not know that the turn is suspect.
        let needs_transaction = context.entities.waiter() == entity::Waiter::ThreadInDoubt
            || self.entities == EntityTypes::NONE;
        let is_declined = turn.previous == Some(DeliveryProgress::UnknownMessage)
            || self.delegation.is_recent(key);
        if !is_declined {
            let reply = async {
                match needs_transaction {
                    true => self.transact(key, &[], args(), turn).await,
                    false => {
                        let executor = Executor::new(&self.transactions, context);
                        executor.execute_on_key(key, command.clone()).await
                    }
                }
            };
            let progress = self.run_step(key, reply).await.0;
            if progress != DeliveryProgress::UnknownMessage {
                return progress;
            }
        }
        let stored = self.stored(key).await;
        let head = stored.and_then(|it| heads::of_timers(Database::of(key).1, &it, context.wall));
        let heads = Vec::from_iter(head);
        let work =
            DeclinedWork { entity: key, queue: Queue::Timers, heads, args: args(), others: &[] };
        self.run_declined(work, turn).await
    }

    /// Runs a command on the entity at `key`, in a transaction that also declares the `others`.
    async fn transact(&self, key: &Key, others: &[Key], args: Vec<Bytes>, turn: Turn) -> Outcome {
        if self.entities == EntityTypes::NONE {
            // Such a node leaves even jobs, publications and ends to a program.
            return Ok(Frame::Error(Decline::UnknownMessage.into_error()));
        }
        let database = Database::of(key).0;
        let body =
            Body::Call { args: args.into(), database, keys: declared(key, others).collect() };
        Executor::new(&self.transactions, self.context(turn)).execute(body.into()).await
    }
}

fn declared<'a>(key: &'a Key, others: &'a [Key]) -> impl Iterator<Item = Key> + use<'a> {
    std::iter::once(key).chain(others.iter().filter(move |it| *it != key)).cloned()
}

/// The backoff after a turn without progress, which follows `turns` others.
fn pause_after(turns: u32) -> Duration {
    PAUSE_FIRST.saturating_mul(1 << turns.min(10)).min(PAUSE_MAX)
}
