//! Tests of the release check. Node 1 is a bridge, and its peers act as those of earlier releases.

use super::support::*;
use crate::{
    BridgeHandle,
    codec::{Decoded, Decoder, encode},
    flow::Cause,
    handshake::{self, HandshakeError},
    hello::{Credentials, Refusal, VERSION_MIN},
    net::Net,
};
use bytes::BytesMut;
use simpledynamo_protocol::{
    message::{
        Message, RpcId,
        status::{Condition, Disk},
    },
    node::release::PREVIOUS_RELEASE,
    ring::NodeId,
};
use std::{cell::RefCell, rc::Rc};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    task::spawn_local,
};

const PREVIOUS: u32 = PREVIOUS_RELEASE.data_format;
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// A peer with the handshake of the previous release.
struct EarlierPeer {
    net: MemoryNet,
    credentials: Credentials,
    received: Rc<RefCell<Vec<Message>>>,
}

impl EarlierPeer {
    async fn listen(net: &MemoryNet, id: u16, incarnation: u64) -> EarlierPeer {
        let credentials = credentials(&settings(id), incarnation);
        let credentials = Credentials { version_max: VERSION_MIN, ..credentials };
        let peer = EarlierPeer { net: net.clone(), credentials, received: Rc::default() };
        let (mut listener, _) = net.bind(address(id)).await.unwrap();
        let credentials = peer.credentials.clone();
        let received = peer.received.clone();
        spawn_local(async move {
            while let Some((stream, _)) = listener.recv().await {
                spawn_local(receive(stream, credentials.clone(), received.clone()));
            }
        });
        peer
    }

    async fn dial(&self, connection: u64) -> Result<DuplexStream, HandshakeError> {
        let mut stream = reach(&self.net, 1).await?;
        dial(&mut stream, &self.credentials, ONE, connection).await?;
        Ok(stream)
    }

    /// Sends probe 1, its status once it is polled, and probe 2.
    async fn report(&self, data_format: u32) -> DuplexStream {
        let mut stream = self.dial(1).await.unwrap();
        send(&mut stream, &probe(1)).await;
        until(|| !self.received.borrow().is_empty()).await;
        send(&mut stream, &status(data_format)).await;
        send(&mut stream, &probe(2)).await;
        stream
    }

    fn messages_besides_polls(&self) -> Vec<Message> {
        let mut received = self.received.borrow().clone();
        received.retain(|message| !matches!(message, Message::AskCondition(_)));
        received
    }
}

async fn receive(mut stream: DuplexStream, me: Credentials, log: Rc<RefCell<Vec<Message>>>) {
    let remembers = async |_: &_| Some(Default::default());
    if handshake::accept_hello(&mut stream, &me, remembers).await.is_err() {
        return;
    }
    handshake::welcome(&mut stream).await.ok();
    let decoder = Decoder::new(1024);
    let mut bytes = BytesMut::new();
    while stream.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        while let Some(Decoded::Message(message)) = decoder.decode(&mut bytes).unwrap() {
            log.borrow_mut().push(message);
        }
    }
}

async fn send(stream: &mut DuplexStream, message: &Message) {
    try_send(stream, message).await.unwrap();
}

async fn try_send(stream: &mut DuplexStream, message: &Message) -> std::io::Result<()> {
    let mut frame = BytesMut::new();
    encode(message, None, &mut frame, 1024).unwrap();
    stream.write_all(&frame).await
}

fn status(data_format: u32) -> Message {
    Message::from(Condition {
        rpc: RpcId::default(),
        wall: 0,
        steady: 0,
        store: 0,
        incarnation: 0,
        commits: 0,
        disk: Disk::Ample,
        disk_free: 0,
        value_bytes: 0,
        key_bytes: 0,
        frame_bytes: 0,
        tombstone_grace: 0,
        ready: true,
        in_sync: true,
        data_format,
        version: String::new(),
    })
}

/// Has node 2 report this format, and checks that no other message passes in either direction.
async fn assert_refused(one: &BridgeHandle, inbox: &Inbox, two: &EarlierPeer, data_format: u32) {
    let delivered = inbox.received();
    one.send(TWO, &probe(3), Cause::NONE);
    let refused = one.counters().refused;
    let _stream = two.report(data_format).await;
    until(|| one.counters().refused > refused || inbox.received() != delivered).await;
    assert_eq!(inbox.received(), delivered);
    let upgrade = Refusal::Version { min: 7, max: 7 };
    assert!(matches!(two.dial(2).await, Err(HandshakeError::Refused(why)) if why == upgrade));
    // The link to node 3 fails too, so this covers about three attempts.
    let failures = one.counters().dial_failures + 6;
    until(|| {
        one.send(TWO, &probe(4), Cause::NONE);
        one.counters().dial_failures > failures
    })
    .await;
    assert_eq!(two.messages_besides_polls(), []);
}

#[test]
fn a_peer_of_the_previous_release_loses_no_message_during_the_check() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let (one, inbox) = start(&net, &settings(1)).await;
        inbox.set_stored_format(PREVIOUS);
        one.send(TWO, &probe(3), Cause::NONE);
        let _stream = two.report(PREVIOUS).await;
        until(|| inbox.from(2).contains(&2) && !two.messages_besides_polls().is_empty()).await;
        assert_eq!(inbox.from(2), [1, 2]);
        assert_eq!(two.messages_besides_polls(), [probe(3)]);
    });
}

#[test]
fn an_older_peer_is_refused_whatever_the_directory_says() {
    for stored_format in [0, PREVIOUS - 1, PREVIOUS] {
        run(async {
            let net = MemoryNet::default();
            let two = EarlierPeer::listen(&net, 2, 1).await;
            let (one, inbox) = start(&net, &settings(1)).await;
            inbox.set_stored_format(stored_format);
            assert_refused(&one, &inbox, &two, PREVIOUS - 1).await;
            let expected = "node 2 runs a release before 0.7.0; upgrade the cluster to 0.7.0 first, \
                            or stop all nodes and start them with the new program";
            assert_eq!(inbox.refusals(), [expected]);

            net.cut();
            let (_upgraded, at_two) = start_as(&net, &settings(2), identity(2, 2)).await;
            until(|| one.identity(TWO).is_some()).await;
            one.send(TWO, &probe(5), Cause::NONE);
            until(|| at_two.from(1).contains(&5)).await;
            assert_eq!(inbox.refusals(), [""; 0]);
        });
    }
}

#[test]
fn the_previous_release_is_refused_once_a_newer_format_has_begun() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let (one, inbox) = start(&net, &settings(1)).await;
        inbox.set_stored_format(PREVIOUS + 1);
        assert_refused(&one, &inbox, &two, PREVIOUS).await;
        assert!(inbox.refusals()[0].contains("a newer data format has begun"));
    });
}

#[test]
fn a_peer_that_restarts_with_an_older_release_is_refused() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let (one, inbox) = start(&net, &settings(1)).await;
        inbox.set_stored_format(PREVIOUS);
        let _stream = two.report(PREVIOUS).await;
        until(|| inbox.from(2) == [1, 2] && one.identity(TWO).is_some()).await;
        // The first connections stay open, as behind a proxy.
        let two = EarlierPeer::listen(&net, 2, 2).await;
        assert_refused(&one, &inbox, &two, PREVIOUS - 1).await;
    });
}

#[test]
fn the_previous_release_is_refused_while_another_node_may_be_older() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let (one, inbox) = start(&net, &settings(1)).await;
        assert_refused(&one, &inbox, &two, PREVIOUS).await;
        assert!(inbox.refusals()[0].contains("until node 3 has been seen"));

        let three = EarlierPeer::listen(&net, 3, 1).await;
        let _stream = three.report(PREVIOUS - 1).await;
        until(|| inbox.refusals().iter().all(|it| it.starts_with("node 3 runs a release"))).await;
        assert!(two.dial(3).await.is_err());

        net.cut();
        let _upgraded = start_as(&net, &settings(3), identity(3, 2)).await;
        until(|| one.identity(TWO).is_some()).await;
        let mut stream = two.dial(4).await.unwrap();
        send(&mut stream, &probe(6)).await;
        until(|| inbox.from(2) == [6]).await;
    });
}

#[test]
fn the_previous_release_is_refused_beside_an_older_node_whatever_the_directory_says() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let three = EarlierPeer::listen(&net, 3, 1).await;
        let (one, inbox) = start(&net, &settings(1)).await;
        inbox.set_stored_format(PREVIOUS);
        let _stream = three.report(PREVIOUS - 1).await;
        until(|| one.counters().refused == 1).await;
        assert_refused(&one, &inbox, &two, PREVIOUS).await;
    });
}

#[test]
fn a_newer_connection_closes_one_that_is_held_back() {
    run(async {
        let net = MemoryNet::default();
        let two = EarlierPeer::listen(&net, 2, 1).await;
        let (_one, inbox) = start(&net, &settings(1)).await;
        inbox.set_stored_format(PREVIOUS);
        let mut outdated = two.dial(1).await.unwrap();
        send(&mut outdated, &probe(9)).await;
        let restarted = EarlierPeer::listen(&net, 2, 2).await;
        let _stream = restarted.report(PREVIOUS).await;
        until(|| inbox.from(2) == [1, 2]).await;
        try_send(&mut outdated, &status(PREVIOUS)).await.ok();
        tokio::select! {
            _ = outdated.read_u8() => {}
            () = until(|| inbox.from(2).contains(&9)) => {}
        }
        assert_eq!(inbox.from(2), [1, 2]);
    });
}
