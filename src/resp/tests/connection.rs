//! Connections: pipelining, backpressure, size limits and closing.

use super::{TestClient, TestServer, request, settings, until};
use crate::ClientSettings;
use simpledynamo_actors::execution::CONCURRENT_WINDOW as WINDOW;
use simpledynamo_actors::settings::Limits;
use std::time::Duration;
use tokio::io::AsyncWriteExt;

#[actix::test]
async fn replies_keep_their_order_whichever_command_finishes_first() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    client.expect("MSET a 1 b 2 c 3", "+OK\r\n").await;
    server.state.borrow_mut().hold = true;
    client.send("GET a\r\nPING\r\nGET b\r\nECHO x\r\nGET c\r\n").await;
    until(|| server.state.borrow().waiting.len() == 3).await;
    server.state.borrow_mut().waiting.reverse();
    for _ in 0..3 {
        server.state.borrow_mut().release(1);
    }
    let replies = ["$1\r\n1\r\n", "+PONG\r\n", "$1\r\n2\r\n", "$1\r\nx\r\n", "$1\r\n3\r\n"];
    for reply in replies {
        assert_eq!(client.reply().await, reply);
    }
}

#[actix::test]
async fn commands_on_one_key_take_effect_in_order() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    server.state.borrow_mut().hold = true;
    client.send("GET b\r\nGET a\r\nGET a\r\nSET a 1\r\nGET a\r\nGET c\r\n").await;
    let waiting = |count: usize| {
        let state = &server.state;
        until(move || state.borrow().waiting.len() == count)
    };
    // The later commands on `a` wait for the first, but do not hold up `GET c`.
    waiting(3).await;
    // They start as a group, although `GET b` has not finished.
    server.state.borrow_mut().waiting.rotate_left(1);
    server.state.borrow_mut().release(1);
    waiting(3).await;
    let kinds = |at: usize| server.state.borrow().waiting[at].command.name();
    assert_eq!([0, 1, 2].map(kinds), ["GET", "GET", "EXEC|ALL"]);
    server.state.borrow_mut().waiting.reverse();
    server.state.borrow_mut().release(3);
    for reply in ["$-1\r\n", "$-1\r\n", "$-1\r\n", "+OK\r\n", "$1\r\n1\r\n", "$-1\r\n"] {
        assert_eq!(client.reply().await, reply);
    }
}

#[actix::test]
async fn a_multi_key_command_waits_for_earlier_commands() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    server.state.borrow_mut().hold = true;
    client.send("SET a 1\r\nMGET a b\r\nSET a 2\r\nDBSIZE\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    server.state.borrow_mut().release(1);
    until(|| server.state.borrow().waiting.len() == 2).await;
    server.state.borrow_mut().hold = false;
    server.state.borrow_mut().release(2);
    for reply in ["+OK\r\n", "*2\r\n$1\r\n1\r\n$-1\r\n", "+OK\r\n", ":1\r\n"] {
        assert_eq!(client.reply().await, reply);
    }
}

#[actix::test]
async fn a_deep_pipeline_has_a_limited_number_in_flight() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    server.state.borrow_mut().hold = true;
    let lines: String = (0..1_000).map(|i| format!("SET k{i} {i}\r\n")).collect();
    client.send(lines).await;
    let mut done = 0;
    while done < 1_000 {
        let expected = WINDOW.min(1_000 - done);
        until(|| server.state.borrow().waiting.len() == expected).await;
        server.state.borrow_mut().release(expected);
        for _ in 0..expected {
            assert_eq!(client.reply().await, "+OK\r\n");
        }
        done += expected;
    }
    assert_eq!(server.state.borrow().max_waiting, WINDOW);
}

/// Many libraries write a whole pipeline before they read its first reply.
#[actix::test]
async fn a_pipeline_may_be_written_before_its_replies_are_read() {
    const COMMANDS: usize = 2_000;
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    let value = vec![b'v'; 10_000];
    let pair = [request(&[b"SET", b"k", &value]), request(&[b"GET", b"k"])].concat();
    let written = client.send(pair.repeat(COMMANDS));
    let written = tokio::time::timeout(Duration::from_secs(20), written).await;
    written.expect("client and server are deadlocked");
    for _ in 0..COMMANDS {
        assert_eq!(client.reply().await, "+OK\r\n");
        assert_eq!(client.reply().await.len(), value.len() + "$10000\r\n\r\n".len());
    }
}

#[actix::test]
async fn unread_replies_apply_backpressure() {
    const COMMANDS: usize = 20_000;
    let limits = Limits { client_output_bytes: 4 * 1024 * 1024, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut client = server.connect().await;
    let value = vec![b'v'; 10_000];
    client.send(request(&[b"SET", b"k", &value])).await;
    assert_eq!(client.reply().await, "+OK\r\n");
    let (read, mut write) = client.stream.into_split();
    let sender = tokio::task::spawn_local(async move {
        for _ in 0..COMMANDS {
            write.write_all(b"GET k\r\n").await.unwrap();
        }
        write
    });
    // The kernel buffers some replies. Then the connection stalls, and the operation count stops
    // growing.
    let mut before = 0;
    let mut stalled_polls = 0;
    let state = std::rc::Rc::clone(&server.state);
    until(move || {
        let now = state.borrow().operations();
        stalled_polls = if now == before && now > 1 { stalled_polls + 1 } else { 0 };
        before = now;
        stalled_polls > 100
    })
    .await;
    let executed = server.state.borrow().operations();
    assert!(executed < COMMANDS as u64 / 2, "{executed} of {COMMANDS} were executed unread");
    let mut bytes = 0;
    let complete = COMMANDS * (value.len() + "$10000\r\n\r\n".len());
    while bytes < complete {
        read.readable().await.unwrap();
        let mut chunk = [0; 65_536];
        match read.try_read(&mut chunk) {
            Ok(0) => panic!("closed after {bytes}"),
            Ok(count) => bytes += count,
            Err(_) => {}
        }
    }
    assert_eq!(bytes, complete);
    drop(sender.await.unwrap());
}

#[actix::test]
async fn exceeding_a_size_limit_keeps_the_connection_open() {
    let limits = Limits {
        value_bytes: 1_000,
        key_bytes: 100,
        client_output_bytes: 3_000,
        ..Limits::default()
    };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut client = server.connect().await;
    let (key, long_key, value, long) = ([b'k'; 100], [b'k'; 101], [b'v'; 1_000], [b'v'; 1_001]);
    for (args, reply) in [
        (&[&b"SET"[..], &key, &value][..], "+OK\r\n"),
        (&[b"SET", &long_key, b"v"], "-ERR key of 101 bytes: a key has at most 100 bytes\r\n"),
        (&[b"SET", b"k", &long], "-ERR value of 1001 bytes: the largest is 1000 bytes\r\n"),
        (&[b"MSET", b"a", &value, b"b", &value, b"c", &value], "+OK\r\n"),
        (
            &[b"MGET", b"a", b"b", b"c", &key],
            "-ERR the reply would be larger than 3000 bytes: ask for fewer keys at a time\r\n",
        ),
        (&[b"PING"], "+PONG\r\n"),
    ] {
        client.send(request(args)).await;
        assert_eq!(client.reply().await, reply);
    }
    let reply = client.ask("DYNAMO ALL").await;
    assert_eq!(reply, "-ERR the reply would be larger than 3000 bytes: use SCAN and GET\r\n");
    let mut many: Vec<&[u8]> = vec![b"MSET"];
    for _ in 0..20 {
        many.extend([&b"a"[..], &value]);
    }
    client.send(request(&many)).await;
    assert!(client.reply().await.starts_with("-ERR command of more than 17600 bytes: "));
    client.expect("PING", "+PONG\r\n").await;
}

#[actix::test]
async fn pipelined_values_are_limited_in_bytes() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    server.state.borrow_mut().hold = true;
    let value = vec![b'v'; 1024 * 1024];
    let sender = tokio::task::spawn_local(async move {
        for i in 0..12 {
            client.send(request(&[b"SET", format!("k{i}").as_bytes(), &value])).await;
        }
        client
    });
    until(|| server.state.borrow().waiting.len() == 8).await;
    server.state.borrow_mut().release(8);
    let mut client = sender.await.unwrap();
    until(|| server.state.borrow().waiting.len() == 4).await;
    server.state.borrow_mut().release(4);
    for _ in 0..12 {
        assert_eq!(client.reply().await, "+OK\r\n");
    }
    assert_eq!(server.state.borrow().max_waiting, 8);
}

#[actix::test]
async fn partial_commands_of_all_connections_are_limited() {
    let limits = Limits { value_bytes: 1_000, key_bytes: 100, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    // An incomplete `MSET` with 14 values, just below the limit of one command.
    let mut partial = b"*41\r\n$4\r\nMSET\r\n".to_vec();
    for _ in 0..14 {
        partial.extend_from_slice(b"$1\r\nk\r\n$1000\r\n");
        partial.extend_from_slice(&[b'v'; 1_000]);
        partial.extend_from_slice(b"\r\n");
    }
    let mut open = Vec::new();
    let rejected = loop {
        let mut client = server.connect().await;
        client.send(&partial).await;
        let mut other = server.connect().await;
        other.expect("SET small 1", "+OK\r\n").await;
        let mut byte = [0];
        match client.stream.try_read(&mut byte) {
            Ok(1) => break client.read_to_close().await,
            _ => open.push(client),
        }
        assert!(open.len() < 100, "no client was rejected");
    };
    assert_eq!(rejected, "BUSY not applied: too many large commands in progress, try again\r\n");
    drop(open);
    // The memory is free again once the server has noticed the closes.
    let complete = [partial, b"$1\r\nk\r\n$1\r\nv\r\n".repeat(6)].concat();
    loop {
        let mut client = server.connect().await;
        client.send(&complete).await;
        if client.reply_or_close().await == "+OK\r\n" {
            break;
        }
    }
}

#[actix::test]
async fn a_protocol_error_closes_the_connection() {
    let server = TestServer::start(settings()).await;
    let mut healthy = server.connect().await;
    for (bytes, reply) in [
        (
            &b"PING\r\n*1\r\n$3000000000\r\n"[..],
            "+PONG\r\n-ERR Protocol error: invalid bulk length\r\n",
        ),
        (b"*x\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\nPING\r\n", "-ERR Protocol error: expected '$', got 'P'\r\n"),
        (b"GET \"a\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
        (b"POST / HTTP/1.1\r\nHost: x\r\n\r\n", ""),
        (
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            "-ERR wrong number of arguments for 'get' command\r\n",
        ),
        (b"QUIT\r\nPING\r\n", "+OK\r\n"),
    ] {
        let mut client = server.connect().await;
        client.send(bytes).await;
        assert_eq!(client.read_to_close().await, reply, "{}", bytes.escape_ascii());
    }
    // The error stays readable, however much input follows.
    let mut client = server.connect().await;
    client.send([&b"*1\r\n$3000000000\r\n"[..], &[b'x'; 300_000]].concat()).await;
    assert_eq!(client.read_to_close().await, "-ERR Protocol error: invalid bulk length\r\n");
    healthy.expect("PING", "+PONG\r\n").await;
}

#[actix::test]
async fn a_half_closed_connection_gets_all_replies() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    client.send("SET a 1\r\nGET a\r\nGET").await;
    client.stream.shutdown().await.unwrap();
    assert_eq!(client.read_to_close().await, "+OK\r\n$1\r\n1\r\n");
}

#[actix::test]
async fn connections_are_limited() {
    let limits = Limits { clients: 2, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut one = server.connect().await;
    let mut two = server.connect().await;
    one.expect("PING", "+PONG\r\n").await;
    two.expect("PING", "+PONG\r\n").await;
    let mut three = server.connect().await;
    assert_eq!(three.read_to_close().await, "-ERR max number of clients reached\r\n");
    one.expect("QUIT", "+OK\r\n").await;
    assert_eq!(one.read_to_close().await, "");
    // The slot is free once the server has noticed the close.
    loop {
        let mut next = server.connect().await;
        next.send("PING\r\n").await;
        if next.reply_or_close().await == "+PONG\r\n" {
            break;
        }
    }
}

#[actix::test]
async fn shutdown_finishes_the_commands_in_flight() {
    let server = TestServer::start(settings()).await;
    let mut idle = server.connect().await;
    let mut client = server.connect_concurrent().await;
    idle.expect("PING", "+PONG\r\n").await;
    server.state.borrow_mut().hold = true;
    client.send("SET a 1\r\nSET b 2\r\n").await;
    until(|| server.state.borrow().waiting.len() == 2).await;
    server.stop.send(true).unwrap();
    assert_eq!(idle.read_to_close().await, "");
    server.state.borrow_mut().release(2);
    assert_eq!(client.read_to_close().await, "+OK\r\n+OK\r\n");
    server.task.await.unwrap().unwrap();
    assert!(tokio::net::TcpStream::connect(server.address).await.is_err());
}

/// A stopping node drops the requests that it has not answered.
#[actix::test]
async fn a_dropped_read_is_not_applied_and_a_dropped_write_is_unknown() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    server.state.borrow_mut().hold = true;
    client.send("GET a\r\nSET b 1\r\n").await;
    until(|| server.state.borrow().waiting.len() == 2).await;
    server.state.borrow_mut().waiting.clear();
    assert!(client.reply().await.starts_with("-NOQUORUM - not applied: "));
    assert!(client.reply().await.starts_with("-UNKNOWN - the outcome is not known: "));
}

impl TestClient {
    /// Returns the next reply, or an empty string if the server closes first.
    async fn reply_or_close(&mut self) -> String {
        use tokio::io::AsyncReadExt;
        while !self.unread.ends_with(b"\r\n") {
            if !matches!(self.stream.read_buf(&mut self.unread).await, Ok(1..)) {
                break;
            }
        }
        String::from_utf8_lossy(&self.unread).into_owned()
    }
}
