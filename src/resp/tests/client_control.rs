//! `CLIENT KILL`, `PAUSE` and `UNBLOCK`.

use super::{Front, Wire, bounds::until, field, request, settings};
use crate::resp::client::READ_BYTES;

async fn id(wire: &mut Wire) -> String {
    wire.ask("CLIENT ID").await.trim_matches([':', '\r', '\n']).to_owned()
}

#[actix::test]
async fn a_client_ends_others_and_itself() {
    let front = Front::start(settings()).await;
    let mut me = front.connect().await;
    let mut others = Vec::new();
    for _ in 0..5 {
        let mut other = front.connect().await;
        other.expect("PING", "+PONG\r\n").await;
        others.push(other);
    }
    let [mut by_id, mut by_address, mut old_form, mut listens, mut last] =
        <[Wire; 5]>::try_from(others).unwrap_or_else(|_| panic!("five"));
    let id = id(&mut by_id).await;
    me.expect(&format!("CLIENT KILL ID {id} TYPE pubsub"), ":0\r\n").await;
    me.expect(&format!("CLIENT KILL ID {id} MAXAGE 1000"), ":0\r\n").await;
    by_id.expect("PING", "+PONG\r\n").await;
    me.expect(&format!("CLIENT KILL ID {id} TYPE normal USER default"), ":1\r\n").await;
    assert_eq!(by_id.rest().await, "");
    me.expect(&format!("CLIENT KILL ID {id}"), ":0\r\n").await;
    let address = by_address.stream.local_addr().unwrap();
    me.expect(&format!("CLIENT KILL ADDR {address} LADDR {}", front.address), ":1\r\n").await;
    assert_eq!(by_address.rest().await, "");
    let address = old_form.stream.local_addr().unwrap();
    me.expect(&format!("CLIENT KILL {address}"), "+OK\r\n").await;
    assert_eq!(old_form.rest().await, "");
    me.expect(&format!("CLIENT KILL {address}"), "-ERR No such client\r\n").await;
    listens.ask("SUBSCRIBE news").await;
    assert!(me.ask("CLIENT LIST TYPE pubsub").await.contains(" flags=P db=0 sub=1 psub=0 "));
    me.expect("CLIENT KILL TYPE pubsub", ":1\r\n").await;
    assert_eq!(listens.rest().await, "");
    me.expect("PUBSUB NUMSUB news", "*2\r\n$4\r\nnews\r\n:0\r\n").await;
    // First all other clients, then the caller itself after its reply.
    me.expect("CLIENT KILL SKIPME yes", ":1\r\n").await;
    assert_eq!(last.rest().await, "");
    me.send("CLIENT KILL SKIPME no\r\nPING\r\n").await;
    assert_eq!(me.rest().await, ":1\r\n");
    let mut next = front.connect().await;
    assert_eq!(next.ask("CLIENT LIST").await.matches("id=").count(), 1);
}

/// The killed client still waits for a reply that never arrives.
#[actix::test]
async fn a_node_does_not_wait_for_a_client_that_ended_itself() {
    let front = Front::start(settings()).await;
    let mut me = front.connect().await;
    front.shelf.borrow_mut().hold = true;
    me.send("SET a 1\r\nCLIENT KILL SKIPME no\r\n").await;
    until(|| front.shelf.borrow().waiting.len() == 1).await;
    front.stop.send(true).unwrap();
    front.served.await.unwrap().unwrap();
}

#[actix::test]
async fn wrong_words_are_refused_as_in_redis() {
    let front = Front::start(settings()).await;
    let mut wire = front.connect().await;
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
        wire.expect(line, &format!("-ERR {error}\r\n")).await;
    }
    assert!(wire.ask("CLIENT TRACKING ON").await.starts_with("-ERR client tracking is not "));
    assert!(wire.ask("CLIENT CACHING YES").await.starts_with("-ERR CLIENT CACHING can be "));
    wire.expect("CLIENT TRACKING OFF", "+OK\r\n").await;
    wire.expect("CLIENT GETREDIR", ":-1\r\n").await;
    let info =
        "$5\r\nflags\r\n*1\r\n$3\r\noff\r\n$8\r\nredirect\r\n:-1\r\n$8\r\nprefixes\r\n*0\r\n";
    wire.expect("CLIENT TRACKINGINFO", &format!("*6\r\n{info}")).await;
}

#[actix::test]
async fn a_pause_holds_back_what_writes_until_it_is_over() {
    let front = Front::start(settings()).await;
    let (mut me, mut other) = (front.connect().await, front.connect().await);
    let mut waits = front.connect().await;
    waits.send("BLPOP l 0\r\n").await;
    until(|| front.shelf.borrow().operations() > 0).await;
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
    assert_eq!(waits.reply().await, "*2\r\n$1\r\nl\r\n$1\r\nx\r\n");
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
async fn a_pause_of_all_ends_by_itself() {
    let front = Front::start(settings()).await;
    let (mut me, mut other) = (front.connect().await, front.connect().await);
    let millis = |time: String| {
        let parts: Vec<u64> = time.split("\r\n").filter_map(|part| part.parse().ok()).collect();
        parts[0] * 1_000 + parts[1] / 1_000
    };
    let before = millis(me.ask("TIME").await);
    me.expect("CLIENT PAUSE 100 ALL", "+OK\r\n").await;
    assert!(millis(other.ask("TIME").await) >= before + 100);
}

#[actix::test]
async fn a_waiting_command_is_ended_by_another_client() {
    let front = Front::start(settings()).await;
    let (mut me, mut waits) = (front.connect().await, front.connect().await);
    let id = id(&mut waits).await;
    me.expect(&format!("CLIENT UNBLOCK {id}"), ":0\r\n").await;
    for (how, reply) in [
        ("", "*-1\r\n"),
        (" TIMEOUT", "*-1\r\n"),
        (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"),
    ] {
        waits.send("BLPOP l 0\r\n").await;
        while !me.ask(&format!("CLIENT LIST ID {id}")).await.contains(" flags=b ") {}
        me.expect(&format!("CLIENT UNBLOCK {id}{how}"), ":1\r\n").await;
        assert_eq!(waits.reply().await, reply);
        me.expect(&format!("CLIENT UNBLOCK {id}"), ":0\r\n").await;
    }
    me.expect("RPUSH l x", ":1\r\n").await;
    me.expect("LLEN l", ":1\r\n").await;
}

#[actix::test]
async fn a_pause_stops_reading_from_a_bulk_writer() {
    const WRITES: usize = 100;
    let front = Front::start(settings()).await;
    let (mut admin, mut writer) = (front.connect().await, front.connect().await);
    let list = format!("CLIENT LIST ID {}", id(&mut writer).await);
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
    let (node, shelf) = super::Fake::start(settings().ring);
    let front = Front::of(node.clone(), shelf.clone(), settings()).await;
    let unpaused = Front::of(node, shelf, settings()).await;
    let (mut admin, mut waiter) = (front.connect().await, front.connect().await);
    waiter.send("BLPOP q 0\r\n").await;
    while !admin.ask("INFO clients").await.contains("blocked_clients:1\r\n") {}
    admin.expect("CLIENT PAUSE 100000 WRITE", "+OK\r\n").await;
    unpaused.connect().await.expect("RPUSH q job", ":1\r\n").await;
    // The next operation is the periodic probe, which finds the element.
    let before = front.shelf.borrow().operations();
    until(|| front.shelf.borrow().operations() > before).await;
    admin.expect("LLEN q", ":1\r\n").await;
    admin.expect("CLIENT UNPAUSE", "+OK\r\n").await;
    assert_eq!(waiter.reply().await, "*2\r\n$1\r\nq\r\n$3\r\njob\r\n");
}
