//! Runs: a batch's commands execute in the votes of their keys.
//!
//! A key that its commands leave unchanged does not vote. The attempt confirms all such keys in one
//! round after the last vote, and then commits at the primary key. That key also lists the
//! [`nonvoter`], so recovery can only abort the attempt.
//!
//! A [`RunStep`] is a write for the router, so each of its answers is final: no retried or hedged
//! copy can vote after the key has answered that it is unchanged or busy.

use super::{
    AttemptInDoubt, BatchResult, CommittedTxn, KeyAnswer, READ_AGE_MAX, Registers, TxnRequest,
    absence::commit_at,
    release,
    run_plan::{KeyPlan, RunPlan},
    since,
    voting::NO_VOTE,
};
use crate::outcome::{Outcome, Refusal, RefusalCause, UNREADABLE};
use crate::time::Now;
use simpledynamo_data::{
    commands::execution::STEPS_INLINE,
    dispatch::run::{RunBudget, RunReply, RunResult, RunStep, STABLE_MILLIS, nonvoter},
    operation::{Command, Context, Reply, TxnReply, TxnStep},
    value::{
        Datum, Key, WallMillis,
        intent::{Intent, TxnId, fingerprint},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The attempts before a batch becomes an ordinary transaction, which cannot starve.
const ATTEMPTS_MAX: u32 = 4;
const ROUNDS_MAX: u32 = 12;
/// How often an attempt that holds intents waits for an older attempt, and for a younger one. The
/// difference ends a deadlock with only one abort.
const WAITS_FOR_OLDER: u32 = 3;
const WAITS_FOR_YOUNGER: u32 = 6;
const _: () = assert!(READ_AGE_MAX.as_millis() <= STABLE_MILLIS as u128);
/// The wall clock and the steady clock both drop fractions of this.
const CLOCK_TICK: Duration = Duration::from_millis(1);

/// The end of a run that had no effect, and whose batch needs an ordinary transaction.
#[derive(Default)]
pub(super) struct Fallback {
    /// The keys that could not execute their commands, or that expire too soon.
    pub(super) declined: BTreeSet<Key>,
    /// The keys without a quorum, which must not cost the batch a second deadline.
    pub(super) refusals: Vec<(Key, Refusal)>,
}

/// Executes all the requests, or none.
pub(super) async fn execute(
    registers: &impl Registers,
    requests: &[Arc<TxnRequest>],
) -> Result<BatchResult, Fallback> {
    let plan = RunPlan::new(requests).ok_or_else(Fallback::default)?;
    let written = || plan.keys.iter().filter(|it| it.1.may_write);
    // A key with several commands is probably hot, and should not carry the key list.
    let local = written().rfind(|it| it.1.commands.len() == 1 && registers.coordinates(it.0));
    let primary = local.or_else(|| written().next_back()).ok_or_else(Fallback::default)?.0;
    let mut earlier = BTreeSet::new();
    let mut declined = BTreeSet::<Key>::new();
    for tries in 1..=ATTEMPTS_MAX {
        let mut attempt = RunAttempt::new(registers, &plan, primary);
        let is_confirmed = attempt.run_and_confirm().await;
        let expires_again = attempt.expired_keys().any(|key| declined.contains(key));
        declined = attempt.expired_keys().cloned().collect();
        let is_committed = if is_confirmed { attempt.commit().await } else { Ok(false) };
        match is_committed {
            Ok(true) => return Ok(attempt.into_result(requests.len())),
            Ok(false) => attempt.abort().await,
            Err(error) => {
                registers.note_doubt(attempt.into_doubt(requests.len()));
                let results = vec![Err(error); requests.len()];
                return Ok(BatchResult { results, committed: None });
            }
        }
        if let Some(fallback) = attempt.fallback() {
            return Err(fallback);
        }
        // The batch sets an expiry that is shorter than an attempt.
        if expires_again {
            break;
        }
        let mut leased = BTreeSet::from_iter(written().map(|it| it.0.clone()));
        for (txn, (primary, blocked)) in attempt.blockers() {
            // The router of an intent that has outlasted two attempts may be dead.
            if !earlier.insert(txn) {
                registers.recover(txn, &primary, &blocked).await;
            }
            leased.extend(blocked);
        }
        let leased = Vec::from_iter(leased);
        let has_time =
            registers.acquire_brief_lease(&leased).await || registers.back_off(tries).await;
        if registers.has_cancelled_request() {
            return Ok(BatchResult { results: Vec::new(), committed: None });
        }
        if !has_time {
            break;
        }
    }
    Err(Fallback { declined, refusals: Vec::new() })
}

/// Only a key that is `Voted` or `Silent` can have an intent of the attempt, or get one later.
enum KeyState {
    Pending,
    /// The results hold while the key has this fingerprint.
    Unchanged(u64),
    Voted,
    /// This attempt, with this primary key, has locked the key.
    Busy(TxnId, Key),
    /// Recovery has stored a no vote.
    Refused,
    /// A command needs an ordinary transaction.
    Declined,
    NotApplied(Refusal),
    /// The replies are lost.
    Silent,
}

struct KeyRun<'a> {
    key: &'a Key,
    plan: &'a KeyPlan,
    /// Whether the next request is a [`RunStep`]. Otherwise the commands execute here, after a read.
    needs_step: bool,
    state: KeyState,
    results: Vec<RunResult>,
}

impl KeyRun<'_> {
    fn is_open(&self) -> bool {
        matches!(self.state, KeyState::Pending | KeyState::Busy(..))
    }

    fn has_voted(&self) -> bool {
        matches!(self.state, KeyState::Voted)
    }

    fn has_failed(&self) -> bool {
        !self.is_open() && !matches!(self.state, KeyState::Voted | KeyState::Unchanged(_))
    }

    /// Returns whether the answer confirms the key's earlier results.
    fn receive(&mut self, answer: KeyAnswer, context: Context, budget: &mut RunBudget) -> bool {
        self.state = match answer {
            KeyAnswer::Txn(TxnReply::Found { datum, version }) => {
                let found = fingerprint(datum.as_ref(), version);
                if matches!(self.state, KeyState::Unchanged(seen) if seen == found) {
                    return true;
                }
                self.execute_here(datum.as_ref(), Context { version, ..context }, budget)
            }
            KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => KeyState::Busy(txn, primary),
            KeyAnswer::Txn(TxnReply::No) => KeyState::Refused,
            KeyAnswer::Txn(TxnReply::Standalone) | KeyAnswer::Reply(Reply::Error(_)) => {
                KeyState::Declined
            }
            KeyAnswer::Reply(reply) => match RunReply::of(&reply) {
                Some(RunReply { results, unchanged }) => {
                    self.results = results;
                    self.needs_step = false;
                    unchanged.map_or(KeyState::Voted, KeyState::Unchanged)
                }
                None => KeyState::Silent,
            },
            KeyAnswer::NotApplied(text) => KeyState::NotApplied(text),
            KeyAnswer::Txn(_) | KeyAnswer::Unknown(_) => KeyState::Silent,
        };
        false
    }

    fn execute_here(
        &mut self,
        datum: Option<&Datum>,
        context: Context,
        budget: &mut RunBudget,
    ) -> KeyState {
        match budget.execute(&self.plan.commands, datum, context) {
            Some((results, None)) => {
                self.results = results;
                KeyState::Unchanged(fingerprint(datum, context.version))
            }
            // The value has expired, or the condition of a write now holds.
            Some(_) => {
                self.needs_step = true;
                KeyState::Pending
            }
            None => KeyState::Declined,
        }
    }
}

struct RunAttempt<'a, R> {
    registers: &'a R,
    plan: &'a RunPlan,
    txn: TxnId,
    primary: &'a Key,
    /// A time before all requests.
    began: WallMillis,
    /// The wall clock at that time. All commands use it, so time does not run backward among them.
    wall: WallMillis,
    /// The primary key, and then the others in order.
    keys: Vec<KeyRun<'a>>,
}

impl<'a, R: Registers> RunAttempt<'a, R> {
    fn new(registers: &'a R, plan: &'a RunPlan, primary: &'a Key) -> Self {
        let others = plan.keys.iter().filter(|it| it.0 != primary);
        let ordered = plan.keys.get_key_value(primary).into_iter().chain(others);
        let keys = Vec::from_iter(ordered.map(|(key, plan)| KeyRun {
            key,
            plan,
            needs_step: plan.may_write,
            state: KeyState::Pending,
            results: Vec::new(),
        }));
        let txn = registers.new_txn_id();
        let Now { wall, steady, .. } = registers.now();
        RunAttempt { registers, plan, txn, primary, began: steady, wall, keys }
    }

    /// The keys whose results may no longer hold. The attempt is older than each execution.
    fn expired_keys(&self) -> impl Iterator<Item = &Key> {
        let age = since(self.registers, self.began) + CLOCK_TICK;
        let has_expired = move |it: &RunResult| age >= Duration::from_millis(it.valid_millis);
        self.keys.iter().filter(move |it| it.results.iter().any(has_expired)).map(|it| it.key)
    }

    fn request(&self, run: &KeyRun<'_>) -> (Key, Command) {
        if !run.needs_step {
            return (run.key.clone(), TxnStep::Read.into());
        }
        let listed = self.keys.iter().map(|it| it.key.clone());
        let keys =
            if run.key == self.primary { listed.chain([nonvoter()]).collect() } else { Vec::new() };
        let primary = self.primary.clone();
        let step = RunStep {
            intent: Intent { txn: self.txn, primary, keys, write: None, finished: false },
            commands: run.plan.commands.clone(),
            reply_bytes_max: self.plan.reply_bytes_max(),
            command_steps: self.plan.command_steps(),
        };
        (run.key.clone(), step.command(self.wall))
    }

    /// Returns whether each key has voted, or was confirmed in one round after all other answers.
    async fn run_and_confirm(&mut self) -> bool {
        let registers = self.registers;
        let mut waits = 0;
        for _ in 0..ROUNDS_MAX {
            let confirms = !self.keys.iter().any(|it| it.is_open());
            let is_asked = |it: &KeyRun<'_>| if confirms { !it.has_voted() } else { it.is_open() };
            let asked = self.keys.iter().filter(|it| is_asked(it));
            let requests = Vec::from_iter(asked.map(|it| self.request(it)));
            let answers = registers.execute_all(requests).await;
            let context = Context { wall: self.wall, ..self.plan.context };
            let reply_bytes_max = self.plan.reply_bytes_max();
            let command_steps = self.plan.command_steps();
            let mut budget = RunBudget { steps: STEPS_INLINE, command_steps, reply_bytes_max };
            let mut is_confirmed = confirms;
            for (key, answer) in self.keys.iter_mut().filter(|it| is_asked(it)).zip(answers) {
                is_confirmed &= key.receive(answer, context, &mut budget);
            }
            let is_old = since(registers, self.began) >= READ_AGE_MAX;
            let has_expired = self.expired_keys().next().is_some();
            if is_old || has_expired || self.keys.iter().any(|it| it.has_failed()) {
                return false;
            }
            if is_confirmed || self.keys.iter().all(|it| it.has_voted()) {
                return true;
            }
            if let Some(waits_max) = self.note_conflicts() {
                waits += 1;
                let has_time = waits <= waits_max && registers.back_off(waits).await;
                if !has_time || registers.has_cancelled_request() {
                    return false;
                }
            }
        }
        false
    }

    /// Returns how often the attempt may wait, if any key is locked.
    fn note_conflicts(&self) -> Option<u32> {
        let mut waits_max: Option<u32> = None;
        for key in &self.keys {
            let KeyState::Busy(other, _) = &key.state else { continue };
            if key.needs_step && other.0 != self.txn.0 {
                self.registers.note_contention(key.key);
            }
            let waits = if other.is_reservation() {
                0
            } else if (other.1, other.0) < (self.txn.1, self.txn.0) {
                WAITS_FOR_OLDER
            } else {
                WAITS_FOR_YOUNGER
            };
            waits_max = Some(waits.min(waits_max.unwrap_or(waits)));
        }
        waits_max
    }

    /// Returns false if recovery has aborted the attempt first.
    async fn commit(&self) -> Outcome<bool> {
        commit_at(self.registers, self.txn, self.primary, self.began).await
    }

    /// Unlocks all keys at once, because no other node can commit the attempt. A silent key would
    /// cost another deadline, so it is left to recovery.
    async fn abort(&self) {
        release(self.registers, self.txn, &self.voters()).await;
    }

    /// Returns `None` if a further attempt may succeed.
    fn fallback(&self) -> Option<Fallback> {
        let mut fallback = Fallback::default();
        let mut is_needed = false;
        for run in &self.keys {
            match &run.state {
                KeyState::Declined => {
                    fallback.declined.insert(run.key.clone());
                }
                KeyState::Silent => fallback.refusals.push((run.key.clone(), NO_VOTE)),
                KeyState::NotApplied(text) if text.cause == RefusalCause::NoQuorum => {
                    fallback.refusals.push((run.key.clone(), text.clone()));
                }
                KeyState::NotApplied(_) => {}
                // A second attempt would end the reservation, which protects a starving transaction.
                KeyState::Busy(other, _) if other.is_reservation() => {}
                _ => continue,
            }
            is_needed = true;
        }
        is_needed.then_some(fallback)
    }

    /// The conflicting attempts, each with its primary key and the keys that it blocks.
    fn blockers(&self) -> BTreeMap<TxnId, (Key, Vec<Key>)> {
        let mut blockers: BTreeMap<TxnId, (Key, Vec<Key>)> = BTreeMap::new();
        for run in &self.keys {
            let KeyState::Busy(txn, primary) = &run.state else { continue };
            blockers.entry(*txn).or_insert((primary.clone(), Vec::new())).1.push(run.key.clone());
        }
        blockers
    }

    /// The keys that have voted, starting with the primary key.
    fn voters(&self) -> Vec<Key> {
        self.keys.iter().filter(|it| it.has_voted()).map(|it| it.key.clone()).collect()
    }

    fn into_doubt(self, count: usize) -> AttemptInDoubt {
        AttemptInDoubt {
            txn: self.txn,
            keys: self.voters(),
            began: self.began,
            results: self.into_result(count).results,
        }
    }

    fn into_result(self, count: usize) -> BatchResult {
        let mut committed = CommittedTxn::new(self.txn, self.voters(), Vec::new());
        committed.is_primary_finished = true;
        let of_keys = self.keys.into_iter().map(|it| (it.key.clone(), it.results.into_iter()));
        let results = match self.plan.assemble(of_keys.collect()) {
            Some(results) => results.into_iter().map(Ok).collect(),
            None => vec![Err(UNREADABLE); count],
        };
        BatchResult { results, committed: Some(committed) }
    }
}
