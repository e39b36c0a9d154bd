//! Completion: the router of a committed attempt applies its intents and removes its markers.
//!
//! The first round leaves a commit marker at the primary key. The other keys are *deferred* to a
//! second round, in which they need no marker, and so no third write to remove it. A key for which
//! other transactions wait joins the first round instead, and gets a marker.

use super::{KeyAnswer, Registers, step_all};
use simpledynamo_data::value::field_expiry::Expirations;
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::{Key, intent::TxnId},
};

/// A committed attempt whose intents have not all been applied yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommittedTxn {
    txn: TxnId,
    /// The keys of the first round, starting with the primary key.
    marked: Vec<Key>,
    /// The keys of the second round, sorted.
    deferred: Vec<Key>,
    reserved: Vec<Key>,
    /// Whether the primary key has its commit marker already.
    pub(super) is_primary_finished: bool,
    /// The keys that the attempt has found expired. Its router must report them.
    pub expirations: Expirations,
}

impl CommittedTxn {
    /// `keys` has the primary key and then the others, which are sorted like `reserved`.
    pub(super) fn new(txn: TxnId, keys: Vec<Key>, reserved: Vec<Key>) -> Self {
        let primary = keys.first().cloned();
        // A reserved key is contended, and the first round writes it anyway.
        let (deferred, marked) = keys
            .into_iter()
            .partition(|key| Some(key) != primary.as_ref() && reserved.binary_search(key).is_err());
        CommittedTxn {
            txn,
            marked,
            deferred,
            reserved,
            is_primary_finished: false,
            expirations: Vec::new(),
        }
    }

    /// Moves the hot keys to the first round.
    pub fn expedite(&mut self, is_hot: impl Fn(&Key) -> bool) {
        self.marked.extend(self.deferred.extract_if(.., |key| is_hot(key)));
    }

    /// Whether the key stays locked until [`finish_deferred`].
    #[must_use]
    pub fn defers(&self, key: &Key) -> bool {
        self.deferred.binary_search(key).is_ok()
    }

    #[must_use]
    pub fn key_count(&self) -> usize {
        self.marked.len() + self.deferred.len()
    }
}

/// Applies a committed attempt's intents at all its keys, and schedules the removal of its commit
/// markers. Only the router that executed the attempt may call this: other nodes cannot know
/// whether that router still needs the markers.
pub async fn finish(registers: &impl Registers, committed: &CommittedTxn) {
    if finish_marked(registers, committed).await {
        finish_deferred(registers, committed).await;
    }
}

/// The first round of [`finish`]. Returns whether all its keys have answered.
pub async fn finish_marked(registers: &impl Registers, committed: &CommittedTxn) -> bool {
    let CommittedTxn { txn, marked, reserved, is_primary_finished, .. } = committed;
    let mut unfinished: Vec<_> =
        marked.iter().skip(usize::from(*is_primary_finished)).cloned().collect();
    for tries in 1.. {
        // Release the reservation in the same round, so that each key needs only one write.
        let put = unfinished.iter().map(|key| (key, *txn, true));
        let drop = reserved.iter().filter(|_| tries == 1);
        let drop = drop.map(|key| (key, txn.reservation(), false));
        let step = |(key, txn, committed): (&Key, _, _)| {
            (Key::clone(key), TxnStep::Finish { txn, committed }.into())
        };
        let answers = registers.execute_all(put.chain(drop).map(step).collect()).await;
        unfinished = without_answer(unfinished, &answers);
        if unfinished.is_empty() || !registers.back_off(tries).await {
            break;
        }
    }
    unfinished.is_empty()
}

/// The second round of [`finish`]. It requires that [`finish_marked`] has returned true.
pub async fn finish_deferred(registers: &impl Registers, committed: &CommittedTxn) {
    let CommittedTxn { txn, marked, deferred, .. } = committed;
    let (mut unfinished, mut tries) = (deferred.clone(), 0);
    while !unfinished.is_empty() {
        if tries > 0 && !registers.back_off(tries).await {
            return;
        }
        let answers = step_all(registers, &unfinished, |_| TxnStep::Apply(*txn)).await;
        (unfinished, tries) = (without_answer(unfinished, &answers), tries + 1);
    }
    // Every key has applied its intent, so recovery no longer needs the commit markers.
    registers.forget_soon(*txn, marked);
}

/// Asks the primary key to commit or abort an attempt. The first such request to arrive decides.
/// Returns whether the key has a commit marker, or `None` if it did not answer.
pub(super) async fn decide(
    registers: &impl Registers,
    txn: TxnId,
    primary: &Key,
    committed: bool,
) -> Option<bool> {
    let command = (primary.clone(), TxnStep::Finish { txn, committed }.into());
    match registers.execute_all(vec![command]).await.pop()? {
        KeyAnswer::Txn(TxnReply::Yes { finished, .. }) => Some(finished),
        _ => None,
    }
}

/// Removes the refusals and commit markers of attempts. Returns the pairs that got no answer.
pub async fn forget(registers: &impl Registers, markers: Vec<(Key, TxnId)>) -> Vec<(Key, TxnId)> {
    let to_command = |(key, txn): &(Key, TxnId)| (key.clone(), TxnStep::Forget(*txn).into());
    let answers = registers.execute_all(markers.iter().map(to_command).collect()).await;
    without_answer(markers, &answers)
}

fn without_answer<T>(items: Vec<T>, answers: &[KeyAnswer]) -> Vec<T> {
    let is_step_reply = |answer: &KeyAnswer| matches!(answer, KeyAnswer::Txn(_));
    items
        .into_iter()
        .zip(answers)
        .filter(|(_, answer)| !is_step_reply(answer))
        .map(|(one, _)| one)
        .collect()
}
