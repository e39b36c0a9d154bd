//! Reservations that their transactions have left behind.

use simpledynamo_actors::harness::{Config, Failure, Sim, ms};
use simpledynamo_data::{
    operation::TxnStep,
    value::{
        Datum, Key,
        intent::{ANY_VERSION, Intent, TxnId},
    },
};
use simpledynamo_protocol::ring::NodeId;

/// Counts the keys that have an intent at any replica.
fn locked(t: &Sim, keys: &[Key]) -> usize {
    let is_locked = |key: &&Key| {
        let mut records = t.ids().into_iter().filter_map(|node| t.stored_key(node, key));
        records.any(|record| matches!(record.datum, Datum::Locked(it) if !it.intents.is_empty()))
    };
    keys.iter().filter(is_locked).count()
}

#[test]
fn the_sweep_releases_a_reservation_whose_primary_key_is_free() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    t.advance(ms(2_000))?;
    let keys = Vec::from_iter((0..50).map(|number| Key::from(format!("k{number}").as_str())));
    for key in &keys {
        let (txn, primary) = (TxnId(1, 4).reservation(), "released".into());
        let intent = Intent { txn, primary, keys: Vec::new(), write: None, finished: false };
        t.ask_key(NodeId(5554), key.clone(), TxnStep::Vote { intent, seen: ANY_VERSION }.into())?;
    }
    assert_eq!(locked(&t, &keys), keys.len());
    // A visit begins within 10 s, and waits 5 s for the transaction and 1 s for a draft.
    t.advance(ms(20_000))?;
    assert_eq!(locked(&t, &keys), 0);
    Ok(())
}
