//! Transaction recovery: finishes the runs of a router that has died or stalls.
//!
//! Any node can recover a run, because the votes at its keys decide the outcome. A request does so
//! when it has met the same intent several times. The sweep does so for keys that no request uses.

use super::{KeyAnswer, Registers, Vote, at_each, release};
use simpledynamo_data::value::{
    Key,
    intent::{LockedKey, TxnId, TxnReply, TxnStep},
};
use std::collections::{BTreeMap, BTreeSet};

/// Times that a request meets the same run before it recovers that run.
const PATIENCE: u32 = 6;

/// Another run that was met at a key.
#[derive(Clone, Debug)]
pub struct Obstacle {
    /// Where it was met.
    pub key: Key,
    /// Its name.
    pub run: TxnId,
    /// The key that names all the others.
    pub first: Key,
}

/// How often the same runs were in the way of somebody. Others come and go, and need no help.
#[derive(Debug, Default)]
pub struct Patience(BTreeMap<TxnId, u32>);

impl Patience {
    /// Waits a moment that grows with `tries`. Before that it helps those in the way that were there too often: their nodes
    /// may be dead. False once the time for the whole is up.
    pub async fn wait(
        &mut self,
        registers: &impl Registers,
        tries: u32,
        in_the_way: Vec<Obstacle>,
    ) -> bool {
        let mut runs: BTreeMap<TxnId, (Key, Vec<Key>)> = BTreeMap::new();
        for Obstacle { key, run, first } in in_the_way {
            runs.entry(run).or_insert((first, Vec::new())).1.push(key);
        }
        let mut others = Vec::new();
        for (run, (first, met)) in runs {
            let times = self.0.entry(run).or_default();
            *times += 1;
            if times.is_multiple_of(PATIENCE) {
                help(registers, run, &first, &met).await;
            } else {
                others.push((run, first, met));
            }
        }
        let goes_on = registers.pause(tries).await;
        if !goes_on {
            // For the next one: where everything is slow there are few tries.
            for (run, first, met) in others {
                help(registers, run, &first, &met).await;
            }
        }
        goes_on
    }
}

/// Recovers a run that `held`, a state of `key`, shows, and schedules the removal of its commit
/// markers and refusals. The state may be out of date, or never chosen.
pub async fn recover(registers: &impl Registers, key: &Key, held: &LockedKey, run: TxnId) {
    let met = std::slice::from_ref(key);
    if let Some(intention) = held.intentions.iter().find(|intention| intention.run == run) {
        return help(registers, run, &intention.first, met).await;
    }
    // Only the register can confirm a refusal. If this one was never chosen, the key may hold a
    // commit marker that other keys still need.
    if at_each(registers, met, |_| TxnStep::Settle(run)).await == [KeyAnswer::Word(TxnReply::No)] {
        registers.forget_later(run, met.to_vec());
    }
}

/// Finds out what became of a run that was met at these keys for too long, and finishes it.
async fn help(registers: &impl Registers, run: TxnId, first: &Key, met: &[Key]) {
    let at_least: Vec<Key> =
        BTreeSet::from_iter(met.iter().chain([first])).into_iter().cloned().collect();
    if run.is_reservation() {
        // There is nothing to find out. Its first key names the others as it lets it go.
        for answer in release(registers, run, &at_least).await {
            if let KeyAnswer::Word(TxnReply::Yes { keys, .. }) = answer {
                release(registers, run, &keys).await;
            }
        }
        return;
    }
    let mut answers =
        at_each(registers, std::slice::from_ref(first), |_| TxnStep::Settle(run)).await;
    let (keys, committed) = match answers.pop() {
        Some(KeyAnswer::Word(TxnReply::Yes { keys, finished: true })) => (keys, true),
        Some(KeyAnswer::Word(TxnReply::Yes { keys, .. })) => {
            let answers = at_each(registers, &keys, |_| TxnStep::Settle(run)).await;
            let is_no = |answer: &KeyAnswer| matches!(answer, KeyAnswer::Word(TxnReply::No));
            if answers.iter().all(|answer| Vote::from(answer) == Vote::Yes) {
                (keys, true)
            } else if answers.iter().any(is_no) {
                (keys, false)
            } else {
                return;
            }
        }
        Some(KeyAnswer::Word(TxnReply::No)) => (at_least, false),
        _ => return,
    };
    let answers = at_each(registers, &keys, |_| TxnStep::Finish { run, committed }).await;
    // A committed run must be found until every key has put it in force. One that was dropped is a no ever after.
    if !committed || answers.iter().all(|answer| matches!(answer, KeyAnswer::Word(_))) {
        registers.forget_later(run, keys);
    }
}
