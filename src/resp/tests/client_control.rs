//! `CLIENT KILL`, `PAUSE` and `UNBLOCK`.

use super::{TestClient, TestServer, field, request, settings, until};
use crate::state::READ_BYTES;

#[actix::test]
async fn client_kill_closes_other_connections_and_its_own() {
    let server = TestServer::start(settings()).await;
    let mut me = server.connect().await;
    let mut others = Vec::new();
    for _ in 0..5 {
        let mut other = server.connect().await;
        other.expect("PING", "+PONG\r\n").await;
        others.push(other);
    }
    let [mut by_id, mut by_address, mut old_form, mut subscriber, mut last] =
        <[TestClient; 5]>::try_from(others).unwrap_or_else(|_| panic!("five"));
    let id = by_id.id().await;
    me.expect(&format!("CLIENT KILL ID {id} TYPE pubsub"), ":0\r\n").await;
    me.expect(&format!("CLIENT KILL ID {id} MAXAGE 1000"), ":0\r\n").await;
    by_id.expect("PING", "+PONG\r\n").await;
    me.expect(&format!("CLIENT KILL ID {id} TYPE normal USER default"), ":1\r\n").await;
    assert_eq!(by_id.read_to_close().await, "");
    me.expect(&format!("CLIENT KILL ID {id}"), ":0\r\n").await;
    let address = by_address.stream.local_addr().unwrap();
    me.expect(&format!("CLIENT KILL ADDR {address} LADDR {}", server.address), ":1\r\n").await;
    assert_eq!(by_address.read_to_close().await, "");
    let address = old_form.stream.local_addr().unwrap();
    me.expect(&format!("CLIENT KILL {address}"), "+OK\r\n").await;
    assert_eq!(old_form.read_to_close().await, "");
    me.expect(&format!("CLIENT KILL {address}"), "-ERR No such client\r\n").await;
    subscriber.ask("SUBSCRIBE news").await;
    assert!(me.ask("CLIENT LIST TYPE pubsub").await.contains(" flags=P db=0 sub=1 psub=0 "));
    me.expect("CLIENT KILL TYPE pubsub", ":1\r\n").await;
    assert_eq!(subscriber.read_to_close().await, "");
    me.expect("PUBSUB NUMSUB news", "*2\r\n$4\r\nnews\r\n:0\r\n").await;
    // `SKIPME yes` closes all other clients; `SKIPME no` also closes the caller, after its reply.
    me.expect("CLIENT KILL SKIPME yes", ":1\r\n").await;
    assert_eq!(last.read_to_close().await, "");
    me.send("CLIENT KILL SKIPME no\r\nPING\r\n").await;
    assert_eq!(me.read_to_close().await, ":1\r\n");
    let mut next = server.connect().await;
    assert_eq!(next.ask("CLIENT LIST").await.matches("id=").count(), 1);
}

/// The killed connection stays open, because the fake node never answers its earlier `SET`.
#[actix::test]
async fn shutdown_does_not_hang_on_a_client_that_killed_itself() {
    let server = TestServer::start(settings()).await;
    let mut me = server.connect().await;
    server.state.borrow_mut().hold = true;
    me.send("SET a 1\r\nCLIENT KILL SKIPME no\r\n").await;
    until(|| server.state.borrow().waiting.len() == 1).await;
    server.stop.send(true).unwrap();
    server.task.await.unwrap().unwrap();
}

#[actix::test]
async fn invalid_arguments_are_refused_as_in_redis() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for (line, error) in [
        ("CLIENT KILL ID 0", "client-id should be greater than 0"),
        ("CLIENT KILL ID x", "client-id should be greater than 0"),
        ("CLIENT KILL TYPE foo", "Unknown client type 'foo'"),
        ("CLIENT KILL USER foo", "No such user 'foo'"),
        ("CLIENT KILL MAXAGE x", "maxage is not an integer or out of range"),
        ("CLIENT KILL MAXAGE 0", "maxage should be greater than 0"),
        ("CLIENT KILL SKIPME x", "syntax error"),
        ("CLIENT KILL ADDR 1:1 SKIPME", "syntax error"),
        ("CLIENT KILL FOO bar", "syntax error"),
        ("CLIENT PAUSE x", "timeout is not an integer or out of range"),
        ("CLIENT PAUSE -1", "timeout is negative"),
        ("CLIENT PAUSE 1 FOO", "CLIENT PAUSE mode must be WRITE or ALL"),
        ("CLIENT UNBLOCK x", "value is not an integer or out of range"),
        ("CLIENT UNBLOCK 5 FOO", "CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        ("CLIENT TRACKING foo", "syntax error"),
    ] {
        client.expect(line, &format!("-ERR {error}\r\n")).await;
    }
    assert!(client.ask("CLIENT CACHING YES").await.starts_with("-ERR CLIENT CACHING can be "));
    client.expect("CLIENT TRACKING OFF", "+OK\r\n").await;
    client.expect("CLIENT GETREDIR", ":-1\r\n").await;
    let info =
        "$5\r\nflags\r\n*1\r\n$3\r\noff\r\n$8\r\nredirect\r\n:-1\r\n$8\r\nprefixes\r\n*0\r\n";
    client.expect("CLIENT TRACKINGINFO", &format!("*6\r\n{info}")).await;
}

#[actix::test]
async fn a_write_pause_holds_back_writes_until_it_ends() {
    let server = TestServer::start(settings()).await;
    let (mut me, mut other) = (server.connect().await, server.connect().await);
    let mut waiter = server.connect().await;
    waiter.send("BLPOP l 0\r\n").await;
    until(|| server.state.borrow().operations() > 0).await;
    me.expect("CLIENT PAUSE 100000 WRITE", "+OK\r\n").await;
    // A shorter pause changes nothing.
    me.expect("CLIENT PAUSE 0 WRITE", "+OK\r\n").await;
    other.send("GET a\r\nSET a 1\r\nGET a\r\n").await;
    assert_eq!(other.reply().await, "$-1\r\n");
    while !me.ask("INFO clients").await.contains("blocked_clients:2\r\n") {}
    me.expect("GET a", "$-1\r\n").await;
    me.expect("CLIENT UNPAUSE", "+OK\r\n").await;
    assert_eq!(other.reply().await, "+OK\r\n");
    assert_eq!(other.reply().await, "$1\r\n1\r\n");
    me.expect("RPUSH l x", ":1\r\n").await;
    assert_eq!(waiter.reply().await, "*2\r\n$1\r\nl\r\n$1\r\nx\r\n");
    // The write of a client that disconnects during the pause is dropped.
    me.expect("CLIENT PAUSE 100000 WRITE", "+OK\r\n").await;
    other.send("DEL a\r\n").await;
    while !me.ask("INFO clients").await.contains("blocked_clients:1\r\n") {}
    drop(other);
    while !me.ask("INFO clients").await.contains("connected_clients:2\r\n") {}
    me.expect("CLIENT UNPAUSE", "+OK\r\n").await;
    me.expect("GET a", "$1\r\n1\r\n").await;
}

#[actix::test]
async fn a_pause_ends_after_its_timeout() {
    let server = TestServer::start(settings()).await;
    let (mut me, mut other) = (server.connect().await, server.connect().await);
    let millis = |time: String| {
        let parts: Vec<u64> = time.split("\r\n").filter_map(|part| part.parse().ok()).collect();
        parts[0] * 1_000 + parts[1] / 1_000
    };
    let before = millis(me.ask("TIME").await);
    me.expect("CLIENT PAUSE 100 ALL", "+OK\r\n").await;
    assert!(millis(other.ask("TIME").await) >= before + 100);
}

#[actix::test]
async fn client_unblock_ends_a_blocked_command() {
    let server = TestServer::start(settings()).await;
    let (mut me, mut waiter) = (server.connect().await, server.connect().await);
    let id = waiter.id().await;
    me.expect(&format!("CLIENT UNBLOCK {id}"), ":0\r\n").await;
    for (how, reply) in [
        ("", "*-1\r\n"),
        (" TIMEOUT", "*-1\r\n"),
        (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"),
    ] {
        waiter.send("BLPOP l 0\r\n").await;
        while !me.ask(&format!("CLIENT LIST ID {id}")).await.contains(" flags=b ") {}
        me.expect(&format!("CLIENT UNBLOCK {id}{how}"), ":1\r\n").await;
        assert_eq!(waiter.reply().await, reply);
        me.expect(&format!("CLIENT UNBLOCK {id}"), ":0\r\n").await;
    }
    me.expect("RPUSH l x", ":1\r\n").await;
    me.expect("LLEN l", ":1\r\n").await;
}

#[actix::test]
async fn a_pause_stops_reading_from_a_bulk_writer() {
    const WRITES: usize = 100;
    let server = TestServer::start(settings()).await;
    let (mut admin, mut writer) = (server.connect().await, server.connect().await);
    let list = format!("CLIENT LIST ID {}", writer.id().await);
    admin.expect("CLIENT PAUSE 100000 WRITE", "+OK\r\n").await;
    let writing = tokio::task::spawn_local(async move {
        writer.send(request(&[b"SET", b"k", &[b'v'; 10_000]]).repeat(WRITES)).await;
        writer
    });
    while field(&admin.ask(&list).await, "qbuf") < READ_BYTES {}
    // Each round trip gives the writer's connection a chance to read more.
    for _ in 0..50 {
        let buffered = field(&admin.ask(&list).await, "qbuf");
        assert!(buffered < 2 * READ_BYTES, "{buffered} bytes were read ahead");
    }
    admin.expect("CLIENT UNPAUSE", "+OK\r\n").await;
    let mut writer = writing.await.unwrap();
    for _ in 0..WRITES {
        assert_eq!(writer.reply().await, "+OK\r\n");
    }
}

#[actix::test]
async fn a_waiter_that_gets_its_turn_during_a_pause_pops_after_the_pause() {
    let (node, state) = super::FakeNode::start(super::ring());
    let server = TestServer::of(node.clone(), state.clone(), settings()).await;
    let unpaused = TestServer::of(node, state, settings()).await;
    let (mut admin, mut waiter) = (server.connect().await, server.connect().await);
    waiter.send("BLPOP q 0\r\n").await;
    while !admin.ask("INFO clients").await.contains("blocked_clients:1\r\n") {}
    admin.expect("CLIENT PAUSE 100000 WRITE", "+OK\r\n").await;
    unpaused.connect().await.expect("RPUSH q job", ":1\r\n").await;
    // The fake node's next operation is the periodic read of the blocked client's key. It finds the
    // element, but the pause must prevent the pop.
    let before = server.state.borrow().operations();
    until(|| server.state.borrow().operations() > before).await;
    admin.expect("LLEN q", ":1\r\n").await;
    admin.expect("CLIENT UNPAUSE", "+OK\r\n").await;
    assert_eq!(waiter.reply().await, "*2\r\n$1\r\nq\r\n$3\r\njob\r\n");
}
