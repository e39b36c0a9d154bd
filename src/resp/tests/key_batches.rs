//! Key batches: pipelined commands on one key share a request, and behave as if sent one by one.

use super::{TestClient, TestServer, settings, until};
use crate::ClientSettings;
use simpledynamo_actors::{
    messages::{Completed, Verdict},
    settings::Limits,
};
use simpledynamo_data::{common::splitmix, operation::Reply};
use simpledynamo_protocol::{message::Reason, ring::NodeId};

/// Pipelines `lines`, and returns their replies and the number of operations that they took.
async fn pipeline(
    server: &TestServer,
    client: &mut TestClient,
    lines: &[impl AsRef<str>],
) -> (Vec<String>, u64) {
    let before = server.state.borrow().operations();
    client.send(lines.iter().map(|it| format!("{}\r\n", it.as_ref())).collect::<String>()).await;
    let mut replies = Vec::new();
    for _ in lines {
        replies.push(client.reply().await);
    }
    (replies, server.state.borrow().operations() - before)
}

/// Pipelines `lines` on one key. Executes the first, and ends the group of the rest with `verdict`.
async fn fail_group(server: &TestServer, client: &mut TestClient, lines: &str, verdict: Verdict) {
    server.state.borrow_mut().hold = true;
    client.send(lines).await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    server.state.borrow_mut().release(1);
    until(|| server.state.borrow().waiting.len() == 1).await;
    let mut state = server.state.borrow_mut();
    let group = state.waiting.remove(0);
    assert_eq!(group.command.name(), "EXEC|ALL");
    let completed = Completed { op: Default::default(), verdict, took: Default::default() };
    group.reply.send(completed).unwrap();
    state.hold = false;
}

#[actix::test]
async fn waiting_commands_share_one_operation_and_keep_their_statistics() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    client.expect("SELECT 3", "+OK\r\n").await;
    let lines = ["INCR n", "INCR n", "PING", "GET n", "SETNX n 0", "DEL n", "GET n", "INCR n"];
    let (replies, operations) = pipeline(&server, &mut client, &lines).await;
    assert_eq!(replies.concat(), ":1\r\n:2\r\n+PONG\r\n$1\r\n2\r\n:0\r\n:1\r\n$-1\r\n:1\r\n");
    assert_eq!(operations, 2);
    client.expect("DYNAMO LAST", "$19\r\n0-0-200000000000006\r\n").await;
    let info = client.ask("INFO everything").await;
    for part in ["cmdstat_incr:calls=3,", "keyspace_hits:1\r", "keyspace_misses:1\r"] {
        assert!(info.contains(part), "{part} in {info}");
    }
    client.expect("GET n", "$1\r\n1\r\n").await;
}

/// Commands on the key `k`, by data type. They cover every variant of `Command`.
const COMMANDS: [&str; 6] = [
    "SET k 1,SET k 2 NX,SET k 3 XX GET,SET k 4 IFEQ 1,SET k 5 KEEPTTL,SET k 6 EXAT 9999999999,\
     SET k 7 PXAT 1,SETNX k 8,GETSET k 9,GET k,GETDEL k,GETEX k,GETEX k PERSIST,DELIFEQ k 1,\
     GETEX k EXAT 8888888888,INCR k,DECRBY k 3,INCRBYFLOAT k 2,APPEND k 0,STRLEN k,\
     GETRANGE k 1 -1,SETRANGE k 1 7,GETBIT k 2",
    "RPUSH k a b,LPUSH k c,RPUSHX k d,LPOP k,RPOP k 2,LRANGE k 0 -1,LTRIM k 0 2,LLEN k,LREM k 0 a",
    "HSET k a 1,HSET k b 2 c 3,HDEL k a,HINCRBY k a 2,HGETALL k,HMGET k a z,HSETNX k b 5,GET k",
    "SADD k 3 1,SADD k x,SREM k x 1,SMEMBERS k,SCARD k,SISMEMBER k 1,OBJECT ENCODING k",
    "ZADD k 1.5 a 2 b,ZINCRBY k 1 a,ZPOPMIN k,ZPOPMAX k 2,ZSCORE k a,ZRANGE k 0 -1 WITHSCORES",
    "XADD k 5-* f v,XADD k MAXLEN 2 5-* f w,XLEN k,XRANGE k - +,XDEL k 5-1,XTRIM k MAXLEN 1",
];
const ON_ANY_TYPE: &str = "DEL k,EXISTS k,TYPE k,PERSIST k,EXPIRETIME k,PEXPIRETIME k,EXPIRE k -1,\
    EXPIREAT k 7777777777,EXPIREAT k 7777777778 NX,EXPIREAT k 7777777779 XX,\
    EXPIREAT k 7777777780 GT,EXPIREAT k 7777777770 LT,EXPIREAT k 7777777760 XX LT";

#[actix::test]
async fn random_pipelines_get_the_replies_of_separate_commands() {
    let (grouped, separate) =
        (TestServer::start(settings()).await, TestServer::start(settings()).await);
    let (mut fast, mut slow) = (grouped.connect_concurrent().await, separate.connect().await);
    let mut seed = 33;
    for protocol in ["HELLO 2", "HELLO 3"] {
        fast.ask(protocol).await;
        slow.ask(protocol).await;
        for commands in COMMANDS.repeat(6) {
            let all: Vec<_> = commands.split(',').chain(ON_ANY_TYPE.split(',')).collect();
            let pick = |_| all[splitmix::next(&mut seed) as usize % all.len()];
            let lines: Vec<_> = ["DEL k"].into_iter().chain((0..60).map(pick)).collect();
            let (replies, operations) = pipeline(&grouped, &mut fast, &lines).await;
            for (line, reply) in lines.iter().zip(&replies) {
                assert_eq!(*reply, slow.ask(line).await, "{line} in {lines:?}");
            }
            let fails =
                |(line, reply): (&&str, &String)| reply.starts_with('-') && *line != "GET k";
            assert!(operations == 2 || lines.iter().zip(&replies).any(fails), "{lines:?}");
            assert_eq!(fast.ask("DUMP k").await, slow.ask("DUMP k").await, "{lines:?}");
        }
    }
}

#[actix::test]
async fn a_failing_write_is_sent_separately_and_fails_no_other_command() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let lines = ["RPUSH k a", "RPUSH k b", "LSET k 9 x", "RPUSH k c"];
    let (replies, operations) = pipeline(&server, &mut client, &lines).await;
    assert_eq!(replies.concat(), ":1\r\n:2\r\n-ERR index out of range\r\n:3\r\n");
    assert_eq!(operations, 5);
}

#[actix::test]
async fn a_write_above_the_size_limit_fails_even_if_the_next_would_undo_it() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let push = format!("RPUSH k {}", "x".repeat(50_000));
    for length in 1..=20 {
        client.expect(&push, &format!(":{length}\r\n")).await;
    }
    let lines = ["LLEN k", "RPUSH k a", &push, "LTRIM k 1 -1", "LLEN k"];
    let (replies, _) = pipeline(&server, &mut client, &lines).await;
    assert!(replies[2].starts_with("-ERR the list would have "), "{replies:?}");
    assert_eq!([&replies[1], &replies[3], &replies[4]], [":21\r\n", "+OK\r\n", ":20\r\n"]);
}

#[actix::test]
async fn the_arguments_and_replies_of_a_group_are_limited() {
    let limits = Limits { value_bytes: 80_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut client = server.connect().await;
    // Two of these fit into an eighth of the value size limit.
    let set = format!("SET k {}", "x".repeat(4_000));
    assert_eq!(pipeline(&server, &mut client, &[&set; 5]).await.1, 3);
    // The group is refused. The write is then sent alone, and the reads share one operation.
    let lines = [&["GET k", "APPEND k y"][..], &["GET k"; 10]].concat();
    let (replies, operations) = pipeline(&server, &mut client, &lines).await;
    assert_eq!((&*replies[1], operations), (":4001\r\n", 4));
    assert!(replies[11].ends_with("xy\r\n"));
}

#[actix::test]
async fn a_group_that_was_not_applied_is_sent_one_by_one() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    for verdict in [
        Verdict::DiskFull(vec![NodeId(5554)]),
        Verdict::NotApplied(Reason::NoQuorum),
        Verdict::Reply(Reply::Error("ERR the transaction cannot be read".into())),
    ] {
        fail_group(&server, &mut client, "SET k 0\r\nINCR k\r\nGET k\r\nDEL k\r\n", verdict).await;
        for reply in ["+OK\r\n", ":1\r\n", "$1\r\n1\r\n", ":1\r\n"] {
            assert_eq!(client.reply().await, reply);
        }
    }
}

#[actix::test]
async fn a_group_with_an_unknown_outcome_is_not_sent_again() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    for verdict in [Verdict::Unknown, Verdict::Reply(Reply::Ok)] {
        fail_group(&server, &mut client, "SET k 0\r\nINCR k\r\nGET k\r\nINCR k\r\n", verdict).await;
        for start in ["+OK", "-UNKNOWN ", "-NOQUORUM ", "-UNKNOWN "] {
            let reply = client.reply().await;
            assert!(reply.starts_with(start), "{reply}");
        }
        client.expect("GET k", "$1\r\n0\r\n").await;
    }
}

#[actix::test]
async fn a_group_on_a_locked_key_becomes_a_transaction() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.expect("SELECT 2", "+OK\r\n").await;
    server.state.borrow_mut().takes_only_transactions = true;
    let (replies, _) = pipeline(&server, &mut client, &["INCR k"; 3]).await;
    assert_eq!(replies.concat(), ":1\r\n:2\r\n:3\r\n");
    server.state.borrow_mut().takes_only_transactions = false;
    client.expect("GET k", "$1\r\n3\r\n").await;
}

#[actix::test]
async fn watch_notices_a_change_that_the_group_undoes() {
    let server = TestServer::start(settings()).await;
    let (mut watcher, mut client) = (server.connect().await, server.connect_concurrent().await);
    client.expect("SADD k a", ":1\r\n").await;
    for (lines, reply) in [
        (["SCARD k", "SADD k a", "SREM k b"], "*1\r\n:1\r\n"),
        (["SCARD k", "SADD k b", "SREM k b"], "*-1\r\n"),
    ] {
        watcher.expect("WATCH k", "+OK\r\n").await;
        assert_eq!(pipeline(&server, &mut client, &lines).await.1, 2);
        let (replies, _) = pipeline(&server, &mut watcher, &["MULTI", "SCARD k", "EXEC"]).await;
        assert_eq!(replies[2], reply, "{lines:?}");
    }
}

#[actix::test]
async fn a_script_whose_error_has_a_code_of_the_cluster_runs_once() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for code in ["NOQUORUM", "BUSY", "OOM", "LOADING", "REFUSED", "UNKNOWN"] {
        let script = format!("EVAL \"redis.call('incr', 'k') return {{err = '{code} x'}}\" 1 k");
        let (replies, _) = pipeline(&server, &mut client, &["SET k 0", &script, "INCR k"]).await;
        assert_eq!(replies.concat(), format!("+OK\r\n-{code} x\r\n:2\r\n"));
    }
}

#[actix::test]
async fn a_script_ends_a_group() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    let script = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k";
    let lines = ["INCR k", "INCR k", "INCR k", script, "INCR k", "INCR k"];
    let (replies, operations) = pipeline(&server, &mut client, &lines).await;
    assert_eq!((&*replies.concat(), operations), (":1\r\n:2\r\n:3\r\n:4\r\n:5\r\n:6\r\n", 4));
}
