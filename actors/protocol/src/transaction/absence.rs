//! Absent keys that do not vote, because a vote would store a record and then a tombstone.
//!
//! The attempt confirms their absence once its other keys are locked, and then commits by a decision
//! at the primary key. That key's intent lists at least one absent key. Recovery gets a no vote from
//! it, and so can only ask the primary key for an abort.

use super::{
    Aborted, KeyAnswer, MARKER_RETENTION, PAUSED, PEEK_INTERVAL_MAX, Registers, completion::decide,
    limits::BATCH_KEYS_MAX, release, since, step_all,
};
use crate::outcome::{CommandError, Outcome};
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{Key, WallMillis, intent::TxnId},
};

/// The keys that are peeked at together.
const CHUNK_KEYS: usize = 4 * BATCH_KEYS_MAX;
/// If the reads are too old, the first pass replaces them.
const PASSES_MAX: usize = 2;

const UNDECIDED: CommandError =
    CommandError::unknown("UNKNOWN - the outcome is not known: a key did not confirm the commit");

#[derive(Default)]
pub(super) struct AbsentKeys {
    /// Each key with its fingerprint.
    pub(super) keys: Vec<(Key, u64)>,
    /// A time before the keys were read.
    pub(super) read_at: WallMillis,
}

impl AbsentKeys {
    /// Checks that all keys had their fingerprints at one moment during this call: the start of a
    /// pass in which each key is unchanged since a recent read.
    pub(super) async fn confirm(&self, registers: &impl Registers) -> Result<(), Aborted> {
        let mut chunks: Vec<_> =
            self.keys.chunks(CHUNK_KEYS).map(|it| (it, self.read_at)).collect();
        for pass in 1..=PASSES_MAX {
            let mut is_recent = true;
            for (chunk, read_at) in &mut chunks {
                let before = std::mem::replace(read_at, registers.now().steady);
                compare(registers, chunk).await?;
                is_recent &= since(registers, before) < PEEK_INTERVAL_MAX;
                if !is_recent && pass == PASSES_MAX {
                    break;
                }
            }
            if is_recent {
                return Ok(());
            }
        }
        Err(Aborted::default())
    }

    /// Commits or aborts an attempt whose `voters`, with the primary key first, have all voted yes
    /// after `sent`. The outer error means an unknown outcome.
    pub(super) async fn commit(
        &self,
        registers: &impl Registers,
        txn: TxnId,
        voters: &[Key],
        sent: WallMillis,
    ) -> Outcome<Result<(), Aborted>> {
        let mut end = self.confirm(registers).await;
        if let (Ok(()), Some(primary)) = (&end, voters.first())
            && !commit_at(registers, txn, primary, sent).await?
        {
            end = Err(Aborted::default());
        }
        if end.is_err() {
            release(registers, txn, voters).await;
        }
        Ok(end)
    }
}

async fn compare(registers: &impl Registers, seen: &[(Key, u64)]) -> Result<(), Aborted> {
    let keys: Vec<Key> = seen.iter().map(|(key, _)| key.clone()).collect();
    let answers = step_all(registers, &keys, |_| TxnStep::Peek { value: false }).await;
    let mut aborted: Option<Aborted> = None;
    for ((key, seen), answer) in seen.iter().zip(answers) {
        if !matches!(&answer, KeyAnswer::Txn(TxnReply::Peeked(it)) if it.fingerprint == *seen) {
            aborted.get_or_insert_default().add(key.clone(), answer);
        }
    }
    aborted.map_or(Ok(()), Err)
}

/// Commits at the primary key. Returns false if recovery has aborted the attempt first.
pub(super) async fn commit_at(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    sent: WallMillis,
) -> Outcome<bool> {
    for tries in 1.. {
        match decide(registers, txn, primary, true).await {
            // An earlier request may have committed, and recovery may have removed the marker.
            Some(false) if tries > 1 && since(registers, sent) >= MARKER_RETENTION => {
                return Err(PAUSED);
            }
            Some(committed) => return Ok(committed),
            None if registers.back_off(tries).await => {}
            None => break,
        }
    }
    Err(UNDECIDED)
}
