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
//! After repeated conflicts a transaction *reserves* its keys, which blocks other writers until it
//! has voted. Safety does not depend on reservations, so any node may remove a stale one.
//!
//! The caller provides the network and the clock through [`Registers`].

mod recovery;

pub use recovery::{Conflict, ConflictTracker, recover};

use crate::{
    routing::{DEADLINE_MAX, STALL_MAX},
    time::{Now, WallMillis},
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::{Execution, Publication, Stop},
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context, Reply, TxnReply, TxnStep},
    value::{
        Datum, Key,
        database::Database,
        intent::{ANY_VERSION, Intent, TxnId, fingerprint},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::Duration,
};

pub const KEYS_MAX: usize = 1_024;
/// The error for a transaction that exceeds [`KEYS_MAX`]. The transaction has no effect.
pub const TOO_MANY_KEYS: Failure = Failure::Borrowed("ERR a transaction has 1024 keys at most");
const _: () = assert!(KEYS_MAX == 1_024, "the error text states the limit");
/// How long a key must keep an attempt's outcome (a commit marker or a stored no vote) after the
/// votes were requested, unless the attempt's own router removes it. That router may need it during
/// two operations: requesting the votes, and querying those that got no answer.
pub const MARKER_RETENTION: Duration = DEADLINE_MAX.saturating_add(STALL_MAX).saturating_mul(3);
/// The maximum age of an attempt's reads. Over a longer time, a key could be deleted, lose its
/// tombstone, and be rewritten up to the same version.
pub const READ_AGE_MAX: Duration = STALL_MAX;
/// The number of attempts before a transaction reserves its keys.
const OPTIMISTIC_ATTEMPTS: u32 = 2;

/// The outcome of one command on one key.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyAnswer {
    /// The key's reply to a transaction step, or its report of a conflict.
    Txn(TxnReply),
    /// The command took effect, with an ordinary reply.
    Reply(Reply),
    /// The command did not take effect, and never will.
    NotApplied(Failure),
    /// The command may have taken effect, or may take effect later.
    Unknown(Failure),
}

/// A transaction's access to keys, clocks and computation. Implemented by nodes and by tests.
pub trait Registers {
    /// Executes each command on its key, concurrently and at most once. The answers are in order.
    fn execute_all(&self, commands: Vec<(Key, Command)>) -> impl Future<Output = Vec<KeyAnswer>>;

    /// Runs the computation of an attempt. A long script must not block other work.
    fn compute(&self, work: TxnWork) -> impl Future<Output = TxnOutput>;

    /// Returns an id that no attempt has had.
    fn new_txn_id(&self) -> TxnId;

    /// Backs off for a time that grows with `tries`. Returns false after the deadline.
    fn back_off(&self, tries: u32) -> impl Future<Output = bool>;

    fn now(&self) -> Now;

    /// Schedules [`forget`] for a time when the attempt's router has finished, and none of the
    /// attempt's messages can still arrive.
    fn forget_later(&self, txn: TxnId, keys: Vec<Key>);

    /// Schedules [`forget`] without the long delay of `forget_later`, because the attempt's router
    /// has finished and has no unanswered request. The implementation should batch these calls,
    /// because each removal costs a write per key.
    fn forget_soon(&self, txn: TxnId, keys: &[Key]);
}

/// The contents and version of each key that an attempt has read.
pub type KeyReads = BTreeMap<Key, (Option<Datum>, u64)>;

#[derive(Clone, Debug)]
pub struct TxnWork {
    /// The command's name and arguments.
    pub args: Vec<Bytes>,
    /// The database that the command's keys refer to.
    pub database: Database,
    /// The size limits, and the wall-clock time after the attempt's last read.
    pub context: Context,
    /// The RNG seed, which is the same for all attempts.
    pub seed: u64,
    seen: KeyReads,
}

#[derive(Clone, Debug)]
pub struct TxnOutput {
    reply: Result<Frame, Stop>,
    changes: Vec<(Key, Datum)>,
    published: Vec<Publication>,
}

/// The result of a transaction that has taken effect.
#[derive(Clone, Debug)]
pub struct TxnResult {
    pub reply: Frame,
    /// Set if the transaction wrote anything. Pass it to [`finish`], preferably after replying.
    pub committed: Option<CommittedTxn>,
    /// Pub/sub messages that the caller must now publish.
    pub published: Vec<Publication>,
}

impl CommittedTxn {
    #[must_use]
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }
}

impl TxnOutput {
    /// Whether a script exceeded its budget of steps.
    #[must_use]
    pub fn exceeded_steps(&self) -> bool {
        self.reply == Err(Stop::Standalone)
    }
}

impl TxnWork {
    /// Runs the computation on this thread. A script may take up to `steps` steps.
    #[must_use]
    pub fn compute(&self, steps: u64) -> TxnOutput {
        let exec = Execution::new(self.context, self.seed).in_database(self.database);
        let mut exec = exec.with_steps(steps).publishing();
        for (key, (datum, version)) in &self.seen {
            exec.load(key.clone(), datum.clone(), fingerprint(datum.as_ref(), *version));
        }
        let reply = exec.execute(&self.args);
        // A command that fails has no effect.
        match reply.and_then(|reply| Ok((reply, exec.changes()?))) {
            Ok((reply, changes)) => {
                TxnOutput { reply: Ok(reply), changes, published: exec.published() }
            }
            Err(stop) => TxnOutput { reply: Err(stop), changes: Vec::new(), published: Vec::new() },
        }
    }
}

/// A committed attempt whose intents have not all been applied yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedTxn {
    txn: TxnId,
    keys: Vec<Key>,
    is_reserved: bool,
}

const UNSUPPORTED: Failure = Failure::Borrowed(
    "REFUSED - not applied: this node does not know the type of the entity, or the message for it",
);

const TIMED_OUT: Failure = Failure::Borrowed(
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);

const PAUSED: Failure = Failure::Borrowed(
    "UNKNOWN - the outcome is not known: this node was paused while the keys voted",
);

/// Executes a command atomically on several keys. `args` refers to keys of `database`, while `keys`
/// are in their stored form.
///
/// # Errors
/// Returns the error for the client. Unless it starts with `UNKNOWN`, the command had no effect.
pub async fn execute(
    registers: &impl Registers,
    args: &[Bytes],
    database: Database,
    keys: impl IntoIterator<Item = Key>,
    context: Context,
    seed: u64,
) -> Result<TxnResult, Failure> {
    let work = TxnWork { args: args.to_vec(), database, context, seed, seen: KeyReads::new() };
    let mut wanted: BTreeSet<Key> = keys.into_iter().collect();
    let mut tracker = ConflictTracker::default();
    for tries in 1.. {
        let began = registers.now().steady;
        let reserved: Vec<Key> = wanted.iter().cloned().collect();
        let txn =
            if tries <= OPTIMISTIC_ATTEMPTS { None } else { reserve(registers, &reserved).await };
        let end = attempt(registers, &work, &mut wanted, txn, began).await;
        if let Some(txn) = txn
            && !matches!(end, Ok(Ok(TxnResult { committed: Some(_), .. })))
        {
            release(registers, txn.reservation(), &reserved).await;
        }
        let conflicts = match end? {
            Ok(result) => return Ok(result),
            Err(conflicts) => conflicts,
        };
        if !tracker.wait(registers, tries, conflicts).await {
            break;
        }
    }
    Err(TIMED_OUT)
}

/// Makes one attempt, under the id `reserved` if its keys are reserved. The inner error means a
/// conflict: the attempt had no effect, and the error lists the known conflicting attempts.
async fn attempt(
    registers: &impl Registers,
    work: &TxnWork,
    wanted: &mut BTreeSet<Key>,
    reserved: Option<TxnId>,
    began: WallMillis,
) -> Result<Result<TxnResult, Vec<Conflict>>, Failure> {
    // Reserving has just rewritten these keys, so their tombstones cannot be collected soon.
    let pinned = if reserved.is_some() { wanted.clone() } else { BTreeSet::new() };
    let mut seen = KeyReads::new();
    let mut context = work.context;
    let done = loop {
        if wanted.len() > KEYS_MAX {
            return Err(TOO_MANY_KEYS);
        }
        let missing = wanted.iter().filter(|key| !seen.contains_key(*key)).cloned().collect();
        let read = read_keys(registers, missing).await?;
        // Advance the time, so that a script never sees a time before the writes that it reads. Do
        // not advance it for absent keys: a script that derives a key's name from the time must get
        // the same name when it is run again.
        if seen.is_empty() || read.values().any(|(datum, _)| datum.is_some()) {
            context.wall = registers.now().wall;
        }
        seen.extend(read);
        let done = registers.compute(TxnWork { seen: seen.clone(), context, ..work.clone() }).await;
        match done.reply {
            Err(Stop::Fetch(keys)) => wanted.extend(keys),
            _ => break done,
        }
    };
    let Some(reply) = client_reply(done.reply) else {
        return Err("ERR the script exceeded its step limit and had no effect".into());
    };
    let published = done.published;
    if done.changes.is_empty() {
        let states = |seen: &KeyReads| {
            let states =
                seen.values().map(|(datum, version)| fingerprint(datum.as_ref(), *version));
            states.collect::<Vec<_>>()
        };
        let unchanged = seen.len() < 2 || {
            let again = read_keys(registers, seen.keys().cloned().collect()).await?;
            states(&again) == states(&seen) && since(registers, began) < READ_AGE_MAX
        };
        let result = TxnResult { reply, committed: None, published };
        return Ok(if unchanged { Ok(result) } else { Err(Vec::new()) });
    }
    if since(registers, began) >= READ_AGE_MAX {
        return Ok(Err(Vec::new()));
    }
    let txn = reserved.unwrap_or_else(|| registers.new_txn_id());
    // Each key votes on whether it is unchanged since the read. A tombstone is identified by its
    // version and deletion time (`fingerprint`), which older nodes refuse. They accept the plain
    // version, which is safe for reserved keys because their tombstones cannot be collected soon.
    let expected = seen.into_iter().map(|(key, (datum, version))| {
        let is_pinned = pinned.contains(&key);
        (key, if is_pinned { version } else { fingerprint(datum.as_ref(), version) })
    });
    let voted = vote(registers, txn, &expected.collect(), done.changes).await?;
    Ok(voted.map(|keys| {
        let committed = CommittedTxn { txn, keys, is_reserved: reserved.is_some() };
        TxnResult { reply, committed: Some(committed), published }
    }))
}

fn since(registers: &impl Registers, then: WallMillis) -> Duration {
    Duration::from_millis(registers.now().steady.saturating_sub(then))
}

/// The reply for the client, or `None` if the computation did not complete.
fn client_reply(reply: Result<Frame, Stop>) -> Option<Frame> {
    match reply {
        Ok(reply) => Some(reply),
        Err(Stop::Error(text)) => Some(Frame::Error(text)),
        Err(Stop::Unsupported) => Some(Frame::Error(UNSUPPORTED)),
        Err(Stop::Standalone | Stop::Fetch(_)) => None,
    }
}

/// Reserves each key as soon as it is free. Returns the id for the attempt, or `None` on failure.
async fn reserve(registers: &impl Registers, keys: &[Key]) -> Option<TxnId> {
    let txn = registers.new_txn_id();
    let (reservation, primary) = (txn.reservation(), keys.first()?);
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
            return Some(txn);
        }
        if gives_up || !tracker.wait(registers, tries, conflicts).await {
            break;
        }
    }
    release(registers, reservation, keys).await;
    None
}

/// Ends a reservation. A delayed request may reserve a key again, until recovery releases it.
async fn release(registers: &impl Registers, reservation: TxnId, keys: &[Key]) -> Vec<KeyAnswer> {
    step_all(registers, keys, |_| TxnStep::Finish { txn: reservation, committed: false }).await
}

/// Reads each key separately. If an intent is about to write a key, waits until it is finished.
///
/// # Errors
/// Returns the error for the client.
pub async fn read_keys(registers: &impl Registers, keys: Vec<Key>) -> Result<KeyReads, Failure> {
    let (mut seen, mut left, mut tracker) = (KeyReads::new(), keys, ConflictTracker::default());
    for tries in 1.. {
        let commands = left.iter().map(|key| (key.clone(), TxnStep::Read.into())).collect();
        let answers = registers.execute_all(commands).await;
        let mut busy = Vec::new();
        for (key, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            match answer {
                KeyAnswer::Txn(TxnReply::Found { datum, version }) => {
                    seen.insert(key, (datum, version));
                }
                KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                    left.push(key.clone());
                    busy.push(Conflict { key, txn, primary });
                }
                KeyAnswer::Txn(_) | KeyAnswer::Reply(_) => {
                    return Err("ERR a key's coordinator does not support transactions".into());
                }
                // Even an unknown outcome means no effect here: nothing has been written yet.
                KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text) => return Err(text),
            }
        }
        if busy.is_empty() {
            return Ok(seen);
        }
        if !tracker.wait(registers, tries, busy).await {
            return Err(TIMED_OUT);
        }
    }
    Ok(seen)
}

async fn step_all(
    registers: &impl Registers,
    keys: &[Key],
    step: impl Fn(&Key) -> TxnStep,
) -> Vec<KeyAnswer> {
    let commands = keys.iter().map(|key| (key.clone(), step(key).into())).collect();
    registers.execute_all(commands).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    Yes,
    No,
    Unknown,
}

impl From<&KeyAnswer> for Vote {
    fn from(answer: &KeyAnswer) -> Vote {
        match answer {
            KeyAnswer::Txn(TxnReply::Yes { .. }) => Vote::Yes,
            KeyAnswer::Txn(_) | KeyAnswer::Reply(_) | KeyAnswer::NotApplied(_) => Vote::No,
            KeyAnswer::Unknown(_) => Vote::Unknown,
        }
    }
}

/// Collects the votes, and returns the keys if all voted yes. If a key votes no, aborts the attempt
/// and returns the conflicting attempts.
async fn vote(
    registers: &impl Registers,
    txn: TxnId,
    seen: &BTreeMap<Key, u64>,
    changes: Vec<(Key, Datum)>,
) -> Result<Result<Vec<Key>, Vec<Conflict>>, Failure> {
    let keys: Vec<Key> = seen.keys().cloned().collect();
    let Some(primary) = keys.first().cloned() else { return Ok(Err(Vec::new())) };
    let mut writes: BTreeMap<Key, Datum> = changes.into_iter().collect();
    let to_command = |(key, version): (&Key, &u64)| {
        let keys = if *key == primary { keys.clone() } else { Vec::new() };
        let write = writes.remove(key);
        let intent = Intent { txn, primary: primary.clone(), keys, write, finished: false };
        (key.clone(), TxnStep::Vote { intent, seen: *version }.into())
    };
    let commands = seen.iter().map(to_command).collect();
    let sent = registers.now().steady;
    let answers = registers.execute_all(commands).await;
    let mut votes: Vec<Vote> = answers.iter().map(Vote::from).collect();
    let is_open = |(_, vote): &(&Key, &Vote)| **vote == Vote::Unknown;
    let open: Vec<Key> =
        keys.iter().zip(&votes).filter(is_open).map(|(key, _)| key.clone()).collect();
    // An unanswered vote request may still arrive. So `Settle` makes each such key report its vote,
    // or store a no vote if it has not voted.
    let settled = step_all(registers, &open, |_| TxnStep::Settle(txn)).await;
    let why = settled.iter().find_map(|answer| match answer {
        KeyAnswer::Unknown(text) | KeyAnswer::NotApplied(text) => Some(text.clone()),
        KeyAnswer::Txn(_) | KeyAnswer::Reply(_) => None,
    });
    let is_recent = since(registers, sent) < MARKER_RETENTION;
    let unknown = votes.iter_mut().filter(|vote| **vote == Vote::Unknown);
    for (vote, settled) in unknown.zip(&settled) {
        *vote = match settled {
            KeyAnswer::Txn(TxnReply::Yes { .. }) => Vote::Yes,
            // A no that arrives late proves nothing: recovery may have committed the attempt and
            // removed its commit marker.
            KeyAnswer::Txn(TxnReply::No) if is_recent => Vote::No,
            _ => Vote::Unknown,
        };
    }
    if votes.iter().all(|vote| *vote == Vote::Yes) {
        // After a long pause the yes votes prove nothing: recovery may have aborted the attempt,
        // and removed its stored no vote, before the last vote request arrived.
        return if is_recent { Ok(Ok(keys)) } else { Err(PAUSED) };
    }
    if votes.contains(&Vote::No) {
        let conflicts = keys.iter().zip(answers).filter_map(|(key, answer)| match answer {
            KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                Some(Conflict { key: key.clone(), txn, primary })
            }
            _ => None,
        });
        let conflicts = conflicts.collect();
        step_all(registers, &keys, |_| TxnStep::Finish { txn, committed: false }).await;
        // Only the `open` keys were sent `Settle`, which may have stored a no vote. If another key
        // holds one, recovery removes it.
        registers.forget_later(txn, open);
        return Ok(Err(conflicts));
    }
    let why = why.unwrap_or_default();
    Err(format!("UNKNOWN - the outcome is not known: a key did not report its vote: {why}").into())
}

/// Applies a committed attempt's intents at all its keys, and schedules the removal of its commit
/// markers. Only the router that executed the attempt may call this: other nodes cannot know
/// whether that router still needs the markers.
pub async fn finish(registers: &impl Registers, committed: &CommittedTxn) {
    let CommittedTxn { txn, keys, is_reserved } = committed;
    let mut unfinished = keys.clone();
    for tries in 1.. {
        // Release the reservation in the same batch, so that each key needs only one write.
        let put = unfinished.iter().map(|key| (key, *txn, true));
        let drop = keys.iter().filter(|_| *is_reserved && tries == 1);
        let drop = drop.map(|key| (key, txn.reservation(), false));
        let step = |(key, txn, committed): (&Key, _, _)| {
            (Key::clone(key), TxnStep::Finish { txn, committed }.into())
        };
        let answers = registers.execute_all(put.chain(drop).map(step).collect()).await;
        unfinished = without_answer(unfinished, &answers);
        if unfinished.is_empty() {
            // Every key has applied its intent, so recovery no longer needs the commit markers.
            return registers.forget_soon(*txn, keys);
        }
        if !registers.back_off(tries).await {
            return;
        }
    }
}

/// Removes the refusals and commit markers of attempts. Returns the pairs that got no answer.
pub async fn forget(registers: &impl Registers, markers: Vec<(Key, TxnId)>) -> Vec<(Key, TxnId)> {
    let to_command = |(key, txn): &(Key, TxnId)| (key.clone(), TxnStep::Forget(*txn).into());
    let answers = registers.execute_all(markers.iter().map(to_command).collect()).await;
    without_answer(markers, &answers)
}

fn without_answer<T>(items: Vec<T>, answers: &[KeyAnswer]) -> Vec<T> {
    let is_step_reply = |answer: &KeyAnswer| matches!(answer, KeyAnswer::Txn(_));
    items
        .into_iter()
        .zip(answers)
        .filter(|(_, answer)| !is_step_reply(answer))
        .map(|(one, _)| one)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Time;
    use simpledynamo_data::{WatchedKey, commands::execution::STEPS_OFFLOADED, exec_arguments};
    use std::{cell::Cell, task};

    const TOMBSTONE: Datum = Datum::Tombstone { at: 5 };
    const PAUSE_MILLIS: u64 = READ_AGE_MAX.as_secs() * 1_000;

    /// Fake keys `a` and `b` at version 2. They vote yes only after they have been reserved.
    #[derive(Default)]
    struct FakeKeys {
        /// Both keys hold [`TOMBSTONE`] for this many rounds of requests, and then a string.
        deleted_rounds: u32,
        /// No key has a row.
        absent: bool,
        /// The durations, in milliseconds, of a round of requests and of reserving one key.
        round_millis: u64,
        reserve_millis: u64,
        rounds: Cell<u32>,
        clock: Cell<u64>,
        reserved: Cell<bool>,
    }

    impl FakeKeys {
        fn reply(&self, command: &Command) -> TxnReply {
            let Command::Step(step) = command else { panic!("{command}") };
            if let TxnStep::Vote { seen: ANY_VERSION, .. } = **step {
                self.reserved.set(true);
                self.clock.update(|now| now + self.reserve_millis);
            }
            let string = Datum::Live { value: "1".into(), expires_at: None };
            let datum = if self.rounds.get() < self.deleted_rounds { TOMBSTONE } else { string };
            match **step {
                TxnStep::Read if self.absent => TxnReply::Found { datum: None, version: 0 },
                TxnStep::Read => TxnReply::Found { datum: Some(datum), version: 2 },
                _ if self.reserved.get() => TxnReply::Yes { keys: Vec::new(), finished: false },
                _ => TxnReply::No,
            }
        }

        fn transact(&self, args: &[Bytes]) -> Result<Frame, Failure> {
            let (keys, context) = ([Key::from("a"), Key::from("b")], Context::new(0, 100));
            let future = std::pin::pin!(execute(self, args, Database::ZERO, keys, context, 0));
            let polled = future.poll(&mut task::Context::from_waker(task::Waker::noop()));
            let task::Poll::Ready(result) = polled else { panic!("nothing here waits") };
            result.map(|result| result.reply)
        }
    }

    impl Registers for FakeKeys {
        async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
            let answers = commands.iter().map(|(_, it)| KeyAnswer::Txn(self.reply(it))).collect();
            self.rounds.update(|rounds| rounds + 1);
            self.clock.update(|now| now + self.round_millis);
            answers
        }
        async fn compute(&self, work: TxnWork) -> TxnOutput {
            work.compute(STEPS_OFFLOADED)
        }
        fn new_txn_id(&self) -> TxnId {
            TxnId(0, self.rounds.get().into())
        }
        async fn back_off(&self, tries: u32) -> bool {
            tries <= OPTIMISTIC_ATTEMPTS
        }
        fn now(&self) -> Now {
            Now { mono: Time(0), wall: self.clock.get(), steady: self.clock.get() }
        }
        fn forget_later(&self, _: TxnId, _: Vec<Key>) {}
        fn forget_soon(&self, _: TxnId, _: &[Key]) {}
    }

    fn command(args: &[&'static str]) -> Vec<Bytes> {
        args.iter().map(|arg| Bytes::from(*arg)).collect()
    }

    #[test]
    fn a_read_only_transaction_retries_if_a_tombstones_version_is_reused() {
        let keys = FakeKeys { deleted_rounds: 1, ..FakeKeys::default() };
        assert_eq!(keys.transact(&command(&["EXISTS", "a", "b"])), Ok(Frame::Int(2)));
    }

    #[test]
    fn a_read_only_transaction_rejects_expired_reads() {
        for (round_millis, result) in [(1, Ok(Frame::Int(2))), (PAUSE_MILLIS, Err(TIMED_OUT))] {
            let keys = FakeKeys { round_millis, ..FakeKeys::default() };
            assert_eq!(keys.transact(&command(&["EXISTS", "a", "b"])), result);
        }
    }

    #[test]
    fn the_age_of_reads_includes_the_reservation() {
        for (reserve_millis, result) in [(1, Ok(Frame::Int(2))), (PAUSE_MILLIS, Err(TIMED_OUT))] {
            let keys = FakeKeys { reserve_millis, ..FakeKeys::default() };
            assert_eq!(keys.transact(&command(&["DEL", "a", "b"])), result);
        }
    }

    #[test]
    fn reading_an_absent_key_keeps_the_scripts_time() {
        let keys = FakeKeys { absent: true, round_millis: 250, ..FakeKeys::default() };
        let script = "local t = redis.call('TIME')[2]; redis.call('GET', t); return t";
        let reply = keys.transact(&command(&["EVAL", script, "0"]));
        assert_eq!(reply, Ok(Frame::Bulk("250000".into())));
        assert_eq!(keys.rounds.get(), 3, "declared keys, the derived key, validation");
    }

    #[test]
    fn watch_distinguishes_a_tombstone_from_a_value_with_the_same_version() {
        for (version, executes) in [(fingerprint(Some(&TOMBSTONE), 2), true), (2, false)] {
            let keys = FakeKeys { deleted_rounds: u32::MAX, ..FakeKeys::default() };
            let watched = WatchedKey { database: None, key: "a".into(), version };
            let reply = keys.transact(&exec_arguments(&[watched], &[command(&["EXISTS", "b"])]));
            assert_eq!(reply == Ok(Frame::Array(vec![Frame::Int(0)])), executes, "{reply:?}");
        }
    }
}
