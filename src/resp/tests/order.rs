//! Ordered pipelines without batches. The swarm and `tests/cluster` cover those.

use super::{TestClient, TestServer, settings, until};
use simpledynamo_actors::messages::Verdict;
use simpledynamo_protocol::message::Reason;

/// Pipelines the commands between semicolons, and returns the first word of each reply.
async fn codes(client: &mut TestClient, commands: &str) -> String {
    client.send(commands.replace(';', "\r\n") + "\r\n").await;
    let mut codes = Vec::new();
    for _ in commands.split(';') {
        codes.push(client.reply().await.split_whitespace().next().unwrap().to_owned());
    }
    codes.join(" ")
}

/// Sends three commands, and returns how many are in flight before any has finished.
async fn in_flight(server: &TestServer, client: &mut TestClient) -> usize {
    server.state.borrow_mut().hold = true;
    client.send("SET a 1\r\nGET b\r\nDEL c\r\n").await;
    until(|| !server.state.borrow().waiting.is_empty()).await;
    server.connect().await.expect("PING", "+PONG\r\n").await;
    let count = server.state.borrow().waiting.len();
    server.state.borrow_mut().hold = false;
    server.state.borrow_mut().release(count);
    for expected in ["+OK\r\n", "$-1\r\n", ":0\r\n"] {
        assert_eq!(client.reply().await, expected);
    }
    count
}

#[actix::test]
async fn the_connection_and_then_the_cluster_choose_the_mode() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for (setting, count) in [
        ("PING", 1),
        ("DYNAMO PIPELINE CONCURRENT", 3),
        ("RESET", 1),
        ("CONFIG SET pipelines concurrent", 3),
        ("DYNAMO PIPELINE ORDERED", 1),
        ("DYNAMO PIPELINE DEFAULT", 3),
    ] {
        assert!(client.ask(setting).await.starts_with('+'));
        assert_eq!(in_flight(&server, &mut client).await, count, "after {setting}");
    }
    assert_eq!(
        codes(&mut client, "DYNAMO PIPELINE fast;CONFIG SET pipelines fast").await,
        "-ERR -ERR"
    );
}

#[actix::test]
async fn a_command_that_was_not_applied_stops_no_other() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().verdicts.insert("down".into(), Verdict::NotApplied(Reason::NoQuorum));
    let replies = codes(&mut client, "INCR a;INCR down;INCR down;LPOP a;INCR a").await;
    assert_eq!(replies, ":1 -NOQUORUM -NOQUORUM -WRONGTYPE :2");
}

#[actix::test]
async fn the_commands_behind_an_unknown_outcome_are_refused() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().verdicts.insert("lost".into(), Verdict::Unknown);
    let long = format!("INCR lost;ROLE{}", ";INCR a".repeat(20_000));
    for (commands, expected) in [
        (
            "INCR lost;INCR a;MSET a 1 b 2;PUBLISH c m;PING",
            "-UNKNOWN -NOQUORUM -NOQUORUM -NOQUORUM +PONG",
        ),
        ("INCR lost;INCR lost;GET b;MSETNX a 1 b 2", "-UNKNOWN -UNKNOWN -NOQUORUM -NOQUORUM"),
        ("INCR lost;ROLE;MULTI;INCR a;EXEC", "-UNKNOWN *3 +OK -NOQUORUM -EXECABORT"),
        ("INCR lost;WATCH a", "-UNKNOWN -NOQUORUM"),
        // The refused `WATCH` still guards the transaction.
        ("MULTI;INCR a;EXEC", "+OK +QUEUED *-1"),
        (&long, &format!("-UNKNOWN *3{}", " -NOQUORUM".repeat(20_000))),
    ] {
        let replies = codes(&mut client, commands).await;
        assert!(replies == expected, "{commands:.60}: {replies:.200}");
        client.expect("EXISTS a b", ":0\r\n").await;
    }
}

#[actix::test]
async fn a_server_command_waits_for_the_commands_before_it() {
    let server = TestServer::start(settings()).await;
    let (mut client, mut other) = (server.connect().await, server.connect().await);
    server.state.borrow_mut().hold = true;
    client.send("SET a 1\r\nSUBSCRIBE c\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    other.expect("PUBLISH c m", ":0\r\n").await;
    server.state.borrow_mut().release(1);
    assert_eq!(client.reply().await, "+OK\r\n");
    assert!(client.reply().await.contains("subscribe"));
}

#[actix::test]
async fn a_client_that_leaves_has_its_commands_executed_except_for_a_pop() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let sets: String = (0..300).map(|number| format!("SET {number} v\r\n")).collect();
    client.send(format!("RPUSH jobs one\r\n{sets}BLPOP jobs 0\r\n")).await;
    drop(client);
    until(|| server.state.borrow().rows.len() == 301).await;
    server.connect().await.expect("LLEN jobs", ":1\r\n").await;
}

#[actix::test]
async fn a_relative_expiry_counts_from_the_turn_of_its_command() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().hold = true;
    client.send("GET slow\r\nSET lock 1 PX 90000\r\nSET fixed 1 PXAT 9000000000000\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    let clock = simpledynamo_actors::common::clock::Clock::system();
    let released = clock.wall() + 20;
    until(|| clock.wall() >= released).await;
    server.state.borrow_mut().hold = false;
    server.state.borrow_mut().release(1);
    until(|| server.state.borrow().rows.len() == 2).await;
    let mut expiries =
        Vec::from_iter(server.state.borrow().rows.values().flat_map(|it| it.datum.expires_at()));
    expiries.sort_unstable();
    assert!(expiries[0] >= released + 90_000 && expiries[1] == 9_000_000_000_000, "{expiries:?}");
}

#[actix::test]
async fn a_stopping_node_answers_the_commands_that_it_has_no_time_for() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().hold = true;
    client.send("INCR a\r\nINCR b\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    server.stop.send(true).unwrap();
    tokio::time::pause();
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    tokio::time::resume();
    server.state.borrow_mut().release(1);
    assert_eq!(client.reply().await, ":1\r\n");
    assert!(client.reply().await.starts_with("-NOQUORUM"));
}
