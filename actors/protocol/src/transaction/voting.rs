//! Voting: asks an attempt's keys for their votes, and derives its outcome from the answers.

use super::{
    Aborted, KeyAnswer, MARKER_RETENTION, PAUSED, PEEK_INTERVAL_MAX, READ_AGE_MAX, Registers,
    absence::AbsentKeys, completion, limits::BATCH_KEYS_MAX, release, since, step_all,
};
use crate::outcome::{CommandError, Outcome, Refusal, RefusalCause};
use simpledynamo_data::{
    operation::{Command, TxnReply, TxnStep},
    value::{
        Datum, Key, WallMillis,
        intent::{Intent, TxnId},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub(super) const NO_VOTE: Refusal = Refusal::new(
    RefusalCause::NoQuorum,
    "NOQUORUM - not applied: a key did not report its vote in time",
);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vote {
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

/// Collects the votes, and returns the keys if the attempt has committed. Otherwise aborts it. The
/// first key of `seen` is the primary key.
pub(super) async fn vote(
    registers: &impl Registers,
    txn: TxnId,
    seen: &[(Key, u64)],
    (mut writes, drafts): (BTreeMap<Key, Datum>, &BTreeSet<Key>),
    absent: &AbsentKeys,
) -> Outcome<Result<Vec<Key>, Aborted>> {
    let keys: Vec<Key> = seen.iter().map(|(key, _)| key.clone()).collect();
    let Some(primary) = keys.first().cloned() else { return Ok(Err(Aborted::default())) };
    let nonvoter = absent.keys.first().map(|(key, _)| key);
    let to_command = |(key, version): &(Key, u64)| {
        let listed = || keys.iter().chain(nonvoter).cloned().collect();
        let keys = if *key == primary { listed() } else { Vec::new() };
        let write = writes.remove(key);
        let intent = Intent { txn, primary: primary.clone(), keys, write, finished: false };
        let step = if drafts.contains(key) {
            TxnStep::VoteOnDraft { intent, seen: *version }
        } else {
            TxnStep::Vote { intent, seen: *version }
        };
        (key.clone(), step.into())
    };
    let commands = seen.iter().map(to_command).collect();
    let sent = registers.now().steady;
    // The reads may already be as old as `READ_AGE_MAX`.
    let span = PEEK_INTERVAL_MAX.saturating_sub(READ_AGE_MAX);
    let answers = request_votes(registers, commands, span).await;
    match tally(registers, txn, (keys, answers), sent, nonvoter.is_some()).await? {
        Ok(keys) if nonvoter.is_some() => {
            Ok(Box::pin(absent.commit(registers, txn, &keys, sent)).await?.map(|()| keys))
        }
        end => Ok(end),
    }
}

/// Sends vote requests in chunks, for at most `span`. Stops after a chunk in which a key did not
/// agree, because keys without a quorum would make every further chunk wait for the deadline. A key
/// that is never asked counts as a no vote.
pub(super) async fn request_votes(
    registers: &impl Registers,
    commands: Vec<(Key, Command)>,
    span: Duration,
) -> Vec<KeyAnswer> {
    let (count, began) = (commands.len(), registers.now().steady);
    let (mut commands, mut answers) = (commands.into_iter(), Vec::with_capacity(count));
    let agrees =
        |it: &KeyAnswer| matches!(it, KeyAnswer::Txn(TxnReply::Yes { .. } | TxnReply::Peeked(_)));
    while answers.len() < count && since(registers, began) < span {
        let chunk = registers.execute_all(commands.by_ref().take(BATCH_KEYS_MAX).collect()).await;
        let all_agree = chunk.iter().all(agrees);
        answers.extend(chunk);
        if !all_agree {
            break;
        }
    }
    answers.resize(count, KeyAnswer::Txn(TxnReply::No));
    answers
}

/// Completes [`vote`] from the answers to requests that were sent at `sent`. With `may_decide`, a
/// missing vote aborts the attempt.
pub(super) async fn tally(
    registers: &impl Registers,
    txn: TxnId,
    (keys, answers): (Vec<Key>, Vec<KeyAnswer>),
    sent: WallMillis,
    may_decide: bool,
) -> Outcome<Result<Vec<Key>, Aborted>> {
    let mut votes: Vec<Vote> = answers.iter().map(Vote::from).collect();
    let is_open = |(_, vote): &(&Key, &Vote)| **vote == Vote::Unknown;
    let open: Vec<Key> =
        keys.iter().zip(&votes).filter(is_open).map(|(key, _)| key.clone()).collect();
    // An unanswered vote request may still arrive. So `Settle` makes each such key report its vote,
    // or store a no vote if it has not voted.
    let settled = step_all(registers, &open, |_| TxnStep::Settle(txn)).await;
    let why = settled.iter().find_map(|answer| match answer {
        KeyAnswer::Unknown(text) | KeyAnswer::NotApplied(Refusal { text, .. }) => {
            Some(text.clone())
        }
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
    let mut aborted = Aborted::default();
    if !votes.contains(&Vote::No) {
        // The intents would block their keys until the silent keys are back.
        let has_intent = may_decide && votes.first() == Some(&Vote::Yes);
        let decision = match keys.first().filter(|_| has_intent) {
            Some(primary) => completion::decide(registers, txn, primary, false).await,
            None => None,
        };
        match decision.filter(|_| since(registers, sent) < MARKER_RETENTION) {
            Some(true) => return Ok(Ok(keys)),
            Some(false) => {
                let silent = keys.iter().zip(&votes).filter(is_open);
                aborted.refusals.extend(silent.map(|(key, _)| (key.clone(), NO_VOTE)));
            }
            None => {
                let why = why.unwrap_or_default();
                let text = "UNKNOWN - the outcome is not known: a key did not report its vote";
                return Err(CommandError::Unknown(format!("{text}: {why}").into()));
            }
        }
    }
    let mut locked = Vec::new();
    for ((key, answer), vote) in keys.into_iter().zip(answers).zip(votes) {
        if vote == Vote::No {
            aborted.add(key, answer);
        } else {
            locked.push(key);
        }
    }
    release(registers, txn, &locked).await;
    // Only the `open` keys were sent `Settle`, which may have stored a no vote. If another key
    // holds one, recovery removes it.
    registers.forget_later(txn, open);
    Ok(Err(aborted))
}
