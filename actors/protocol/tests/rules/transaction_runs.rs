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
        run::{RunCommand, RunReply, RunStep, Scope, nonvoter},
    },
    exec_arguments,
    frame::Frame,
    operation::{Command, Reply, TxnReply, TxnStep, TypedCommand},
    value::{
        Datum, Key,
        intent::{Intent, TxnId},
    },
};
use simpledynamo_protocol::transaction::{KeyAnswer, TxnBody, TxnRequest, is_divisible, resolve};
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
    assert_eq!(steps(&keys, "expired"), ["LOOK", "VOTE", "LOOK"], "the step deletes the value");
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
        RunStep { intent: other_intent(&["a"]), commands, reply_bytes_max: 999, command_steps: 0 }
            .command(0)
    };
    for (command, scope, votes) in [
        (Command::IncrBy(1), Scope::Whole, true),
        (Command::IncrBy(1), Scope::Part, false),
        (Command::Call(TypedCommand::new(&words("EXPIRE a 60"), 0)), Scope::Queued, false),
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

/// The keys `a` and `b` expire at 100, just before the named request. A result from before that time
/// is stale, or torn if the keys read their own clocks.
#[test]
fn an_attempt_that_outlasts_an_expiry_aborts() {
    for (lines, late, replies, torn) in [
        ("INCR a;MGET a b", "LOOK b 1", "1 1 Nil", "6 6 5"),
        ("SETNX a new;PERSIST b", "VOTE a 1", "1 0", "1 1"),
        ("SETNX a new;INCR z", "LOOK a 1", "1 1", "0 1"),
    ] {
        for is_broken in [false, true] {
            let keys = scene(move |keys, label, command| {
                if label == late {
                    keys.clock.set(100);
                }
                with_own_clock(keys, label, command)
            });
            let keys = Scenario { is_steady_clock_stopped: is_broken, ..keys };
            ask(&keys, "SET a 5 PXAT 100");
            ask(&keys, "SET b 5 PXAT 100");
            assert_eq!(play(&keys, lines), if is_broken { torn } else { replies }, "{lines}");
        }
    }
}

#[test]
fn a_value_that_expires_before_its_confirmation_is_deleted() {
    let keys = Scenario { is_run: true, latency: 10, ..Scenario::default() };
    ask(&keys, "SET b 1 PXAT 15");
    assert_eq!(play(&keys, "GET b;INCR z"), "Nil 1");
}

#[test]
fn new_and_intermediate_expiries_also_abort_an_attempt() {
    for first in [call("SET lock me NX PX 20"), multi("SET lock me PXAT 20;PERSIST lock")] {
        for (delay, attempts) in [(10, 1), (20, 2)] {
            let keys = scene(move |keys, label, _| {
                (label == "VOTE hot 1").then(|| {
                    keys.clock.set(delay);
                    KeyAnswer::Txn(TxnReply::Busy { txn: OTHER, primary: "hot".into() })
                })
            });
            keys.run_batch(&[call("INCR hot"), Arc::clone(&first)]);
            assert_eq!((keys.last_id.get(), keys.executions.get()), (attempts, 0));
        }
    }
}

#[test]
fn a_hash_with_field_expiries_takes_part_in_no_run() {
    let keys = Scenario::default();
    assert_eq!(play(&keys, "HSET h f v g v;HPEXPIRE h 100 FIELDS 1 f"), "2 1");
    let keys = Scenario { is_run: true, executions: Cell::new(0), ..keys };
    assert_eq!(play(&keys, "HGET h f;INCR z"), "v 1");
    assert!(keys.executions.get() > 0);
}

#[test]
fn a_script_has_only_its_share_of_the_steps_of_a_batch() {
    for (text, falls_back) in [("for i = 1, 100 do end", false), ("for i = 1, 7e4 do end", true)] {
        let keys = Scenario { is_run: true, ..Scenario::default() };
        let mut requests = vec![call("INCR z"); 255];
        requests.push(script(text, "a"));
        keys.run_batch(&requests);
        assert_eq!(keys.executions.get() > 0, falls_back);
    }
}

#[test]
fn a_transaction_that_reads_the_clock_is_divisible_only_on_one_key() {
    for lines in ["EXPIRE a 60;INCR b", "SET a v ex 60;INCR b", "XADD a * f v;INCR b"] {
        assert!(!is_divisible(&[multi(lines)]), "{lines}");
    }
    assert!(is_divisible(&[multi("INCR a;EXPIRE a 60"), multi("SET a EX;XADD b 1-1 f v")]));
}

#[test]
fn recovery_aborts_a_run_although_all_its_keys_have_voted() {
    for (is_broken, replies) in [(false, "NOQUORUM 1"), (true, "NOQUORUM 2")] {
        let keys = scene(move |keys, label, command| match label {
            "VOTE z 1" if is_broken => {
                let mut step = RunStep::of(command).unwrap();
                step.intent.keys.retain(|key| *key != nonvoter());
                Some(KeyAnswer::Reply(keys.apply("z".into(), &step.command(0))))
            }
            "VOTE a 1" => {
                keys.apply("a".into(), command);
                recover(keys);
                lost()
            }
            _ => None,
        });
        assert_eq!(play(&keys, "INCR a;INCR z"), replies);
        assert!(keys.requests.borrow().iter().all(|it| it.1 != nonvoter()));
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
        assert_eq!(play(&keys, "INCR a;INCR z"), "1 1");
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
fn a_run_aborts_without_a_further_request_to_its_silent_primary_key() {
    let keys = scene(|_, label, _| lost().filter(|_| label.contains(" z ")));
    assert_eq!(play(&keys, "INCR a;INCR z"), "1 NOQUORUM");
    assert_eq!(keys.requests.borrow()[2], ("FINISH", Key::from("a")));
}

#[test]
fn a_vote_reports_keyspace_events() {
    let keys = Scenario { is_run: true, ..Scenario::default() };
    let mut replies = keys.run_batch(&[request(events::wrap(&words("INCR a")), 0), call("GET b")]);
    let (reply, reported) = events::split(replies.remove(0)).unwrap();
    assert_eq!((reply, keys.executions.get()), (Frame::Int(1), 0));
    assert!(reported.iter().any(|event| event.name == "incrby"));
}

#[test]
fn an_expiry_that_is_shorter_than_an_attempt_costs_two_attempts() {
    let keys = Scenario { is_run: true, latency: 10, ..Scenario::default() };
    assert_eq!(play(&keys, "SET b 1 PX 1;INCR z"), "Ok 1");
    assert_eq!(keys.last_id.get(), 3, "two runs and an ordinary transaction");
}

/// Negative control: executes a step with the key's own clock.
fn with_own_clock(keys: &Scenario, label: &str, command: &Command) -> Option<KeyAnswer> {
    let key = Key::from(label.split(' ').nth(1)?);
    Some(match keys.apply(key, &RunStep::of(command)?.command(keys.clock.get())) {
        Reply::Txn(reply) => KeyAnswer::Txn(*reply),
        reply => KeyAnswer::Reply(reply),
    })
}

/// The first command of the pipeline executes last.
#[test]
fn the_commands_of_a_run_share_one_clock_reading() {
    for (is_broken, expiries) in [(false, "61000 61100"), (true, "61300 61100")] {
        let keys = scene(move |keys, label, command| {
            if label == "VOTE a 1" {
                keys.clock.set(1_300);
            }
            is_broken.then(|| with_own_clock(keys, label, command))?
        });
        keys.clock.set(1_000);
        play(&keys, "SET a 1 PX 60000;SET z 1 PX 60100");
        assert_eq!([ask(&keys, "PEXPIRETIME a"), ask(&keys, "PEXPIRETIME z")].join(" "), expiries);
    }
}

#[test]
fn a_batch_of_large_values_copies_and_reads_only_some_of_them() {
    let keys = Scenario { is_run: true, ..Scenario::default() };
    let datum = Datum::Live { value: vec![0; 500_000].into(), expires_at: None };
    let renewal = |number: usize| {
        let name = number.to_string();
        keys.rows.borrow_mut().insert(name.as_str().into(), (Some(datum.clone()), 1));
        request(vec!["EXPIRE".into(), name.into(), "9000".into()], 0)
    };
    let replies = keys.run_batch(&Vec::from_iter((0..256).map(renewal)));
    assert_eq!(replies, vec![Frame::Int(1); 17]);
    assert_eq!(keys.requests.borrow().iter().filter(|it| it.0 == "LOOK").count(), 32);
}

/// Replaces the write intent of a key by that of a further attempt, as a pipeline does.
fn hand_over(keys: &Scenario, key: &str, number: u64) {
    keys.apply(key.into(), &TxnStep::Apply(TxnId(1, number - 1)).into());
    let intent = Intent { txn: TxnId(1, number), ..other_intent(&["elsewhere"]) };
    let commands = vec![RunCommand { command: Command::IncrBy(1), scope: Scope::Whole }];
    let step = RunStep { intent, commands, reply_bytes_max: 99, command_steps: 0 };
    keys.apply(key.into(), &step.command(0));
}

#[test]
fn a_key_that_is_never_free_is_read_and_written() {
    for (line, key_after) in [("MGET hot", None), ("RENAME hot moved", Some("moved"))] {
        let number = Cell::new(0);
        let keys = scene(move |keys, label, _| {
            if label.contains(" hot ") {
                hand_over(keys, "hot", number.replace(number.get() + 1) + 1);
            }
            None
        });
        let keys = Scenario { is_run: false, ..keys };
        let reply = play(&keys, line);
        let count = key_after.map_or(reply, |_| ask(&keys, "GET moved"));
        assert!(count.parse::<u64>().is_ok_and(|count| count > 1), "{line}: {count}");
    }
}
