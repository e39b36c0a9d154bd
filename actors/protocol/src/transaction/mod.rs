//! Two-phase commit: optimistic transactions over several keys.
//!
//! Each key is a separate register, on which every command takes effect exactly once. An *attempt*
//! at a transaction reads its keys, computes their new contents, and has every key vote
//! ([`TxnStep`]). A key votes yes by storing an intent, if it is unchanged since the read. The
//! attempt is committed as soon as all keys have voted yes; there is no separate commit record. So
//! any node can recover an attempt from its votes, whether or not its router is alive.
//!
//! A read-only attempt needs no votes. It reads all keys twice. If none has changed, their contents
//! coexisted between the two reads.
//!
//! `MGET` and `EXISTS` use such a [`snapshot()`] directly. `MSET` and `DEL` vote without a read (`blind`).
//! The absent keys of a `DEL` or a large script are confirmed instead of voting (`absence`).
//! The commands of a pipeline execute in their votes (`run`).
//!
//! One attempt commits a whole *batch* of transactions. After a conflict the batch queues for a
//! [lease](leases) on its keys, which orders it among the batches of other nodes. After repeated
//! conflicts it also *reserves* its keys, which blocks all other writes and votes until it has
//! voted. Safety depends on neither, so any node may remove a stale reservation.
//!
//! The caller provides the network and the clock through [`Registers`].

mod absence;
mod attempt;
mod batch;
mod blind;
mod bulk_load;
mod completion;
mod doubt;
mod draft;
mod group_batch;
mod group_reads;
pub mod key_queues;
pub mod leases;
pub mod limits;
mod overtaking;
mod recovery;
mod run;
mod run_plan;
mod snapshot;
#[cfg(test)]
mod tests;
mod voting;
mod work;

pub use batch::BATCH_MAX;
pub use bulk_load::{LoadStep, LoadTarget, bulk_load};
pub use completion::{CommittedTxn, finish, finish_deferred, finish_marked, forget};
pub use doubt::AttemptInDoubt;
pub use draft::{DraftError, DraftWriter};
pub use group_batch::late_results;
pub use group_reads::{page_failure, read_client_keys, read_group};
pub use recovery::{Conflict, ConflictTracker, recover, resolve};
pub use run_plan::is_divisible;
pub use simpledynamo_data::commands::key_source::KeyReads;
pub(crate) use snapshot::peek_each;
pub use snapshot::{SnapshotError, snapshot};
pub use work::{TxnBody, TxnOutput, TxnRequest, TxnWork};

use crate::outcome::{CommandError, Outcome, Refusal, RefusalCause};
use crate::{
    pages::{PageError, PageName, TreeNode},
    routing::{DEADLINE_MAX, STALL_MAX},
    time::{Now, WallMillis},
};
use batch::TxnBatch;
use overtaking::FirstConflicts;
use simpledynamo_data::{
    commands::{execution::Publication, key_source::uncommitted_version},
    common::args::Failure,
    frame::Frame,
    operation::{Command, Reply, TxnReply, TxnStep},
    value::{
        Key,
        intent::{ANY_VERSION, Intent, TxnId},
    },
};
use std::{collections::BTreeSet, future::Future, sync::Arc, time::Duration};

/// How long a key must keep an attempt's outcome (a commit marker or a stored no vote) after the
/// votes were requested, unless the attempt's own router removes it. That router may need it during
/// two operations: requesting the votes, and querying those that got no answer.
pub const MARKER_RETENTION: Duration = DEADLINE_MAX.saturating_add(STALL_MAX).saturating_mul(3);
/// The maximum age of an attempt's reads. Over a longer time, a key could be deleted, lose its
/// tombstone, and be rewritten up to the same version.
pub const READ_AGE_MAX: Duration = STALL_MAX;
/// The longest time between two peeks that prove a key unchanged. This is half of the time for which
/// a tombstone waits to be collected, after which the key's versions restart.
const PEEK_INTERVAL_MAX: Duration = DEADLINE_MAX.saturating_add(STALL_MAX);

/// The outcome of one command on one key.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyAnswer {
    /// The key's reply to a transaction step, or its report of a conflict.
    Txn(TxnReply),
    /// The command took effect, with an ordinary reply.
    Reply(Reply),
    /// The command did not take effect, and never will.
    NotApplied(Refusal),
    /// The command may have taken effect, or may take effect later.
    Unknown(Failure),
}

/// A transaction's access to keys, clocks and computation. Implemented by nodes and by tests.
pub trait Registers: Sized {
    /// Executes each command on its key, concurrently and at most once. The answers are in order.
    fn execute_all(&self, commands: Vec<(Key, Command)>) -> impl Future<Output = Vec<KeyAnswer>>;

    /// Executes a command whose answer has the replies for clients. After an unknown outcome, an
    /// implementation may keep asking for that answer.
    fn execute_for_clients(
        &self,
        key: Key,
        command: Command,
    ) -> impl Future<Output = Option<KeyAnswer>> {
        async { self.execute_all(vec![(key, command)]).await.pop() }
    }

    /// Notes the attempt that has left the results of the batch unknown.
    fn note_doubt(&self, _attempt: AttemptInDoubt) {}

    /// Executes one transaction. A long script must not block other work.
    fn compute(&self, work: TxnWork) -> impl Future<Output = TxnOutput>;

    /// Reads pages of a key from any of its replicas. The default is for registers without pages.
    fn read_pages(
        &self,
        _key: &Key,
        _names: Vec<PageName>,
    ) -> impl Future<Output = Result<Vec<Arc<TreeNode>>, PageError>> {
        std::future::ready(Err(PageError::Unavailable))
    }

    /// Returns an id that no attempt has had.
    fn new_txn_id(&self) -> TxnId;

    /// Backs off for a time that grows with `tries`. Returns false after the deadline.
    fn back_off(&self, tries: u32) -> impl Future<Output = bool>;

    /// Waits for a lease on the keys, and keeps it until the batch has finished. Returns false
    /// immediately if the batch keeps a lease that it has already.
    fn acquire_lease(&self, keys: &[Key]) -> impl Future<Output = bool>;

    /// Like [`Registers::acquire_lease`], for a batch that only waits for its turn after a conflict.
    fn acquire_brief_lease(&self, keys: &[Key]) -> impl Future<Output = bool> {
        self.acquire_lease(keys)
    }

    /// Waits until this node may run a further long script, and then for a lease on its keys.
    fn begin_long_script(&self, keys: &[Key]) -> impl Future<Output = bool> {
        self.acquire_lease(keys)
    }

    /// Recovers an attempt that blocks keys, by [`resolve`]. An implementation may first wait for
    /// the attempt's router, and do nothing if that has finished the attempt.
    fn recover(&self, txn: TxnId, primary: &Key, blocked: &[Key]) -> impl Future<Output = ()> {
        async move {
            resolve(self, txn, primary, blocked).await;
        }
    }

    /// Notes that an attempt has its results, and goes on to commit them.
    fn note_execution_end(&self) {}

    /// Whether a request's caller has gone, or its script was killed. A batch then ends without
    /// results instead of retrying.
    fn has_cancelled_request(&self) -> bool {
        false
    }

    /// The number of keys from which a script's further absent keys do not vote. Simulations lower it.
    fn large_script_keys(&self) -> usize {
        limits::BATCH_KEYS_MAX
    }

    /// See [`uncommitted_version`]. A negative control replaces it.
    fn version_in_batch(&self, read: u64, position: usize) -> u64 {
        uncommitted_version(read, position)
    }

    /// Whether this node is the key's usual coordinator.
    fn coordinates(&self, _key: &Key) -> bool {
        false
    }

    /// Notes a conflict with another node, so that the next batches on the key get a lease.
    fn note_contention(&self, _key: &Key) {}

    /// Notes that a run continues as an ordinary transaction, and which keys need one.
    fn note_fallback(&self, _declined: BTreeSet<Key>) {}

    fn now(&self) -> Now;

    /// Schedules [`forget`] for a time when the attempt's router has finished, and none of the
    /// attempt's messages can still arrive.
    fn forget_later(&self, txn: TxnId, keys: Vec<Key>);

    /// Schedules [`forget`] without the long delay of `forget_later`, because the attempt's router
    /// has finished and has no unanswered request. The implementation should batch these calls,
    /// because each removal costs a write per key.
    fn forget_soon(&self, txn: TxnId, keys: &[Key]);
}

/// The result of a transaction that has taken effect.
#[derive(Clone, Debug)]
pub struct TxnResult {
    pub reply: Frame,
    /// The keys that the transaction has changed.
    pub written: Vec<Key>,
    /// Pub/sub messages that the caller must now publish.
    pub published: Vec<Publication>,
}

#[derive(Clone, Debug)]
pub struct BatchResult {
    /// The results of the first requests, at least one. The other requests were not executed.
    pub results: Vec<Outcome<TxnResult>>,
    /// Set if the batch wrote anything. Pass it to [`finish`], preferably after replying.
    pub committed: Option<CommittedTxn>,
}

/// Why an attempt had no effect. Both lists are empty if a key has merely changed.
#[derive(Default)]
struct Aborted {
    conflicts: Vec<Conflict>,
    /// The keys that could not vote, with their errors.
    refusals: Vec<(Key, Refusal)>,
}

impl Aborted {
    /// Notes the reason, if any, that a key's answer gives.
    fn add(&mut self, key: Key, answer: KeyAnswer) {
        match answer {
            KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                self.conflicts.push(Conflict { key, txn, primary });
            }
            KeyAnswer::NotApplied(text) => self.refusals.push((key, text)),
            KeyAnswer::Reply(Reply::Error(text)) => {
                let refusal = Some(Refusal::from(text));
                let refusal = refusal.filter(|it| it.cause == RefusalCause::WrongType);
                self.refusals.extend(refusal.map(|refusal| (key, refusal)));
            }
            _ => {}
        }
    }
}

const NO_SUPPORT: Refusal =
    Refusal::new(RefusalCause::Invalid, "ERR a key's coordinator does not support transactions");

const TIMED_OUT: Refusal = Refusal::new(
    RefusalCause::Busy,
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);

/// The error for a read whose outcome is unknown.
const UNREAD: Refusal =
    Refusal::new(RefusalCause::NoQuorum, "NOQUORUM - not applied: a key could not be read in time");

const PAUSED: CommandError = CommandError::unknown(
    "UNKNOWN - the outcome is not known: this node was paused while the keys voted",
);

/// Executes the first of these requests, and as many further ones as fit into one batch. They take
/// effect in order.
pub async fn execute(registers: &impl Registers, requests: &[Arc<TxnRequest>]) -> BatchResult {
    if let Some(results) = group_batch::execute(registers, requests).await {
        return BatchResult { results, committed: None };
    }
    read_and_vote(registers, TxnBatch::new(requests)).await
}

/// Like [`execute`], but the commands execute in their votes if they can.
pub async fn execute_run(registers: &impl Registers, requests: &[Arc<TxnRequest>]) -> BatchResult {
    let mut batch = TxnBatch::new(requests);
    match run::execute(registers, requests.get(..batch.len()).unwrap_or_default()).await {
        Ok(result) => result,
        Err(fallback) => {
            batch.limit_declined_keys(&fallback.declined);
            registers.note_fallback(fallback.declined);
            batch.add_refusals(fallback.refusals);
            read_and_vote(registers, batch).await
        }
    }
}

async fn read_and_vote(registers: &impl Registers, mut batch: TxnBatch<'_>) -> BatchResult {
    attempt::until_committed(registers, &mut batch).await.unwrap_or_else(|error| BatchResult {
        results: vec![Err(error); batch.len()],
        committed: None,
    })
}

pub(crate) fn since(registers: &impl Registers, then: WallMillis) -> Duration {
    Duration::from_millis(registers.now().steady.saturating_sub(then))
}

/// Reserves each key as soon as it is free. Returns the id for the attempt. On failure, returns the
/// conflicts that it has yielded to, whose routers may be dead.
async fn reserve(registers: &impl Registers, keys: &[Key]) -> Result<TxnId, Vec<Conflict>> {
    let txn = registers.new_txn_id();
    let (reservation, primary) = (txn.reservation(), keys.first().ok_or_else(Vec::new)?);
    let mut yielded_to = Vec::new();
    let (mut left, mut tracker) = (keys.to_vec(), ConflictTracker::default());
    for tries in 1.. {
        let answers = step_all(registers, &left, |key| {
            let keys = if key == primary { keys.to_vec() } else { Vec::new() };
            let (primary, write, finished) = (primary.clone(), None, false);
            let intent = Intent { txn: reservation, primary, keys, write, finished };
            TxnStep::Vote { intent, seen: ANY_VERSION }
        })
        .await;
        let (mut conflicts, mut gives_up) = (Vec::new(), false);
        for (key, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            match answer {
                KeyAnswer::Txn(TxnReply::Yes { .. }) => {}
                KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                    // The younger of two reservations yields, which prevents a deadlock.
                    gives_up |= reservation.yields_to(txn);
                    left.push(key.clone());
                    conflicts.push(Conflict { key, txn, primary });
                }
                _ => gives_up = true,
            }
        }
        if left.is_empty() && !gives_up {
            return Ok(txn);
        }
        if gives_up {
            yielded_to = conflicts;
            break;
        }
        if !tracker.wait(registers, tries, conflicts).await {
            break;
        }
    }
    release(registers, reservation, keys).await;
    Err(yielded_to)
}

/// Ends a reservation or an aborted attempt. A delayed request may lock a key again, until recovery
/// releases it.
async fn release(registers: &impl Registers, txn: TxnId, keys: &[Key]) -> Vec<KeyAnswer> {
    step_all(registers, keys, |_| TxnStep::Finish { txn, committed: false }).await
}

/// Reads each key separately. Waits for an intent that was about to write a key before this call.
///
/// # Errors
/// Returns the error for the client.
pub async fn read_keys(registers: &impl Registers, keys: Vec<Key>) -> Result<KeyReads, Refusal> {
    let (reads, refusals) = read_each(registers, keys).await;
    refusals.into_iter().next().map_or(Ok(reads), |(_, text)| Err(text))
}

/// Like [`read_keys`], but returns the error of each key that cannot be read.
async fn read_each(registers: &impl Registers, keys: Vec<Key>) -> (KeyReads, Vec<(Key, Refusal)>) {
    let (mut seen, mut left, mut refusals) = (KeyReads::new(), keys, Vec::new());
    let (mut tracker, mut tries) = (ConflictTracker::default(), 0);
    let mut first_conflicts = FirstConflicts::default();
    while !left.is_empty() {
        tries += 1;
        let commands = left.iter().map(|key| (key.clone(), TxnStep::Read.into())).collect();
        let answers = registers.execute_all(commands).await;
        let mut busy = Vec::new();
        for (key, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            match answer {
                KeyAnswer::Txn(TxnReply::Found { datum, version }) => {
                    seen.insert(key, (datum, version));
                }
                KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                    busy.push(Conflict { key, txn, primary });
                }
                KeyAnswer::Txn(_) | KeyAnswer::Reply(_) => refusals.push((key, NO_SUPPORT)),
                // Even an unknown outcome means no effect here: nothing has been written yet.
                KeyAnswer::Unknown(_) => refusals.push((key, UNREAD)),
                KeyAnswer::NotApplied(refusal) => refusals.push((key, refusal)),
            }
        }
        let overtaken = first_conflicts.overtake(registers, &mut busy).await.into_iter();
        seen.extend(overtaken.map(|(key, (datum, version))| (key, (Some(datum), version))));
        left.extend(busy.iter().map(|conflict| conflict.key.clone()));
        if !busy.is_empty() && !tracker.wait(registers, tries, busy).await {
            refusals.extend(left.drain(..).map(|key| (key, TIMED_OUT)));
        }
    }
    (seen, refusals)
}

async fn step_all(
    registers: &impl Registers,
    keys: &[Key],
    step: impl Fn(&Key) -> TxnStep,
) -> Vec<KeyAnswer> {
    let commands = keys.iter().map(|key| (key.clone(), step(key).into())).collect();
    registers.execute_all(commands).await
}
