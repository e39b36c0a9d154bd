//! Scripted negative controls, for the rules of ring changes that random faults rarely need. Each
//! scene must pass with its rule, and fail in the expected way without it.

use simpledynamo_actors::{
    harness::{
        Cluster, Config, Failure, Faults, RingChange, Sim,
        broken::Rule,
        message::{
            Accept, AskDigests, Collect, KnownIncarnations, NewRing, Records, Request, RingReport,
        },
        ms,
    },
    messages::Phase,
    settings::{Durability, Replication},
};
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::{Command, Condition, Expiry, Reply},
    message::chain::Attach,
    record::Key,
    ring::{
        NodeId, Ring,
        map::{self, MovePhase},
    },
};
use std::time::Duration;

const NEWCOMER: NodeId = NodeId(5570);
/// Long enough for the collection of a tombstone.
const COLLECTION: Duration = Duration::from_secs(40);

macro_rules! scenes {
    ($($name:ident: $rule:ident $strategy:ident $failure:literal,)+) => {
        pub(crate) const RULES: &[(Rule, Replication)] = &[$((Rule::$rule, Replication::$strategy)),+];

        mod ring {
            use super::*;

            $(#[test]
            fn $name() {
                let replication = Replication::$strategy;
                let run = |broken| super::$name(Config { broken, replication, ..three_nodes() });
                assert_eq!(run(None), Ok(()));
                let result = run(Some(Rule::$rule));
                assert!(result.as_ref().is_err_and(|it| it.text.contains($failure)), "{result:?}");
            })+
        }
    };
}

scenes! {
    an_unchosen_record_outlives_a_move: RangeFloor Quorum "a ballot exceeds those of a range's former",
    a_range_returns_after_a_deletion: NewcomerEmpty Quorum "no order explains",
    a_key_is_deleted_while_it_is_copied: MoveKeepsTombstones Quorum "no order explains",
    an_older_copy_has_only_new_peers: IncarnationsInherited Quorum "no order explains",
    a_tombstone_moves_to_a_node_with_a_high_floor: TransferTombstones Quorum "lacks the tombstone",
    the_first_replica_changes_during_a_collection: LeftoverTombstones Chain "keeps the tombstone",
    a_wiped_node_has_only_new_peers: ChangedRingLearner Quorum "is Serving",
    a_wiped_node_lacks_the_map: WelcomeNeedsMap Quorum "is Learning",
    a_map_names_the_stores_of_another_cluster: ForeignMapRefused Quorum "has adopted the map",
    a_later_map_is_of_another_founding: MapStoresCompared Quorum "has adopted the map",
    a_disk_is_replaced_before_the_first_map_is_decided: PeerStoresRecognized Quorum "has epoch 0 of 1",
    a_write_reaches_only_old_replicas: JointReads Quorum "no order explains",
    a_request_arrives_after_its_operation_has_ended: EntryOutlivesRequests Quorum "stays chosen",
    the_quorums_change_while_a_ballot_is_allocated: OwnPromiseHasOneMap Quorum "the ballot of the old map",
    the_newcomer_loses_power_after_a_move: MoveSynced Quorum "has lost its copy",
    all_keepers_lose_power_after_a_vote: MapVoteSynced Quorum "has lost its vote",
    a_newcomer_cannot_join_its_chain: SettleInSync Chain "has lost its only copy",
}

fn three_nodes() -> Config {
    let (nodes, tombstone_grace) = (vec![5554, 5556, 5558], Duration::from_secs(8));
    Config { nodes, tombstone_grace, slot_bits: 1, ..Config::new(1) }
}

/// Starts a cluster with the key `x`. Returns its replicas, too.
fn with_a_key(config: Config) -> Result<(Sim, [NodeId; 3]), Failure> {
    let mut t = config.start().strict();
    t.client(5554).set("x", "old")?;
    let replicas = t.holders("x")?.try_into();
    Ok((t, replicas.map_err(|_| Failure { text: "x must have three replicas".to_owned() })?))
}

/// Reads `x` through `reader` while `down` is down, and checks the history.
fn read_without(mut t: Sim, reader: NodeId, down: NodeId) -> Result<(), Failure> {
    t.crash(down);
    t.client(reader).get("x")?;
    Ok(t.history().assert_linearizable()?)
}

fn ensure(holds: bool, otherwise: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure { text: otherwise.to_owned() }) }
}

fn expect_phase(t: &mut Sim, node: NodeId, expected: Phase) -> Result<(), Failure> {
    t.advance(ms(3_000))?;
    match t.statuses()?.get(&node).map(|status| status.phase) {
        Some(phase) if phase == expected => Ok(()),
        Some(phase) => Err(Failure { text: format!("{node} is {phase:?}") }),
        None => Err(Failure { text: format!("{node} is down") }),
    }
}

/// A alone stores a write with a high ballot, which only C has promised. C is then replaced.
fn an_unchosen_record_outlives_a_move(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    // A restart raises a node's ballots.
    for _ in 0..3 {
        t.restart(a).keep_disk();
        t.until_serving()?;
        t.client(a).set("y", "v")?;
    }
    t.advance(ms(1_000))?;
    t.link(a, b).drop(1.0);
    t.link(a, c).only::<Accept>().drop(1.0);
    t.after(ms(8), move |t| t.crash(a));
    t.client(a).set("x", "unchosen")?;
    t.replace(c, NEWCOMER)?;
    t.until_ring_rests()?;
    t.client(b).set("x", "new")?;
    t.heal();
    t.restart(a).keep_disk();
    t.until_ring_rests()?;
    read_without(t, NEWCOMER, b)
}

fn a_range_returns_after_a_deletion(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.add(NEWCOMER)?;
    t.change_ring(RingChange::Weight(a, 0))?;
    t.until_ring_rests()?;
    t.client(b).del("x")?;
    t.advance(COLLECTION)?;
    assert_eq!(t.stored(b, "x"), None);
    t.change_ring(RingChange::Weight(a, 100))?;
    t.remove(NEWCOMER)?;
    t.until_map(|ring| ring.replicas_of(b"x").contains(&a))?;
    let other = t.holders("x")?.into_iter().rfind(|node| *node != a);
    read_without(t, a, other.unwrap_or(c))
}

/// The driver hears nothing from the newcomer, so the range stays in its copying phase.
fn a_key_is_deleted_while_it_is_copied(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.replace(c, NEWCOMER)?;
    t.until_map(|ring| ring.locate(&Key::from("x")).phase() == Some(MovePhase::Copying))?;
    for driver in [a, b, c] {
        t.link(NEWCOMER, driver).only::<RingReport>().optional().drop(1.0);
    }
    t.advance(ms(500))?;
    assert!(t.stored(NEWCOMER, "x").is_some());
    assert!(t.traffic().lost > 0, "no report was dropped");
    t.client(a).del("x")?;
    t.advance(COLLECTION)?;
    t.heal();
    t.until_ring_rests()?;
    read_without(t, b, a)
}

/// The receiver has collected a tombstone with a higher ballot, in another range. The replicas that
/// stay have the moving tombstone, so no read shows its loss.
fn a_tombstone_moves_to_a_node_with_a_high_floor(config: Config) -> Result<(), Failure> {
    let mut t = Config { nodes: vec![5554, 5556, 5558, NEWCOMER.0], ..config }.start().strict();
    let ring = t.ring();
    let key_with = |has: fn(&[NodeId]) -> bool| {
        let mut keys = (0..).map(|number| format!("k{number}"));
        keys.find(|key| has(&ring.replicas_of(key.as_bytes()))).unwrap_or_default()
    };
    let moving = key_with(|replicas| !replicas.contains(&NEWCOMER));
    let collected = key_with(|replicas| replicas.first() == Some(&NEWCOMER));
    t.client(5554).set(&moving, "v")?;
    t.client(5554).set(&collected, "v")?;
    t.restart(NEWCOMER).keep_disk();
    t.advance(ms(2_000))?;
    t.client(NEWCOMER).del(&collected)?;
    t.advance(COLLECTION)?;
    assert_eq!(t.stored(NEWCOMER, &collected), None);
    t.client(5554).del(&moving)?;
    t.remove(5554)?;
    t.until_ring_rests()?;
    ensure(t.stored(NEWCOMER, &moving).is_some(), "the newcomer lacks the tombstone")
}

/// B is the first replica, and its `Collect` reaches only the head A, which then becomes the first.
fn the_first_replica_changes_during_a_collection(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    let holders = |t: &Sim| [a, b, c].map(|node| t.stored(node, "x").is_some());
    let mut map = t.ring().map().clone();
    let mut swap_first_two = |t: &mut Sim| {
        map = map.successor();
        map.ranges.iter_mut().for_each(|range| range.replicas.swap(0, 1));
        let ring = Ring::of(map.clone()).map_err(|why| Failure { text: why.to_owned() })?;
        for node in [a, b, c] {
            t.inside(node, |it| async move { Some(it.ring.current) })?.publish(ring.clone());
        }
        Ok::<_, Failure>(())
    };
    swap_first_two(&mut t)?;
    t.link(b, c).only::<Collect>().drop(1.0);
    t.client(a).del("x")?;
    t.advance(COLLECTION)?;
    assert_eq!(holders(&t), [false, true, true]);
    swap_first_two(&mut t)?;
    t.heal();
    t.advance(ms(2_000))?;
    assert_eq!(holders(&t), [false, true, true], "the waiting period has not begun anew");
    t.advance(3 * COLLECTION)?;
    ensure(holders(&t) == [false; 3], "a replica keeps the tombstone")
}

/// All nodes that knew A's store are replaced while A is down, and their records of it are lost. A
/// cannot copy, so it must not vote.
fn a_wiped_node_has_only_new_peers(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.crash(a);
    for old in [b, c] {
        let new = NodeId(old.0 + 100);
        t.join(new)?;
        t.every_link(|link| _ = link.only::<KnownIncarnations>().drop(1.0));
        t.change_ring(RingChange::Replace { old, new, is_forced: false })?;
        t.until_ring_rests()?;
        t.link(new, a).only::<Records>().optional().drop(1.0);
    }
    t.restart(a).wipe_disk();
    expect_phase(&mut t, a, Phase::Learning)
}

/// All nodes that have seen A's last incarnation are replaced while A is down. A then returns from a
/// copy that has a key whose tombstone is gone.
fn an_older_copy_has_only_new_peers(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.advance(ms(100))?;
    let restore = t.save_directory(a);
    t.advance(ms(2_000))?;
    t.client(b).del("x")?;
    t.advance(COLLECTION)?;
    assert_eq!(t.stored(b, "x"), None);
    t.crash(a);
    for old in [b, c] {
        t.replace(old, old.0 + 100)?;
        t.until_ring_rests()?;
    }
    restore(&mut t);
    t.advance(ms(1_000))?;
    read_without(t, NodeId(b.0 + 100), NodeId(c.0 + 100))
}

/// A knows only the nodes of its configuration, so it must wait for the map that names the others.
fn a_wiped_node_lacks_the_map(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.add(NEWCOMER)?;
    t.until_ring_rests()?;
    t.link(NEWCOMER, a).only::<NewRing>().optional().drop(1.0);
    for peer in [b, c] {
        t.link(peer, a).only::<NewRing>().drop(1.0);
    }
    t.restart(a).wipe_disk();
    expect_phase(&mut t, a, Phase::Starting)
}

/// A and the leaver C store a write, which is no joint quorum. A read must not return it unless it
/// makes it last.
fn a_write_reaches_only_old_replicas(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    let is_joint = |ring: &Ring| ring.locate(&Key::from("x")).phase() == Some(MovePhase::Joint);
    t.replace(c, NEWCOMER)?;
    t.until_map(is_joint)?;
    t.every_link(|link| {
        link.only::<RingReport>().drop(1.0);
    });
    t.advance(ms(1_000))?;
    assert!(is_joint(&t.ring()));
    // Anti-entropy would complete the write, if a pass were due.
    t.every_link(|link| _ = link.only::<AskDigests>().optional().drop(1.0));
    for other in [b, NEWCOMER] {
        t.link(a, other).only::<Accept>().drop(1.0);
    }
    for other in [b, c] {
        t.link(a, other).only::<Request>().drop(1.0);
    }
    t.client(a).set("x", "new")?;
    t.client(c).get("x")?;
    t.crash(a);
    t.heal();
    t.every_link(|link| _ = link.only::<AskDigests>().drop(1.0));
    t.until_map(|ring| !is_joint(ring))?;
    t.advance(ms(100))?;
    t.client(NEWCOMER).get("x")?;
    Ok(t.history().assert_linearizable()?)
}

/// B applies C's increment, and then writes the key again. C's first attempt reaches A only afterward.
fn a_request_arrives_after_its_operation_has_ended(config: Config) -> Result<(), Failure> {
    let (mut t, [a, b, c]) = with_a_key(config)?;
    t.client(b).del("x")?;
    for router in [b, c] {
        t.link(router, a).only::<Request>().delay(ms(1_500)..ms(1_501));
    }
    t.client(c).incr("x")?;
    t.advance(ms(500))?;
    t.client(b).incr("x")?;
    t.advance(ms(3_000))?;
    read_without(t, b, a)
}

/// A's first ballot after a restart waits for the sync of its ceiling. A new map arrives meanwhile.
fn the_quorums_change_while_a_ballot_is_allocated(config: Config) -> Result<(), Failure> {
    let ballot_of_write = |has_new_map: bool| {
        let (mut t, [a, b, c]) = with_a_key(config.clone())?;
        t.restart(a).keep_disk();
        t.advance(ms(2_000))?;
        t.disk(a).slow(ms(30)..ms(31));
        for other in [b, c] {
            t.link(a, other).only::<Request>().optional().drop(1.0);
        }
        let mut map = t.ring().map().successor();
        map.ranges.iter_mut().for_each(|range| range.since = map.epoch);
        for node in [a, b, c].into_iter().filter(|_| has_new_map) {
            let current = t.inside(node, |it| async move { Some(it.ring.current) })?;
            let ring = Ring::of(map.clone());
            t.after(ms(5), move |_| ring.into_iter().for_each(|ring| current.publish(ring)));
        }
        t.client(a).set("x", "new")?;
        Ok::<_, Failure>(t.stored(b, "x").map(|record| record.stamp.ballot))
    };
    ensure(ballot_of_write(true)? > ballot_of_write(false)?, "x has the ballot of the old map")
}

/// The leaver is no keeper, so no vote for a map syncs the newcomer's disk.
fn the_newcomer_loses_power_after_a_move(config: Config) -> Result<(), Failure> {
    let nodes = (0..7).map(|at| 5554 + 2 * at).collect();
    let mut t = Config { nodes, durability: Durability::Os, ..config }.start().strict();
    // The first change chooses the keepers.
    t.rebalance()?;
    t.until_ring_rests()?;
    let ring = t.ring();
    let keepers = ring.replicas_of(&map::key());
    let mut copies = (0..100).map(|number| format!("k{number}")).flat_map(|key| {
        ring.replicas_of(key.as_bytes()).into_iter().map(move |node| (key.clone(), node))
    });
    let Some((key, leaver)) = copies.find(|(_, node)| !keepers.contains(node)) else {
        return ensure(false, "all replicas are keepers");
    };
    t.client(leaver).set(&key, "v")?;
    t.replace(leaver, NEWCOMER)?;
    t.until_map(|ring| ring.replicas_of(key.as_bytes()).contains(&NEWCOMER))?;
    assert!(t.stored(NEWCOMER, &key).is_some());
    assert!(t.stored_key(NEWCOMER, &map::key()).is_none());
    t.restart(NEWCOMER).keep_disk();
    ensure(t.stored(NEWCOMER, &key).is_some(), "the newcomer has lost its copy")
}

fn all_keepers_lose_power_after_a_vote(config: Config) -> Result<(), Failure> {
    let (mut t, keepers) = with_a_key(Config { durability: Durability::Os, ..config })?;
    t.join(NEWCOMER)?;
    keepers.into_iter().try_for_each(|keeper| {
        let vote = t.stored_key(keeper, &map::key());
        t.restart(keeper).keep_disk();
        ensure(t.stored_key(keeper, &map::key()) == vote, "a keeper has lost its vote")
    })
}

/// Encodes a first map that names the current stores of the nodes.
fn first_map(t: &mut Sim) -> Result<Vec<u8>, Failure> {
    let (statuses, mut map) = (t.statuses()?, t.ring().map().successor());
    map.nodes
        .iter_mut()
        .for_each(|node| node.store = statuses.get(&node.id).map_or(0, |it| it.store));
    Ring::of(map).map(|ring| ring.encode()).map_err(|why| Failure { text: why.to_owned() })
}

/// Lets one node catch up on an empty disk and restart, and then writes `first` to the register.
fn offer_after_a_lost_disk(t: &mut Sim, first: Vec<u8>) -> Result<(), Failure> {
    t.restart(5558).wipe_disk();
    t.heal_and_settle()?;
    t.restart(5558).keep_disk();
    expect_phase(t, NodeId(5558), Phase::Serving)?;
    let (value, condition, expiry) = (first.into(), Condition::IfAbsent, Expiry::Clear);
    t.ask_key(NodeId(5554), map::key(), Command::Set { value, condition, expiry, get: false })?;
    t.advance(ms(3_000))
}

fn a_map_names_the_stores_of_another_cluster(config: Config) -> Result<(), Failure> {
    let foreign = first_map(&mut Config { seed: 2, ..config.clone() }.start().strict())?;
    let mut t = config.start().strict();
    offer_after_a_lost_disk(&mut t, foreign)?;
    ensure(t.ring().epoch() == 0, "a node has adopted the map")
}

fn a_later_map_is_of_another_founding(config: Config) -> Result<(), Failure> {
    let mut other = Config { seed: 2, ..config.clone() }.start().strict();
    other.add(NEWCOMER)?;
    other.until_ring_rests()?;
    let mut t = config.start().strict();
    t.join(NEWCOMER)?;
    t.advance(ms(1_000))?;
    let epoch = t.ring().epoch();
    assert!((1..other.ring().epoch()).contains(&epoch));
    let value = other.ring().encode().into();
    let set =
        Command::Set { value, condition: Condition::Always, expiry: Expiry::Clear, get: false };
    t.ask_key(NodeId(5554), map::key(), set)?;
    t.advance(ms(3_000))?;
    ensure(t.ring().epoch() == epoch, "a node has adopted the map")
}

fn a_disk_is_replaced_before_the_first_map_is_decided(config: Config) -> Result<(), Failure> {
    let mut t = config.start().strict();
    let proposed = first_map(&mut t)?;
    offer_after_a_lost_disk(&mut t, proposed)?;
    assert_eq!(t.ring().epoch(), 1);
    t.until_ring_rests()
}

/// The only replica is replaced, and stores a write while the newcomer cannot attach to it.
fn a_newcomer_cannot_join_its_chain(config: Config) -> Result<(), Failure> {
    let mut t = Config { replicas: 1, ..config }.start().strict();
    t.client(5554).set("x", "old")?;
    let leaver = t.holders("x")?.pop().ok_or(Failure { text: "x has no replica".to_owned() })?;
    t.replace(leaver, NEWCOMER)?;
    t.until_map(|ring| ring.locate(&Key::from("x")).phase() == Some(MovePhase::Joint))?;
    t.link(NEWCOMER, leaver).only::<Attach>().drop(1.0);
    t.client(leaver).set("x", "new")?;
    t.advance(ms(3_000))?;
    t.heal();
    t.advance(ms(5_000))?;
    assert_eq!(t.ring().replicas_of(b"x"), [NEWCOMER]);
    let is_kept = [leaver, NEWCOMER].into_iter().any(|node| t.stored(node, "x").is_some());
    ensure(is_kept, "the cluster has lost its only copy")?;
    assert_eq!(t.client(NEWCOMER).get("x")?, Outcome::Reply(Reply::Bulk("new".into())));
    Ok(())
}
