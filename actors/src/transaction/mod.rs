//! Transactions at a node: what the protocol's [`transaction`] needs of it, and who goes first.
//!
//! Transactions of one node at the same keys go one after the other. Those of different nodes may get in each
//! other's way; then one of them is refused at a key and runs again after a moment that grows.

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
use key_locks::Turns;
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
    transaction::{self, KeyReads, REMEMBERED, TxnResult},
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

/// How long a transaction waits for its turn and is tried before its client hears that others were in the way.
const PATIENCE: Duration = Duration::from_secs(2);
/// What its client hears then, where its turn did not come.
const NO_TURN: Failure = Failure::Borrowed(
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);
/// Who makes transactions at a node. Names of runs tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maker {
    /// The front end, for its clients.
    Clients,
    /// The node itself, for entities.
    Outbox,
    /// The program that the node is a part of.
    Program,
    /// The sweep and scans, which only recover the runs of others.
    Recovery,
}

/// The transactions of one maker at a node. On one thread only; cheap to clone.
#[derive(Clone)]
pub struct Transactions(Rc<Making>);

struct Making {
    me: NodeId,
    execute: Shards<Recipient<Execute>>,
    clock: Clock,
    maker: Maker,
    /// When it began: a part of its runs' names.
    began: WallMillis,
    /// The last name that was given.
    last: Cell<u64>,
    dice: Cell<u64>,
    turns: Turns,
    long_scripts: Semaphore,
    /// Commit markers and refusals whose removal is scheduled.
    to_forget: RefCell<BTreeSet<(Key, TxnId)>>,
    /// Marks of runs that every key has finished, to be removed together.
    marks: RefCell<Vec<(Key, TxnId)>>,
}

/// A command that is to take effect as a whole.
#[derive(Clone, Debug)]
pub struct AtomicCommand {
    /// Its name first.
    pub args: Vec<Bytes>,
    /// Whose keys it names.
    pub database: Database,
    /// The stored keys that it is known to need. It may find more while it runs.
    pub keys: Vec<Key>,
    /// Time and bounds.
    pub context: Context,
    /// Whether its flow records are written down whatever becomes of it.
    pub keep: bool,
}

impl Making {
    /// The next name. Its second number is the time, and always more than the last one was; with the node, the maker and
    /// the time of its start that is a name of its own.
    fn next_name(&self) -> TxnId {
        // 43 bits of milliseconds, and room for a quarter of a million names of each maker in each.
        let time = (self.clock.now().wall & ((1 << 43) - 1)) << 20;
        let number = time.max(self.last.get() + 4);
        self.last.set(number);
        TxnId(u64::from(self.me.0) << 44 ^ self.began, number | self.maker as u64)
    }

    fn roll(&self) -> u64 {
        let mut state = self.dice.get();
        let rolled = splitmix::next(&mut state);
        self.dice.set(state);
        rolled
    }
}

impl Transactions {
    /// Those of one maker at a node.
    #[must_use]
    pub fn new(
        me: NodeId,
        execute: Shards<Recipient<Execute>>,
        clock: Clock,
        maker: Maker,
    ) -> Transactions {
        let began = clock.now().wall;
        Transactions(Rc::new(Making {
            me,
            execute,
            clock,
            maker,
            began,
            last: Cell::default(),
            dice: Cell::new(began ^ maker as u64),
            turns: Turns::default(),
            long_scripts: Semaphore::new(LONG_SCRIPTS_MAX),
            to_forget: RefCell::default(),
            marks: RefCell::default(),
        }))
    }

    /// Executes a command as a whole. It ends what it has begun even if nobody waits any more. `known` is called with the
    /// keys that changed, once they know it.
    ///
    /// # Errors
    /// An error for the client. Where it does not begin with `UNKNOWN`, nothing has taken effect.
    pub async fn execute(
        &self,
        command: AtomicCommand,
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let task = tokio::task::spawn_local(self.clone().carry_out(command, known));
        task.await.unwrap_or_else(|_| Err("UNKNOWN - the node gave the transaction up".into()))
    }

    async fn carry_out(
        self,
        command: AtomicCommand,
        known: impl FnOnce(&[Key]) + 'static,
    ) -> Result<TxnResult, Failure> {
        let AtomicCommand { args, database, mut keys, context, keep } = command;
        // A script names its keys in any order, and may repeat them.
        keys.sort_unstable();
        keys.dedup();
        let began = Instant::now();
        let turns = self.0.turns.take(&keys);
        let (turns, patience) = match self.0.maker {
            Maker::Clients => {
                let turns = timeout(PATIENCE, turns).await.map_err(|_| NO_TURN)?;
                (turns, PATIENCE.saturating_sub(began.elapsed()))
            }
            // Nobody tries again for an entity. Its turn comes.
            Maker::Outbox | Maker::Program | Maker::Recovery => (turns.await, PATIENCE),
        };
        let way = self.0.way(keep, patience);
        let done = transaction::execute(
            &way,
            &args,
            database,
            keys.iter().cloned(),
            context,
            self.0.roll(),
        );
        let whole = done.await;
        if let Ok(TxnResult { committed: Some(committed), .. }) = &whole {
            let (shared, committed) = (self.0.clone(), committed.clone());
            // The client need not wait until every key knows.
            tokio::task::spawn_local(async move {
                let way = shared.way(keep, REMEMBERED);
                let mut end = pin!(transaction::finish(&way, &committed));
                let ended = timeout(PATIENCE, &mut end).await;
                known(committed.keys());
                drop(turns);
                shared.turns.tidy();
                if ended.is_err() {
                    end.await;
                }
            });
        }
        self.0.turns.tidy();
        whole
    }

    /// Reads each key by itself: its content and version.
    ///
    /// # Errors
    /// An error for the client.
    pub async fn read(&self, keys: Vec<Key>, keep: bool) -> Result<KeyReads, Failure> {
        transaction::look(&self.0.way(keep, PATIENCE), keys).await
    }

    /// Recovers a run that `held`, a state of `key`, shows, unless only a scheduled removal is left.
    pub(crate) async fn recover(&self, key: &Key, held: &LockedKey, run: TxnId) {
        let is_open = held.intentions.iter().any(|intent| intent.run == run && !intent.finished);
        if is_open || !self.0.to_forget.borrow().contains(&(key.clone(), run)) {
            transaction::recover(&self.0.way(false, PATIENCE), key, held, run).await;
        }
    }
}
