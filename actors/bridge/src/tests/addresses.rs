//! Tests of DNS names, moved peers, and reloaded addresses and secrets.

use super::support::*;
use crate::{BridgeHandle, PeerIdentity, flow::Cause, net::Net};
use simpledynamo_base::settings::{Peer, Settings, address::Address};
use simpledynamo_protocol::{node::incarnation::PeerRecollection, ring::NodeId};
use std::net::SocketAddr;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

fn with_peer_at(me: u16, peer: NodeId, at: impl Into<Address>) -> Settings {
    let mut settings = settings(me);
    let at = at.into();
    settings.peers.iter_mut().filter(|it| it.id == peer).for_each(|it| it.address = at);
    settings
}

/// Resends until a message arrives, because a breaking connection loses messages.
async fn send_until_received(from: &BridgeHandle, to: NodeId, inbox: &Inbox) {
    let before = inbox.received().len();
    until(|| {
        from.send(to, &probe(1), Cause::NONE);
        inbox.received().len() > before
    })
    .await;
}

#[test]
fn a_name_is_resolved_again_when_its_host_has_changed() {
    run(async {
        let net = MemoryNet::default();
        let named = Address::read("two.example:2").unwrap();
        let (one, _) = start(&net, &with_peer_at(1, TWO, named)).await;
        // The name does not resolve yet.
        until(|| one.counters().dial_failures > 1).await;
        net.name(named, address(2));
        let (two, at_two) = start(&net, &settings(2)).await;
        send_until_received(&one, TWO, &at_two).await;
        two.stop();
        drop(two);
        // Another node got the old address.
        let (three, _) = start(&net, &Settings { listen: address(2), ..settings(3) }).await;
        let elsewhere = SocketAddr::from(([10, 0, 0, 9], 2));
        net.name(named, elsewhere);
        net.cut();
        let again = Settings { listen: elsewhere, ..settings(2) };
        let (_two, at_two) = start_as(&net, &again, identity(2, 2)).await;
        send_until_received(&one, TWO, &at_two).await;
        assert_eq!(one.identity(TWO), Some(identity(2, 2)));
        drop(three);
    });
}

/// Starts node 2 at an address that node 1 does not know. Returns whether node 1 accepts it.
async fn accepts_moved_peer(one: Settings, two: PeerIdentity, known: PeerRecollection) -> bool {
    let net = MemoryNet::default();
    let secrets = one.secrets.clone();
    let (one, at_one) = start(&net, &one).await;
    at_one.remembers(known);
    let moved = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), secrets, ..settings(2) };
    let (two_there, at_two) = start_as(&net.from([10, 0, 0, 9]), &moved, two).await;
    until(|| one.counters().accepts + one.counters().refused > 0).await;
    let is_in = one.counters().accepts > 0;
    if is_in {
        send_until_received(&one, TWO, &at_two).await;
        send_until_received(&two_there, ONE, &at_one).await;
    }
    is_in
}

#[test]
fn a_moved_peer_needs_its_known_store_and_a_secret() {
    run(async {
        let known = PeerRecollection { incarnation: 1, ..PeerRecollection::default() };
        assert!(accepts_moved_peer(settings(1), identity(2, 2), known).await);
        assert!(
            !accepts_moved_peer(settings(1), identity(2, 2), PeerRecollection::default()).await,
            "an unknown store"
        );
        let replaced = PeerRecollection { replaced: true, ..known };
        assert!(
            !accepts_moved_peer(settings(1), identity(2, 2), replaced).await,
            "a store that was replaced"
        );
        let open = Settings { secrets: Vec::new(), ..settings(1) };
        assert!(!accepts_moved_peer(open, identity(2, 2), known).await, "no secret");
    });
}

#[test]
fn a_peer_may_move_while_it_runs() {
    run(async {
        let net = MemoryNet::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(PeerRecollection { incarnation: 1, ..PeerRecollection::default() });
        let (two, _) = start_as(&net, &settings(2), identity(2, 2)).await;
        until(|| one.identity(TWO) == Some(identity(2, 2)) && one.counters().accepts > 0).await;
        two.stop();
        drop(two);
        net.cut();
        // The same incarnation continues at another address.
        let moved = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), ..settings(2) };
        let (_two, at_two) = start_as(&net.from([10, 0, 0, 9]), &moved, identity(2, 2)).await;
        send_until_received(&one, TWO, &at_two).await;
    });
}

#[test]
fn a_peer_that_answers_at_its_configured_address_has_not_moved() {
    run(async {
        let net = MemoryNet::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(PeerRecollection { incarnation: 1, ..PeerRecollection::default() });
        let (_two, _) = start_as(&net, &settings(2), identity(2, 2)).await;
        until(|| one.identity(TWO) == Some(identity(2, 2))).await;
        let copy = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), ..settings(2) };
        let (_copy, _) = start_as(&net.from([10, 0, 0, 9]), &copy, identity(2, 3)).await;
        until(|| one.counters().refused > 0).await;
        assert_eq!(one.identity(TWO), Some(identity(2, 2)));
    });
}

#[test]
fn a_peer_at_its_configured_address_may_dial_from_another() {
    run(async {
        let net = MemoryNet::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(PeerRecollection { incarnation: 1, ..PeerRecollection::default() });
        // The second address of node 2's host does not answer, as if behind a firewall.
        let _silent = net.bind(SocketAddr::from(([10, 0, 0, 9], 2))).await.unwrap();
        let (_two, _) = start_as(&net.from([10, 0, 0, 9]), &settings(2), identity(2, 2)).await;
        until(|| one.counters().accepts + one.counters().refused > 0).await;
        assert_eq!(one.counters().refused, 0);
    });
}

#[test]
fn addresses_and_secrets_can_be_reloaded() {
    run(async {
        let net = MemoryNet::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        let elsewhere = SocketAddr::from(([10, 0, 0, 9], 2));
        let both = |first: &str, second: &str| vec![first.into(), second.into()];
        let secrets = both("another secret", "the secret");
        let moved = Settings { listen: elsewhere, secrets, ..settings(2) };
        let (two, at_two) = start(&net, &moved).await;
        let peers: Vec<Peer> = with_peer_at(1, TWO, elsewhere).peers;
        one.renew(&peers, &settings(1).secrets);
        // Node 2 knows both secrets, and node 1 only the old one.
        send_until_received(&one, TWO, &at_two).await;
        send_until_received(&two, ONE, &at_one).await;
        // Once node 1 has dropped the old secret, new connections use the new one.
        one.renew(&peers, &["another secret".into()]);
        net.cut();
        send_until_received(&one, TWO, &at_two).await;
        send_until_received(&two, ONE, &at_one).await;
        two.renew(&moved.peers, &["a third".into()]);
        net.cut();
        until(|| one.identity(TWO).is_none()).await;
        let failures = one.counters().dial_failures;
        until(|| one.counters().dial_failures > failures + 3).await;
        assert_eq!(one.identity(TWO), None);
    });
}
