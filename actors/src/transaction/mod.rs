//! Transaction runtime: runs the protocol's two-phase commit ([`transaction`]) on a node.
//!
//! The transactions of one node queue by their keys, and are executed in batches (`queue`). Batches
//! of different nodes can conflict. They then queue for a lease on the keys ([`LeaseManager`]).

mod backup;
mod batch_limit;
mod bulk_load;
mod cleanup;
mod compute;
mod contention;
mod driver;
mod following;
mod handler_lanes;
mod key_groups;
mod lease_manager;
mod leasing;
mod node_queries;
mod pages;
mod queue;
mod recovery;
mod request_window;
mod reservations;
mod script_kill;
#[cfg(test)]
mod tests;

pub use bulk_load::BulkLoad;
pub use lease_manager::LeaseManager;
pub(crate) use {
    contention::RecentKeys,
    driver::{TxnDriver, answer as key_answer},
    following::{Doubt, while_wanted},
    queue::{RunPause, TxnGroup},
    request_window::{RequestWindow, WindowProbe},
};

use crate::{
    broken::{Rule, is_broken},
    common::{
        admission::{AdmissionControl, Permit},
        clock::Clock,
        current_ring::CurrentRing,
        expiration_feed::ExpirationFeed,
        metrics::Metrics,
    },
    flow::{BatchTrace, CommandLog},
    messages::{Delegator, NodeHandle, Routers, TransactionDeps, errors::NOT_ADMITTED},
};
use bytes::Bytes;
use cleanup::CLEANUP_BATCH_DELAY;
use compute::LONG_SCRIPTS_MAX;
use contention::CONTENDED_FOR;
use futures::future::LocalBoxFuture;
use queue::TxnQueue;
use simpledynamo_data::frame::Frame;
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::{
    common::splitmix,
    operation::Context,
    value::{
        Key,
        intent::{LockedKey, TxnId},
    },
};
use simpledynamo_protocol::{
    outcome::{CommandError, Outcome, Refusal, RefusalCause},
    overload::{admission::Demand, batch_limit::BatchLimit},
    ring::NodeId,
    time::{Time, WallMillis},
    transaction::{self, KeyReads, TxnResult, limits::BATCH_KEYS_MAX},
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::{sync::Semaphore, time::Instant};

/// A group ends once its transactions name this many keys, counting repetitions.
pub(crate) const GROUP_KEYS_MAX: usize = 4 * BATCH_KEYS_MAX;
/// The most repeated cleanup requests in flight, and the most attempts that are recovered in the
/// background at a time.
const LEFTOVERS_MAX: usize = 128;
pub const CANCELLED: Refusal =
    Refusal::new(RefusalCause::Cancelled, "BUSY - not applied: the connection has closed");
pub(crate) const ABANDONED: CommandError =
    CommandError::unknown("UNKNOWN - the node abandoned the transaction");

type TxnResults = Vec<Outcome<TxnResult>>;

/// Tells whether a command that has waited must not start.
pub type Cancellation = Rc<dyn Fn() -> bool>;

/// The part of a node that starts a transaction. It is encoded in the transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Initiator {
    Clients,
    Outbox,
    /// The program that embeds the node.
    Program,
    /// Key scans and the background cleanup task. They only recover other nodes' abandoned
    /// transactions.
    Recovery,
}

/// The parts of a node that transactions use.
pub struct NodeLinks {
    pub deps: TransactionDeps,
    pub routers: Routers,
    pub admission: AdmissionControl,
    pub log: CommandLog,
    pub metrics: Arc<Metrics>,
    pub expirations: ExpirationFeed,
    /// With the ring, a run prefers a primary key that this node coordinates.
    pub ring: Option<CurrentRing>,
    pub delegator: Delegator,
}

impl From<&NodeHandle> for NodeLinks {
    fn from(node: &NodeHandle) -> NodeLinks {
        NodeLinks {
            deps: node.transactions.clone(),
            routers: node.commands.clone(),
            admission: node.admission.clone(),
            log: node.command_log.clone(),
            metrics: node.metrics.clone(),
            expirations: node.expirations.clone(),
            ring: Some(node.ring.current.clone()),
            delegator: node.delegator.clone(),
        }
    }
}

/// Runs the transactions of one initiator. Cheap to clone, and confined to one thread.
#[derive(Clone)]
pub struct Transactions(pub(crate) Rc<TransactionsInner>);

pub(crate) struct TransactionsInner {
    pub(crate) me: NodeId,
    pub(crate) deps: TransactionDeps,
    pub(crate) routers: Routers,
    pub(crate) admission: AdmissionControl,
    pub(crate) log: CommandLog,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) groups: KeyGroups,
    pub(crate) clock: Clock,
    pub(crate) delegator: Delegator,
    batch_limit: RefCell<BatchLimit>,
    /// Each unanswered group under that limit holds a clone, so that these can be counted.
    limited_batches: Rc<()>,
    ring: Option<CurrentRing>,
    expirations: ExpirationFeed,
    initiator: Initiator,
    /// The creation time, which is part of each transaction id.
    began: WallMillis,
    /// The counter of the last transaction id.
    last: Cell<u64>,
    rng: Cell<u64>,
    queue: RefCell<TxnQueue>,
    contended: RefCell<RecentKeys>,
    /// The primary keys of the attempts whose hopeless recovery has recently failed a waiter.
    unrecoverable: RefCell<RecentKeys>,
    /// The keys that batches have declared within [`CLEANUP_BATCH_DELAY`].
    declared: RefCell<RecentKeys>,
    pub(crate) last_commit: Cell<Option<Instant>>,
    /// When a full disk last refused a request.
    last_disk_full: Cell<Option<Instant>>,
    front_end: std::cell::OnceCell<Box<dyn FrontEnd>>,
    /// The budget for repeated cleanup requests, so that they cannot sustain an overload.
    repeats: Semaphore,
    long_scripts: Semaphore,
    handler_lanes: handler_lanes::HandlerLanes,
    killable: RefCell<script_kill::KillableScripts>,
    /// The right of one long script to renew its budget, and to hold the reads of so many keys.
    renewal: Arc<Semaphore>,
    /// The reservations for whose lease a background recovery waits, with the keys that hold them.
    awaited_reservations: RefCell<BTreeMap<TxnId, BTreeSet<Key>>>,
    /// The stored yes votes (commit markers) and no votes (refusals) whose removal is scheduled.
    to_forget: RefCell<BTreeSet<(Key, TxnId)>>,
    /// The stored yes votes (commit markers) of finished transactions, batched for removal.
    markers: RefCell<Vec<(Key, TxnId)>>,
    /// The attempts that are being recovered.
    recoveries: RefCell<BTreeMap<TxnId, Rc<recovery::Recovery>>>,
}

/// The server of the clients whose transactions these are.
pub trait FrontEnd {
    /// Answers a query of a script.
    fn answer(&self, query: Vec<Bytes>) -> LocalBoxFuture<'static, Frame>;

    /// Waits until there is memory for another large reply.
    fn reply_space(&self) -> LocalBoxFuture<'static, ()>;
}

impl TransactionsInner {
    /// Returns a unique id: the node and creation time, then a strictly increasing, time-based
    /// counter with the initiator in its low two bits.
    fn next_id(&self) -> TxnId {
        // 43 bits of milliseconds, which leaves 2¹⁸ ids per initiator and millisecond.
        let time = (self.clock.now().wall & ((1 << 43) - 1)) << 20;
        let number = time.max(self.last.get() + 4);
        self.last.set(number);
        TxnId(u64::from(self.me.0) << 44 ^ self.began, number | self.initiator as u64)
    }

    /// Lets a command store pages and chunks, if the node has a page store.
    pub(crate) fn with_paging(&self, context: Context) -> Context {
        self.deps.pages.as_ref().map_or(context, |pages| pages.store.with_paging(context))
    }

    /// The deadline of a transaction with this many keys.
    fn deadline_for(&self, keys: usize) -> Duration {
        let rounds = u32::try_from(keys.div_ceil(BATCH_KEYS_MAX)).unwrap_or(u32::MAX);
        self.deadline().saturating_mul(rounds.max(1))
    }

    fn deadline(&self) -> Duration {
        self.admission.round_trip().deadline(self.deps.deadline)
    }

    /// The time after which a request probably waits for a quorum.
    fn patience(&self) -> Duration {
        self.admission.round_trip().patience(self.deps.deadline / 16)
    }

    /// Waits for the admission of work that has existed `since` that time. `None` if it is refused.
    pub(crate) async fn admit(
        &self,
        demand: Demand,
        since: Time,
        may_time_out: bool,
    ) -> Option<Permit> {
        if may_time_out && !is_broken(Rule::RecentFirst) {
            self.admission.acquire_adaptive(demand, since).1.await
        } else {
            self.admission.acquire(demand, since).await
        }
    }

    /// Admits the work of a light client, if it need not wait. `key` is its first one.
    pub(crate) fn admit_light(&self, demand: Demand, key: Option<&Key>) -> Option<Permit> {
        let key = key?;
        self.admission.acquire_light(demand, || self.groups.register_of(key))
    }

    /// Admits a read of so many keys, and returns the driver for its steps.
    pub(crate) async fn admit_read(
        self: &Rc<Self>,
        keys: usize,
        may_time_out: bool,
        trace: BatchTrace,
    ) -> Result<(TxnDriver, Permit), Refusal> {
        let demand = Demand { keys, is_write: false };
        let permit =
            self.admit(demand, self.admission.now(), may_time_out).await.ok_or(NOT_ADMITTED)?;
        let driver = self.traced_driver(keys, trace);
        driver.admission_wait.set(permit.waited);
        Ok((driver, permit))
    }

    pub(crate) fn traced_driver(self: &Rc<Self>, keys: usize, trace: BatchTrace) -> TxnDriver {
        let mut driver = self.driver(false, self.deadline_for(keys));
        driver.trace = trace;
        driver
    }

    pub(crate) fn is_contended(&self, key: &Key) -> bool {
        self.contended.borrow().contains(key, Instant::now())
    }

    pub(crate) fn random(&self) -> u64 {
        let mut state = self.rng.get();
        let random = splitmix::next(&mut state);
        self.rng.set(state);
        random
    }
}

impl Transactions {
    #[must_use]
    pub fn new(me: NodeId, links: NodeLinks, clock: Clock, initiator: Initiator) -> Transactions {
        let NodeLinks { deps, routers, admission, log, metrics, expirations, ring, delegator } =
            links;
        let began = clock.now().wall;
        let unrecoverable_for = deps.deadline;
        Transactions(Rc::new(TransactionsInner {
            me,
            batch_limit: RefCell::new(BatchLimit::new(admission.now())),
            limited_batches: Rc::default(),
            repeats: Semaphore::new(LEFTOVERS_MAX.min(deps.requests)),
            routers,
            admission,
            log,
            metrics,
            expirations,
            groups: deps.pages.as_ref().map(|it| it.groups.clone()).unwrap_or_default(),
            deps,
            clock,
            delegator,
            ring,
            initiator,
            began,
            last: Cell::default(),
            rng: Cell::new(began ^ initiator as u64),
            queue: RefCell::default(),
            contended: RefCell::new(RecentKeys::new(CONTENDED_FOR)),
            unrecoverable: RefCell::new(RecentKeys::new(unrecoverable_for)),
            declared: RefCell::new(RecentKeys::new(CLEANUP_BATCH_DELAY)),
            last_commit: Cell::default(),
            last_disk_full: Cell::default(),
            front_end: Default::default(),
            long_scripts: Semaphore::new(LONG_SCRIPTS_MAX),
            handler_lanes: Default::default(),
            killable: RefCell::default(),
            renewal: Arc::new(Semaphore::new(1)),
            awaited_reservations: RefCell::default(),
            to_forget: RefCell::default(),
            markers: RefCell::default(),
            recoveries: RefCell::default(),
        }))
    }

    #[must_use]
    pub fn admission(&self) -> &AdmissionControl {
        &self.0.admission
    }

    /// Only the first call has an effect.
    pub fn set_front_end(&self, front_end: impl FrontEnd + 'static) {
        self.0.front_end.get_or_init(|| Box::new(front_end));
    }

    /// Whether a transaction of this node is using the key, or waits for it.
    #[must_use]
    pub fn has_queued(&self, key: &Key) -> bool {
        self.0.queue.borrow().contains(&self.0.groups.register_of(key))
    }

    /// Reads each key's value and version. The reads are not atomic together.
    pub async fn read(&self, keys: Vec<Key>, keep: bool) -> Result<KeyReads, Refusal> {
        if keys.is_empty() {
            return Ok(KeyReads::new());
        }
        let trace = BatchTrace { keep, ..BatchTrace::default() };
        let (driver, _permit) = self.0.admit_read(keys.len(), false, trace).await?;
        transaction::read_client_keys(&driver, &self.0.groups, keys).await
    }

    /// Recovers the possibly abandoned transaction `txn`, which was found in `locked`, the stored
    /// state of `key`. Does nothing if `txn` has finished at this key and its cleanup is already
    /// scheduled, or if too many recoveries are running: the caller finds the key again later.
    pub(crate) async fn recover(&self, key: &Key, locked: &LockedKey, txn: TxnId) {
        if self.0.needs_recovery(key, locked, txn) && !self.0.has_recovery_backlog(txn) {
            if let Some(intent) = locked.intents.iter().find(|intent| intent.txn == txn)
                && txn.is_reservation()
            {
                return self.recover_reservation(txn, &intent.primary, key).await;
            }
            let driver = self.0.driver(false, self.0.deadline());
            transaction::recover(&driver, key, locked, txn).await;
        }
    }
}
