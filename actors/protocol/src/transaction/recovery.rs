//! Transaction recovery: finishes the attempts of a router that has died or stalled.
//!
//! Any node can recover an attempt, because the votes at its keys decide the outcome. A request
//! does so after it has met the same intent several times. The sweep does so for keys that no
//! request uses.

use super::{KeyAnswer, Registers, completion::decide, release, step_all, voting::Vote};
use simpledynamo_data::{
    dispatch::run::nonvoter,
    operation::{TxnReply, TxnStep},
    value::{
        Key,
        intent::{LockedKey, TxnId},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// A request recovers an attempt after this many conflicts with it.
const CONFLICTS_BEFORE_RECOVERY: u32 = 6;

/// Another attempt whose intent blocks a key.
#[derive(Clone, Debug)]
pub struct Conflict {
    pub key: Key,
    pub txn: TxnId,
    /// The attempt's primary key, whose intent lists all its keys.
    pub primary: Key,
}

/// The number of a request's conflicts with each attempt. Repeated conflicts trigger recovery.
#[derive(Debug, Default)]
pub struct ConflictTracker(BTreeMap<TxnId, u32>);

impl ConflictTracker {
    /// Whether the request has had conflicts with more than one attempt.
    #[must_use]
    pub fn has_met_several(&self) -> bool {
        self.0.len() > 1
    }

    /// Recovers the attempts that have conflicted too often, because their routers may be dead, and
    /// then backs off. Returns false once the request's deadline has passed.
    pub async fn wait(
        &mut self,
        registers: &impl Registers,
        tries: u32,
        conflicts: Vec<Conflict>,
    ) -> bool {
        let mut attempts: BTreeMap<TxnId, (Key, Vec<Key>)> = BTreeMap::new();
        for Conflict { key, txn, primary } in conflicts {
            attempts.entry(txn).or_insert((primary, Vec::new())).1.push(key);
        }
        let mut others = Vec::new();
        for (txn, (primary, blocked)) in attempts {
            let times = self.0.entry(txn).or_default();
            *times += 1;
            if times.is_multiple_of(CONFLICTS_BEFORE_RECOVERY) {
                registers.recover(txn, &primary, &blocked).await;
            } else {
                others.push((txn, primary, blocked));
            }
        }
        let has_time = registers.back_off(tries).await;
        if !has_time {
            // The request gives up, so recover its remaining conflicts now. On a slow system, every
            // request might time out before `CONFLICTS_BEFORE_RECOVERY` conflicts.
            for (txn, primary, blocked) in others {
                registers.recover(txn, &primary, &blocked).await;
            }
        }
        has_time
    }
}

/// Recovers the attempt `txn`, which appears in the state `locked` of `key`, and schedules the
/// removal of its markers and refusals. `locked` may be out of date, or may never have been chosen.
pub async fn recover(registers: &impl Registers, key: &Key, locked: &LockedKey, txn: TxnId) {
    let blocked = std::slice::from_ref(key);
    if let Some(intent) = locked.intents.iter().find(|intent| intent.txn == txn) {
        return registers.recover(txn, &intent.primary, blocked).await;
    }
    // `locked` shows no intent. Confirm that the key has stored a no vote before removing it: if
    // `locked` was never chosen, the key may instead hold a commit marker that other keys need.
    if step_all(registers, blocked, |_| TxnStep::Settle(txn)).await
        == [KeyAnswer::Txn(TxnReply::No)]
    {
        registers.forget_later(txn, blocked.to_vec());
    }
}

/// Determines the outcome of an attempt that blocks the keys `blocked`, and finishes it. Returns
/// the known keys that may still have its intent.
pub async fn resolve(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    blocked: &[Key],
) -> BTreeSet<Key> {
    if !txn.is_reservation() {
        let finished = finish(registers, txn, primary, blocked).await;
        return finished
            .map_or_else(|| BTreeSet::from_iter(known_keys(primary, blocked)), |it| it.locked);
    }
    // A reservation is simply released. The primary key's reply lists the other keys.
    let mut keys = known_keys(primary, blocked);
    let answers = release(registers, txn, &keys).await;
    let mut freed = answered(&keys, &answers);
    for answer in answers {
        if let KeyAnswer::Txn(TxnReply::Yes { keys: listed, .. }) = answer {
            freed.extend(answered(&listed, &release(registers, txn, &listed).await));
            keys.extend(listed);
        }
    }
    keys.into_iter().filter(|key| !freed.contains(key)).collect()
}

fn answered(keys: &[Key], answers: &[KeyAnswer]) -> BTreeSet<Key> {
    let answered = keys.iter().zip(answers).filter(|(_, it)| matches!(it, KeyAnswer::Txn(_)));
    answered.map(|(key, _)| key.clone()).collect()
}

fn known_keys(primary: &Key, blocked: &[Key]) -> Vec<Key> {
    BTreeSet::from_iter(blocked.iter().chain([primary])).into_iter().cloned().collect()
}

/// Finishes an attempt that is no reservation, and returns whether it has committed. `None` if a key
/// did not answer.
pub(super) async fn outcome(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    blocked: &[Key],
) -> Option<bool> {
    Some(finish(registers, txn, primary, blocked).await?.committed)
}

/// An attempt whose outcome has been sent to its keys.
struct Finished {
    committed: bool,
    /// The keys that may still have its intent.
    locked: BTreeSet<Key>,
}

async fn finish(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    blocked: &[Key],
) -> Option<Finished> {
    let mut answers =
        step_all(registers, std::slice::from_ref(primary), |_| TxnStep::Settle(txn)).await;
    let nonvoter = nonvoter();
    let (mut keys, committed) = match answers.pop() {
        Some(KeyAnswer::Txn(TxnReply::Yes { keys, finished: true })) => (keys, true),
        // Only its router can commit a run.
        Some(KeyAnswer::Txn(TxnReply::Yes { keys, .. })) if keys.contains(&nonvoter) => {
            (keys, decide(registers, txn, primary, false).await?)
        }
        Some(KeyAnswer::Txn(TxnReply::Yes { keys, .. })) => {
            let answers = step_all(registers, &keys, |_| TxnStep::Settle(txn)).await;
            let is_no = |answer: &KeyAnswer| matches!(answer, KeyAnswer::Txn(TxnReply::No));
            let is_unanimous = answers.iter().all(|answer| Vote::from(answer) == Vote::Yes);
            if !is_unanimous && !answers.iter().any(is_no) {
                return None;
            }
            // The primary key decides. A no may come from a key that has since applied its intent
            // without a marker, and the router may have aborted because it missed a yes.
            (keys, decide(registers, txn, primary, is_unanimous).await?)
        }
        Some(KeyAnswer::Txn(TxnReply::No)) => (known_keys(primary, blocked), false),
        _ => return None,
    };
    keys.retain(|key| *key != nonvoter);
    let answers = step_all(registers, &keys, |_| TxnStep::Finish { txn, committed }).await;
    let freed = answered(&keys, &answers);
    let mut locked = BTreeSet::from_iter(keys.iter().filter(|it| !freed.contains(*it)).cloned());
    // Commit markers must stay until every key has applied its intent. After an abort, the cleanup
    // need not wait for every key.
    if !committed || locked.is_empty() {
        registers.forget_later(txn, keys);
    }
    // The primary key has been free since its decision.
    locked.remove(primary);
    Some(Finished { committed, locked })
}
