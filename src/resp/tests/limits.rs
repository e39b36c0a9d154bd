//! Limits on subscriptions, patterns and replies that are much larger than their commands.

use super::{TestServer, field, request, settings, until};
use crate::ClientSettings;
use nix::{sys::time::TimeValLike, time::ClockId};
use simpledynamo_actors::settings::Limits;
use std::collections::BTreeMap;

#[actix::test]
async fn the_memory_of_subscriptions_is_limited() {
    let limits = Limits { client_output_bytes: 10_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let (mut first, mut second) = (server.connect().await, server.connect().await);
    let names = |prefix: &str| (0..60).map(|n| format!(" {prefix}{n}")).collect::<String>();
    first.ask(&format!("SUBSCRIBE{}", names("a"))).await;
    let refused = second.ask(&format!("SSUBSCRIBE{}", names("b"))).await;
    assert!(refused.starts_with("-ERR the subscriptions of this node"), "{refused}");
    second.expect("PUBSUB SHARDCHANNELS", "*0\r\n").await;
    first.send("RESET\r\n").await;
    while first.reply().await != "+RESET\r\n" {}
    assert!(second.ask(&format!("SSUBSCRIBE{}", names("b"))).await.ends_with(":1\r\n"));
}

#[actix::test]
async fn the_work_of_matching_patterns_is_limited() {
    let server = TestServer::start(settings()).await;
    let (mut listener, mut client) = (server.connect().await, server.connect().await);
    let (long, longest) = (vec![b'a'; 4_097], vec![b'a'; 4_096]);
    for args in [
        &[&b"PSUBSCRIBE"[..], &long][..],
        &[b"PUBSUB", b"CHANNELS", &long],
        &[b"CONFIG", b"GET", &long],
        &[b"COMMAND", b"LIST", b"FILTERBY", b"PATTERN", &long],
    ] {
        client.send(request(args)).await;
        assert_eq!(client.reply().await, "-ERR pattern longer than 4096 bytes\r\n");
    }
    listener.send(request(&[b"PSUBSCRIBE", &longest])).await;
    listener.reply().await;
    client.send(request(&[b"PUBLISH", &longest, b"m"])).await;
    assert_eq!(client.reply().await, ":1\r\n");
    client.send(request(&[b"PUBLISH", &[b'a'; 100_000], b"m"])).await;
    assert!(client.reply().await.starts_with("-ERR a channel name of 100000 bytes is too long"));

    let patterns: Vec<_> = (0..256).map(|number| format!("{number:04096}")).collect();
    let args = ["PSUBSCRIBE"].into_iter().chain(patterns.iter().map(String::as_str));
    client.send(request(&args.map(str::as_bytes).collect::<Vec<_>>())).await;
    assert!(client.reply().await.starts_with("-ERR the patterns of this node would exceed"));
}

#[actix::test]
async fn large_and_small_messages_keep_their_order() {
    let server = TestServer::start(settings()).await;
    let (mut listener, mut client) = (server.connect().await, server.connect().await);
    listener.ask("SUBSCRIBE c").await;
    let bodies = [&b"a"[..], &[b'b'; 200_000], &[b'c'; 20_000], b"d"];
    client.send(bodies.map(|body| request(&[b"PUBLISH", b"c", body])).concat()).await;
    for body in bodies {
        assert_eq!(listener.reply().await.as_bytes(), request(&[b"message", b"c", body]));
    }
}

#[actix::test]
async fn a_command_that_may_amplify_its_key_is_not_pipelined() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect_concurrent().await;
    server.state.borrow_mut().hold = true;
    client.send("SRANDMEMBER a -9\r\nHMGET b f f\r\nHMGET c f g\r\nGET d\r\n").await;
    for in_flight in [1, 1, 2] {
        until(|| server.state.borrow().waiting.len() >= in_flight).await;
        assert_eq!(server.state.borrow().waiting.len(), in_flight);
        server.state.borrow_mut().release(in_flight);
    }
}

#[actix::test]
async fn command_info_is_limited_in_its_names() {
    let server = TestServer::start(settings()).await;
    let mut client = server.connect().await;
    for subcommand in ["INFO", "DOCS"] {
        let reply = client.ask(&format!("COMMAND {subcommand}{}", " acl".repeat(2_000))).await;
        assert!(reply.starts_with("-ERR more than 1024 command names"), "{subcommand}");
    }
}

#[actix::test]
async fn the_slowest_reader_is_disconnected_when_all_outputs_together_are_too_large() {
    let limits =
        Limits { value_bytes: 100_000, client_output_bytes: 1_000_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let mut admin = server.connect().await;
    admin.send(request(&[b"SET", b"k", &[b'v'; 100_000]])).await;
    assert_eq!(admin.reply().await, "+OK\r\n");
    let mget = format!("MGET{}\r\n", " k".repeat(9));

    // Add clients that never read, until one is evicted. The maps hold unsent bytes by client id.
    let (mut stalled, mut before) = (Vec::new(), BTreeMap::new());
    let evicted = loop {
        assert!(stalled.len() < 40, "no client was disconnected: {before:?}");
        let mut client = server.connect().await;
        let id = field(&client.ask("CLIENT INFO").await, "id");
        client.send(mget.repeat(100)).await;
        stalled.push(client);
        let now = loop {
            let list = admin.ask("CLIENT LIST").await;
            let lines = list.lines().filter(|line| line.contains(" cmd=mget "));
            let now: BTreeMap<_, _> =
                lines.map(|it| (field(it, "id"), field(it, "omem"))).collect();
            if now.get(&id).is_some_and(|unsent| *unsent > 0) {
                break now;
            }
        };
        let gone = before.iter().filter(|(id, _)| !now.contains_key(id));
        match gone.map(|(_, unsent)| *unsent).max() {
            Some(unsent) => break unsent,
            None => before = now,
        }
    };
    assert!(before.values().any(|unsent| *unsent < evicted), "{evicted} of {before:?}");
    assert!(admin.ask(mget.trim_end()).await.len() > 900_000, "a client that reads is served");
}

/// Measures this thread's CPU time, which the load of the host does not inflate.
#[actix::test]
async fn subscribing_to_many_channels_takes_linear_time() {
    let micros = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().num_microseconds();
    let cost_per_channel = async |channels: i64| {
        let server = TestServer::start(settings()).await;
        let mut client = server.connect().await;
        let lines: String = (0..channels).map(|name| format!("SUBSCRIBE {name}\r\n")).collect();
        let before = micros();
        client.send(lines + "QUIT\r\n").await;
        assert!(client.read_to_close().await.ends_with(&format!(":{channels}\r\n+OK\r\n")));
        (micros() - before) * 1_000 / channels
    };
    let (few, many) = (cost_per_channel(1_000).await, cost_per_channel(20_000).await);
    assert!(many < 4 * few, "{few} ns per channel with few channels, {many} ns with many");
}

#[actix::test]
async fn channel_listings_and_sort_lookups_are_limited_in_bytes() {
    let limits = Limits { client_output_bytes: 20_000, ..Limits::default() };
    let server = TestServer::start(ClientSettings { limits, ..settings() }).await;
    let (mut listener, mut client) = (server.connect().await, server.connect().await);
    for letter in ["a", "b", "c"] {
        listener.ask(&format!("SUBSCRIBE {}", letter.repeat(8_000))).await;
    }
    assert!(client.ask("PUBSUB CHANNELS").await.starts_with("-ERR the reply would be larger"));

    // The keys are too long for a transaction, and none of them exists.
    let elements: String = (0..2_110).map(|number| format!(" {number}")).collect();
    client.expect(&format!("RPUSH l{elements}"), ":2110\r\n").await;
    let reply = client.ask(&format!("SORT l GET {}:*", "a".repeat(4_000))).await;
    assert!(reply.starts_with("-ERR SORT would look up more than"), "{reply:.99}");
}
