//! Transaction runtime: runs the protocol's two-phase commit ([`transaction`]) on a node.
//!
//! Transactions of one node on the same keys run one after the other. Those of different nodes can
//! conflict: a key then refuses one of them, which retries after a backoff.

mod cleanup;
mod compute;
mod driver;
mod key_locks;
mod single_key;
#[cfg(test)]
mod tests;

use crate::{
    common::{clock::Clock, shards::Shards},
    messages::Execute,
};
use actix::Recipient;
use bytes::Bytes;
use compute::LONG_SCRIPTS_MAX;
use key_locks::KeyLocks;
use simpledynamo_data::{
    common::{args::Failure, splitmix},
    operation::Context,
    value::{
        Key,
        database::Database,
        intent::{LockedKey, TxnId},
    },
};
use simpledynamo_protocol::{
    ring::NodeId,
    time::WallMillis,
    transaction::{self, KeyReads, MARKER_RETENTION, TxnResult},
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    pin::pin,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

/// How long a transaction waits for its local locks and retries conflicts before it fails with
/// `BUSY`.
const TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_TIMEOUT_ERROR: Failure = Failure::Borrowed(
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);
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

/// Runs the transactions of one initiator. Cheap to clone, and confined to one thread.
#[derive(Clone)]
pub struct Transactions(Rc<TransactionsInner>);

struct TransactionsInner {
    me: NodeId,
    execute: Shards<Recipient<Execute>>,
    clock: Clock,
    initiator: Initiator,
    /// The creation time, which is part of each transaction id.
    began: WallMillis,
    /// The counter of the last transaction id.
    last: Cell<u64>,
    rng: Cell<u64>,
    locks: KeyLocks,
    long_scripts: Semaphore,
    /// The stored yes votes (commit markers) and no votes (refusals) whose removal is scheduled.
    to_forget: RefCell<BTreeSet<(Key, TxnId)>>,
    /// The stored yes votes (commit markers) of finished transactions, batched for removal.
    markers: RefCell<Vec<(Key, TxnId)>>,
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
        execute: Shards<Recipient<Execute>>,
        clock: Clock,
        initiator: Initiator,
    ) -> Transactions {
        let began = clock.now().wall;
        Transactions(Rc::new(TransactionsInner {
            me,
            execute,
            clock,
            initiator,
            began,
            last: Cell::default(),
            rng: Cell::new(began ^ initiator as u64),
            locks: KeyLocks::default(),
            long_scripts: Semaphore::new(LONG_SCRIPTS_MAX),
            to_forget: RefCell::default(),
            markers: RefCell::default(),
        }))
    }

    /// Executes a command atomically. The transaction runs to its end even if the future is
    /// dropped. `on_applied` is called with the changed keys once they have applied the commit.
    ///
    /// # Errors
    /// The error text for the client. Unless it starts with `UNKNOWN`, nothing was applied.
    pub async fn execute(
        &self,
        command: AtomicCommand,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let task = tokio::task::spawn_local(self.clone().drive(command, on_applied));
        task.await.unwrap_or_else(|_| Err("UNKNOWN - the node abandoned the transaction".into()))
    }

    async fn drive(
        self,
        command: AtomicCommand,
        on_applied: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let AtomicCommand { args, database, mut keys, context, keep } = command;
        // A script names its keys in any order, and may repeat them.
        keys.sort_unstable();
        keys.dedup();
        let began = Instant::now();
        let locks = self.0.locks.take(&keys);
        let (locks, time_limit) = match self.0.initiator {
            Initiator::Clients => {
                let locks = timeout(TIMEOUT, locks).await.map_err(|_| LOCK_TIMEOUT_ERROR)?;
                (locks, TIMEOUT.saturating_sub(began.elapsed()))
            }
            // These callers do not retry, so they wait for the locks without a timeout.
            Initiator::Outbox | Initiator::Program | Initiator::Recovery => (locks.await, TIMEOUT),
        };
        let driver = self.0.driver(keep, time_limit);
        let done = transaction::execute(
            &driver,
            &args,
            database,
            keys.iter().cloned(),
            context,
            self.0.random(),
        );
        let result = done.await;
        if let Ok(TxnResult { committed: Some(committed), .. }) = &result {
            let (shared, committed) = (self.0.clone(), committed.clone());
            // The client's reply does not wait until every key has applied the commit.
            tokio::task::spawn_local(async move {
                let driver = shared.driver(keep, MARKER_RETENTION);
                let mut end = pin!(transaction::finish(&driver, &committed));
                let ended = timeout(TIMEOUT, &mut end).await;
                on_applied(committed.keys());
                drop(locks);
                shared.locks.remove_unused();
                if ended.is_err() {
                    end.await;
                }
            });
        }
        self.0.locks.remove_unused();
        result
    }

    /// Reads each key's value and version. The reads are not atomic together.
    pub async fn read(&self, keys: Vec<Key>, keep: bool) -> Result<KeyReads, Failure> {
        transaction::read_keys(&self.0.driver(keep, TIMEOUT), keys).await
    }

    /// Recovers the possibly abandoned transaction `txn`, which was found in `locked`, the stored
    /// state of `key`. Does nothing if `txn` has finished at this key and its cleanup is already
    /// scheduled.
    pub(crate) async fn recover(&self, key: &Key, locked: &LockedKey, txn: TxnId) {
        let is_open = locked.intents.iter().any(|intent| intent.txn == txn && !intent.finished);
        if is_open || !self.0.to_forget.borrow().contains(&(key.clone(), txn)) {
            transaction::recover(&self.0.driver(false, TIMEOUT), key, locked, txn).await;
        }
    }
}
