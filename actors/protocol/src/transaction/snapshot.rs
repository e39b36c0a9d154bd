//! Snapshots: atomic reads of several keys that take no lock and join no queue.
//!
//! All keys are read, and then their fingerprints are read again. If none has changed, the contents
//! coexisted between the two rounds. Otherwise the changed keys are read anew, and the check is
//! repeated. A key that was read alone needs no check: the snapshot is of the moment of that read.

use super::{
    Conflict, ConflictTracker, KeyAnswer, NO_SUPPORT, PEEK_INTERVAL_MAX, Registers, TIMED_OUT,
    UNREAD, limits::BATCH_KEYS_MAX, overtaking::FirstConflicts, since,
};
use crate::outcome::Refusal;
use simpledynamo_data::{
    dispatch::apply,
    operation::{Applied, Context, KeySummary, Reply, TxnReply, TxnStep},
    value::{Datum, Key, WallMillis},
};

/// How often the fingerprints are checked before the snapshot gives up.
const CHECKS_MAX: usize = 3;
/// The size of the values is checked after this many keys.
const VALUES_PER_ROUND: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotError {
    /// The keys keep changing, or a string is paged. A transaction can read them, because it can
    /// reserve keys and fetch pages.
    Contended,
    /// The values exceed the caller's limit.
    TooLong,
    /// The error for the client.
    Failed(Refusal),
}

/// Reads keys atomically, with their string values if these have a limit, `bytes_max`.
pub async fn snapshot(
    registers: &impl Registers,
    keys: &[Key],
    bytes_max: Option<usize>,
) -> Result<Vec<KeySummary>, SnapshotError> {
    let length = |summary: &KeySummary| summary.value.as_ref().map_or(0, |value| value.len());
    let (began, mut bytes) = (registers.now().steady, 0);
    // The router would otherwise hash each key in every round.
    let mut keys = keys.to_vec();
    keys.iter_mut().for_each(Key::cache_prefix);
    // Each key with its last read, and whether that read is out of date.
    let mut reads: Vec<_> = keys.iter().map(|key| (key, KeySummary::default(), true)).collect();
    for _ in 0..CHECKS_MAX {
        let mut stale: Vec<_> = reads.iter_mut().filter(|(.., is_stale)| *is_stale).collect();
        let is_alone = stale.len() == 1;
        for round in stale.chunks_mut(bytes_max.map_or(BATCH_KEYS_MAX, |_| VALUES_PER_ROUND)) {
            let keys = round.iter().map(|(key, ..)| *key).collect();
            let found = peek_all(registers, keys, bytes_max.is_some()).await?;
            for ((_, old, _), new) in round.iter_mut().map(|read| &mut **read).zip(found) {
                bytes = bytes + length(&new) - length(old);
                *old = new;
            }
            if bytes_max.is_some_and(|max| bytes > max) {
                return Err(SnapshotError::TooLong);
            }
        }
        let mut checked = Vec::new();
        for read in &mut reads {
            if !(std::mem::take(&mut read.2) && is_alone) {
                checked.push(read);
            }
        }
        let again = peek_all(registers, checked.iter().map(|(key, ..)| *key).collect(), false);
        for ((_, old, is_stale), new) in checked.into_iter().zip(again.await?) {
            *is_stale = old.fingerprint != new.fingerprint;
        }
        if since(registers, began) >= PEEK_INTERVAL_MAX {
            break;
        }
        if reads.iter().all(|(.., is_stale)| !is_stale) {
            return Ok(reads.into_iter().map(|(_, summary, _)| summary).collect());
        }
    }
    Err(SnapshotError::Contended)
}

async fn peek_all(
    registers: &impl Registers,
    keys: Vec<&Key>,
    value: bool,
) -> Result<Vec<KeySummary>, SnapshotError> {
    let keys = keys.into_iter().map(|key| (key, value)).collect();
    peek_each(registers, keys).await.into_iter().collect()
}

/// Peeks at each key, with or without its value. Waits for an intent that was about to write a key
/// before this call.
pub(crate) async fn peek_each(
    registers: &impl Registers,
    keys: Vec<(&Key, bool)>,
) -> Vec<Result<KeySummary, SnapshotError>> {
    let mut found = vec![Err(SnapshotError::Failed(TIMED_OUT)); keys.len()];
    let mut left: Vec<_> = keys.into_iter().zip(&mut found).collect();
    let (mut tracker, mut tries) = (ConflictTracker::default(), 0);
    let mut first_conflicts = FirstConflicts::default();
    while !left.is_empty() {
        tries += 1;
        let commands =
            left.iter().map(|&((key, value), _)| (key.clone(), TxnStep::Peek { value }.into()));
        let answers = registers.execute_all(commands.collect()).await;
        let mut conflicts = Vec::new();
        for ((peek, result), answer) in std::mem::take(&mut left).into_iter().zip(answers) {
            *result = match answer {
                KeyAnswer::Txn(TxnReply::Peeked(summary)) => Ok(summary),
                KeyAnswer::Txn(TxnReply::Busy { txn, primary }) => {
                    conflicts.push(Conflict { key: peek.0.clone(), txn, primary });
                    left.push((peek, result));
                    continue;
                }
                KeyAnswer::Txn(TxnReply::Standalone) => Err(SnapshotError::Contended),
                KeyAnswer::Txn(_) | KeyAnswer::Reply(_) => Err(SnapshotError::Failed(NO_SUPPORT)),
                KeyAnswer::NotApplied(refusal) => Err(SnapshotError::Failed(refusal)),
                KeyAnswer::Unknown(_) => Err(SnapshotError::Failed(UNREAD)),
            };
        }
        let overtaken = first_conflicts.overtake(registers, &mut conflicts).await;
        left.retain_mut(|((key, value), result)| {
            let Some((datum, version)) = overtaken.get(*key) else { return true };
            **result = peek_at(datum, *version, *value, registers.now().wall);
            false
        });
        if !conflicts.is_empty() && !tracker.wait(registers, tries, conflicts).await {
            break;
        }
    }
    found
}

/// Peeks at contents that this node has read. An expired or paged value needs a transaction.
fn peek_at(
    datum: &Datum,
    version: u64,
    value: bool,
    wall: WallMillis,
) -> Result<KeySummary, SnapshotError> {
    let context = Context { version, ..Context::new(wall, usize::MAX) };
    if let Applied { next: None, reply: Reply::Txn(reply) } =
        apply(&TxnStep::Peek { value }.into(), Some(datum), context)
        && let TxnReply::Peeked(summary) = *reply
    {
        return Ok(summary);
    }
    Err(SnapshotError::Contended)
}
