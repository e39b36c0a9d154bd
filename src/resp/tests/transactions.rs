//! Atomicity and ordering: `MULTI`, `WATCH`, pipelined reads, and multi-step commands.

use super::{TestClient, TestServer, request, settings, until};
use crate::ClientSettings;
use simpledynamo_actors::common::clock::Clock;
use simpledynamo_actors::{
    messages::{Phase, Verdict},
    settings::Limits,
};
use simpledynamo_protocol::{
    message::Reason,
    record::{Datum, Key},
};

const OK: &str = "+OK\r\n";
const QUEUED: &str = "+QUEUED\r\n";
const NIL: &str = "$-1\r\n";
const COMMITTED: &str = "*1\r\n+OK\r\n";
const CONFLICT: &str = "*-1\r\n";
const NO_QUORUM: Verdict = Verdict::NotApplied(Reason::NoQuorum);

/// Runs a transaction of one command, and returns the reply to EXEC.
async fn exec(client: &mut TestClient, command: &str) -> String {
    client.expect("MULTI", OK).await;
    client.expect(command, QUEUED).await;
    client.ask("EXEC").await
}

/// Sends commands in one write, and returns their replies.
async fn pipeline(client: &mut TestClient, lines: &[&str]) -> Vec<String> {
    client.send(lines.iter().flat_map(|line| [line, "\r\n"]).collect::<String>()).await;
    let mut replies = Vec::new();
    for _ in lines {
        replies.push(client.reply().await);
    }
    replies
}

#[track_caller]
fn assert_starts(reply: &str, start: &str) {
    assert!(reply.starts_with(start), "{reply}");
}

#[actix::test]
async fn a_command_refused_while_loading_aborts_its_transaction() {
    let server = TestServer::start(settings()).await;
    server.state.borrow_mut().phase = Phase::Starting;
    let mut client = server.connect().await;
    client.expect("MULTI", OK).await;
    assert_starts(&client.ask("SET a 1").await, "-LOADING ");
    server.state.borrow_mut().phase = Phase::Serving;
    client.expect("SET b 1", QUEUED).await;
    assert_starts(&client.ask("EXEC").await, "-EXECABORT ");
    client.expect("GET b", NIL).await;
}

#[actix::test]
async fn a_command_that_is_too_large_aborts_its_transaction() {
    let limits = Limits { value_bytes: 1_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut client = server.connect().await;
    client.expect("MULTI", OK).await;
    client.send(request(&[b"SET", b"a", &[b'v'; 70_000]])).await;
    assert_starts(&client.reply().await, "-ERR ");
    client.expect("SET b 1", QUEUED).await;
    assert_starts(&client.ask("EXEC").await, "-EXECABORT ");
    client.expect("GET b", NIL).await;
}

#[actix::test]
async fn exec_after_a_watch_that_is_too_large_executes_nothing() {
    let limits = Limits { value_bytes: 1_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut client = server.connect().await;
    client.send(request(&[b"WATCH", b"a", &[b'k'; 70_000]])).await;
    assert_starts(&client.reply().await, "-ERR ");
    let replies = pipeline(&mut client, &["MULTI", "SET a 1", "EXEC", "GET a"]).await;
    assert_starts(&replies[2], "-EXECABORT ");
    assert_eq!(replies[3], NIL);
}

#[actix::test]
async fn a_refused_exec_ends_its_transaction() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let replies = pipeline(&mut client, &["MULTI", "SET a 1", "EXEC now", "GET a"]).await;
    let reason = "wrong number of arguments for 'exec' command";
    assert_eq!(replies[2], format!("-EXECABORT Transaction discarded because of: {reason}\r\n"));
    assert_eq!(replies[3], NIL);
}

#[actix::test]
async fn exec_after_a_failed_watch_executes_nothing() {
    let mut settings = settings();
    settings.limits.frame_bytes = 70_000;
    let server = TestServer::start(settings).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().verdicts.insert("down".into(), NO_QUORUM);
    let too_many: String = (0..8_500).map(|number| format!(" {number}")).collect();
    for (keys, error, end) in [
        (" a down", "-NOQUORUM ", CONFLICT),
        (&too_many, "-ERR a connection can watch", "-EXECABORT "),
    ] {
        let watch = format!("WATCH{keys}");
        assert_starts(&client.ask(&watch).await, error);
        assert_starts(&exec(&mut client, "SET a 1").await, end);
        client.expect("GET a", NIL).await;
        // A failed `WATCH` aborts only the next transaction, and none after an `UNWATCH`.
        assert_eq!(exec(&mut client, "SET b 1").await, COMMITTED);
        pipeline(&mut client, &[&watch, "UNWATCH"]).await;
        assert_eq!(exec(&mut client, "SET b 1").await, COMMITTED);
    }
    client.expect("ACL SETUSER default -watch", OK).await;
    assert_starts(&client.ask("WATCH a").await, "-NOPERM ");
    assert_starts(&exec(&mut client, "SET a 1").await, "-EXECABORT ");
}

#[actix::test]
async fn later_commands_of_a_pipeline_do_not_remove_the_guard_of_exec() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for later in [&["RESET"][..], &["MULTI", "DISCARD"], &["UNWATCH"]] {
        pipeline(&mut client, &["WATCH a", "SET a 1"]).await;
        let replies = pipeline(&mut client, &[&["MULTI", "SET a 2", "EXEC"], later].concat()).await;
        assert_eq!(replies[2], CONFLICT, "{later:?}");
    }
    pipeline(&mut client, &["WATCH a", "MULTI", "DISCARD", "SET a 3"]).await;
    assert_eq!(exec(&mut client, "SET a 4").await, COMMITTED, "DISCARD ends an earlier WATCH");
}

#[actix::test]
async fn watch_sees_writes_after_the_tombstone_is_collected() {
    for writes in [["SETNX lock b", "EXPIRE lock 600"], ["SET lock b", "DEL lock"]] {
        let server = TestServer::start(settings()).await;
        let (mut a, mut b) = (server.connect().await, server.connect().await);
        pipeline(&mut b, &["SET lock old", "DEL lock"]).await;
        for record in server.state.borrow_mut().rows.values_mut() {
            record.datum = Datum::Tombstone { at: Clock::system().wall() - 3_600_000 };
        }
        a.expect("WATCH lock", OK).await;
        server.state.borrow_mut().rows.clear();
        pipeline(&mut b, &writes).await;
        assert_eq!(exec(&mut a, "SET lock a").await, CONFLICT, "{writes:?}");
    }
}

#[actix::test]
async fn an_unchanged_deleted_or_expired_key_is_no_conflict() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SET expired 1", OK).await;
    for record in server.state.borrow_mut().rows.values_mut() {
        record.datum =
            Datum::Live { value: "1".into(), expires_at: Some(Clock::system().wall() - 1) };
    }
    pipeline(&mut client, &["SET deleted 1", "DEL deleted"]).await;
    for key in ["deleted", "expired"] {
        client.expect(&format!("WATCH {key} {key}"), OK).await;
        assert_eq!(exec(&mut client, &format!("SET {key} 2")).await, COMMITTED, "{key}");
        client.expect(&format!("GET {key}"), "$1\r\n2\r\n").await;
    }
}

#[actix::test]
async fn watch_sees_writes_that_leave_the_same_value() {
    let server = TestServer::start(settings()).await;
    let (mut a, mut b) = (server.connect().await, server.connect().await);
    b.expect("SET k 1", OK).await;
    for (key, commands, end) in [
        ("k", &["SET k 1"][..], CONFLICT),
        ("k", &["INCR k", "DECR k"], CONFLICT),
        ("k", &["MSET k 1 other 1"], CONFLICT),
        ("absent", &["SET absent 1", "DEL absent"], CONFLICT),
        // As in Redis, these do not count as writes.
        ("k", &["SET k 2 NX", "SETBIT k 0 0"], COMMITTED),
        ("none", &["DEL none", "SREM none x"], COMMITTED),
    ] {
        a.expect(&format!("WATCH {key}"), OK).await;
        pipeline(&mut b, &[&["MULTI"], commands, &["EXEC"]].concat()).await;
        assert_eq!(exec(&mut a, "SET done 1").await, end, "{commands:?}");
    }
}

/// The node answers the newest request first, and another client writes between any two answers.
#[actix::test]
async fn pipelined_reads_of_a_key_never_go_back() {
    for (write, reads) in [
        ("INCR k", ["GET k", "GET k", "GET k", "GET k"]),
        ("HINCRBY k f 1", ["HGET k f", "HVALS k", "HMGET k f", "HGET k f"]),
    ] {
        let server = TestServer::start(settings()).await;
        let (mut reader, mut writer) =
            (server.connect_concurrent().await, server.connect_concurrent().await);
        writer.ask(write).await;
        server.state.borrow_mut().hold = true;
        let read = tokio::task::spawn_local(async move { pipeline(&mut reader, &reads).await });
        let mut operations = 0;
        loop {
            until(|| read.is_finished() || !server.state.borrow().waiting.is_empty()).await;
            if read.is_finished() {
                break;
            }
            server.state.borrow_mut().hold = false;
            writer.ask(write).await;
            let mut state = server.state.borrow_mut();
            state.hold = true;
            state.waiting.rotate_right(1);
            state.release(1);
            operations += 1;
        }
        let last_line = |reply: &String| reply.lines().last().unwrap().parse::<u64>().unwrap();
        let seen: Vec<u64> = read.await.unwrap().iter().map(last_line).collect();
        assert!(seen.is_sorted(), "{seen:?}");
        assert_eq!(operations, 2, "the reads that waited share one operation");
    }
}

#[actix::test]
async fn batched_reads_get_their_own_replies() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    pipeline(&mut client, &["SELECT 3", "SET k abc"]).await;
    let script = "EVAL_RO \"return redis.call('STRLEN', KEYS[1]) + 1\" 1 k";
    let reads = ["GET k", "STRLEN k", "GET other", "LLEN k", script, "TYPE k", "TYPE k", "TTL k"];
    let mut alone = Vec::new();
    for read in reads {
        alone.push(client.ask(read).await);
    }
    assert_eq!(pipeline(&mut client, &reads).await, alone);
}

#[actix::test]
async fn flushall_that_has_deleted_keys_does_not_say_not_applied() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let pairs: String = (0..1_001).map(|number| format!(" k{number} v")).collect();
    client.expect(&format!("MSET{pairs}"), OK).await;
    // Fail the deletion of the last key, which is alone on the second page.
    let last: Key = server.state.borrow().rows.keys().last().unwrap().1.clone();
    server.state.borrow_mut().verdicts.insert(last, NO_QUORUM);
    assert_starts(&client.ask("FLUSHALL").await, "-UNKNOWN 5554-1-");
    client.expect("DBSIZE", ":1\r\n").await;
    assert_starts(&client.ask("FLUSHALL").await, "-NOQUORUM ");
}

#[actix::test]
async fn scan_filters_by_type() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let writes = ["SET a 1", "HSET b f 1", "RPUSH c 1", "SADD d 1", "ZADD e 1 m", "XADD f * f 1"];
    pipeline(&mut client, &writes).await;
    for (kind, key) in ["string", "HASH", "list", "set", "zset", "stream"].iter().zip('a'..) {
        let reply = format!("*2\r\n$1\r\n0\r\n*1\r\n$1\r\n{key}\r\n");
        client.expect(&format!("SCAN 0 TYPE {kind}"), &reply).await;
    }
    for options in ["TYPE nosuch", "TYPE hash MATCH a"] {
        client.expect(&format!("SCAN 0 {options}"), "*2\r\n$1\r\n0\r\n*0\r\n").await;
    }
}

const COUNT: &str = "EVAL \"redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])\" 2 n";

#[actix::test]
async fn transactions_that_wait_for_the_same_key_share_a_batch() {
    let server = TestServer::start(settings()).await;
    let mut clients = Vec::new();
    server.state.borrow_mut().hold = true;
    for _ in 0..20 {
        let mut client = server.connect().await;
        // The node queues the script before it sends the reply to `PING`.
        client.send(format!("PING\r\n{COUNT} m\r\n")).await;
        assert_eq!(client.reply().await, "+PONG\r\n");
        clients.push(client);
    }
    until(|| server.state.borrow().waiting.len() == 2).await;
    server.state.borrow_mut().hold = false;
    server.state.borrow_mut().release(2);
    for (client, count) in clients.iter_mut().zip(1..) {
        assert_eq!(client.reply().await, format!(":{count}\r\n"));
    }
    let operations = server.state.borrow().operations();
    assert!(operations <= 2 * 2 * 4, "two batches, two keys, four steps: {operations}");
}

#[actix::test]
async fn pipelined_transactions_share_batches_and_keep_their_order() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let script = format!("{COUNT} m");
    let replies = pipeline(&mut client, &vec![&*script; 100]).await;
    assert_eq!(replies, (1..=100).map(|count| format!(":{count}\r\n")).collect::<Vec<_>>());
    let operations = server.state.borrow().operations();
    assert!(operations < 200, "alone they need at least 600 operations: {operations}");

    // The scripts share only an undeclared key. The long one leaves its batch.
    let append = |text: &str, work: u32| {
        format!(
            "EVAL \"for _ = 1, {work} do end return redis.call('APPEND', 'log', '{text}')\" 2 {text}1 {text}2"
        )
    };
    let (a, b, c, d) = (append("a", 0), append("b", 2_500_000), append("c", 0), append("d", 0));
    let multi = ["MULTI", "APPEND log e", "SET e 1", "EXEC"];
    let lines =
        [&[&*a, &b, "PING", &c, "APPEND log x", &d][..], &multi, &["RENAME log end", "GET end"]];
    let replies = pipeline(&mut client, &lines.concat()).await;
    assert_eq!(replies[..6], [":1\r\n", ":2\r\n", "+PONG\r\n", ":3\r\n", ":4\r\n", ":5\r\n"]);
    assert_eq!(replies[11], "$6\r\nabcxde\r\n");
}

#[actix::test]
async fn a_script_that_turns_out_to_list_keys_keeps_its_place_in_the_pipeline() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let list = "EVAL \"return #redis.call(ARGV[1], '*')\" 2 a b keys";
    let lines = ["SELECT 1", "MSETNX a 1 b 1", list, "MSETNX c 1 d 1", list];
    assert_eq!(pipeline(&mut client, &lines).await[1..], [":1\r\n", ":2\r\n", ":1\r\n", ":4\r\n"]);
}

#[actix::test]
async fn a_pipelined_watch_guards_a_transaction_on_several_keys() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let lines = ["WATCH a", "MSETNX a 1 b 1", "MULTI", "SET a 2", "SET b 2", "EXEC"];
    assert_eq!(pipeline(&mut client, &lines).await[5], CONFLICT);
}

#[actix::test]
async fn a_command_that_keeps_finding_its_key_locked_queues_as_a_transaction() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SELECT 2", OK).await;
    server.state.borrow_mut().takes_only_transactions = true;
    for (command, reply) in [
        ("SET k 1 GET", NIL),
        ("INCR k", ":2\r\n"),
        ("LPUSH k x", "-WRONGTYPE "),
        ("DEL k", ":1\r\n"),
    ] {
        assert_starts(&client.ask(command).await, reply);
    }
}

#[actix::test]
async fn an_error_rolls_back_a_transaction_of_an_import() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for other in ["SET a x", "SET b x"] {
        let lines = ["DYNAMO MULTI", "SET a x", "LPUSH a y", other, "EXEC"];
        assert_starts(&pipeline(&mut client, &lines).await[4], "-WRONGTYPE");
        client.expect("EXISTS a b", ":0\r\n").await;
    }
}
