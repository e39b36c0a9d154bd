//! Scripted schedules for the time between a transaction's reads and its votes: a tombstone is
//! collected, the router is paused, the clock advances.

use crate::scripted_keys::{Fingerprints, Scenario, request};
use simpledynamo_data::{
    exec_arguments,
    frame::Frame,
    operation::TxnStep,
    value::intent::{Intent, LockedKey, TxnId},
};
use simpledynamo_protocol::{
    command::Command,
    record::{Datum, Key},
    transaction::{READ_AGE_MAX, recover},
};
use std::{
    pin::pin,
    task::{Context as Poller, Waker},
};

impl Scenario {
    /// Increments `n` and then applies `second`, so that `n` has version 2.
    fn with_counter(fingerprints: Fingerprints, second: Command) -> Scenario {
        let scenario = Scenario { fingerprints, ..Scenario::default() };
        scenario.apply("n".into(), &Command::IncrBy(1));
        scenario.apply("n".into(), &second);
        scenario
    }

    /// Removes the record of `n`, and then writes `n` twice: version 2 again, with the value 100.
    fn collect_and_rewrite(&self) {
        self.rows.borrow_mut().remove(&Key::from("n"));
        for _ in 0..2 {
            self.apply("n".into(), &Command::IncrBy(50));
        }
    }

    /// Runs `command` and an increment of another key as one transaction. Returns the first reply.
    fn transact(&self, command: &[&'static str]) -> Frame {
        let command = command.iter().map(|arg| (*arg).into()).collect();
        let args = exec_arguments(&[], &[command, vec!["INCR".into(), "other".into()]]);
        self.run_batch(&[request(args, 0)]).remove(0).into_parts().unwrap().remove(0)
    }
}

#[test]
fn a_vote_distinguishes_a_tombstone_from_a_later_state_with_the_same_version() {
    for (fingerprints, count) in [(Fingerprints::Compared, 101), (Fingerprints::Ignored, 1)] {
        let scenario = Scenario::with_counter(fingerprints, Command::Del);
        scenario.after_reads.set(Some(Scenario::collect_and_rewrite));
        assert_eq!(scenario.transact(&["INCR", "n"]), Frame::Int(count));
    }
}

#[test]
fn a_router_that_was_paused_reads_again() {
    let noticed: fn(&Scenario) = |scenario| {
        scenario.collect_and_rewrite();
        scenario.clock.set(u64::try_from(READ_AGE_MAX.as_millis()).unwrap());
    };
    // The second case is the negative control: the router's clock does not show the pause, so the
    // router does not read again, and two writes are lost.
    for (pause, count) in [(noticed, 101), (Scenario::collect_and_rewrite, 3)] {
        let scenario = Scenario::with_counter(Fingerprints::Compared, Command::IncrBy(1));
        scenario.after_reads.set(Some(pause));
        assert_eq!(scenario.transact(&["INCR", "n"]), Frame::Int(count));
    }
}

#[test]
fn the_time_of_a_transaction_is_taken_after_its_reads() {
    let scenario = Scenario::default();
    scenario.after_reads.set(Some(|scenario| scenario.clock.set(7_000)));
    assert_eq!(
        scenario.transact(&["TIME"]),
        Frame::Array(vec![Frame::text("7"), Frame::text("0")])
    );
}

#[test]
fn a_script_may_derive_a_key_name_from_the_time() {
    let scenario = Scenario { latency: 1, ..Scenario::default() };
    let script = "return redis.call('INCR', 'at:' .. redis.call('TIME')[2])";
    assert_eq!(scenario.transact(&["EVAL", script, "0"]), Frame::Int(1));
}

#[test]
fn a_refusal_that_was_never_chosen_does_not_remove_a_commit_marker() {
    let (scenario, key) = (Scenario::default(), Key::from("n"));
    let (committed, refused) = (TxnId(1, 1), TxnId(1, 2));
    let (primary, keys) = (key.clone(), vec![key.clone()]);
    let intent = Intent { txn: committed, primary, keys, write: None, finished: false };
    scenario.apply(key.clone(), &TxnStep::Vote { intent, seen: 0 }.into());
    scenario.apply(key.clone(), &TxnStep::Finish { txn: committed, committed: true }.into());
    let (datum, intents) = (Datum::Tombstone { at: 0 }, Vec::new());
    let local = LockedKey { datum, written: 0, intents, refused: vec![committed, refused] };
    for txn in local.txns() {
        let recovery = pin!(recover(&scenario, &key, &local, txn));
        assert!(recovery.poll(&mut Poller::from_waker(Waker::noop())).is_ready());
    }
    assert_eq!(scenario.scheduled.take(), [refused]);
}
