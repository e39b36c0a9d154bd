//! Observability: `MONITOR`, `SLOWLOG`, `LATENCY`, `INFO` and `CONFIG SET`.

use super::{FakeNode, TestClient, TestServer, request, settings};
use crate::{ClientSettings, serve};
use simpledynamo_actors::settings::Limits;
use simpledynamo_config::users::Users;
use std::time::Duration;
use tokio::{net::TcpListener, sync::watch};

/// Returns the next command that a monitor receives, without its timestamp and address.
async fn shown(monitor: &mut TestClient) -> String {
    let line = monitor.reply().await;
    let (time, rest) = line.trim_end().split_once(" [").unwrap_or_else(|| panic!("{line}"));
    assert!(time.starts_with('+') && time[1..].parse::<f64>().is_ok(), "{line}");
    let (from, command) = rest.split_once("] ").unwrap();
    assert!(from.starts_with("0 127.0.0.1:"), "{line}");
    command.to_owned()
}

#[actix::test]
async fn a_monitor_receives_every_command_but_no_password() {
    let server = TestServer::start(ClientSettings {
        users: Users::new(vec!["secret".into()]),
        ..settings()
    })
    .await;
    let (mut monitor, mut client) = (server.connect().await, server.connect().await);
    monitor.expect("AUTH secret", "+OK\r\n").await;
    monitor.expect("MONITOR", "+OK\r\n").await;
    client
        .send("GET early\r\nAUTH secret\r\nHELLO 2 AUTH default secret\r\nGET a b c\r\nNOSUCH\r\n")
        .await;
    client
        .send("CONFIG GET save\r\nMULTI\r\nSET a 1\r\nEXEC\r\nMULTI\r\nSET a 2\r\nDISCARD\r\n")
        .await;
    client.send(request(&[b"get", b"\x00\"\n"])).await;
    for command in [
        r#""AUTH" "(redacted)""#,
        r#""HELLO" "2" "AUTH" "(redacted)" "(redacted)""#,
        r#""MULTI""#,
        r#""SET" "a" "1""#,
        r#""EXEC""#,
        r#""MULTI""#,
        r#""DISCARD""#,
        r#""get" "\x00\"\n""#,
    ] {
        assert_eq!(shown(&mut monitor).await, command);
    }
    for _ in 0..13 {
        client.reply().await;
    }
    monitor.expect("GET a", "-ERR Replica can't interact with the keyspace\r\n").await;
    assert!(client.ask("CLIENT LIST").await.contains(" flags=O "));
    monitor.expect("RESET", "+RESET\r\n").await;
    client.ask("ECHO late").await;
    monitor.expect("AUTH secret", "+OK\r\n").await;
    monitor.expect("GET a", "$1\r\n1\r\n").await;
}

#[actix::test]
async fn a_monitor_that_does_not_read_is_disconnected() {
    let limits = Limits { client_output_bytes: 100_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let (mut monitor, mut client) = (server.connect().await, server.connect().await);
    monitor.expect("MONITOR", "+OK\r\n").await;
    let echo = format!("ECHO {}", "x".repeat(50_000));
    while client.ask("CLIENT LIST").await.contains(" flags=O ") {
        client.ask(&echo).await;
    }
    monitor.read_to_close().await;
}

#[actix::test]
async fn a_subscriber_that_does_not_read_is_disconnected() {
    let limits = Limits { client_output_bytes: 100_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let (mut subscriber, mut client) = (server.connect().await, server.connect().await);
    subscriber.ask("SUBSCRIBE news").await;
    let publish = format!("PUBLISH news {}", "x".repeat(50_000));
    while client.ask(&publish).await == ":1\r\n" {}
    subscriber.read_to_close().await;
}

#[actix::test]
async fn no_message_follows_the_unsubscribe_reply() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    // Send one packet, so that the message is still queued when the subscription ends.
    client
        .send("HELLO 3\r\nSUBSCRIBE news\r\nPUBLISH news a\r\nUNSUBSCRIBE news\r\nQUIT\r\n")
        .await;
    let message = ">3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\na\r\n";
    let end = ">3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:0\r\n";
    let notifications = client.read_to_close().await;
    assert!(notifications.ends_with(&format!(":1\r\n{message}{end}+OK\r\n")), "{notifications}");
}

#[actix::test]
async fn the_slow_log_keeps_the_newest_slow_commands() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    // The fake node only reports its durations. No real command may reach the threshold.
    client.expect("CONFIG SET slowlog-log-slower-than 100000000", "+OK\r\n").await;
    client.expect("GET fast", "$-1\r\n").await;
    client.expect("SLOWLOG LEN", ":0\r\n").await;
    client.expect("CLIENT SETNAME me", "+OK\r\n").await;
    server.state.borrow_mut().takes = Duration::from_secs(100);
    client.expect(&format!("SET a {}", "v".repeat(130)), "+OK\r\n").await;
    server.state.borrow_mut().takes = Duration::from_micros(99_999_999);
    client.expect("GET b", "$-1\r\n").await;
    let peer = client.stream.local_addr().unwrap().to_string();
    let log = client.ask("SLOWLOG GET").await;
    assert!(log.starts_with("*1\r\n*6\r\n:0\r\n:"), "{log}");
    let value = format!("{}... (2 more bytes)", "v".repeat(128));
    let args =
        format!(":100000000\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len());
    let origin = format!("${}\r\n{peer}\r\n$2\r\nme\r\n", peer.len());
    assert!(log.ends_with(&format!("{args}{origin}")), "{log}");
    client.expect("CONFIG SET slowlog-max-len 2 slowlog-log-slower-than 90000000", "+OK\r\n").await;
    for key in ["x", "y", "z"] {
        client.expect(&format!("GET {key}"), "$-1\r\n").await;
    }
    let log = client.ask("SLOWLOG GET -1").await;
    assert!(log.starts_with("*2\r\n*6\r\n:3\r\n") && log.contains("\r\nz\r\n"), "{log}");
    assert!(!log.contains("\r\nx\r\n"), "{log}");
    assert!(client.ask("SLOWLOG GET 1").await.starts_with("*1\r\n"));
    client.expect("SLOWLOG RESET", "+OK\r\n").await;
    client.expect("SLOWLOG GET", "*0\r\n").await;
    client.expect("CONFIG SET slowlog-log-slower-than -1", "+OK\r\n").await;
    client.expect("GET a1", "$-1\r\n").await;
    client.expect("SLOWLOG LEN", ":0\r\n").await;
    let wrong = "-ERR count should be greater than or equal to -1\r\n";
    client.expect("SLOWLOG GET -2", wrong).await;
    client.expect("SLOWLOG GET x", wrong).await;
}

#[actix::test]
async fn latency_events_are_the_slow_commands() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().takes = Duration::from_secs(30);
    client.expect("GET a", "$-1\r\n").await;
    client.expect("LATENCY LATEST", "*0\r\n").await;
    assert!(client.ask("LATENCY DOCTOR").await.contains("latency-monitor-threshold"));
    client.expect("CONFIG SET latency-monitor-threshold 30000", "+OK\r\n").await;
    client.expect("GET a", "$-1\r\n").await;
    server.state.borrow_mut().takes = Duration::from_millis(29_999);
    client.expect("GET a", "$-1\r\n").await;
    let latest = client.ask("LATENCY LATEST").await;
    assert!(latest.starts_with("*1\r\n*4\r\n$12\r\nfast-command\r\n:"), "{latest}");
    assert!(latest.ends_with(":30000\r\n:30000\r\n"), "{latest}");
    let history = client.ask("LATENCY HISTORY fast-command").await;
    assert!(history.starts_with("*1\r\n*2\r\n:") && history.ends_with(":30000\r\n"), "{history}");
    client.expect("LATENCY HISTORY command", "*0\r\n").await;
    client.expect("LATENCY GRAPH foo", "-ERR No samples available for event 'foo'\r\n").await;
    assert!(client.ask("LATENCY GRAPH fast-command").await.contains("high 30000 ms"));
    assert!(
        client.ask("LATENCY DOCTOR").await.contains("fast-command: 1 latency spikes, 30000 ms")
    );
    client.expect("LATENCY RESET command", ":0\r\n").await;
    client.expect("LATENCY RESET", ":1\r\n").await;
    let histogram = "*2\r\n$3\r\nget\r\n*4\r\n$5\r\ncalls\r\n:3\r\n$14\r\nhistogram_usec\r\n*2\r\n:33554432\r\n:3\r\n";
    client.expect("LATENCY HISTOGRAM get nosuch", histogram).await;
}

#[actix::test]
async fn info_has_the_statistics_that_tools_read() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().takes = Duration::from_micros(100);
    for line in ["SET a 1", "GET a", "GET b", "GET", "LPUSH a x", "EXISTS a", "NOSUCH"] {
        client.ask(line).await;
    }
    let info = client.ask("INFO everything").await;
    for line in [
        "keyspace_hits:2",
        "keyspace_misses:1",
        "total_error_replies:3",
        "errorstat_ERR:count=2",
        "errorstat_WRONGTYPE:count=1",
        "cmdstat_get:calls=2,usec=200,usec_per_call=100.00,rejected_calls=1,failed_calls=0",
        "cmdstat_lpush:calls=1,usec=100,usec_per_call=100.00,rejected_calls=0,failed_calls=1",
        "latency_percentiles_usec_get:p50=103.000,p99=103.000,p99.9=103.000",
        "total_commands_processed:8",
    ] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line} in {info}");
    }
    assert!(!client.ask("INFO").await.contains("cmdstat_"));
    client.expect("CONFIG RESETSTAT", "+OK\r\n").await;
    let info = client.ask("INFO all").await;
    for line in ["keyspace_hits:0", "total_commands_processed:1", "total_connections_received:0"] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line} in {info}");
    }
    assert!(!info.contains("cmdstat_get") && !info.contains("errorstat_"), "{info}");
}

#[actix::test]
async fn config_set_is_atomic() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    const FAILED: &str = "-ERR CONFIG SET failed (possibly related to argument";
    for (line, reply) in [
        (
            "CONFIG SET slowlog-max-len 5 slowlog-log-slower-than x",
            format!(
                "{FAILED} 'slowlog-log-slower-than') - argument couldn't be parsed into an integer\r\n"
            ),
        ),
        (
            "CONFIG SET slowlog-log-slower-than -2",
            format!(
                "{FAILED} 'slowlog-log-slower-than') - argument must be between -1 and {} inclusive\r\n",
                i64::MAX
            ),
        ),
        (
            "CONFIG SET slowlog-max-len 1 SLOWLOG-MAX-LEN 2",
            format!("{FAILED} 'SLOWLOG-MAX-LEN') - duplicate parameter\r\n"),
        ),
        (
            "CONFIG SET nosuch 1",
            "-ERR Unknown option or number of arguments for CONFIG SET - 'nosuch'\r\n".into(),
        ),
        ("CONFIG GET slowlog-max-len", "*2\r\n$15\r\nslowlog-max-len\r\n$3\r\n128\r\n".into()),
        // A fixed setting accepts its current value.
        ("CONFIG SET appendonly yes maxmemory 0", "+OK\r\n".into()),
        ("CONFIG SET maxclients 1", "+OK\r\n".into()),
    ] {
        client.expect(line, &reply).await;
    }
    assert_eq!(
        server.connect().await.read_to_close().await,
        "-ERR max number of clients reached\r\n"
    );
    client.expect("CONFIG SET maxclients 2", "+OK\r\n").await;
    server.connect().await.expect("PING", "+PONG\r\n").await;
}

#[actix::test]
async fn config_get_bind_returns_the_listening_address() {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (node, _state) = FakeNode::start(super::ring());
    let (_stop, stopped) = watch::channel(false);
    tokio::task::spawn_local(serve(listener, Default::default(), node, settings(), stopped));
    let mut client = TestClient::connect(address).await;
    client.expect("CONFIG GET bind", "*2\r\n$4\r\nbind\r\n$9\r\n127.0.0.2\r\n").await;
}

#[actix::test]
async fn info_counts_scripts_shard_channels_and_blocking_keys() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let mut subscriber = server.connect().await;
    let mut blocked = server.connect().await;
    client.ask("EVAL return 0").await;
    subscriber.ask("SSUBSCRIBE news").await;
    blocked.send("BLPOP a b 0\r\n").await;
    while client.ask("INFO clients").await.contains("blocked_clients:0") {}
    let info = client.ask("INFO").await;
    for line in ["number_of_cached_scripts:1", "pubsubshard_channels:1", "total_blocking_keys:2"] {
        assert!(info.contains(&format!("\r\n{line}\r\n")), "{line} in {info}");
    }
}
