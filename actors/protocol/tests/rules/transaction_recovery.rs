//! The keys that a recovery reports as locked when some of its requests are lost.

use crate::scripted_keys::Scenario;
use simpledynamo_data::{
    operation::{Command, TxnStep},
    value::{
        Key,
        intent::{ANY_VERSION, Intent, TxnId},
    },
};
use simpledynamo_protocol::transaction::{KeyAnswer, resolve};
use std::{
    pin::pin,
    task::{Context as Poller, Poll, Waker},
};

const ATTEMPT: TxnId = TxnId(0, 4);

/// Locks the keys `a`, `b` and the primary key `p`, and recovers `txn` for a request to `a`. Each of
/// `lost` is a key with the number of a `FINISH` that does not reach it.
fn locked_after(txn: TxnId, lost: &'static [(&str, usize)]) -> Vec<Key> {
    let count = |keys: &Scenario, key: &str| {
        keys.requests.borrow().iter().filter(|it| **it == ("FINISH", key.into())).count()
    };
    let schedule = move |keys: &Scenario, key: &Key, command: &Command| {
        let is_lost = |(name, number): &(&str, usize)| {
            command.name() == "FINISH" && *key == Key::from(*name) && count(keys, name) == *number
        };
        lost.iter().any(is_lost).then(|| KeyAnswer::Unknown("UNKNOWN".into()))
    };
    let keys = Scenario { schedule: Some(Box::new(schedule)), ..Scenario::default() };
    let (all, primary) = (["a", "b", "p"].map(Key::from), Key::from("p"));
    for key in &all {
        let listed = if *key == primary { all.to_vec() } else { Vec::new() };
        let intent =
            Intent { txn, primary: primary.clone(), keys: listed, write: None, finished: false };
        keys.apply(key.clone(), &TxnStep::Vote { intent, seen: ANY_VERSION }.into());
    }
    let task = pin!(resolve(&keys, txn, &primary, &all[..1]));
    let Poll::Ready(locked) = task.poll(&mut Poller::from_waker(Waker::noop())) else {
        panic!("nothing here waits")
    };
    assert!(lost.iter().all(|(key, number)| count(&keys, key) >= *number), "{lost:?} is not lost");
    assert!(keys.scheduled.borrow().is_empty(), "the markers must stay after a lost request");
    Vec::from_iter(locked)
}

#[test]
fn an_attempt_keeps_the_keys_that_have_missed_its_outcome() {
    assert_eq!(locked_after(ATTEMPT, &[("b", 1)]), [Key::from("b")]);
    assert_eq!(
        locked_after(ATTEMPT, &[("p", 1)]),
        ["a", "p"].map(Key::from),
        "the outcome is unknown"
    );
}

#[test]
fn the_decision_frees_the_primary_key() {
    assert!(locked_after(ATTEMPT, &[("p", 2)]).is_empty());
}

#[test]
fn either_release_frees_a_reserved_key() {
    let reservation = ATTEMPT.reservation();
    assert!(locked_after(reservation, &[("a", 1)]).is_empty());
    assert!(locked_after(reservation, &[("a", 2)]).is_empty());
    assert_eq!(
        locked_after(reservation, &[("a", 1), ("a", 2), ("b", 1)]),
        ["a", "b"].map(Key::from)
    );
}
