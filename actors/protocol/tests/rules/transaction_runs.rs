//! Runs: batches whose commands execute in their votes.
//!
//! Each rule has a fixed schedule, which is played twice. In its negative control, the keys answer
//! as if the rule were missing. A round asks the primary key `z` first, and then the others in order.

use crate::scripted_keys::{Scenario, blind_request, request};
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    dispatch::{
        events,
        run::{RunCommand, RunReply, RunStep, Scope},
    },
    exec_arguments,
    frame::Frame,
    operation::{Command, Reply, TxnReply, TxnStep, TypedCommand},
    value::{
        Datum, Key,
        intent::{Intent, TxnId},
    },
};
use simpledynamo_protocol::transaction::{KeyAnswer, TxnBody, TxnRequest, resolve};
use std::{
    cell::Cell,
    pin::pin,
    sync::Arc,
    task::{Context as Poller, Waker},
};

const FIRST: TxnId = TxnId(0, 1);
const OTHER: TxnId = TxnId(1, 0);
const ABSENT: KeyAnswer = KeyAnswer::Txn(TxnReply::Found { datum: None, version: 0 });

/// `schedule` gets a label such as `VOTE a 2`, for the second such request to the key `a`.
fn scene(schedule: impl Fn(&Scenario, &str, &Command) -> Option<KeyAnswer> + 'static) -> Scenario {
    let labeled = move |keys: &Scenario, key: &Key, command: &Command| {
        let key = String::from_utf8_lossy(key);
        let count = steps(keys, &key).iter().filter(|it| **it == command.name()).count();
        schedule(keys, &format!("{} {key} {count}", command.name()), command)
    };
    Scenario { is_run: true, schedule: Some(Box::new(labeled)), ..Scenario::default() }
}

fn steps(keys: &Scenario, key: &str) -> Vec<&'static str> {
    keys.requests.borrow().iter().filter(|it| it.1 == Key::from(key)).map(|it| it.0).collect()
}

fn words(line: &'static str) -> Vec<Bytes> {
    line.split(' ').map(Bytes::from).collect()
}

fn call(line: &'static str) -> Arc<TxnRequest> {
    request(words(line), 0)
}

fn multi(lines: &'static str) -> Arc<TxnRequest> {
    request(exec_arguments(&[], &Vec::from_iter(lines.split(';').map(words))), 0)
}

fn script(text: &'static str, key: &'static str) -> Arc<TxnRequest> {
    request(["EVAL", text, "1", key].map(Bytes::from).to_vec(), 0)
}

fn show(frame: Frame) -> String {
    match frame {
        Frame::Array(parts) => Vec::from_iter(parts.into_iter().map(show)).join(" "),
        Frame::Int(number) => number.to_string(),
        Frame::Bulk(value) => String::from_utf8_lossy(&value).into_owned(),
        Frame::Error(text) => text.split(' ').next().unwrap().to_owned(),
        other => format!("{other:?}"),
    }
}

fn play(keys: &Scenario, lines: &'static str) -> String {
    show(Frame::Array(keys.run_batch(&Vec::from_iter(lines.split(';').map(call)))))
}

/// Executes another client's single command.
fn ask(keys: &Scenario, line: &'static str) -> String {
    let args = words(line);
    show(keys.apply(Key::from(&args[1][..]), &Command::Call(TypedCommand::new(&args, 0))).into())
}

fn recover(keys: &Scenario) {
    let primary = Key::from("z");
    let task = pin!(resolve(keys, FIRST, &primary, &[]));
    assert!(task.poll(&mut Poller::from_waker(Waker::noop())).is_ready());
}

fn other_intent(listed: &[&str]) -> Intent {
    let keys = Vec::from_iter(listed.iter().copied().map(Key::from));
    Intent { txn: OTHER, primary: keys[0].clone(), keys, write: None, finished: false }
}

/// Returns whether an absent key votes for another transaction.
fn other_votes(keys: &Scenario, key: &str, listed: &[&str], value: Option<&str>) -> bool {
    let write = value.map(|value| Datum::Live { value: value.into(), expires_at: None });
    let vote = TxnStep::Vote { intent: Intent { write, ..other_intent(listed) }, seen: 0 };
    keys.apply(key.into(), &vote.into()) == Reply::from(yes(false))
}

fn yes(finished: bool) -> TxnReply {
    TxnReply::Yes { keys: Vec::new(), finished }
}

fn lost() -> Option<KeyAnswer> {
    Some(KeyAnswer::Unknown("UNKNOWN".into()))
}

/// Checks that a batch has the replies and the effects of an ordinary transaction.
fn compare(requests: &[Arc<TxnRequest>]) -> Scenario {
    let both = [true, false].map(|is_run| Scenario { is_run, ..Scenario::default() });
    let [run, ordinary] = both.each_ref().map(|keys| {
        ask(keys, "SET expired v PXAT 5");
        ask(keys, "SETRANGE long 99999 v");
        keys.clock.set(10);
        let replies = Vec::from_iter(keys.run_batch(requests).into_iter().map(Reply::from));
        let named = requests.iter().flat_map(|it| it.keys.clone());
        (replies, Vec::from_iter(named.map(|key| keys.apply(key, &Command::Get))))
    });
    assert_eq!(run, ordinary);
    let [keys, _] = both;
    keys
}

#[test]
fn commands_of_every_divisible_kind_execute_in_their_votes() {
    let limiter =
        "local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 9) return n";
    let keys = compare(&[
        call("GET cache"),
        call("GET expired"),
        script(limiter, "rate"),
        call("INCR rate"),
        call("LPOP rate"),
        multi("HINCRBY views n 5;HSET seen at 7;INCR views;HGETALL views"),
        call("SETEX session 60 v"),
        multi("EXPIRE session 3600;TTL session"),
        blind_request(vec!["a".into(), "b".into()], TxnBody::SetAll(vec!["1".into(), "2".into()])),
        blind_request(vec!["b".into(), "c".into()], TxnBody::DeleteAll),
        call("MGET a b views a"),
        call("EXISTS a b a cache"),
    ]);
    assert_eq!(keys.executions.get(), 0, "the batch has fallen back");
    assert_eq!(steps(&keys, "cache"), ["LOOK", "LOOK"]);
    assert_eq!(steps(&keys, "c"), ["VOTE", "LOOK"]);
    assert_eq!(steps(&keys, "expired"), ["LOOK", "VOTE", "APPLY"]);
    assert_eq!(steps(&keys, "views"), ["VOTE", "FINISH"]);
    assert_eq!(steps(&keys, "rate"), ["VOTE", "APPLY"]);
}

#[test]
fn other_commands_send_their_batch_to_an_ordinary_transaction() {
    let watched = WatchedKey { database: None, key: "a".into(), version: 0 };
    for other in [
        script("return redis.call('INCR', 'c')", "b"),
        script("return redis.call('TIME')", "b"),
        multi("INCR b;SETEX c 60 v"),
        request(exec_arguments(&[watched], &[words("INCR a")]), 0),
        call("RENAME a b"),
        call("GET long"),
        call("GETDEL long"),
    ] {
        let keys = compare(&[call("INCR a"), Arc::clone(&other), call("INCR z")]);
        assert!(keys.executions.get() > 0, "{:?}", other.body);
    }
}

#[test]
fn a_key_votes_for_no_failed_part_and_no_nested_step() {
    let step = |command, scope| {
        let commands = vec![RunCommand { command, scope }];
        RunStep { intent: other_intent(&["a"]), commands, reply_bytes_max: 999 }.command()
    };
    for (command, scope, votes) in [
        (Command::IncrBy(1), Scope::Whole, true),
        (Command::IncrBy(1), Scope::Part, false),
        (TxnStep::Settle(FIRST).into(), Scope::Whole, false),
        (step(Command::Del, Scope::Whole), Scope::Whole, false),
    ] {
        let keys = Scenario::default();
        ask(&keys, "SET a text");
        assert_eq!(RunReply::of(&keys.apply("a".into(), &step(command, scope))).is_some(), votes);
    }
}

/// Another client writes `b` and then misses the write of `c`, so the batch must see its write.
#[test]
fn unchanged_keys_are_confirmed_after_all_votes_and_wait_for_write_intents() {
    for (last_vote, is_intent) in [("VOTE c 1", false), ("VOTE c 2", false), ("VOTE c 1", true)] {
        for (is_broken, replies) in [(false, "1 1 1"), (true, "1 Nil 1")] {
            let keys = scene(move |keys, label, _| {
                if label == last_vote {
                    if is_intent {
                        assert!(other_votes(keys, "b", &["b"], Some("1")));
                    } else {
                        assert_eq!(ask(keys, "INCR b"), "1");
                    }
                    assert_eq!(ask(keys, "GET c"), "Nil");
                } else if label == "VOTE c 1" {
                    return Some(KeyAnswer::Txn(TxnReply::Busy {
                        txn: OTHER,
                        primary: "c".into(),
                    }));
                }
                (is_broken && label == "LOOK b 2").then_some(ABSENT)
            });
            assert_eq!(play(&keys, "INCR c;GET b;INCR z"), replies, "{last_vote}, {is_intent}");
        }
    }
}

#[test]
fn all_unchanged_keys_are_confirmed_again_after_a_further_vote() {
    for (is_broken, replies) in [(false, "1 1 1"), (true, "1 Nil 1")] {
        let keys = scene(move |keys, label, _| {
            match label {
                "LOOK c 1" => assert_eq!(ask(keys, "INCR c"), "1"),
                "VOTE c 2" => assert_eq!([ask(keys, "INCR b"), ask(keys, "TTL c")], ["1", "-1"]),
                _ => {}
            }
            (is_broken && label == "LOOK b 3").then_some(ABSENT)
        });
        assert_eq!(play(&keys, "EXPIRE c 60;GET b;INCR z"), replies);
    }
}

#[test]
fn an_old_read_is_not_confirmed_because_its_version_may_have_returned() {
    for (noticed_millis, replies) in [(200_000, "1 7 1"), (0, "1 1 1")] {
        let keys = scene(move |keys, label, _| {
            if label == "VOTE c 1" {
                keys.rows.borrow_mut().remove(&Key::from("b"));
                ask(keys, "SET b 7");
                keys.clock.set(noticed_millis);
            }
            None
        });
        ask(&keys, "SET b 1");
        assert_eq!(play(&keys, "INCR c;GET b;INCR z"), replies);
    }
}

#[test]
fn a_value_that_expires_before_its_confirmation_is_deleted() {
    let keys = Scenario { is_run: true, latency: 10, ..Scenario::default() };
    ask(&keys, "SET b 1 PXAT 15");
    assert_eq!(play(&keys, "GET b;INCR z"), "Nil 1");
    assert_eq!(steps(&keys, "b"), ["LOOK", "LOOK", "VOTE", "APPLY"]);
}

#[test]
fn the_primary_key_lists_the_unchanged_keys() {
    for (is_broken, replies) in [(false, "1 Nil 1"), (true, "2 Nil 2")] {
        let keys = scene(move |keys, label, command| match label {
            "VOTE z 1" if is_broken => {
                let mut step = RunStep::of(command).unwrap();
                step.intent.keys.retain(|key| *key != Key::from("b"));
                Some(KeyAnswer::Reply(keys.apply("z".into(), &step.command())))
            }
            "LOOK b 2" => {
                recover(keys);
                Some(KeyAnswer::NotApplied("BUSY".into()))
            }
            _ => None,
        });
        assert_eq!(play(&keys, "INCR a;GET b;INCR z"), replies);
    }
}

#[test]
fn the_commit_at_the_primary_key_precedes_the_replies() {
    for (is_broken, stored) in [(false, "1"), (true, "Nil")] {
        let keys = scene(move |keys, label, _| {
            if label != "FINISH z 1" {
                return None;
            }
            recover(keys);
            is_broken.then(|| KeyAnswer::Txn(yes(true)))
        });
        assert_eq!(play(&keys, "INCR a;GET b;INCR z"), "1 Nil 1");
        assert_eq!(ask(&keys, "GET a"), stored);
    }
}

/// The other transaction reads `a` and writes `b`, so at most one of the two may commit.
#[test]
fn a_vote_waits_for_read_intents() {
    for is_broken in [false, true] {
        let keys = scene(move |keys, label, _| {
            if is_broken && label == "VOTE a 1" {
                keys.apply("a".into(), &TxnStep::Finish { txn: OTHER, committed: false }.into());
            }
            None
        });
        assert!(other_votes(&keys, "a", &["a", "b"], None));
        assert_eq!(play(&keys, "INCR a;GET b;INCR z"), "1 Nil 1");
        assert_eq!(other_votes(&keys, "b", &["a", "b"], Some("1")), is_broken);
    }
}

#[test]
fn a_batch_with_lost_replies_is_repeated_only_after_an_abort_at_the_primary_key() {
    // The controls hide the commit marker, or the pause in which it was removed.
    for (event, replies, stored) in [
        ("no recovery", "NOQUORUM 1", "Nil 1"),
        ("marker", "UNKNOWN UNKNOWN", "1 1"),
        ("hidden marker", "NOQUORUM 2", "1 2"),
        ("pause", "UNKNOWN UNKNOWN", "1 1"),
        ("hidden pause", "NOQUORUM 2", "1 2"),
    ] {
        let keys = scene(move |keys, label, command| match label {
            "VOTE a 1" => {
                keys.apply("a".into(), command);
                if event != "no recovery" {
                    recover(keys);
                }
                if event.ends_with("pause") {
                    keys.apply("z".into(), &TxnStep::Forget(FIRST).into());
                }
                keys.clock.set(if event == "pause" { 600_000 } else { 0 });
                lost()
            }
            // Recovery has sent the first two.
            "FINISH z 3" if event == "hidden marker" => Some(KeyAnswer::Txn(yes(false))),
            _ => None,
        });
        assert_eq!(play(&keys, "INCR a;INCR z"), replies, "{event}");
        assert_eq!(play(&keys, "GET a;GET z"), stored, "{event}");
    }
}

#[test]
fn a_silent_primary_key_stores_a_no_vote_before_the_batch_is_repeated() {
    for (is_broken, replies) in [(false, "1 NOQUORUM"), (true, "2 NOQUORUM")] {
        let delayed: Cell<Option<Command>> = Cell::default();
        let keys = scene(move |keys, label, command| match label {
            "VOTE z 1" => {
                delayed.set(Some(command.clone()));
                lost()
            }
            "SETTLE z 1" if is_broken => Some(KeyAnswer::Txn(TxnReply::No)),
            "FINISH a 1" => {
                keys.apply("z".into(), &delayed.take().unwrap());
                recover(keys);
                None
            }
            _ => None,
        });
        assert_eq!(play(&keys, "INCR a;INCR z"), replies);
    }
}

#[test]
fn a_run_with_a_read_aborts_without_its_primary_key() {
    let keys = || scene(|_, label, _| lost().filter(|_| label.contains(" z ")));
    assert_eq!(play(&keys(), "INCR a;GET b;INCR z"), "1 Nil NOQUORUM");
    assert_eq!(play(&keys(), "INCR a;INCR z"), "UNKNOWN UNKNOWN");
}

#[test]
fn the_keys_of_a_transaction_expire_together() {
    for (is_broken, replies) in [(false, "Nil Nil"), (true, "Nil v")] {
        let keys = scene(move |keys, label, command| match label {
            "VOTE z 1" if is_broken => {
                let mut step = RunStep::of(command).unwrap();
                step.commands[0].scope = Scope::Part;
                Some(KeyAnswer::Reply(keys.apply("z".into(), &step.command())))
            }
            "VOTE a 1" => {
                keys.clock.set(100);
                None
            }
            _ => None,
        });
        ask(&keys, "SET a v PXAT 100");
        ask(&keys, "SET z v PXAT 100");
        assert_eq!(show(Frame::Array(keys.run_batch(&[multi("GET a;GET z")]))), replies);
    }
}

#[test]
fn a_vote_reports_keyspace_events() {
    let keys = Scenario { is_run: true, ..Scenario::default() };
    let mut replies = keys.run_batch(&[request(events::wrap(&words("INCR a")), 0), call("GET b")]);
    let (reply, reported) = events::split(replies.remove(0)).unwrap();
    assert_eq!((reply, keys.executions.get()), (Frame::Int(1), 0));
    assert!(reported.iter().any(|event| event.name == "incrby"));
}
