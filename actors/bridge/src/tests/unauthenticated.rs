//! Tests that foreign and misbehaving connections are closed without affecting peers.

use super::support::*;
use crate::{
    Sent,
    flow::Cause,
    handshake::HandshakeError,
    hello::{Credentials, MAGIC, Refusal},
};
use simpledynamo_base::common::open_files::UNAUTHENTICATED_MAX;
use simpledynamo_protocol::ring::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// Reads until the other side closes.
async fn closed(stream: &mut DuplexStream) -> Vec<u8> {
    let mut transcript = Vec::new();
    stream.read_to_end(&mut transcript).await.ok();
    transcript
}

#[test]
fn other_protocols_are_closed_without_an_answer() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let greetings: [&[u8]; 4] = [
            b"*1\r\n$4\r\nPING\r\n",
            b"GET / HTTP/1.1\r\n\r\n",
            b"PING\r\n",
            b"\x16\x03\x01\x02\0",
        ];
        for (count, greeting) in (1..).zip(greetings) {
            let mut stream = reach(&net, 2).await.unwrap();
            stream.write_all(greeting).await.unwrap();
            assert_eq!(closed(&mut stream).await, b"");
            until(|| two.counters().unauthenticated == count).await;
        }
        assert_eq!(at_two.met(), []);
    });
}

#[test]
fn oversized_and_unreadable_hellos_are_closed() {
    run(async {
        let net = MemoryNet::default();
        let (two, _) = start(&net, &settings(2)).await;
        for (count, rest) in (1..).zip([&b"\xff\xff"[..], b"\x01\x00\x77"]) {
            let mut stream = reach(&net, 2).await.unwrap();
            stream.write_all(&[&MAGIC, rest].concat()).await.unwrap();
            assert_eq!(closed(&mut stream).await, b"");
            until(|| two.counters().unauthenticated == count).await;
        }
        let mut stream = reach(&net, 2).await.unwrap();
        stream.write_all(b"SDYN\x01\x00\x03").await.unwrap();
        assert_eq!(closed(&mut stream).await, b"SDYN\x02\x00\x04\x06", "Ready is out of turn");
        until(|| two.counters().refused == 1).await;
    });
}

#[test]
fn silent_connection_is_closed_after_the_timeout() {
    run(async {
        tokio::time::pause();
        let net = MemoryNet::default();
        let (two, _) = start(&net, &settings(2)).await;
        let mut silent = reach(&net, 2).await.unwrap();
        let mut slow = reach(&net, 2).await.unwrap();
        slow.write_all(b"SDYN").await.unwrap();
        closed(&mut silent).await;
        closed(&mut slow).await;
        until(|| two.counters().unauthenticated == 2).await;
    });
}

#[test]
fn connection_flood_does_not_keep_a_peer_out() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let mut crowd = Vec::new();
        for _ in 0..UNAUTHENTICATED_MAX * 2 {
            crowd.push(reach(&net, 2).await.unwrap());
        }
        let (one, _) = start(&net, &settings(1)).await;
        assert_eq!(one.send(NodeId(2), &probe(1), Cause::NONE), Sent::Queued);
        until(|| at_two.from(1) == [1]).await;
        closed(&mut crowd[0]).await;
        assert!(two.counters().crowded_out > 0, "the oldest connection was evicted");
    });
}

#[test]
fn peer_that_sends_garbage_is_closed_and_others_are_served() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let (one, _) = start(&net, &settings(1)).await;
        let three = Credentials { me: identity(3, 1), ..credentials(&settings(3), 1) };
        answer_dial_backs(&net, &three).await;
        let garbage: [&[u8]; 3] = [&[0xff; 64], &[0; 64], b"*1\r\n$4\r\nPING\r\n"];
        for (number, garbage) in (1..).zip(garbage) {
            let mut stream = reach(&net, 2).await.unwrap();
            dial(&mut stream, &three, NodeId(2), number).await.unwrap();
            stream.write_all(garbage).await.unwrap();
            closed(&mut stream).await;
            until(|| two.counters().damaged == number).await;
        }
        one.send(NodeId(2), &probe(1), Cause::NONE);
        until(|| at_two.from(1) == [1]).await;
        assert!(at_two.from(3).is_empty());
    });
}

#[test]
fn node_that_is_not_in_the_configuration_is_refused() {
    run(async {
        let net = MemoryNet::default();
        let (two, _) = start(&net, &settings(2)).await;
        let nine = Credentials { me: identity(9, 1), ..credentials(&settings(2), 1) };
        let mut stream = reach(&net, 2).await.unwrap();
        let refused = dial(&mut stream, &nine, NodeId(2), 1).await;
        assert!(matches!(refused, Err(HandshakeError::Refused(Refusal::UnknownNode))));
        until(|| two.counters().refused == 1).await;
    });
}
