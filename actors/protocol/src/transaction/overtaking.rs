//! Starvation of reads: a read need not wait for an intent that was stored after the read began.
//!
//! The runs of a pipeline lock a key again as they unlock it, so a retry never finds it free. A key
//! has one write intent at most. If a read has met one attempt and then finds the intent of another,
//! the key had no write intent at some moment in between. Its committed contents are those of that
//! moment, and the read takes effect then.

use super::{Conflict, KeyAnswer, Registers, step_all};
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{Datum, Key, intent::TxnId},
};
use std::collections::BTreeMap;

/// The attempt that has first blocked each key of a read.
#[derive(Default)]
pub(super) struct FirstConflicts(BTreeMap<Key, TxnId>);

impl FirstConflicts {
    /// Reads the keys that a later attempt blocks. Returns their committed contents and versions, and
    /// removes their conflicts.
    pub(super) async fn overtake(
        &mut self,
        registers: &impl Registers,
        conflicts: &mut Vec<Conflict>,
    ) -> BTreeMap<Key, (Datum, u64)> {
        let is_later = |it: &&Conflict| *self.0.entry(it.key.clone()).or_insert(it.txn) != it.txn;
        let keys = Vec::from_iter(conflicts.iter().filter(is_later).map(|it| it.key.clone()));
        let mut found = BTreeMap::new();
        if keys.is_empty() {
            return found;
        }
        let answers = step_all(registers, &keys, |_| TxnStep::Inspect).await;
        for (key, answer) in keys.into_iter().zip(answers) {
            // A key without transaction state does not report its version, and is read again.
            if let KeyAnswer::Txn(TxnReply::Inspected {
                datum: Some(Datum::Locked(locked)), ..
            }) = answer
                && !locked
                    .intents
                    .iter()
                    .any(|it| !it.finished && self.0.get(&key) == Some(&it.txn))
            {
                found.insert(key, (locked.datum.clone(), locked.written));
            }
        }
        conflicts.retain(|conflict| !found.contains_key(&conflict.key));
        found
    }
}
