//! In-doubt transactions: decides the attempts that a cut has interrupted, as recovery would.

use crate::record::{Datum, Key};
use simpledynamo_data::{
    dispatch::run::nonvoter,
    value::intent::{Intent, TxnId},
};
use std::collections::BTreeMap;

/// One record of each key. `None` stands for a key without a record.
pub(super) type KeyStates = BTreeMap<Key, Option<Datum>>;

fn intents(datum: Option<&Datum>) -> &[Intent] {
    match datum {
        Some(Datum::Locked(locked)) => &locked.intents,
        _ => &[],
    }
}

/// The yes votes whose outcome the key has not learned. Reservations decide nothing.
fn open_intents(datum: Option<&Datum>) -> impl Iterator<Item = &Intent> {
    intents(datum).iter().filter(|intent| !intent.finished && !intent.txn.is_reservation())
}

/// Whether the key has voted yes on an attempt, and has not learned its outcome.
#[must_use]
pub fn is_in_doubt(datum: &Datum) -> bool {
    open_intents(Some(datum)).next().is_some()
}

/// The keys that `states` lacks, although an outcome depends on them.
pub(super) fn missing_keys(states: &KeyStates) -> Vec<Key> {
    let open = states.values().flat_map(|datum| open_intents(datum.as_ref()));
    let named = open.flat_map(|intent| intent.keys.iter().chain([&intent.primary]));
    let nonvoter = nonvoter();
    named.filter(|key| **key != nonvoter && !states.contains_key(*key)).cloned().collect()
}

/// The key's intent or commit marker for an attempt.
fn vote_of<'a>(states: &'a KeyStates, key: &Key, txn: TxnId) -> Option<&'a Intent> {
    intents(states.get(key)?.as_ref()).iter().find(|intent| intent.txn == txn)
}

/// An attempt is committed if its primary key has a commit marker, or all its keys have voted yes.
fn is_committed(states: &KeyStates, Intent { txn, primary, .. }: &Intent) -> bool {
    vote_of(states, primary, *txn).is_some_and(|primary| {
        primary.finished || primary.keys.iter().all(|key| vote_of(states, key, *txn).is_some())
    })
}

/// Applies the intents of committed attempts, and discards the others. `states` must have no
/// [`missing_keys`].
pub(super) fn resolve(states: &KeyStates) -> impl Iterator<Item = (&Key, Option<Datum>)> {
    let mut outcomes = BTreeMap::new();
    states.iter().map(move |(key, datum)| {
        let write = open_intents(datum.as_ref()).find_map(|intent| {
            let write = intent.write.as_ref()?;
            let outcome = outcomes.entry(intent.txn);
            outcome.or_insert_with(|| is_committed(states, intent)).then_some(write)
        });
        (key, write.or(datum.as_ref().map(Datum::committed)).cloned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_data::value::intent::LockedKey;

    #[test]
    fn a_cut_aborts_an_undecided_run_without_reading_its_nonvoter() {
        let primary = Key::from("a");
        let keys = vec![primary.clone(), nonvoter()];
        let intent = Intent { txn: TxnId(0, 1), primary, keys, write: None, finished: false };
        let locked = LockedKey {
            datum: Datum::Tombstone { at: 0 },
            written: 0,
            intents: vec![intent.clone()],
            refused: Vec::new(),
        };
        let states = KeyStates::from([(Key::from("a"), Some(Datum::Locked(locked.into())))]);
        assert!(missing_keys(&states).is_empty());
        assert!(!is_committed(&states, &intent));
    }
}
