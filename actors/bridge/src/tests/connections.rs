//! Tests of connections between two bridges: ordering, refusals, reconnects and limits.

use super::{
    super::{
        BridgeHandle, PeerIdentity, Sent,
        handshake::{self, HandshakeError},
        hello::{Credentials, Refusal},
        net::Net,
    },
    support::*,
};
use crate::flow::Cause;
use bytes::BytesMut;
use simpledynamo_base::{common::clock::Clock, settings::Settings};
use simpledynamo_protocol::{
    message::{Message, Prepare},
    node::incarnation::PeerRecollection,
    ring::NodeId,
};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::Instant,
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

fn frame(message: &Message) -> BytesMut {
    let mut bytes = BytesMut::new();
    super::super::codec::encode(message, None, &mut bytes, 4096).unwrap();
    bytes
}

async fn connected(bridge: &BridgeHandle, to: NodeId) {
    until(|| bridge.identity(to).is_some()).await;
}

async fn messages_go_both_ways_in_order<N: Net>(net: N) {
    const COUNT: u64 = 10_000;
    let (two, at_two) = start(&net, &settings(2)).await;
    let (one, at_one) = start(&net, &settings(1)).await;
    connected(&one, TWO).await;
    connected(&two, ONE).await;
    for n in 0..COUNT {
        assert_eq!(one.send(TWO, &probe(n), Cause::NONE), Sent::Queued);
        assert_eq!(two.send(ONE, &probe(n), Cause::NONE), Sent::Queued);
    }
    until(|| at_two.from(1).len() as u64 == COUNT && at_one.from(2).len() as u64 == COUNT).await;
    assert!(at_two.from(1).into_iter().eq(0..COUNT));
    assert!(at_one.from(2).into_iter().eq(0..COUNT));
    let counters = one.counters();
    assert_eq!((counters.frames_out, counters.frames_in), (COUNT, COUNT));
    assert_eq!((counters.dropped_full, counters.lost, counters.damaged), (0, 0, 0));
    assert!(counters.writes < COUNT / 10, "frames share writes: {} writes", counters.writes);
    assert_eq!(one.identity(TWO), Some(identity(2, 1)));
    assert_eq!(at_one.met(), [identity(2, 1); 2], "once for each direction");
}

#[test]
fn messages_go_both_ways_in_order_in_memory() {
    run(messages_go_both_ways_in_order(MemoryNet::default()));
}

#[test]
fn messages_go_both_ways_in_order_over_tcp() {
    run(messages_go_both_ways_in_order(Loopback::default()));
}

#[test]
fn receiver_may_send_during_delivery() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        at_two.answer_through(&two);
        let (one, at_one) = start(&net, &settings(1)).await;
        assert_eq!(
            one.send(TWO, &probe(5), Cause::NONE),
            Sent::Queued,
            "it waits for the first attempt"
        );
        until(|| at_one.from(2) == [5]).await;
    });
}

#[test]
fn flipped_bit_causes_a_reconnect() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let (one, _) = start(&net, &settings(1)).await;
        one.send(TWO, &probe(1), Cause::NONE);
        until(|| at_two.from(1) == [1]).await;
        net.flip();
        one.send(TWO, &probe(2), Cause::NONE);
        until(|| two.counters().damaged == 1).await;
        until(|| one.counters().connects == 2).await;
        one.send(TWO, &probe(3), Cause::NONE);
        until(|| at_two.from(1).contains(&3)).await;
        assert_eq!(at_two.from(1), [1, 3]);
        assert_eq!(one.counters().disconnects, 1);
    });
}

#[test]
fn cut_connections_come_back_both_ways() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let (one, at_one) = start(&net, &settings(1)).await;
        for round in 1..=3 {
            until(|| one.counters().connects == round && two.counters().connects == round).await;
            one.send(TWO, &probe(round), Cause::NONE);
            two.send(ONE, &probe(round), Cause::NONE);
            until(|| at_two.from(1).contains(&round) && at_one.from(2).contains(&round)).await;
            net.cut();
        }
        assert_eq!(at_one.from(2), [1, 2, 3]);
    });
}

#[test]
fn nodes_connect_at_round_trips_of_up_to_a_second() {
    for millis in [220, 1_000] {
        run(async {
            tokio::time::pause();
            let net = MemoryNet::default();
            net.set_round_trip(Duration::from_millis(millis));
            let (two, _) = start(&net, &settings(2)).await;
            let (one, _) = start(&net, &settings(1)).await;
            connected(&one, TWO).await;
            connected(&two, ONE).await;
        });
    }
}

/// A proxy accepts the connection although the peer's old host has vanished.
#[test]
fn an_attempt_that_hangs_ends_soon_after_the_peer_has_dialed() {
    run(async {
        tokio::time::pause();
        let net = MemoryNet::default();
        let (mut proxy, _) = net.bind(address(2)).await.unwrap();
        let (one, _) = start(&net, &settings(1)).await;
        let _unanswered = net.accept(&mut proxy).await.unwrap();
        let began = Instant::now();
        let (_two, _) = start(&net, &settings(2)).await;
        connected(&one, TWO).await;
        assert!(began.elapsed() < handshake::HANDSHAKE_TIME_MAX / 5, "{:?}", began.elapsed());
    });
}

/// Starts two incompatible nodes, and waits until each has refused the other.
async fn refuse_each_other(one: Settings, two: Settings) {
    let net = MemoryNet::default();
    let (two, at_two) = start(&net, &two).await;
    let (one, at_one) = start(&net, &one).await;
    for bridge in [&one, &two] {
        until(|| bridge.counters().dial_failures > 1 && bridge.counters().refused > 1).await;
        assert_eq!((bridge.counters().connects, bridge.counters().accepts), (0, 0));
    }
    assert_eq!((at_one.met().len(), at_two.met().len()), (0, 0));
}

#[test]
fn wrong_secret_is_refused_on_both_sides() {
    run(async {
        refuse_each_other(settings(1), Settings { secrets: Vec::new(), ..settings(2) }).await;
        let other = vec!["another secret".into()];
        refuse_each_other(settings(1), Settings { secrets: other, ..settings(2) }).await;
    });
}

#[test]
fn wrong_cluster_is_refused_on_both_sides() {
    run(refuse_each_other(settings(1), Settings { cluster_id: 8, ..settings(2) }));
}

#[test]
fn wrong_node_is_refused() {
    run(async {
        let net = MemoryNet::default();
        let misplaced = Settings { listen: address(2), ..settings(3) };
        let (three, at_three) = start(&net, &misplaced).await;
        let (one, _) = start(&net, &settings(1)).await;
        until(|| one.counters().dial_failures > 1 && three.counters().refused > 1).await;
        assert_eq!(one.identity(TWO), None);
        assert_eq!(three.counters().accepts, 0);
        assert!(at_three.from(1).is_empty());
    });
}

#[test]
fn no_secret_on_either_side_is_accepted() {
    run(async {
        let net = MemoryNet::default();
        let open = |me| Settings { secrets: Vec::new(), ..settings(me) };
        let (_two, _) = start(&net, &open(2)).await;
        let (one, _) = start(&net, &open(1)).await;
        connected(&one, TWO).await;
    });
}

#[test]
fn stale_incarnation_is_refused_in_both_directions() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        at_two.set_newer_incarnation(8);
        let me = credentials(&settings(1), 7);
        answer_dial_backs(&net, &me).await;
        let mut stream = reach(&net, 2).await.unwrap();
        let refused = dial(&mut stream, &me, TWO, 1).await;
        let stale = Refusal::Stale { incarnation: 8, connection: 0 };
        assert!(matches!(refused, Err(HandshakeError::Refused(r)) if r == stale));

        let (one, _) = start_as(&net, &settings(1), identity(1, 7)).await;
        until(|| two.counters().dial_failures > 2).await;
        assert_eq!((one.identity(TWO), two.identity(ONE)), (None, None));
        drop(one);
        let (_one, _) = start_as(&net, &settings(1), identity(1, 8)).await;
        connected(&two, ONE).await;
    });
}

/// This happens when a second cluster is configured with this node's address.
#[test]
fn an_impostor_with_a_peers_id_changes_nothing() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let impostor = Credentials {
            me: PeerIdentity { store: 7, incarnation: 99, ..identity(1, 99) },
            ..credentials(&settings(1), 1)
        };
        let mut stream = reach(&net, 2).await.unwrap();
        let refused = dial(&mut stream, &impostor, TWO, 1).await;
        let unknown =
            |refused| matches!(refused, Err(HandshakeError::Refused(Refusal::UnknownNode)));
        assert!(unknown(refused), "nothing answers the dial-back");

        let (one, _) = start(&net, &settings(1)).await;
        connected(&one, TWO).await;
        let mut stream = reach(&net, 2).await.unwrap();
        let refused = dial(&mut stream, &impostor, TWO, 1).await;
        assert!(unknown(refused), "the real node answers the dial-back");
        one.send(TWO, &probe(1), Cause::NONE);
        until(|| at_two.from(1) == [1]).await;
        assert_eq!(at_two.admitted(), [identity(1, 1)]);
        assert_eq!((two.counters().superseded, two.counters().refused), (0, 2));
    });
}

#[test]
fn a_node_with_outdated_state_aborts_the_handshake() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        at_two.remembers(PeerRecollection { incarnation: 8, commits: 9, replaced: false });
        let (one, at_one) = start(&net, &settings(1)).await;
        connected(&one, TWO).await;
        drop(one);
        until(|| at_two.admitted().len() == 1).await;

        let (one, at_one_again) = start_as(&net, &settings(1), identity(1, 2)).await;
        at_one_again.set_forgetful();
        until(|| one.counters().dial_failures > 1 && two.counters().refused > 0).await;
        assert_eq!(at_two.admitted(), [identity(1, 1)]);
        drop(at_one);
    });
}

#[test]
fn newer_connection_supersedes_and_the_older_ones_frames_are_dropped() {
    run(async {
        let net = MemoryNet::default();
        let (two, at_two) = start(&net, &settings(2)).await;
        let me = credentials(&settings(1), 5);
        answer_dial_backs(&net, &me).await;
        let mut old = reach(&net, 2).await.unwrap();
        dial(&mut old, &me, TWO, 1).await.unwrap();
        old.write_all(&frame(&probe(1))).await.unwrap();
        until(|| at_two.from(1) == [1]).await;

        let mut new = reach(&net, 2).await.unwrap();
        dial(&mut new, &me, TWO, 2).await.unwrap();
        old.write_all(&frame(&probe(2))).await.ok();
        new.write_all(&frame(&probe(3))).await.unwrap();
        assert_eq!(old.read(&mut [0]).await.unwrap_or(0), 0, "the older one is closed");
        until(|| at_two.from(1).contains(&3)).await;
        assert_eq!(at_two.from(1), [1, 3]);
        assert_eq!(two.counters().superseded, 1);

        for (incarnation, number) in [(5, 1), (5, 2), (4, 9)] {
            let former = credentials(&settings(1), incarnation);
            answer_dial_backs(&net, &former).await;
            let mut stream = reach(&net, 2).await.unwrap();
            let refused = dial(&mut stream, &former, TWO, number).await;
            let stale = Refusal::Stale { incarnation: 5, connection: 2 };
            assert!(matches!(refused, Err(HandshakeError::Refused(r)) if r == stale));
        }
        new.write_all(&frame(&probe(4))).await.unwrap();
        until(|| at_two.from(1) == [1, 3, 4]).await;
    });
}

#[test]
fn peer_that_does_not_read_costs_a_bounded_buffer_and_is_disconnected() {
    run(async {
        const BOUND: usize = 64 * 1024;
        tokio::time::pause();
        let net = MemoryNet::default();
        let (mut listener, _) = net.bind(address(2)).await.unwrap();
        let mut tight = settings(1);
        tight.limits.peer_bytes = BOUND;
        let (one, _) = start(&net, &tight).await;
        let (mut deaf, _) = net.accept(&mut listener).await.unwrap();
        let two = credentials(&settings(2), 1);
        handshake::accept_hello(&mut deaf, &two, async |_: &_| Some(Default::default()))
            .await
            .unwrap();
        handshake::welcome(&mut deaf).await.unwrap();
        connected(&one, TWO).await;

        let kilobyte: Message =
            Prepare { key: vec![0; 1024].into(), ballot: Default::default() }.into();
        while one.send(TWO, &kilobyte, Cause::NONE) == Sent::Queued {
            assert!(one.waiting(TWO) <= BOUND);
            tokio::task::yield_now().await;
        }
        for dropped in 2..1000 {
            assert_eq!(one.send(TWO, &kilobyte, Cause::NONE), Sent::Full);
            assert_eq!(one.counters().dropped_full, dropped);
        }
        assert!(one.waiting(TWO) > BOUND - 2048, "the buffer is full");
        until(|| one.counters().disconnects == 1).await;
        assert!(one.counters().lost > 0, "the unfinished write counts as lost");
        assert!(one.waiting(TWO) < BOUND);
    });
}

#[test]
fn both_ends_notice_a_saturated_link_and_neither_a_quick_one() {
    for (round_trip, is_saturated) in [(Duration::ZERO, false), (Duration::from_millis(10), true)] {
        run(async {
            tokio::time::pause();
            let net = MemoryNet::default();
            net.set_round_trip(round_trip);
            let (two, at_two) = start(&net, &settings(2)).await;
            let (one, _) = start(&net, &settings(1)).await;
            connected(&one, TWO).await;
            connected(&two, ONE).await;
            let large = Prepare { key: vec![7; 200_000].into(), ballot: Default::default() };
            one.send(TWO, &large.into(), Cause::NONE);
            until(|| !at_two.received().is_empty()).await;
            for (end, peer) in [(&one, TWO), (&two, ONE)] {
                assert_eq!(
                    end.sender().take_saturated(),
                    Vec::from_iter(is_saturated.then_some(peer))
                );
                assert_eq!(end.sender().take_saturated(), []);
            }
        });
    }
}

#[test]
fn a_new_connection_does_not_inherit_the_saturation_of_the_lost_one() {
    run(async {
        tokio::time::pause();
        let net = MemoryNet::default();
        net.set_round_trip(Duration::from_millis(10));
        let (_two, at_two) = start(&net, &settings(2)).await;
        let (one, _) = start(&net, &settings(1)).await;
        connected(&one, TWO).await;
        // The loss of a younger connection would drop the queue.
        tokio::time::advance(Duration::from_secs(1)).await;
        let large = |byte| Prepare { key: vec![byte; 200_000].into(), ballot: Default::default() };
        one.send(TWO, &large(1).into(), Cause::NONE);
        until(|| one.sender().take_saturated() == [TWO]).await;
        // This message waits for the next connection, so the queue is never empty.
        one.send(TWO, &large(2).into(), Cause::NONE);
        net.set_round_trip(Duration::ZERO);
        net.cut();
        until(|| !at_two.received().is_empty()).await;
        assert!(at_two.received() == [(ONE, large(2).into())], "the first message is lost");
        assert_eq!(one.sender().take_saturated(), []);
    });
}

#[test]
fn a_large_message_is_delivered_despite_smaller_limits() {
    run(async {
        let net = MemoryNet::default();
        let mut tight = settings(1);
        tight.limits.peer_bytes = 64 * 1024;
        let (one, _) = start(&net, &tight).await;
        let (_two, at_two) = start(&net, &settings(2)).await;
        connected(&one, TWO).await;
        let bytes = 2 * settings(2).limits.frame_bytes;
        let large =
            Message::from(Prepare { key: vec![7; bytes].into(), ballot: Default::default() });
        assert_eq!(one.send(TWO, &large, Cause::NONE), Sent::Queued);
        assert_eq!(
            one.send(TWO, &probe(1), Cause::NONE),
            Sent::Full,
            "a large frame is sent alone"
        );
        until(|| at_two.received() == [(ONE, large.clone())]).await;
    });
}

/// In milliseconds. No test takes this long.
const HOUR: u64 = 3_600_000;

#[test]
fn request_deadlines_are_converted_to_the_receivers_clock() {
    run(async {
        let net = MemoryNet::default();
        let (one, _) = start(&net, &settings(1)).await;
        let (_two, at_two) = start(&net, &settings(2)).await;
        connected(&one, TWO).await;
        let end = |message: &Message| match message {
            Message::Request(request) => request.expires,
            other => panic!("{other}"),
        };
        // The sender does not know the receiver's clock yet, so it cannot convert the deadline. The
        // receiver grants one request lifetime from the start of the connection instead.
        let now = Clock::system().steady();
        one.send(TWO, &request(now + 9 * HOUR), Cause::NONE);
        until(|| at_two.received().len() == 1).await;
        let lifetime = u64::try_from(settings(2).request_lifetime().as_millis()).unwrap();
        assert!(end(&at_two.received()[0].1).abs_diff(now + lifetime) < HOUR / 60);

        let ahead = now + 2 * HOUR;
        assert!(!one.update_peer_clock(TWO, 99, now + 5 * HOUR, true));
        assert!(!one.update_peer_clock(TWO, 1, ahead, true));
        one.send(TWO, &request(now + 1_000), Cause::NONE);
        until(|| at_two.received().len() == 2).await;
        let deadline = end(&at_two.received()[1].1);
        assert!(
            deadline <= ahead + 1_000 && deadline + HOUR / 60 > ahead,
            "another incarnation's clock is ignored"
        );
        assert!(
            !one.update_peer_clock(TWO, 1, ahead + HOUR / 1_000, false),
            "clocks differ a little"
        );
        assert!(
            one.update_peer_clock(TWO, 1, ahead + HOUR, false),
            "the local clock was suspended"
        );
        assert_eq!(one.send(TWO, &request(now - 1_000), Cause::NONE), Sent::TooLate);
    });
}

#[test]
fn message_to_an_unknown_node_is_dropped() {
    run(async {
        let net = MemoryNet::default();
        let (one, _) = start(&net, &settings(1)).await;
        assert_eq!(one.send(NodeId(9), &probe(1), Cause::NONE), Sent::NoSuchPeer);
        assert_eq!(
            one.send(ONE, &probe(1), Cause::NONE),
            Sent::NoSuchPeer,
            "a node has no link to itself"
        );
        assert_eq!((one.waiting(TWO), one.counters().dropped()), (0, 0));
    });
}

async fn restarted_peer_is_found_again<N: Net>(net: N) {
    let (one, at_one) = start(&net, &settings(1)).await;
    until(|| one.counters().dial_failures > 0).await;
    let (two, at_two) = start_as(&net, &settings(2), identity(2, 1)).await;
    connected(&one, TWO).await;
    one.send(TWO, &probe(1), Cause::NONE);
    until(|| at_two.from(1) == [1]).await;

    two.stop();
    until(|| one.send(TWO, &probe(2), Cause::NONE) == Sent::Unconnected).await;
    assert_eq!(one.identity(TWO), None);
    assert!(one.counters().dropped_unconnected > 0);

    let (two, at_two) = start_as(&net, &settings(2), identity(2, 2)).await;
    connected(&one, TWO).await;
    assert_eq!(one.identity(TWO), Some(identity(2, 2)));
    one.send(TWO, &probe(3), Cause::NONE);
    two.send(ONE, &probe(4), Cause::NONE);
    until(|| at_two.from(1).contains(&3) && at_one.from(2).contains(&4)).await;
    assert_eq!(at_one.met().last(), Some(&identity(2, 2)));
}

#[test]
fn restarted_peer_is_found_again_in_memory() {
    run(restarted_peer_is_found_again(MemoryNet::default()));
}

#[test]
fn restarted_peer_is_found_again_over_tcp() {
    run(restarted_peer_is_found_again(Loopback::default()));
}

#[test]
fn bridge_stops_when_its_last_handle_is_dropped() {
    run(async {
        let net = MemoryNet::default();
        let (two, _) = start(&net, &settings(2)).await;
        let mut alone = settings(1);
        alone.peers.retain(|peer| peer.id == TWO);
        let (one, _) = start(&net, &alone).await;
        connected(&one, TWO).await;
        drop(two);
        until(|| one.identity(TWO).is_none()).await;
        until(|| one.counters().dial_failures > 2).await;
        assert_eq!(one.counters().connects, 1);
    });
}

#[test]
fn bridge_runs_inside_an_actix_system() {
    actix::System::new().block_on(async {
        let net = Loopback::default();
        let (_two, at_two) = start(&net, &settings(2)).await;
        let (one, _) = start(&net, &settings(1)).await;
        assert_eq!(one.send(TWO, &probe(1), Cause::NONE), Sent::Queued);
        until(|| at_two.from(1) == [1]).await;
    });
}
