//! Transactions over several keys: who runs one, and who finishes what a dead node left.
//!
//! Each key is a register of its own, and each command on one takes effect exactly once. On that rests all of
//! this: a run looks at its keys, computes what they are to hold, and lets every key vote ([`TxnStep`]). All yes is
//! the commit; there is no other record of it. Whoever meets an intention for too long asks the other keys and
//! finishes the run, whether its node lives or not.
//!
//! A run that writes nothing is not voted on: it looks at all keys twice, and where no version has moved all
//! contents stood together between the two looks.
//!
//! A transaction that others keep from its end reserves its keys: nobody else writes them until it has voted. No
//! safety rests on a reservation, so whoever finds one that stays too long removes it like any intention.
//!
//! Nothing here knows a network or a clock. [`Registers`] is what a node, or a test, provides.

mod recovery;

pub use recovery::{Obstacle, Patience, recover};

use crate::{
    routing::{DEADLINE_MAX, STANDSTILL_MAX},
    time::{Now, WallMillis},
};
use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::{Execution, Publication, Stop},
    common::args::Failure,
    frame::Frame,
    operation::{Command, Context, Reply},
    value::{
        Datum, Key,
        database::Database,
        intent::{ANY_VERSION, Intent, TxnId, TxnReply, TxnStep, fingerprint},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::Duration,
};

/// Keys that one transaction may have.
pub const KEYS_MAX: usize = 1_024;
/// The error for one that needs more. Nothing of it has taken effect.
pub const TOO_MANY_KEYS: Failure = Failure::Borrowed("ERR a transaction has 1024 keys at most");
const _: () = assert!(KEYS_MAX == 1_024, "the error names the bound");
/// Commit markers and refusals stay at their keys for at least this long after a run's votes were
/// sent, unless its own router removes them. That router needs them for two operations.
pub const REMEMBERED: Duration = DEADLINE_MAX.saturating_add(STANDSTILL_MAX).saturating_mul(3);
/// A run does not use a read that is older. By then the key may have been deleted, its tombstone
/// collected, and its version reached again.
pub const READS_VALID: Duration = STANDSTILL_MAX;
/// Times that a transaction is tried before it reserves its keys.
const UNRESERVED: u32 = 2;

/// What became of one command on one key.
#[derive(Clone, Debug, PartialEq)]
pub enum KeyAnswer {
    /// The key had a word for this transaction.
    Word(TxnReply),
    /// It took effect.
    Reply(Reply),
    /// It did not and never will; the text says why.
    NotApplied(Failure),
    /// It may have taken effect or may yet; the text says why.
    Unknown(Failure),
}

/// The keys, as a transaction reaches them.
pub trait Registers {
    /// Carries out commands, each on its key and no more than once, all at the same time. Answers in their order.
    fn ask(&self, asks: Vec<(Key, Command)>) -> impl Future<Output = Vec<KeyAnswer>>;

    /// Computes what a run does; a long script must not hold up others.
    fn compute(&self, work: TxnWork) -> impl Future<Output = Done>;

    /// A name that no run has had.
    fn name(&self) -> TxnId;

    /// Waits a moment that grows with `tries`. False once the time for the whole is up.
    fn pause(&self, tries: u32) -> impl Future<Output = bool>;

    /// The node's clocks.
    fn now(&self) -> Now;

    /// [Forgets](forget) a run at these keys, once no message of it can come any more and its own router has ended it.
    fn forget_later(&self, run: TxnId, keys: Vec<Key>);

    /// [Forgets](forget) a run that its own router has ended and of which every message was answered: soon, together with
    /// others, since each time costs the keys a write.
    fn forget_soon(&self, run: TxnId, keys: &[Key]);
}

/// The keys of a run as they were found, with the versions of their writes.
pub type KeyReads = BTreeMap<Key, (Option<Datum>, u64)>;

/// What a run is to compute.
#[derive(Clone, Debug)]
pub struct TxnWork {
    /// The command, its name first.
    pub args: Vec<Bytes>,
    /// The database whose keys it names.
    pub database: Database,
    /// Limits, and the time after the run's last read.
    pub context: Context,
    /// Chance, the same for all runs of one transaction.
    pub seed: u64,
    seen: KeyReads,
}

/// What a run has computed.
#[derive(Clone, Debug)]
pub struct Done {
    reply: Result<Frame, Stop>,
    changes: Vec<(Key, Datum)>,
    published: Vec<Publication>,
}

/// A transaction that has taken effect.
#[derive(Clone, Debug)]
pub struct TxnResult {
    /// For the client.
    pub reply: Frame,
    /// To be [finished](finish), at best after the client has its reply.
    pub committed: Option<CommittedRun>,
    /// Channels and messages that are to be published now.
    pub published: Vec<Publication>,
}

impl CommittedRun {
    /// Its keys.
    #[must_use]
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }
}

impl Done {
    /// Whether a script took more steps than it had.
    #[must_use]
    pub fn takes_too_long(&self) -> bool {
        self.reply == Err(Stop::Alone)
    }
}

impl TxnWork {
    /// Computes it here and now, in so many steps of a script.
    #[must_use]
    pub fn carry_out(&self, steps: u64) -> Done {
        let run = Execution::new(self.context, self.seed).in_database(self.database);
        let mut run = run.with_steps(steps).publishing();
        for (key, (datum, version)) in &self.seen {
            run.found(key.clone(), datum.clone(), fingerprint(datum.as_ref(), *version));
        }
        let reply = run.execute(&self.args);
        // After an error of the command itself nothing of it takes place.
        match reply.and_then(|reply| Ok((reply, run.changes()?))) {
            Ok((reply, changes)) => Done { reply: Ok(reply), changes, published: run.published() },
            Err(stop) => Done { reply: Err(stop), changes: Vec::new(), published: Vec::new() },
        }
    }
}

/// A committed run that its keys do not all know of yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedRun {
    run: TxnId,
    keys: Vec<Key>,
    is_reserved: bool,
}

/// The error for an entity, or a message for one, that this node does not know.
const UNSUPPORTED: Failure = Failure::Borrowed(
    "REFUSED - not applied: this node does not know the type of the entity, or the message for it",
);

const TIME_IS_UP: Failure = Failure::Borrowed(
    "BUSY - not applied: other transactions at the same keys did not end in time, try again",
);

const PAUSED: Failure = Failure::Borrowed(
    "UNKNOWN - the outcome is not known: this node was paused while the keys voted",
);

/// Executes a command on several keys as a whole: all of it takes effect, once, or nothing. The command names keys of
/// `database`; `keys` are stored ones.
///
/// # Errors
/// An error for the client. Where it does not begin with `UNKNOWN`, nothing has taken effect.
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
    let mut patience = Patience::default();
    for tries in 1.. {
        let began = registers.now().steady;
        let reserved: Vec<Key> = wanted.iter().cloned().collect();
        let run = if tries <= UNRESERVED { None } else { reserve(registers, &reserved).await };
        let end = attempt(registers, &work, &mut wanted, run, began).await;
        if let Some(run) = run
            && !matches!(end, Ok(Ok(TxnResult { committed: Some(_), .. })))
        {
            release(registers, run.reservation(), &reserved).await;
        }
        let in_the_way = match end? {
            Ok(whole) => return Ok(whole),
            Err(in_the_way) => in_the_way,
        };
        if !patience.wait(registers, tries, in_the_way).await {
            break;
        }
    }
    Err(TIME_IS_UP)
}

/// One run, under the name for which its keys are reserved if they are. Where others came between, nothing has taken
/// effect, and those that are known are told.
async fn attempt(
    registers: &impl Registers,
    work: &TxnWork,
    wanted: &mut BTreeSet<Key>,
    reserved: Option<TxnId>,
    began: WallMillis,
) -> Result<Result<TxnResult, Vec<Obstacle>>, Failure> {
    // A reservation has just rewritten these keys, so their tombstones are not about to be collected.
    let pinned = if reserved.is_some() { wanted.clone() } else { BTreeSet::new() };
    let mut seen = KeyReads::new();
    let mut context = work.context;
    let done = loop {
        if wanted.len() > KEYS_MAX {
            return Err(TOO_MANY_KEYS);
        }
        let missing = wanted.iter().filter(|key| !seen.contains_key(*key)).cloned().collect();
        let read = look(registers, missing).await?;
        // A script must not see an earlier time than the writes that it reads. An absent key shows
        // no write, and a script that names a key after the time must find the same name again.
        if seen.is_empty() || read.values().any(|(datum, _)| datum.is_some()) {
            context.wall = registers.now().wall;
        }
        seen.extend(read);
        let done = registers.compute(TxnWork { seen: seen.clone(), context, ..work.clone() }).await;
        match done.reply {
            Err(Stop::Look(keys)) => wanted.extend(keys),
            _ => break done,
        }
    };
    let Some(reply) = told(done.reply) else {
        return Err("ERR the script takes too many steps; nothing of it has taken effect".into());
    };
    let published = done.published;
    if done.changes.is_empty() {
        let states = |seen: &KeyReads| {
            let states =
                seen.values().map(|(datum, version)| fingerprint(datum.as_ref(), *version));
            states.collect::<Vec<_>>()
        };
        let stands = seen.len() < 2 || {
            let again = look(registers, seen.keys().cloned().collect()).await?;
            states(&again) == states(&seen) && since(registers, began) < READS_VALID
        };
        let whole = TxnResult { reply, committed: None, published };
        return Ok(if stands { Ok(whole) } else { Err(Vec::new()) });
    }
    if since(registers, began) >= READS_VALID {
        return Ok(Err(Vec::new()));
    }
    let run = reserved.unwrap_or_else(|| registers.name());
    // Older nodes refuse a tombstone's fingerprint. They take the plain version that
    // a run sends for the keys that it has reserved.
    let expected = seen.into_iter().map(|(key, (datum, version))| {
        let is_pinned = pinned.contains(&key);
        (key, if is_pinned { version } else { fingerprint(datum.as_ref(), version) })
    });
    let voted = vote(registers, run, &expected.collect(), done.changes).await?;
    Ok(voted.map(|keys| {
        let committed = CommittedRun { run, keys, is_reserved: reserved.is_some() };
        TxnResult { reply, committed: Some(committed), published }
    }))
}

/// The time since `then` by the steady clock, which counts pauses of the process and the machine.
fn since(registers: &impl Registers, then: WallMillis) -> Duration {
    Duration::from_millis(registers.now().steady.saturating_sub(then))
}

/// What a client is told of a run; none where it did not come to an end.
fn told(reply: Result<Frame, Stop>) -> Option<Frame> {
    match reply {
        Ok(reply) => Some(reply),
        Err(Stop::Error(text)) => Some(Frame::Error(text)),
        Err(Stop::Unsupported) => Some(Frame::Error(UNSUPPORTED)),
        Err(Stop::Alone | Stop::Look(_)) => None,
    }
}

/// Reserves the keys, each as soon as it can, for the run that is named. None where that did not succeed.
async fn reserve(registers: &impl Registers, keys: &[Key]) -> Option<TxnId> {
    let run = registers.name();
    let (name, first) = (run.reservation(), keys.first()?);
    let (mut left, mut patience) = (keys.to_vec(), Patience::default());
    for tries in 1.. {
        let answers = at_each(registers, &left, |key| {
            let keys = if key == first { keys.to_vec() } else { Vec::new() };
            let (first, write, finished) = (first.clone(), None, false);
            let intention = Intent { run: name, first, keys, write, finished };
            TxnStep::Vote { intention, seen: ANY_VERSION }
        })
        .await;
        let (mut in_the_way, mut is_over) = (Vec::new(), false);
        for (key, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            match answer {
                KeyAnswer::Word(TxnReply::Yes { .. }) => {}
                KeyAnswer::Word(TxnReply::Busy { run, first }) => {
                    // Two that wait for each other would do so for ever.
                    is_over |= name.gives_way_to(run);
                    left.push(key.clone());
                    in_the_way.push(Obstacle { key, run, first });
                }
                _ => is_over = true,
            }
        }
        if left.is_empty() && !is_over {
            return Some(run);
        }
        if is_over || !patience.wait(registers, tries, in_the_way).await {
            break;
        }
    }
    release(registers, name, keys).await;
    None
}

/// Ends a reservation. A vote for it that is still on its way may make it anew at its key, until somebody finds it.
async fn release(registers: &impl Registers, reservation: TxnId, keys: &[Key]) -> Vec<KeyAnswer> {
    at_each(registers, keys, |_| TxnStep::Finish { run: reservation, committed: false }).await
}

/// Reads each key by itself, once no intent to write it is in the way.
///
/// # Errors
/// An error for the client.
pub async fn look(registers: &impl Registers, keys: Vec<Key>) -> Result<KeyReads, Failure> {
    let (mut seen, mut left, mut patience) = (KeyReads::new(), keys, Patience::default());
    for tries in 1.. {
        let asks = left.iter().map(|key| (key.clone(), TxnStep::Look.into())).collect();
        let answers = registers.ask(asks).await;
        let mut busy = Vec::new();
        for (key, answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            match answer {
                KeyAnswer::Word(TxnReply::Found { datum, version }) => {
                    seen.insert(key, (datum, version));
                }
                KeyAnswer::Word(TxnReply::Busy { run, first }) => {
                    left.push(key.clone());
                    busy.push(Obstacle { key, run, first });
                }
                KeyAnswer::Word(_) | KeyAnswer::Reply(_) => {
                    return Err("ERR a key does not know transactions".into());
                }
                // Nothing has been written yet.
                KeyAnswer::NotApplied(text) | KeyAnswer::Unknown(text) => return Err(text),
            }
        }
        if busy.is_empty() {
            return Ok(seen);
        }
        if !patience.wait(registers, tries, busy).await {
            return Err(TIME_IS_UP);
        }
    }
    Ok(seen)
}

/// A step at every key at once.
async fn at_each(
    registers: &impl Registers,
    keys: &[Key],
    step: impl Fn(&Key) -> TxnStep,
) -> Vec<KeyAnswer> {
    let asks = keys.iter().map(|key| (key.clone(), step(key).into())).collect();
    registers.ask(asks).await
}

/// A key's vote as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    Yes,
    No,
    Unknown,
}

impl From<&KeyAnswer> for Vote {
    fn from(answer: &KeyAnswer) -> Vote {
        match answer {
            KeyAnswer::Word(TxnReply::Yes { .. }) => Vote::Yes,
            KeyAnswer::Word(_) | KeyAnswer::Reply(_) | KeyAnswer::NotApplied(_) => Vote::No,
            KeyAnswer::Unknown(_) => Vote::Unknown,
        }
    }
}

/// Lets all keys vote, and returns them where all said yes. Where one said no nothing has taken effect, and the runs that were in the way are told.
async fn vote(
    registers: &impl Registers,
    run: TxnId,
    seen: &BTreeMap<Key, u64>,
    changes: Vec<(Key, Datum)>,
) -> Result<Result<Vec<Key>, Vec<Obstacle>>, Failure> {
    let keys: Vec<Key> = seen.keys().cloned().collect();
    let Some(first) = keys.first().cloned() else { return Ok(Err(Vec::new())) };
    let mut writes: BTreeMap<Key, Datum> = changes.into_iter().collect();
    let ask = |(key, version): (&Key, &u64)| {
        let keys = if *key == first { keys.clone() } else { Vec::new() };
        let write = writes.remove(key);
        let intention = Intent { run, first: first.clone(), keys, write, finished: false };
        (key.clone(), TxnStep::Vote { intention, seen: *version }.into())
    };
    let asks = seen.iter().map(ask).collect();
    let sent = registers.now().steady;
    let answers = registers.ask(asks).await;
    let mut votes: Vec<Vote> = answers.iter().map(Vote::from).collect();
    let is_open = |(_, vote): &(&Key, &Vote)| **vote == Vote::Unknown;
    let open: Vec<Key> =
        keys.iter().zip(&votes).filter(is_open).map(|(key, _)| key.clone()).collect();
    // Only a stored no counts: the vote may still be on its way.
    let settled = at_each(registers, &open, |_| TxnStep::Settle(run)).await;
    let why = settled.iter().find_map(|answer| match answer {
        KeyAnswer::Unknown(text) | KeyAnswer::NotApplied(text) => Some(text.clone()),
        KeyAnswer::Word(_) | KeyAnswer::Reply(_) => None,
    });
    let is_remembered = since(registers, sent) < REMEMBERED;
    let unknown = votes.iter_mut().filter(|vote| **vote == Vote::Unknown);
    for (vote, settled) in unknown.zip(&settled) {
        *vote = match settled {
            KeyAnswer::Word(TxnReply::Yes { .. }) => Vote::Yes,
            // A helper may have finished the run so long ago that its mark is gone.
            KeyAnswer::Word(TxnReply::No) if is_remembered => Vote::No,
            _ => Vote::Unknown,
        };
    }
    if votes.iter().all(|vote| *vote == Vote::Yes) {
        // A helper may have aborted the run and removed its refusal before the last vote arrived.
        return if is_remembered { Ok(Ok(keys)) } else { Err(PAUSED) };
    }
    if votes.contains(&Vote::No) {
        let in_the_way = keys.iter().zip(answers).filter_map(|(key, answer)| match answer {
            KeyAnswer::Word(TxnReply::Busy { run, first }) => {
                Some(Obstacle { key: key.clone(), run, first })
            }
            _ => None,
        });
        let in_the_way = in_the_way.collect();
        at_each(registers, &keys, |_| TxnStep::Finish { run, committed: false }).await;
        // Where the vote itself was answered there is no refusal, or that of a helper, who removes it.
        registers.forget_later(run, open);
        return Ok(Err(in_the_way));
    }
    let why = why.unwrap_or_default();
    Err(format!("UNKNOWN - the outcome is not known: the vote of one key is not known: {why}")
        .into())
}

/// Puts a committed run in force at all its keys. Only for who executed it: a helper does not know whether that one still
/// has to ask how the keys have voted.
pub async fn finish(registers: &impl Registers, committed: &CommittedRun) {
    let CommittedRun { run, keys, is_reserved } = committed;
    let mut unfinished = keys.clone();
    for tries in 1.. {
        // At the same time, so that a key has one write for both.
        let put = unfinished.iter().map(|key| (key, *run, true));
        let drop = keys.iter().filter(|_| *is_reserved && tries == 1);
        let drop = drop.map(|key| (key, run.reservation(), false));
        let step = |(key, run, committed): (&Key, _, _)| {
            (Key::clone(key), TxnStep::Finish { run, committed }.into())
        };
        let answers = registers.ask(put.chain(drop).map(step).collect()).await;
        unfinished = without_answer(unfinished, &answers);
        if unfinished.is_empty() {
            // Where one key does not know yet, whoever comes from there must find the marks of the others.
            return registers.forget_soon(*run, keys);
        }
        if !registers.pause(tries).await {
            return;
        }
    }
}

/// Removes what runs have left at these keys: refusals, and marks that nobody needs. Returns those that did not answer.
pub async fn forget(registers: &impl Registers, marks: Vec<(Key, TxnId)>) -> Vec<(Key, TxnId)> {
    let ask = |(key, run): &(Key, TxnId)| (key.clone(), TxnStep::Forget(*run).into());
    let answers = registers.ask(marks.iter().map(ask).collect()).await;
    without_answer(marks, &answers)
}

/// Those that were asked, each with a step of its own, and did not answer it.
fn without_answer<T>(asked: Vec<T>, answers: &[KeyAnswer]) -> Vec<T> {
    let is_word = |answer: &KeyAnswer| matches!(answer, KeyAnswer::Word(_));
    asked
        .into_iter()
        .zip(answers)
        .filter(|(_, answer)| !is_word(answer))
        .map(|(one, _)| one)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Time;
    use simpledynamo_data::{WatchedKey, commands::execution::STEPS_ALONE, exec_arguments};
    use std::{cell::Cell, task};

    const TOMBSTONE: Datum = Datum::Tombstone { at: 5 };
    const PAUSE_MILLIS: u64 = READS_VALID.as_secs() * 1_000;

    /// Keys `a` and `b` at version 2. They vote yes only after they have been reserved.
    #[derive(Default)]
    struct FakeKeys {
        /// Both hold [`TOMBSTONE`] for this many rounds of requests, and then a string.
        deleted_rounds: u32,
        /// No key has a row.
        absent: bool,
        /// Milliseconds that a round of requests, and a reservation of one key, take.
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
                TxnStep::Look if self.absent => TxnReply::Found { datum: None, version: 0 },
                TxnStep::Look => TxnReply::Found { datum: Some(datum), version: 2 },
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
        async fn ask(&self, asks: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
            let answers = asks.iter().map(|(_, it)| KeyAnswer::Word(self.reply(it))).collect();
            self.rounds.update(|rounds| rounds + 1);
            self.clock.update(|now| now + self.round_millis);
            answers
        }
        async fn compute(&self, work: TxnWork) -> Done {
            work.carry_out(STEPS_ALONE)
        }
        fn name(&self) -> TxnId {
            TxnId(0, self.rounds.get().into())
        }
        async fn pause(&self, tries: u32) -> bool {
            tries <= UNRESERVED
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
        for (round_millis, result) in [(1, Ok(Frame::Int(2))), (PAUSE_MILLIS, Err(TIME_IS_UP))] {
            let keys = FakeKeys { round_millis, ..FakeKeys::default() };
            assert_eq!(keys.transact(&command(&["EXISTS", "a", "b"])), result);
        }
    }

    #[test]
    fn the_age_of_reads_includes_the_reservation() {
        for (reserve_millis, result) in [(1, Ok(Frame::Int(2))), (PAUSE_MILLIS, Err(TIME_IS_UP))] {
            let keys = FakeKeys { reserve_millis, ..FakeKeys::default() };
            assert_eq!(keys.transact(&command(&["DEL", "a", "b"])), result);
        }
    }

    #[test]
    fn reading_an_absent_key_keeps_the_scripts_time() {
        let keys = FakeKeys { absent: true, round_millis: 250, ..FakeKeys::default() };
        let script = "local t = redis.call('TIME')[2]; redis.call('GET', t); return t";
        assert_eq!(keys.transact(&command(&["EVAL", script, "0"])), Ok(Frame::text("250000")));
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
