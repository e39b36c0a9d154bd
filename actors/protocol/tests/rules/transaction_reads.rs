//! Scripted schedules for the time between a transaction's reads and its votes: a tombstone is
//! collected, the router is paused, the clock advances.

use bytes::Bytes;
use simpledynamo_data::{
    commands::execution::STEPS_OFFLOADED,
    exec_arguments,
    frame::Frame,
    operation::{TxnReply, TxnStep},
    value::{
        database::Database,
        intent::{Intent, LockedKey, TxnId, is_tombstone_fingerprint},
    },
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply, apply},
    record::{Datum, Key},
    time::{Now, Time},
    transaction::{
        KeyAnswer, READ_AGE_MAX, Registers, TxnOutput, TxnWork, execute, finish, recover,
    },
};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    task::{Context as Poller, Poll, Waker},
};

/// How a key's coordinator treats a tombstone's fingerprint (version and deletion time) in a vote.
#[derive(Clone, Copy, Default, PartialEq)]
enum Fingerprints {
    #[default]
    Compared,
    /// Negative control: only the version is compared.
    Ignored,
    /// The coordinator runs an older release, which refuses fingerprints.
    Refused,
}

/// Registers that answer immediately.
#[derive(Default)]
struct Scenario {
    rows: RefCell<BTreeMap<Key, (Option<Datum>, u64)>>,
    clock: Cell<u64>,
    last_id: Cell<u64>,
    fingerprints: Fingerprints,
    /// Milliseconds that each round of requests takes.
    latency: u64,
    /// Attempts whose cleanup was scheduled.
    scheduled: RefCell<Vec<TxnId>>,
    /// Runs once, after the transaction's first reads.
    after_reads: Cell<Option<fn(&Scenario)>>,
}

impl Scenario {
    /// Increments `n` and then applies `second`, so that `n` has version 2.
    fn with_counter(fingerprints: Fingerprints, second: Command) -> Scenario {
        let scenario = Scenario { fingerprints, ..Scenario::default() };
        scenario.apply("n".into(), &Command::IncrBy(1));
        scenario.apply("n".into(), &second);
        scenario
    }

    fn apply(&self, key: Key, command: &Command) -> Reply {
        let mut rows = self.rows.borrow_mut();
        let (datum, version) = rows.entry(key).or_default();
        let context = Context { version: *version, ..Context::new(self.clock.get(), 1 << 20) };
        let applied = apply(command, datum.as_ref(), context);
        if let Some(next) = applied.next {
            (*datum, *version) = (Some(next), *version + 1);
        }
        applied.reply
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
        let command: Vec<Bytes> = command.iter().map(|arg| Bytes::from(*arg)).collect();
        let args = exec_arguments(&[], &[command, vec!["INCR".into(), "other".into()]]);
        let keys = [Key::from("n"), Key::from("other")];
        let task = pin!(async {
            let context = Context::new(self.clock.get(), 1 << 20);
            let result = execute(self, &args, Database::ZERO, keys, context, 0).await.unwrap();
            finish(self, &result.committed.unwrap()).await;
            result.reply.into_parts().unwrap().remove(0)
        });
        let Poll::Ready(reply) = task.poll(&mut Poller::from_waker(Waker::noop())) else {
            panic!()
        };
        reply
    }

    fn answer(&self, key: Key, mut command: Command) -> KeyAnswer {
        if let Command::Step(step) = &mut command
            && let TxnStep::Vote { seen, intent } = &mut **step
            && is_tombstone_fingerprint(*seen)
            && !intent.txn.is_reservation()
        {
            match self.fingerprints {
                Fingerprints::Compared => {}
                Fingerprints::Ignored => *seen = 2,
                Fingerprints::Refused => return KeyAnswer::Txn(TxnReply::No),
            }
        }
        let Reply::Txn(reply) = self.apply(key, &command) else { panic!("{command}") };
        KeyAnswer::Txn(*reply)
    }
}

impl Registers for Scenario {
    async fn execute_all(&self, commands: Vec<(Key, Command)>) -> Vec<KeyAnswer> {
        let answers =
            commands.into_iter().map(|(key, command)| self.answer(key, command)).collect();
        self.clock.set(self.clock.get() + self.latency);
        if let Some(event) = self.after_reads.take() {
            event(self);
        }
        answers
    }

    async fn compute(&self, work: TxnWork) -> TxnOutput {
        work.compute(STEPS_OFFLOADED)
    }

    fn new_txn_id(&self) -> TxnId {
        self.last_id.set(self.last_id.get() + 1);
        TxnId(0, self.last_id.get())
    }

    async fn back_off(&self, tries: u32) -> bool {
        tries < 10
    }

    fn now(&self) -> Now {
        Now { mono: Time(0), wall: self.clock.get(), steady: self.clock.get() }
    }

    fn forget_later(&self, txn: TxnId, _: Vec<Key>) {
        self.scheduled.borrow_mut().push(txn);
    }

    fn forget_soon(&self, _: TxnId, _: &[Key]) {}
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
fn a_transaction_commits_at_a_node_without_fingerprint_support() {
    let scenario = Scenario::with_counter(Fingerprints::Refused, Command::Del);
    assert_eq!(scenario.transact(&["INCR", "n"]), Frame::Int(1));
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
