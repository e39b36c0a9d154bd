//! Blind writes: a batch of `MSET`s, or of `DEL`s, votes without reading its keys.
//!
//! A key that `DEL` finds absent stores nothing and does not vote. The attempt confirms its absence
//! once the other keys are locked, and then commits by a decision at the primary key. Recovery gets
//! a no vote from the absent key, so it can only ask the primary key for an abort.

use super::{
    Aborted, BatchResult, CommittedTxn, KeyAnswer, MARKER_RETENTION, PAUSED, PEEK_INTERVAL_MAX,
    Registers, TxnBody, TxnRequest, TxnResult,
    completion::decide,
    release, since, step_all,
    voting::{request_votes, tally},
};
use simpledynamo_data::{
    common::args::Failure,
    frame::Frame,
    operation::{TxnReply, TxnStep},
    value::{
        Datum, Key, WallMillis,
        intent::{Intent, TxnId},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

const UNDECIDED: Failure =
    Failure::Borrowed("UNKNOWN - the outcome is not known: a key did not confirm the commit");

/// Makes one attempt at requests that are all `SetAll` or all `DeleteAll`. The outer error is for
/// all their clients.
pub(super) async fn attempt(
    registers: &impl Registers,
    requests: &[Arc<TxnRequest>],
    reserved: Option<(TxnId, Vec<Key>)>,
) -> Result<Result<BatchResult, Aborted>, Failure> {
    let (txn, reserved) = reserved.unwrap_or_else(|| (registers.new_txn_id(), Vec::new()));
    let writes = merged_writes(requests, registers.now().wall);
    let keys: Vec<Key> = writes.keys().cloned().collect();
    let Some(primary) = keys.first() else {
        return Ok(Ok(BatchResult {
            results: results(requests, BTreeSet::new()),
            committed: None,
        }));
    };
    let intent = |key: &Key, write| {
        let keys = if key == primary { keys.clone() } else { Vec::new() };
        Intent { txn, primary: primary.clone(), keys, write, finished: false }
    };
    let sent = registers.now().steady;
    let vote = |(key, write): (Key, Datum)| {
        let step = TxnStep::BlindVote(intent(&key, Some(write)));
        (key, step.into())
    };
    let votes = writes.into_iter().map(vote).collect();
    let answers = request_votes(registers, votes, MARKER_RETENTION / 2).await;
    let (mut voters, mut votes, mut absent) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (key, answer) in keys.iter().cloned().zip(answers) {
        if let KeyAnswer::Txn(TxnReply::Peeked(summary)) = answer {
            absent.insert(key, summary.fingerprint);
        } else {
            voters.push(key);
            votes.push(answer);
        }
    }
    let results = results(requests, voters.iter().collect());
    if voters.is_empty() {
        let confirmed = confirm_absence(registers, absent, sent).await;
        return Ok(confirmed.map(|()| BatchResult { results, committed: None }));
    }
    // The primary key holds the key list and the decision, so it votes even if it is absent.
    if let Some(seen) = absent.remove(primary) {
        let vote = |key: &Key| TxnStep::Vote { intent: intent(key, None), seen };
        voters.insert(0, primary.clone());
        votes.splice(..0, step_all(registers, std::slice::from_ref(primary), vote).await);
    }
    let voters = match tally(registers, txn, (voters, votes), sent, true).await? {
        Ok(voters) => voters,
        Err(aborted) => return Ok(Err(aborted)),
    };
    let needs_decision = !absent.is_empty();
    if needs_decision {
        let mut end = confirm_absence(registers, absent, sent).await;
        if end.is_ok() && !commit(registers, txn, primary, sent).await? {
            end = Err(Aborted::default());
        }
        if let Err(aborted) = end {
            release(registers, txn, &voters).await;
            return Ok(Err(aborted));
        }
    }
    let mut committed = CommittedTxn::new(txn, voters, reserved, true);
    committed.is_primary_finished = needs_decision;
    Ok(Ok(BatchResult { results, committed: Some(committed) }))
}

/// The last write of each key.
fn merged_writes(requests: &[Arc<TxnRequest>], wall: WallMillis) -> BTreeMap<Key, Datum> {
    let mut writes = BTreeMap::new();
    for request in requests {
        let keys = request.keys.iter().cloned();
        if let TxnBody::SetAll(values) = &request.body {
            let values = values.iter().cloned();
            writes.extend(keys.zip(values.map(|value| Datum::Live { value, expires_at: None })));
        } else {
            writes.extend(keys.map(|key| (key, Datum::Tombstone { at: wall })));
        }
    }
    writes
}

/// The results if the attempt commits. A key that exists counts for the first `DEL` that names it.
fn results(
    requests: &[Arc<TxnRequest>],
    mut existing: BTreeSet<&Key>,
) -> Vec<Result<TxnResult, Failure>> {
    let result = |request: &Arc<TxnRequest>| {
        let (mut reply, mut written) = (Frame::Ok, request.keys.clone());
        if matches!(request.body, TxnBody::DeleteAll) {
            let mut counts = Vec::new();
            written.retain(|key| {
                let existed = existing.remove(key);
                counts.push(Frame::Int(existed.into()));
                existed
            });
            reply = Frame::Array(counts);
        }
        Ok(TxnResult { reply, written, published: Vec::new() })
    };
    requests.iter().map(result).collect()
}

/// Checks that keys still have the fingerprints that they reported after `sent`.
async fn confirm_absence(
    registers: &impl Registers,
    absent: BTreeMap<Key, u64>,
    sent: WallMillis,
) -> Result<(), Aborted> {
    let keys: Vec<Key> = absent.keys().cloned().collect();
    let answers = step_all(registers, &keys, |_| TxnStep::Peek { value: false }).await;
    let mut aborted = (since(registers, sent) >= PEEK_INTERVAL_MAX).then(Aborted::default);
    for ((key, seen), answer) in absent.into_iter().zip(answers) {
        if !matches!(&answer, KeyAnswer::Txn(TxnReply::Peeked(it)) if it.fingerprint == seen) {
            aborted.get_or_insert_default().add(key, answer);
        }
    }
    aborted.map_or(Ok(()), Err)
}

/// Commits at the primary key. Returns false if recovery has aborted the attempt first.
async fn commit(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    sent: WallMillis,
) -> Result<bool, Failure> {
    for tries in 1.. {
        match decide(registers, txn, primary, true).await {
            // An earlier request may have committed, and recovery may have removed the marker.
            Some(false) if since(registers, sent) >= MARKER_RETENTION => return Err(PAUSED),
            Some(committed) => return Ok(committed),
            None if registers.back_off(tries).await => {}
            None => break,
        }
    }
    Err(UNDECIDED)
}
