//! Batches: their transactions have the results that they would have one after the other, whatever
//! scripts guess, and one transaction's failure or size does not affect the others.

use crate::scripted_keys::{Intercept, Scenario, blind_request, request};
use bytes::Bytes;
use simpledynamo_data::{
    WatchedKey,
    commands::execution::{Execution, STEPS_OFFLOADED, Stop},
    common::splitmix,
    exec_arguments,
    frame::Frame,
    operation::{TxnReply, TxnStep},
    value::{database::Database, intent::TxnId},
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply},
    record::{Datum, Key},
    transaction::{KeyAnswer, TxnBody, TxnRequest, limits::TOO_MANY_KEYS},
};
use std::{collections::BTreeMap, sync::Arc};

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

fn command(line: &str) -> Arc<TxnRequest> {
    request(words(line), 0)
}

/// A script that declares none of its keys.
fn eval(script: &str) -> Vec<Bytes> {
    vec!["EVAL".into(), script.to_owned().into(), "0".into()]
}

fn script(text: &str) -> Arc<TxnRequest> {
    request(eval(text), 0)
}

impl Scenario {
    fn intercepting(intercept: Intercept) -> Scenario {
        Scenario { intercept: Some(intercept), ..Scenario::default() }
    }

    /// Runs batches until every request has its reply.
    fn run_all(&self, requests: &[Arc<TxnRequest>]) -> Vec<Frame> {
        let mut replies = Vec::new();
        while replies.len() < requests.len() {
            replies.extend(self.run_batch(&requests[replies.len()..]));
        }
        replies
    }

    fn count(&self, step: &str) -> usize {
        self.requests.borrow().iter().filter(|(name, _)| *name == step).count()
    }

    /// Sets each of the keys `job:1` to `job:1000` to its number.
    fn with_jobs() -> Scenario {
        let scenario = Scenario::default();
        for id in 1..=1_000 {
            scenario.apply(format!("job:{id}").as_str().into(), &Command::IncrBy(id));
        }
        scenario
    }
}

/// The model: executes a command directly on all keys, without batches and without guesses.
fn execute_alone(keys: &mut BTreeMap<Key, Option<Datum>>, args: &[Bytes]) -> Frame {
    loop {
        let exec = Execution::new(Context::new(0, 1 << 20), 0).in_database(Database::ZERO);
        let mut exec = exec.with_steps(STEPS_OFFLOADED);
        keys.iter().for_each(|(key, datum)| exec.load(key.clone(), datum.clone(), 1));
        match exec.execute(args).and_then(|reply| Ok((reply, exec.changes()?))) {
            Ok((reply, changes)) => {
                keys.extend(changes.into_iter().map(|(key, datum)| (key, Some(datum))));
                return reply;
            }
            Err(Stop::Error(text)) => return Frame::Error(text),
            Err(Stop::Fetch(missing)) => keys.extend(missing.into_iter().map(|key| (key, None))),
            Err(stop) => panic!("{stop:?}"),
        }
    }
}

/// A command of a small job queue. Some fail, and most use keys that depend on other keys' values.
fn random_command(rng: &mut u64) -> Vec<Bytes> {
    let (a, b) = (splitmix::next(rng) % 6, splitmix::next(rng) % 6);
    match splitmix::next(rng) % 8 {
        0 | 1 => eval(
            "local id = redis.call('INCR', 'id') redis.call('SET', 'job:' .. id, id * 7 % 6)
            return redis.call('LPUSH', 'wait', id)",
        ),
        2 => eval(
            "local id = redis.call('RPOP', 'wait')
            return id and redis.call('INCR', 'job:' .. redis.call('GETDEL', 'job:' .. id))",
        ),
        3 => eval(&format!(
            "local at = '{a}' for _ = 1, 9 do at = redis.call('GET', 'job:' .. at) or '{b}' end
            return at"
        )),
        4 => words(&format!("RENAME job:{a} job:{b}")),
        5 => words(&format!("LMOVE wait job:{a} LEFT LEFT")),
        6 => eval(&format!("return redis.call('RENAMENX', 'job:{a}', 'job:{b}')")),
        _ => exec_arguments(&[], &[words(&format!("DEL job:{a}")), words("LLEN wait")]),
    }
}

/// Returns whether batches of random commands get the replies of the model.
fn agrees_with_the_model(scenario: &Scenario, mut rng: u64) -> bool {
    let mut model = BTreeMap::new();
    (0..4).all(|_| {
        let commands: Vec<_> = (0..12).map(|_| random_command(&mut rng)).collect();
        let expected: Vec<_> = commands.iter().map(|it| execute_alone(&mut model, it)).collect();
        let requests: Vec<_> = commands.into_iter().map(|args| request(args, 0)).collect();
        scenario.run_all(&requests) == expected
    })
}

#[test]
#[ignore = "long tier"]
fn a_batch_equals_its_transactions_in_order() {
    for seed in 0..40 {
        assert!(agrees_with_the_model(&Scenario::default(), seed), "seed {seed}");
    }
}

/// A job's key reports that it is absent and votes yes, so the guess stands although it is wrong.
#[test]
fn control_an_execution_with_a_wrong_guess_is_kept() {
    let hide_jobs: Intercept = |_, key, command| {
        let reply = if *command == TxnStep::Read.into() {
            TxnReply::Found { datum: None, version: 0 }
        } else {
            TxnReply::Yes { keys: Vec::new(), finished: false }
        };
        key.starts_with(b"job:").then_some(KeyAnswer::Txn(reply))
    };
    assert!((0..40).any(|seed| !agrees_with_the_model(&Scenario::intercepting(hide_jobs), seed)));
}

/// Another client creates the guessed key between the read and the vote. In the control, that key
/// does not check its version, and the script's reply contradicts the other client's earlier write.
#[test]
fn a_key_that_was_guessed_right_votes() {
    let control: Intercept = |_, key, command| {
        let yes = KeyAnswer::Txn(TxnReply::Yes { keys: Vec::new(), finished: false });
        (**key == *b"guessed" && !command.is_read()).then_some(yes)
    };
    for (intercept, reply) in [(None, 1), (Some(control), 0)] {
        let scenario = Scenario { intercept, ..Scenario::default() };
        scenario.after_reads.set(Some(|scenario| {
            scenario.apply("guessed".into(), &Command::IncrBy(1));
        }));
        let copy = script("return redis.call('INCRBY', 'n', redis.call('EXISTS', 'guessed'))");
        assert_eq!(scenario.run_batch(&[copy]), [Frame::Int(reply)]);
    }
}

#[test]
fn watch_sees_the_writes_of_earlier_transactions_in_its_batch() {
    let watching = |line: &str| {
        let watched = WatchedKey { database: None, key: "w".into(), version: 0 };
        request(exec_arguments(&[watched], &[words(line)]), 0)
    };
    let committed = Frame::Array(vec![Frame::Int(1)]);
    for (earlier, last) in [
        (&["INCR other"][..], &committed),
        (&["GET w"], &committed),
        (&["INCR w"], &Frame::NilArray),
        (&["INCR w", "DEL w"], &Frame::NilArray),
    ] {
        let mut requests: Vec<_> = earlier.iter().map(|line| command(line)).collect();
        requests.push(watching("INCR n"));
        assert_eq!(Scenario::default().run_batch(&requests)[earlier.len()], *last, "{earlier:?}");
    }
}

#[test]
fn a_batch_reads_and_votes_once_per_key_and_unused_keys_do_not_vote() {
    let scenario = Scenario::default();
    let requests = vec![
        request(
            [
                &words("EVAL")[..],
                &["return redis.call('INCR', KEYS[1])".into()],
                &words("2 n unused")
            ]
            .concat(),
            0
        );
        3
    ];
    assert_eq!(scenario.run_batch(&requests), [1, 2, 3].map(Frame::Int));
    assert_eq!([scenario.count("LOOK"), scenario.count("VOTE")], [2, 1]);
}

#[test]
fn only_the_primary_key_gets_a_commit_marker() {
    let scenario = Scenario::default();
    assert_eq!(scenario.run_batch(&[command("MSET a 1 b 2 c 3")]), [Frame::Ok]);
    assert_eq!([scenario.count("FINISH"), scenario.count("APPLY")], [1, 2]);
}

fn set_all(keys: &str) -> Arc<TxnRequest> {
    let keys: Vec<_> = keys.split(' ').map(Key::from).collect();
    blind_request(keys.clone(), TxnBody::SetAll(vec!["1".into(); keys.len()]))
}

fn delete_all(keys: &str) -> Arc<TxnRequest> {
    blind_request(keys.split(' ').map(Key::from).collect(), TxnBody::DeleteAll)
}

#[test]
fn blind_writes_read_nothing_and_store_nothing_at_absent_keys() {
    let scenario = Scenario::default();
    let counts = |counts: [i64; 2]| Frame::Array(counts.map(Frame::Int).into());
    assert_eq!(scenario.run_batch(&[set_all("a b"), set_all("b c")]), [Frame::Ok, Frame::Ok]);
    let replies = scenario.run_batch(&[delete_all("a b"), delete_all("b x")]);
    assert_eq!(replies, [counts([1, 1]), counts([0, 0])]);
    assert_eq!(scenario.run_batch(&[delete_all("x y")]), [counts([0, 0])]);
    assert_eq!(scenario.count("LOOK"), 0);
    for key in ["x", "y"] {
        assert_eq!(scenario.rows.borrow()[&Key::from(key)], (None, 0));
    }
}

#[test]
fn a_blind_write_that_meets_a_silent_or_full_key_fails_alone_and_leaves_no_lock() {
    let silent: Intercept = |_, key, command| {
        let text = "NOQUORUM - no answer";
        let answer = if command.is_read() {
            KeyAnswer::NotApplied(text.into())
        } else {
            KeyAnswer::Unknown(text.into())
        };
        (**key == *b"z").then_some(answer)
    };
    let full: Intercept = |_, key, command| {
        (**key == *b"z" && command.needs_space()).then_some(KeyAnswer::NotApplied("OOM ".into()))
    };
    for (intercept, code) in [(silent, "NOQUORUM "), (full, "OOM ")] {
        let scenario = Scenario::intercepting(intercept);
        for requests in [&[set_all("a z")][..], &[set_all("a z"), set_all("b c")]] {
            let replies = scenario.run_all(requests);
            assert!(matches!(&replies[0], Frame::Error(it) if it.starts_with(code)), "{replies:?}");
            assert!(replies[1..].iter().all(|reply| *reply == Frame::Ok));
            assert_eq!(scenario.apply("a".into(), &Command::Exists), Reply::Int(0));
        }
    }
}

#[test]
fn a_large_write_locks_no_further_keys_after_a_refusal() {
    let down: Intercept =
        |_, key, _| (**key == *b"1000").then_some(KeyAnswer::NotApplied("NOQUORUM ".into()));
    let scenario = Scenario::intercepting(down);
    let keys = Vec::from_iter((1_000..4_000).map(|key| key.to_string())).join(" ");
    assert_eq!(scenario.run_batch(&[set_all(&keys)]), [Frame::error("NOQUORUM ")]);
    assert_eq!(scenario.apply("1001".into(), &Command::Exists), Reply::Int(0));
    assert!(!scenario.rows.borrow().contains_key(&Key::from("3999")), "the last key was asked");
}

#[test]
#[ignore = "long tier"]
fn a_script_discovers_many_keys_in_a_few_executions() {
    // BullMQ deletes six keys for each of 12,000 jobs.
    const KEYS: usize = 72_000;
    let scenario = Scenario::default();
    let text = format!("for i = 1, {KEYS} do redis.call('SET', i, i) end return 1");
    assert_eq!(scenario.run_batch(&[script(&text)]), [Frame::Int(1)]);
    assert!(scenario.executions.get() < 16, "{}", scenario.executions.get());
    assert_eq!(scenario.count("VOTE"), KEYS);
}

#[test]
fn a_script_that_needs_a_renewal_starts_again_with_a_reservation() {
    // A `PING` of this size costs 131,000 steps.
    let text = "local s = ('x'):rep(2^20)
        for _ = 1, 8 do redis.call('SET', 'k', s) for _ = 1, 220 do redis.call('PING', s) end end
        return 1";
    let scenario = Scenario::default();
    let long = request(["EVAL", text, "1", "k"].map(Bytes::from).into(), 0);
    assert_eq!(scenario.run_batch(&[long]), [Frame::Int(1)]);
    let names = Vec::from_iter(scenario.requests.borrow().iter().map(|(name, _)| *name));
    assert_eq!(names[..4], ["LOOK", "VOTE", "LOOK", "VOTE"]);
}

#[test]
fn right_guesses_need_no_second_execution() {
    let scenario = Scenario::default();
    let add = |id| script(&format!("return redis.call('INCR', 'job:{id}')"));
    assert_eq!(scenario.run_batch(&[add(1), add(2), add(1)]), [1, 1, 2].map(Frame::Int));
    assert_eq!(scenario.executions.get(), 3);
}

#[test]
fn a_script_with_many_undeclared_keys_restarts_a_few_times() {
    for (text, reply) in [
        (
            "local n = 0 for i = 1, 1000 do n = n + (redis.call('GET', 'job:' .. i) or 0) end return n",
            500_500,
        ),
        (
            "local n = 0 for i = 1, 200 do
                local id = redis.call('GET', 'job:' .. i)
                if id then n = n + redis.call('INCR', 'done:' .. id) end
            end return n",
            200,
        ),
    ] {
        let scenario = Scenario::with_jobs();
        assert_eq!(scenario.run_batch(&[script(text)]), [Frame::Int(reply)]);
        assert!(scenario.executions.get() < 12, "{}", scenario.executions.get());
    }
}

#[test]
fn wrong_guesses_are_few_and_neither_vote_nor_count_toward_the_key_limit() {
    let scenario = Scenario::with_jobs();
    let first_job = "for i = 1, 1e9 do if redis.call('GET', 'job:' .. i) then return i end end";
    assert_eq!(scenario.run_batch(&[script(first_job)]), [Frame::Int(1)]);
    assert!(scenario.count("LOOK") < 20, "{}", scenario.count("LOOK"));
    let sum = "local n = 0 for i = 1, 1000 do
            n = n + (redis.call('GET', 'job:' .. i) or redis.call('INCR', 'lost:' .. i))
        end return redis.call('INCRBY', 'sum', n)";
    assert_eq!(scenario.run_batch(&[script(sum)]), [Frame::Int(500_500)]);
    assert_eq!(scenario.count("VOTE"), 1_001);
    assert_eq!(scenario.apply("lost:1".into(), &Command::Exists), Reply::Int(0));
}

#[test]
#[ignore = "long tier"]
fn a_transaction_that_fails_leaves_nothing_and_does_not_affect_the_others() {
    let endless = script("redis.call('INCR', 'n') for i = 1, 1e9 do redis.call('GET', i) end");
    let too_large = script("redis.call('INCR', 'n') redis.call('RPUSH', 'l', ('x'):rep(12e5))");
    let replies =
        Scenario::default().run_all(&[command("INCR n"), endless, too_large, command("INCR n")]);
    assert_eq!(replies[1], Frame::Error(TOO_MANY_KEYS.text));
    assert!(matches!(&replies[2], Frame::Error(text) if text.contains("the largest")));
    assert_eq!([&replies[0], &replies[3]], [&Frame::Int(1), &Frame::Int(2)]);
}

#[test]
fn a_key_without_a_quorum_fails_only_the_transactions_that_use_it() {
    const NO_QUORUM: &str = "NOQUORUM - not applied";
    let no_reads: Intercept =
        |_, key, _| (**key == *b"down").then_some(KeyAnswer::NotApplied(NO_QUORUM.into()));
    let no_votes: Intercept = |_, key, command| {
        let refuses = **key == *b"down" && !command.is_read();
        refuses.then_some(KeyAnswer::NotApplied(NO_QUORUM.into()))
    };
    for intercept in [no_reads, no_votes] {
        let guesses = script("redis.call('INCR', 'n') return redis.call('EXISTS', 'down')");
        let requests = [command("INCR n"), command("RENAME n down"), guesses, command("INCR n")];
        let failed = Frame::error(NO_QUORUM);
        assert_eq!(
            Scenario::intercepting(intercept).run_all(&requests),
            [Frame::Int(1), failed.clone(), failed, Frame::Int(2)]
        );
    }
}

#[test]
fn a_key_that_stays_locked_fails_only_the_transactions_that_use_it() {
    let scenario = Scenario::intercepting(|_, key, _| {
        let busy = TxnReply::Busy { txn: TxnId(9, 9), primary: key.clone() };
        (**key == *b"stuck").then_some(KeyAnswer::Txn(busy))
    });
    let replies = scenario.run_batch(&["INCR n", "RENAME n stuck", "INCR n"].map(command));
    assert!(matches!(&replies[1], Frame::Error(text) if text.starts_with("BUSY ")));
    assert_eq!([&replies[0], &replies[2]], [&Frame::Int(1), &Frame::Int(2)]);
}

#[test]
fn a_vote_that_is_refused_once_is_retried() {
    let scenario = Scenario::intercepting(|scenario, _, command| {
        let is_first = command.name() == "VOTE" && scenario.count("VOTE") == 1;
        is_first.then_some(KeyAnswer::NotApplied("BUSY - not applied".into()))
    });
    assert_eq!(scenario.run_batch(&[command("INCR n")]), [Frame::Int(1)]);
}

#[test]
fn only_transactions_that_write_get_an_unknown_outcome() {
    let scenario = Scenario::intercepting(|_, _, command| {
        (!command.is_read()).then_some(KeyAnswer::Unknown("no answer".into()))
    });
    let replies = scenario.run_batch(&["GET n", "INCR n"].map(command));
    let [Frame::Error(read), Frame::Error(write)] = &replies[..] else { panic!("{replies:?}") };
    assert!(read.starts_with("NOQUORUM ") && write.starts_with("UNKNOWN "), "{replies:?}");
}

#[test]
fn a_full_disk_fails_only_the_transactions_that_store_a_value_there() {
    const FULL: &str = "OOM command not allowed";
    let scenario = Scenario::intercepting(|_, key, command| {
        (**key == *b"full" && command.needs_space()).then_some(KeyAnswer::NotApplied(FULL.into()))
    });
    scenario.apply("full".into(), &Command::IncrBy(5));
    let requests = ["INCR full", "COPY full other", "DEL full", "INCR full", "INCR other"];
    let replies =
        [Frame::error(FULL), Frame::Int(1), Frame::Int(1), Frame::error(FULL), Frame::Int(6)];
    assert_eq!(scenario.run_batch(&requests.map(command)), replies);
}

#[test]
fn a_batch_ends_at_its_limits() {
    let incr = || command("INCR n");
    let long = || script("for _ = 1, 2500000 do end");
    let keys = |prefix: &str| {
        let keys: Vec<_> = (0..600).map(|number| format!("{prefix}{number}")).collect();
        command(&format!("EXISTS {}", keys.join(" ")))
    };
    let large = |number: u32| command(&format!("SETRANGE k{number} 1048575 x"));
    for (requests, taken) in [
        (vec![incr(); 1_100], 1_024),
        (vec![incr(), long(), incr()], 1),
        (vec![long(), incr()], 1),
        (vec![keys("a"), keys("a"), keys("b")], 2),
        ((0..20).map(large).collect(), 8),
    ] {
        assert_eq!(Scenario::default().run_batch(&requests).len(), taken);
    }
}
