//! Transaction runtime: runs the protocol's two-phase commit ([`transaction`]) on a node.
//!
//! The transactions of one node queue by their keys, and are executed in batches (`queue`). Batches
//! of different nodes can conflict. They then queue for a lease on the keys ([`LeaseManager`]).

mod backup;
mod bulk_load;
mod cleanup;
mod compute;
mod contention;
mod driver;
mod lease_manager;
mod node_queries;
mod pages;
mod pipeline;
mod queue;
mod recovery;
mod reservations;
mod single_key;
#[cfg(test)]
mod tests;

pub use bulk_load::BulkLoad;
pub use lease_manager::LeaseManager;

use crate::{
    common::{
        admission::{AdmissionControl, Permit},
        clock::Clock,
    },
    messages::{NodeHandle, Routers, TransactionDeps, errors::NOT_ADMITTED},
};
use bytes::Bytes;
use cleanup::CLEANUP_BATCH_DELAY;
use compute::LONG_SCRIPTS_MAX;
use contention::{CONTENDED_FOR, RecentKeys};
use driver::NARROW_WINDOW;
use futures::future::LocalBoxFuture;
use queue::{TxnGroup, TxnQueue};
use simpledynamo_data::frame::Frame;
use simpledynamo_data::value::key_groups::KeyGroups;
use simpledynamo_data::{
    common::{args::Failure, splitmix},
    operation::{Context, KeySummary},
    value::{
        Key,
        database::Database,
        intent::{LockedKey, TxnId},
    },
};
use simpledynamo_data::{
    dispatch::key_group::{GroupOperation, decode_reply},
    types::key_group::MemberPage,
};
use simpledynamo_protocol::{
    overload::admission::Demand,
    ring::NodeId,
    time::WallMillis,
    transaction::{
        self, KeyReads, SnapshotError, TxnBody, TxnRequest, TxnResult, limits::BATCH_KEYS_MAX,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Mutex, Semaphore, oneshot};

/// A group ends once its transactions name this many keys, counting repetitions.
const GROUP_KEYS_MAX: usize = 4 * BATCH_KEYS_MAX;
/// The most repeated cleanup requests in flight, and the most attempts that are recovered in the
/// background at a time.
const LEFTOVERS_MAX: usize = 128;
pub const CANCELLED: Failure = Failure::Borrowed("BUSY - not applied: the connection has closed");
const ABANDONED: Failure = Failure::Borrowed("UNKNOWN - the node abandoned the transaction");

/// The results of transactions, in order. An error is the text for the client. Unless it starts
/// with `UNKNOWN`, nothing was applied.
pub type TxnResults = Vec<Result<TxnResult, Failure>>;

/// Tells whether the caller of a command has gone.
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
}

impl From<&NodeHandle> for NodeLinks {
    fn from(node: &NodeHandle) -> NodeLinks {
        NodeLinks {
            deps: node.transactions.clone(),
            routers: node.commands.clone(),
            admission: node.admission.clone(),
        }
    }
}

/// Runs the transactions of one initiator. Cheap to clone, and confined to one thread.
#[derive(Clone)]
pub struct Transactions(Rc<TransactionsInner>);

struct TransactionsInner {
    me: NodeId,
    deps: TransactionDeps,
    routers: Routers,
    admission: AdmissionControl,
    groups: KeyGroups,
    clock: Clock,
    initiator: Initiator,
    /// The creation time, which is part of each transaction id.
    began: WallMillis,
    /// The counter of the last transaction id.
    last: Cell<u64>,
    rng: Cell<u64>,
    queue: RefCell<TxnQueue>,
    contended: RefCell<RecentKeys>,
    /// The keys that batches have declared within [`CLEANUP_BATCH_DELAY`].
    declared: RefCell<RecentKeys>,
    /// The keys whose pipelined commands run one at a time.
    unbatched: RefCell<RecentKeys>,
    last_commit: Cell<Option<tokio::time::Instant>>,
    /// When a full disk last refused a request.
    last_disk_full: Cell<Option<tokio::time::Instant>>,
    front_end: std::cell::OnceCell<Box<dyn FrontEnd>>,
    /// The budget for repeated cleanup requests, so that they cannot sustain an overload.
    repeats: Semaphore,
    long_scripts: Semaphore,
    /// The right of one long script to renew its budget, and to hold the reads of so many keys.
    renewal: Arc<Semaphore>,
    /// The reservations for whose lease a background recovery waits.
    awaited_reservations: RefCell<BTreeSet<TxnId>>,
    /// The stored yes votes (commit markers) and no votes (refusals) whose removal is scheduled.
    to_forget: RefCell<BTreeSet<(Key, TxnId)>>,
    /// The stored yes votes (commit markers) of finished transactions, batched for removal.
    markers: RefCell<Vec<(Key, TxnId)>>,
    /// The attempts that are being recovered. The recoveries of one attempt take turns.
    recoveries: RefCell<BTreeMap<TxnId, Rc<Mutex<()>>>>,
}

/// The server of the clients whose transactions these are.
pub trait FrontEnd {
    /// Answers a query of a script.
    fn answer(&self, query: Vec<Bytes>) -> LocalBoxFuture<'static, Frame>;

    /// Waits until there is memory for another large reply.
    fn reply_space(&self) -> LocalBoxFuture<'static, ()>;
}

/// A command that must take effect atomically.
#[derive(Clone, Debug)]
pub struct AtomicCommand {
    pub args: Vec<Bytes>,
    pub database: Database,
    /// The stored keys that the command is known to need. It may discover more.
    pub keys: Vec<Key>,
    pub context: Context,
    /// Whether the command's trace events are always written to disk.
    pub keep: bool,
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

    /// Enables the data formats that every node can read in a command's context.
    fn with_paging(&self, context: Context) -> Context {
        self.deps.pages.as_ref().map_or(context, |pages| pages.store.enable_formats(context))
    }

    fn request(
        &self,
        AtomicCommand { args, database, keys, context, .. }: AtomicCommand,
    ) -> Arc<TxnRequest> {
        let (body, seed) = (TxnBody::Args(args), self.random());
        Arc::new(TxnRequest {
            body,
            database,
            keys,
            context: self.with_paging(context),
            seed,
            groups: self.groups.clone(),
        })
    }

    /// Whether every node has reported data format 3.
    fn is_upgraded(&self) -> bool {
        self.deps.pages.as_ref().is_some_and(|pages| pages.store.paging().is_some())
    }

    /// The deadline of a transaction with this many keys.
    fn deadline_for(&self, keys: usize) -> Duration {
        let rounds = u32::try_from(keys.div_ceil(BATCH_KEYS_MAX)).unwrap_or(u32::MAX);
        self.deadline().saturating_mul(rounds.max(1))
    }

    fn deadline(&self) -> Duration {
        self.admission.round_trip().deadline(self.deps.deadline)
    }

    /// Waits for the admission of new work.
    async fn admit(&self, demand: Demand) -> Result<Permit, Failure> {
        self.admission.acquire(demand, self.admission.now()).await.ok_or(NOT_ADMITTED)
    }

    fn random(&self) -> u64 {
        let mut state = self.rng.get();
        let random = splitmix::next(&mut state);
        self.rng.set(state);
        random
    }
}

impl Transactions {
    #[must_use]
    pub fn new(
        me: NodeId,
        NodeLinks { deps, routers, admission }: NodeLinks,
        clock: Clock,
        initiator: Initiator,
    ) -> Transactions {
        let began = clock.now().wall;
        Transactions(Rc::new(TransactionsInner {
            me,
            repeats: Semaphore::new(LEFTOVERS_MAX.min(deps.requests)),
            routers,
            admission,
            groups: deps.pages.as_ref().map(|it| it.groups.clone()).unwrap_or_default(),
            deps,
            clock,
            initiator,
            began,
            last: Cell::default(),
            rng: Cell::new(began ^ initiator as u64),
            queue: RefCell::default(),
            contended: RefCell::new(RecentKeys::new(CONTENDED_FOR)),
            declared: RefCell::new(RecentKeys::new(CLEANUP_BATCH_DELAY)),
            unbatched: RefCell::new(RecentKeys::new(pipeline::UNBATCHED_FOR)),
            last_commit: Cell::default(),
            last_disk_full: Cell::default(),
            front_end: Default::default(),
            long_scripts: Semaphore::new(LONG_SCRIPTS_MAX),
            renewal: Arc::new(Semaphore::new(1)),
            awaited_reservations: RefCell::default(),
            to_forget: RefCell::default(),
            markers: RefCell::default(),
            recoveries: RefCell::default(),
        }))
    }

    #[must_use]
    pub fn groups(&self) -> &KeyGroups {
        &self.0.groups
    }

    #[must_use]
    pub fn admission(&self) -> &AdmissionControl {
        &self.0.admission
    }

    /// Only the first call has an effect.
    pub fn set_front_end(&self, front_end: impl FrontEnd + 'static) {
        self.0.front_end.get_or_init(|| Box::new(front_end));
    }

    /// Executes a command atomically. `on_applied` is called with the changed keys once they have
    /// applied the commit. If the future is dropped, the command may or may not take effect.
    ///
    /// # Errors
    /// The error text for the client. Unless it starts with `UNKNOWN`, nothing was applied.
    pub async fn execute(
        &self,
        command: AtomicCommand,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        self.execute_group(vec![command], on_applied).await.pop().unwrap_or(Err(ABANDONED))
    }

    /// Like [`Transactions::execute`], for a command that has been admitted. If it has waited for
    /// other transactions, it fails with [`CANCELLED`] if `is_cancelled` holds when its turn comes.
    pub async fn execute_unless(
        &self,
        command: AtomicCommand,
        is_cancelled: impl Fn() -> bool + 'static,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let keep = command.keep;
        let request = self.0.request(command);
        self.submit_admitted(request, keep, Some(Rc::new(is_cancelled)), on_applied).await
    }

    async fn submit_admitted(
        &self,
        request: Arc<TxnRequest>,
        keep: bool,
        is_cancelled: Option<Cancellation>,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let (reply, results) = oneshot::channel();
        self.0.enqueue(TxnGroup {
            keep,
            requests: vec![request],
            reply,
            on_applied: Box::new(on_applied),
            is_cancelled,
            unadmitted_since: None,
            pipelined: None,
        });
        results.await.ok().and_then(|mut results| results.pop()).unwrap_or(Err(ABANDONED))
    }

    /// Whether a transaction of this node is using the key, or waits for it.
    #[must_use]
    pub fn has_queued(&self, key: &Key) -> bool {
        self.0.queue.borrow().contains(&self.0.groups.register_of(key))
    }

    /// Executes commands in order, each like [`Transactions::execute`]. Returns the results of the
    /// first commands, at least one. The other commands were not executed.
    pub async fn execute_group(
        &self,
        commands: Vec<AtomicCommand>,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> TxnResults {
        let (mut requests, mut key_count, mut keep_any) = (Vec::new(), 0, false);
        for command in commands {
            (key_count, keep_any) = (key_count + command.keys.len(), keep_any || command.keep);
            requests.push(self.0.request(command));
            if key_count >= GROUP_KEYS_MAX {
                break;
            }
        }
        self.submit(requests, keep_any, on_applied).await
    }

    /// Whether every node supports [`Transactions::snapshot`] and [`Transactions::write_blindly`].
    #[must_use]
    pub fn is_upgraded(&self) -> bool {
        self.0.is_upgraded()
    }

    /// Executes [`TxnBody::SetAll`] or [`TxnBody::DeleteAll`] like [`Transactions::execute`]. The
    /// keys are of one database, and fit into a transaction.
    pub async fn write_blindly(
        &self,
        keys: Vec<Key>,
        body: TxnBody,
        (context, keep): (Context, bool),
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let database = keys.first().map_or(Database::ZERO, |key| Database::of(key).0);
        let context = self.0.with_paging(context);
        let request = Arc::new(TxnRequest {
            body,
            database,
            keys,
            context,
            seed: 0,
            groups: self.0.groups.clone(),
        });
        self.submit(vec![request], keep, on_applied).await.pop().unwrap_or(Err(ABANDONED))
    }

    /// Reads keys atomically, with their string values if these have a limit, `bytes_max`.
    pub async fn snapshot(
        &self,
        keys: &[Key],
        bytes_max: Option<usize>,
        keep: bool,
    ) -> Result<Vec<KeySummary>, SnapshotError> {
        let demand = Demand { keys: keys.len(), is_write: false };
        let permit = self.0.admit(demand).await.map_err(SnapshotError::Failed)?;
        let mut driver = self.0.driver(keep, self.0.deadline_for(keys.len()));
        driver.window = NARROW_WINDOW;
        driver.admission_wait.set(permit.waited);
        transaction::snapshot(&driver, keys, bytes_max).await
    }

    async fn submit(
        &self,
        requests: Vec<Arc<TxnRequest>>,
        keep: bool,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> TxnResults {
        let count = requests.len();
        if count == 0 {
            return Vec::new();
        }
        let (reply, results) = oneshot::channel();
        self.0.enqueue(TxnGroup {
            requests,
            keep,
            reply,
            on_applied: Box::new(on_applied),
            is_cancelled: None,
            unadmitted_since: Some(self.0.admission.now()),
            pipelined: None,
        });
        results.await.unwrap_or_else(|_| vec![Err(ABANDONED); count])
    }

    /// Reads each key's value and version. The reads are not atomic together.
    pub async fn read(&self, keys: Vec<Key>, keep: bool) -> Result<KeyReads, Failure> {
        if keys.is_empty() {
            return Ok(KeyReads::new());
        }
        let permit = self.0.admit(Demand { keys: keys.len(), is_write: false }).await?;
        let driver = self.0.driver(keep, self.0.deadline());
        driver.admission_wait.set(permit.waited);
        transaction::read_client_keys(&driver, &self.0.groups, keys).await
    }

    /// Lists about `rows` members of a key group, from a scan position on.
    pub(crate) async fn list_members(
        &self,
        register: &Key,
        from: u32,
        rows: u32,
    ) -> Option<MemberPage> {
        let driver = self.0.driver(false, self.0.deadline());
        let reply =
            transaction::read_group(&driver, register, &GroupOperation::List { from, rows }).await;
        if let Err(error) = &reply
            && error.starts_with("ERR")
        {
            log::warn!("a scan cannot list a key group: {error}");
        }
        decode_reply(&reply.ok()?)
    }

    /// Caches the pages that the next sweep of a key group needs. This node is the group's usual
    /// coordinator, and stores no missing page while its disk is nearly full.
    pub(crate) async fn fetch_expired_members(&self, register: &Key) {
        let driver = self.0.driver(false, self.0.deadline());
        if let Err(error) = transaction::read_group(&driver, register, &GroupOperation::Sweep).await
        {
            log::debug!("the sweep cannot read a key group: {error}");
        }
    }

    /// Recovers the possibly abandoned transaction `txn`, which was found in `locked`, the stored
    /// state of `key`. Does nothing if `txn` has finished at this key and its cleanup is already
    /// scheduled, or if too many recoveries are running: the caller finds the key again later.
    pub(crate) async fn recover(&self, key: &Key, locked: &LockedKey, txn: TxnId) {
        if self.0.needs_recovery(key, locked, txn) && !self.0.has_recovery_backlog(txn) {
            let driver = self.0.driver(false, self.0.deadline());
            if txn.is_reservation() && self.is_reservation_alive(txn, key).await {
                return;
            }
            transaction::recover(&driver, key, locked, txn).await;
        }
    }
}
