//! Limits on subscriptions, patterns and replies that are much larger than their commands.

use super::{Front, bounds::until, request, settings};
use crate::resp::ClientSettings;
use simpledynamo_actors::settings::Limits;

#[actix::test]
async fn the_memory_of_subscriptions_is_limited() {
    let limits = Limits { client_output_bytes: 10_000, ..Limits::default() };
    let front = Front::start(ClientSettings { limits, ..settings() }).await;
    let (mut first, mut second) = (front.connect().await, front.connect().await);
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
    let front = Front::start(settings()).await;
    let (mut listener, mut wire) = (front.connect().await, front.connect().await);
    let (long, longest) = (vec![b'a'; 4_097], vec![b'a'; 4_096]);
    for words in [
        &[&b"PSUBSCRIBE"[..], &long][..],
        &[b"PUBSUB", b"CHANNELS", &long],
        &[b"COMMAND", b"LIST", b"FILTERBY", b"PATTERN", &long],
    ] {
        wire.send(request(words)).await;
        assert_eq!(wire.reply().await, "-ERR pattern longer than 4096 bytes\r\n");
    }
    listener.send(request(&[b"PSUBSCRIBE", &longest])).await;
    listener.reply().await;
    wire.send(request(&[b"PUBLISH", &longest, b"m"])).await;
    assert_eq!(wire.reply().await, ":1\r\n");
    wire.send(request(&[b"PUBLISH", &[b'a'; 100_000], b"m"])).await;
    assert!(wire.reply().await.starts_with("-ERR a channel name of 100000 bytes is too long"));
}

#[actix::test]
async fn a_large_message_keeps_its_place_among_small_ones() {
    let front = Front::start(settings()).await;
    let (mut listener, mut wire) = (front.connect().await, front.connect().await);
    listener.ask("SUBSCRIBE c").await;
    let bodies = [&b"a"[..], &[b'b'; 200_000], &[b'c'; 20_000], b"d"];
    wire.send(bodies.map(|body| request(&[b"PUBLISH", b"c", body])).concat()).await;
    for body in bodies {
        assert_eq!(listener.reply().await.as_bytes(), request(&[b"message", b"c", body]));
    }
}

#[actix::test]
async fn a_command_that_may_amplify_its_key_is_not_pipelined() {
    let front = Front::start(settings()).await;
    let mut wire = front.connect().await;
    front.shelf.borrow_mut().hold = true;
    wire.send("SRANDMEMBER a -9\r\nHMGET b f f\r\nHMGET c f g\r\nGET d\r\n").await;
    for in_flight in [1, 1, 2] {
        until(|| front.shelf.borrow().waiting.len() >= in_flight).await;
        assert_eq!(front.shelf.borrow().waiting.len(), in_flight);
        front.shelf.borrow_mut().release(in_flight);
    }
}

#[actix::test]
async fn command_info_is_limited_in_its_names() {
    let front = Front::start(settings()).await;
    let mut wire = front.connect().await;
    for subcommand in ["INFO", "DOCS"] {
        let reply = wire.ask(&format!("COMMAND {subcommand}{}", " acl".repeat(2_000))).await;
        assert!(reply.starts_with("-ERR more than 1024 command names"), "{subcommand}");
    }
}
