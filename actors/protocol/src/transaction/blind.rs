//! Blind writes: a batch of `MSET`s, or of `DEL`s, votes without reading its keys.
//!
//! A key that `DEL` finds absent stores nothing and [does not vote](super::absence).

use super::{
    Aborted, BatchResult, CommittedTxn, KeyAnswer, MARKER_RETENTION, Registers, TxnBody,
    TxnRequest, TxnResult,
    absence::AbsentKeys,
    step_all,
    voting::{request_votes, tally},
};
use crate::outcome::Outcome;
use simpledynamo_data::{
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

/// Makes one attempt at requests that are all `SetAll` or all `DeleteAll`. The outer error is for
/// all their clients.
pub(super) async fn attempt(
    registers: &impl Registers,
    requests: &[Arc<TxnRequest>],
    reserved: Option<(TxnId, Vec<Key>)>,
) -> Outcome<Result<BatchResult, Aborted>> {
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
    let to_confirm = |absent| AbsentKeys { keys: Vec::from_iter(absent), read_at: sent };
    if voters.is_empty() {
        let confirmed = to_confirm(absent).confirm(registers).await;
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
    if needs_decision
        && let Err(aborted) = to_confirm(absent).commit(registers, txn, &voters, sent).await?
    {
        return Ok(Err(aborted));
    }
    let mut committed = CommittedTxn::new(txn, voters, reserved);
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
fn results(requests: &[Arc<TxnRequest>], mut existing: BTreeSet<&Key>) -> Vec<Outcome<TxnResult>> {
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
