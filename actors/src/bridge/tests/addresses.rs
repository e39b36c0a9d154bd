//! Peers whose addresses are names or change, and secrets that change.

use super::support::*;
use crate::{
    bridge::{BridgeHandle, PeerIdentity, net::Net},
    flow::Cause,
    settings::{Peer, Settings, address::Address},
};
use simpledynamo_protocol::{node::incarnation::Past, ring::NodeId};
use std::net::SocketAddr;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

/// The configuration of `me`, where node `peer` has another address.
fn with(me: u16, peer: NodeId, at: impl Into<Address>) -> Settings {
    let mut settings = settings(me);
    let at = at.into();
    settings.peers.iter_mut().filter(|it| it.id == peer).for_each(|it| it.address = at);
    settings
}

/// Waits until a message arrives. What is sent with a connection that breaks is lost.
async fn hears(from: &BridgeHandle, to: NodeId, memory: &Memory) {
    let before = memory.came().len();
    until(|| {
        from.send(to, &probe(1), Cause::NONE);
        memory.came().len() > before
    })
    .await;
}

#[test]
fn a_name_is_looked_up_again_when_its_machine_has_changed() {
    run(async {
        let net = Wires::default();
        let named = Address::read("two.example:2").unwrap();
        let (one, _) = start(&net, &with(1, TWO, named)).await;
        // The name is not known yet.
        until(|| one.counters().dial_failures > 1).await;
        net.name(named, address(2));
        let (two, at_two) = start(&net, &settings(2)).await;
        hears(&one, TWO, &at_two).await;
        two.stop();
        drop(two);
        // Another node got the old address.
        let (three, _) = start(&net, &Settings { listen: address(2), ..settings(3) }).await;
        let elsewhere = SocketAddr::from(([10, 0, 0, 9], 2));
        net.name(named, elsewhere);
        net.cut();
        let again = Settings { listen: elsewhere, ..settings(2) };
        let (_two, at_two) = start_life(&net, &again, life(2, 2)).await;
        hears(&one, TWO, &at_two).await;
        assert_eq!(one.identity(TWO), Some(life(2, 2)));
        drop(three);
    });
}

/// Node 2 starts on another machine than node 1's configuration says. Whether node 1 connects to it there.
async fn believes(one: Settings, two: PeerIdentity, known: Past) -> bool {
    let net = Wires::default();
    let secrets = one.secrets.clone();
    let (one, at_one) = start(&net, &one).await;
    at_one.remembers(known);
    let moved = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), secrets, ..settings(2) };
    let (two_there, at_two) = start_life(&net.from([10, 0, 0, 9]), &moved, two).await;
    // Node 1 has answered: it lets node 2 in or refuses it.
    until(|| one.counters().accepts + one.counters().refused > 0).await;
    let is_in = one.counters().accepts > 0;
    if is_in {
        hears(&one, TWO, &at_two).await;
        hears(&two_there, ONE, &at_one).await;
    }
    is_in
}

#[test]
fn a_peer_that_has_moved_is_believed_with_its_store_and_a_secret_only() {
    run(async {
        let known = Past { incarnation: 1, ..Past::default() };
        assert!(believes(settings(1), life(2, 2), known).await);
        assert!(!believes(settings(1), life(2, 2), Past::default()).await, "an unknown store");
        let replaced = Past { replaced: true, ..known };
        assert!(!believes(settings(1), life(2, 2), replaced).await, "a store that was replaced");
        let open = Settings { secrets: Vec::new(), ..settings(1) };
        assert!(!believes(open, life(2, 2), known).await, "it has proved nothing");
    });
}

#[test]
fn a_peer_may_move_while_it_runs() {
    run(async {
        let net = Wires::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(Past { incarnation: 1, ..Past::default() });
        let (two, _) = start_life(&net, &settings(2), life(2, 2)).await;
        until(|| one.identity(TWO) == Some(life(2, 2)) && one.counters().accepts > 0).await;
        two.stop();
        drop(two);
        net.cut();
        // The same life goes on at another address.
        let moved = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), ..settings(2) };
        let (_two, at_two) = start_life(&net.from([10, 0, 0, 9]), &moved, life(2, 2)).await;
        hears(&one, TWO, &at_two).await;
    });
}

#[test]
fn a_peer_that_answers_at_home_has_not_moved() {
    run(async {
        let net = Wires::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(Past { incarnation: 1, ..Past::default() });
        let (_at_home, _) = start_life(&net, &settings(2), life(2, 2)).await;
        until(|| one.identity(TWO) == Some(life(2, 2))).await;
        let copy = Settings { listen: SocketAddr::from(([10, 0, 0, 9], 2)), ..settings(2) };
        let (_copy, _) = start_life(&net.from([10, 0, 0, 9]), &copy, life(2, 3)).await;
        until(|| one.counters().refused > 0).await;
        assert_eq!(one.identity(TWO), Some(life(2, 2)));
    });
}

#[test]
fn a_peer_at_home_is_let_in_at_once_wherever_it_dials_from() {
    run(async {
        let net = Wires::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        at_one.remembers(Past { incarnation: 1, ..Past::default() });
        // The other address of node 2's machine is silent, as behind a firewall.
        let _silent = net.bind(SocketAddr::from(([10, 0, 0, 9], 2))).await.unwrap();
        let (_two, _) = start_life(&net.from([10, 0, 0, 9]), &settings(2), life(2, 2)).await;
        until(|| one.counters().accepts + one.counters().refused > 0).await;
        assert_eq!(one.counters().refused, 0);
    });
}

#[test]
fn other_addresses_and_secrets_are_taken_while_it_runs() {
    run(async {
        let net = Wires::default();
        let (one, at_one) = start(&net, &settings(1)).await;
        let elsewhere = SocketAddr::from(([10, 0, 0, 9], 2));
        let both = |first: &str, second: &str| vec![first.into(), second.into()];
        let secrets = both("another secret", "the secret");
        let moved = Settings { listen: elsewhere, secrets, ..settings(2) };
        let (two, at_two) = start(&net, &moved).await;
        let peers: Vec<Peer> = with(1, TWO, elsewhere).peers;
        one.renew(&peers, &settings(1).secrets);
        // One of them knows both secrets, the other one of them.
        hears(&one, TWO, &at_two).await;
        hears(&two, ONE, &at_one).await;
        // What is open stays open when the old secret goes, and the next connection needs the new one.
        one.renew(&peers, &["another secret".into()]);
        net.cut();
        hears(&one, TWO, &at_two).await;
        hears(&two, ONE, &at_one).await;
        two.renew(&moved.peers, &["a third".into()]);
        net.cut();
        until(|| one.identity(TWO).is_none()).await;
        let failures = one.counters().dial_failures;
        until(|| one.counters().dial_failures > failures + 3).await;
        assert_eq!(one.identity(TWO), None);
    });
}
