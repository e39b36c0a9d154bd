//! Ring changes under load and faults: scenarios, the swarm's cases, and the cost of an operation.

use simpledynamo_actors::{
    harness::{
        Cluster, Config, Failure, Faults, Mix, RingChange, Sim,
        events::on,
        message::Records,
        ms, seed_or,
        swarm::{Case, Figures},
    },
    messages::CountKeys,
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::Reply,
    ring::{
        NodeId, Ring,
        map::{self, MovePhase},
    },
};
use std::time::Duration;

/// The longest time that a client of a live node may wait.
const WAIT_MAX: Duration = ms(150);
/// A chain pauses when a member fails, and while a new tail catches up.
const CHAIN_WAIT_MAX: Duration = ms(1_000);
/// The keys that are written once, before the first change.
const IDLE_KEYS: usize = 40;

fn env_number<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

/// `FROM` and `COUNT` select other seeds, and `LOG=1` prints the messages of a failed run.
#[test]
#[ignore = "long tier"]
fn cases_with_ring_changes_find_nothing() {
    run_cases(|case| case.replicated(Replication::Quorum), Case::changes_ring, (20, 7));
}

#[test]
#[ignore = "long tier"]
fn chain_cases_with_ring_changes_find_nothing() {
    run_cases(|case| case.replicated(Replication::Chain), Case::changes_ring, (20, 6));
}

#[test]
#[ignore = "long tier"]
fn cases_with_entities_find_nothing() {
    run_cases(|case| case, Case::has_entities, (8, 4));
}

/// Runs `count` of the swarm's cases. At least `kinds` kinds of change must be decided. The quick
/// scale stops once they are.
fn run_cases(adjust: fn(Case) -> Case, is_wanted: fn(&Case) -> bool, (count, kinds): (u64, usize)) {
    let cases = (env_number("FROM").unwrap_or(0)..).map(Case::draw).map(adjust).filter(is_wanted);
    let (mut stats, mut failures) = (Figures::default(), 0);
    let at_least = env_number("COUNT").unwrap_or(crate::seeds::scaled(count));
    let has_kinds = |stats: &Figures| {
        stats.faults.keys().filter(|kind| kind.starts_with("ring ")).count() >= kinds
    };
    for (case, at) in cases.zip(0..env_number("COUNT").unwrap_or(count)) {
        if at >= at_least && has_kinds(&stats) {
            break;
        }
        let outcome = case.run();
        if outcome.verdict.is_err() {
            if env_number("LOG") == Some(1) {
                println!("{}", case.clone().keep_log().run().messages.join("\n"));
            }
            println!("{case}\n{outcome}");
            failures += 1;
        }
        stats.add(&outcome);
        if stats.seeds % 25 == 0 {
            println!("{} cases up to seed {}, {failures} failed", stats.seeds, outcome.seed);
        }
    }
    println!("{stats}");
    assert_eq!(failures, 0);
    assert!(has_kinds(&stats), "a kind of change was never decided");
}

/// Five nodes, whose ring has 16 slots after a change.
fn small_ring(seed: u64) -> Config {
    Config { slot_bits: 4, ..Config::new(seed_or(seed)) }
}

fn chains(seed: u64) -> Config {
    Config { replication: Replication::Chain, ..Config::new(seed_or(seed)) }
}

/// Starts a cluster with idle keys, and with clients that work on other keys.
fn under_load(config: Config) -> Result<Sim, Failure> {
    let mut t = config.start().strict();
    for number in 0..IDLE_KEYS {
        t.client(5554).set(&format!("idle{number}"), "v")?;
    }
    t.clients(4).run(Mix::default().keys(12).think(ms(0)..ms(40))).start();
    t.progress(20)?;
    Ok(t)
}

/// Checks the history, that the keys are at exactly their replicas, and that no live node has failed
/// or delayed an operation.
fn finish(mut t: Sim) -> Result<(), Failure> {
    t.until_ring_rests()?;
    t.progress(20)?;
    let history = t.finish()?;
    assert_eq!(t.refused(), [""; 0], "seed {}", t.seed());
    let replied = history.operations.iter().filter(|it| matches!(it.outcome, Outcome::Reply(_)));
    let slowest = replied.max_by_key(|it| it.returned.unwrap() - it.call).unwrap();
    let wait = Duration::from_micros(slowest.returned.unwrap() - slowest.call);
    let has_chains = t.ring().map().has_chains;
    assert!(
        wait <= if has_chains { CHAIN_WAIT_MAX } else { WAIT_MAX },
        "seed {}: {slowest:?} took {wait:?}",
        t.seed()
    );
    t.heal_and_settle()?;
    let node = t.ids()[0];
    for number in 0..IDLE_KEYS {
        let value = t.client(node).get(&format!("idle{number}"))?;
        assert_eq!(value, Outcome::Reply(Reply::Bulk("v".into())), "idle{number}");
    }
    Ok(t.history().assert_linearizable()?)
}

fn has_phase(phase: MovePhase) -> impl Fn(&Ring) -> bool {
    move |ring| ring.map().ranges.iter().any(|range| range.phase() == Some(phase))
}

fn add_all(t: &mut Sim, nodes: &[u32]) -> Result<(), Failure> {
    nodes.iter().try_for_each(|node| t.join(*node))?;
    let nodes = nodes.iter().copied().map(NodeId).collect();
    t.change_ring(RingChange::Add { nodes, is_forced: false })?;
    t.until_ring_rests()
}

/// This test has the real number of slots.
#[test]
#[ignore = "long tier"]
fn one_node_grows_to_eight_and_shrinks_to_five() -> Result<(), Failure> {
    let mut t = under_load(Config { nodes: vec![5554], replicas: 1, ..Config::new(seed_or(1)) })?;
    add_all(&mut t, &[5556, 5558])?;
    t.change_ring(RingChange::Replicas(3))?;
    t.until_ring_rests()?;
    assert_eq!(t.holders("idle0")?.len(), 3);
    add_all(&mut t, &[5560, 5562])?;
    add_all(&mut t, &[5564, 5566, 5568])?;
    let ring = t.ring();
    assert!(ring.nodes().all(|node| (ring.stored_share(node) * 8.0 / 3.0 - 1.0).abs() < 0.03));
    let leavers = [5554, 5560, 5566].map(NodeId);
    t.change_ring(RingChange::Remove { nodes: leavers.into(), is_immediate: false })?;
    t.until_ring_rests()?;
    t.advance(ms(1_000))?;
    for node in leavers {
        assert_eq!(t.ended(node).as_deref(), Some("it was removed from the ring"));
    }
    assert_eq!(t.ids().len(), 5);
    finish(t)
}

#[test]
#[ignore = "long tier"]
fn every_node_is_replaced() -> Result<(), Failure> {
    for config in [small_ring(2), chains(2)] {
        let mut t = under_load(Config { workers: 2, ..config })?;
        for old in t.ids() {
            t.replace(old, old.0 + 100)?;
            t.until_ring_rests()?;
        }
        assert!(t.ring().nodes().all(|node| node.0 > 5600));
        finish(t)?;
    }
    Ok(())
}

#[test]
fn the_last_node_drops_the_deduplication_entries_of_removed_nodes() -> Result<(), Failure> {
    let (nodes, tombstone_grace) = (vec![5554, 5556], ms(8_000));
    let mut t = Config { nodes, replicas: 1, tombstone_grace, ..small_ring(1) }.start().strict();
    t.advance(ms(2_000))?;
    let owner = t.ring().replicas_of_key(&"n".into())[0];
    let other = t.ids().into_iter().find(|node| *node != owner).unwrap();
    t.client(other).incr("n")?;
    t.client(owner).incr("n")?;
    let before = t.stored(owner, "n").unwrap().dedup.bytes();
    t.change_ring(RingChange::Remove { nodes: vec![other], is_immediate: true })?;
    t.advance(ms(35_000))?;
    t.client(owner).incr("n")?;
    t.advance(ms(100))?;
    assert!(t.stored(owner, "n").unwrap().dedup.bytes() < before);
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_dead_node_is_removed_and_serves_nothing_when_it_returns() -> Result<(), Failure> {
    let mut t = under_load(small_ring(3))?;
    t.crash(5558);
    t.remove(5558)?;
    t.until_ring_rests()?;
    t.advance(ms(3_000))?;
    t.finish()?;
    t.restart(5558).keep_disk();
    t.advance(ms(1_000))?;
    for number in 0..4 {
        let outcome = t.client(5558).get(&format!("idle{number}"))?;
        assert!(!matches!(outcome, Outcome::Reply(_)), "{outcome}");
    }
    t.crash(5558);
    t.clients(1).run(Mix::default()).start();
    finish(t)
}

#[test]
#[ignore = "long tier"]
fn driver_newcomer_and_leaver_crash_in_each_phase() -> Result<(), Failure> {
    let (leaver, newcomer) = (NodeId(5556), NodeId(5564));
    for (seed, phase) in
        (0..3).flat_map(|it| [(it, MovePhase::Copying), (it + 3, MovePhase::Joint)])
    {
        for config in [small_ring(seed), chains(seed)] {
            let mut t = under_load(config)?;
            t.replace(leaver, newcomer)?;
            t.until_map(has_phase(phase))?;
            let driver = t.ring().replicas_of_key(&map::key())[0];
            let victim = [driver, newcomer, leaver][seed as usize % 3];
            t.crash(victim);
            t.advance(ms(2_500))?;
            t.restart(victim).keep_disk();
            finish(t)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_whole_zone_fails_during_a_move() -> Result<(), Failure> {
    let nodes = (0..6).map(|at| 5554 + 2 * at).collect();
    let mut t = under_load(Config { nodes, zones: 3, ..small_ring(4) })?;
    t.rebalance()?;
    t.until_ring_rests()?;
    t.add(5566)?;
    t.until_map(has_phase(MovePhase::Joint))?;
    let ring = t.ring();
    for node in ring.map().nodes.iter().filter(|node| node.zone == "zone-1") {
        t.crash(node.id);
    }
    t.progress(300)?;
    assert!(t.ring().epoch() > ring.epoch(), "the change continues");
    t.heal_and_settle()?;
    finish(t)
}

#[test]
#[ignore = "long tier"]
fn a_node_loses_its_disk_during_and_after_a_move() -> Result<(), Failure> {
    for (seed, victim) in [(5, 5554), (6, 5564)] {
        let mut t = under_load(small_ring(seed))?;
        t.add(5564)?;
        t.until_map(has_phase(MovePhase::Joint))?;
        t.finish()?;
        for _ in 0..2 {
            t.restart(victim).wipe_disk();
            t.heal_and_settle()?;
        }
        t.clients(1).run(Mix::default()).start();
        finish(t)?;
    }
    Ok(())
}

/// The copy has the rows of a range that has since moved away, and an older map.
#[test]
#[ignore = "long tier"]
fn a_node_returns_from_an_older_copy_during_and_after_a_move() -> Result<(), Failure> {
    for (seed, is_during) in [(9, true), (10, false)] {
        let mut t = under_load(small_ring(seed))?;
        t.client(5554).set("gone", "v")?;
        t.rebalance()?;
        t.until_ring_rests()?;
        let victim = t.holders("gone")?[0];
        let restore = t.save_directory(victim);
        t.advance(ms(2_000))?;
        t.change_ring(RingChange::Weight(victim, 0))?;
        t.until_ring_rests()?;
        t.client(5554).del("gone")?;
        t.change_ring(RingChange::Weight(victim, 400))?;
        match is_during {
            true => t.until_map(has_phase(MovePhase::Joint))?,
            false => t.until_ring_rests()?,
        }
        t.finish()?;
        restore(&mut t);
        t.advance(ms(1_000))?;
        assert!(t.ended(victim).is_some_and(|why| why.contains("older copy")));
        t.heal_and_settle()?;
        assert_eq!(t.client(victim).get("gone")?, Outcome::Reply(Reply::Nil));
        t.clients(1).run(Mix::default()).start();
        finish(t)?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_change_is_paused_aborted_and_overtaken() -> Result<(), Failure> {
    let mut t = under_load(Config { slot_bits: 6, ..small_ring(7) })?;
    t.add(5564)?;
    t.until_map(has_phase(MovePhase::Joint))?;
    t.change_ring(RingChange::Pause)?;
    t.advance(ms(1_000))?;
    let paused = t.ring();
    t.advance(ms(1_000))?;
    assert!(t.ring() == paused && paused.map().copies_left() > 0);
    t.change_ring(RingChange::Resume)?;
    t.until_map(has_phase(MovePhase::Joint))?;
    t.change_ring(RingChange::Abort)?;
    assert!(t.ring().map().is_at_rest() && t.ring().stored_share(NodeId(5564)) < 0.4);
    t.rebalance()?;
    t.until_map(has_phase(MovePhase::Joint))?;
    t.remove(5556)?;
    t.until_ring_rests()?;
    assert!(t.ring().node(NodeId(5556)).is_none());
    finish(t)
}

#[test]
fn a_verified_count_omits_the_deleted_keys_of_a_lagging_replica() -> Result<(), Failure> {
    let mut t = Config::new(8).start().strict();
    for number in 0..30 {
        t.client(5554).set(&format!("k{number}"), "v")?;
    }
    t.advance(ms(100))?;
    t.partition(&[5556]);
    for number in 7..30 {
        t.client(5554).del(&format!("k{number}"))?;
    }
    t.crash(5556);
    t.heal();
    let catch_up = t.hold(on::<Records>().to(5556));
    t.restart(5556).keep_disk();
    t.until_serving()?;
    t.advance(ms(100))?;
    let (estimate, verified) = t.inside(NodeId(5556), |node| async move {
        let estimate = node.count.send(CountKeys { ranges: None, verify: false });
        let verified = node.count.send(CountKeys { ranges: None, verify: true });
        Some((estimate.await.ok()?.ok()?, verified.await.ok()?.ok()?))
    })?;
    assert!(estimate[0].live > 7, "no replica lags");
    assert_eq!(verified[0].live, 7);
    t.release(catch_up);
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn scans_and_counts_are_exact_during_a_split_and_a_move() -> Result<(), Failure> {
    let mut t = small_ring(8).start().strict();
    for number in 0..100 {
        t.client(5554).set(&format!("k{number}"), "v")?;
    }
    t.advance(ms(100))?;
    t.join(5564)?;
    t.change_ring(RingChange::Add { nodes: vec![NodeId(5564)], is_forced: false })?;
    for (during_change, node) in t.ids().into_iter().cycle().enumerate() {
        let count = t.inside(node, |it| async move {
            it.count.send(CountKeys { ranges: None, verify: false }).await.ok()
        })?;
        assert_eq!(count.map(|counts| counts[0].live), Ok(100), "at epoch {}", t.ring().epoch());
        assert_eq!(t.all(node)?.len(), 100, "at epoch {}", t.ring().epoch());
        if t.ring().map().is_at_rest() {
            if during_change >= 12 {
                break;
            }
            let weight = t.ring().node(NodeId(5564)).unwrap().weight;
            t.change_ring(RingChange::Weight(NodeId(5564), 100 - weight))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn a_record_forgets_the_nodes_that_no_longer_write_it() -> Result<(), Failure> {
    let mut t = Config { tombstone_grace: ms(8_000), ..small_ring(11) }.start().strict();
    let table_bytes = |t: &mut Sim| {
        t.client(5554).incr("n")?;
        t.advance(ms(100))?;
        let holder = t.holders("n")?[0];
        Ok::<_, Failure>(t.stored(holder, "n").unwrap().dedup.bytes())
    };
    let of_one_node = table_bytes(&mut t)?;
    for node in t.ids() {
        t.client(node).incr("n")?;
    }
    // This node never reports that its operation has ended.
    t.crash(5562);
    t.remove(5562)?;
    t.until_ring_rests()?;
    assert!(table_bytes(&mut t)? > 4 * of_one_node);
    t.advance(ms(25_000))?;
    assert!(table_bytes(&mut t)? < of_one_node + 4);
    Ok(t.history().assert_linearizable()?)
}

/// The message types that belong to an operation. All others are background traffic.
const OF_OPERATIONS: [&str; 12] = [
    "Request", "Answer", "Prepare", "Promise", "Accept", "Accepted", "Query", "State", "Refused",
    "NoVote", "AcceptIf", "Differs",
];

/// Runs clients on `keys` keys. Returns the messages and bytes of one operation, and prints them with
/// the background traffic.
fn cost(t: &mut Sim, keys: u64, operations: u64) -> Result<(f64, f64), Failure> {
    let (before, began, nodes) = (t.traffic_by_type(), t.elapsed(), t.ids().len());
    t.clients(8).run(Mix::default().keys(keys).think(ms(0)..ms(10))).operations(operations)?;
    let node_seconds = (t.elapsed() - began).as_secs_f64() * nodes as f64;
    let (mut own, mut background) = ((0.0, 0.0), (0.0, 0.0));
    for (name, (messages, bytes)) in t.traffic_by_type() {
        let earlier = before.get(name).copied().unwrap_or_default();
        let (sum, per) = match OF_OPERATIONS.contains(&name) {
            true => (&mut own, operations as f64),
            false => (&mut background, node_seconds),
        };
        sum.0 += (messages - earlier.0) as f64 / per;
        sum.1 += (bytes - earlier.1) as f64 / per;
    }
    println!(
        "{nodes} nodes, {keys} keys: {own:.2?} per operation, {background:.0?} per node and second"
    );
    Ok(own)
}

/// The costs in a balanced ring: with keys that few nodes write, and with keys that all nodes write.
fn costs(nodes: u32) -> Result<[(f64, f64); 2], Failure> {
    let ids = (0..nodes).map(|at| 5554 + 2 * at).collect();
    let slot_bits = env_number("SLOT_BITS").unwrap_or(6);
    let mut t = Config { nodes: ids, slot_bits, ..Config::new(1) }.start().strict();
    t.rebalance()?;
    t.until_ring_rests()?;
    println!("{nodes} nodes: the map has {} bytes", t.ring().encode().len());
    let spread = cost(&mut t, 100_000, 2_000)?;
    t.clients(8).run(Mix::default().keys(10).think(ms(0)..ms(10))).operations(2_000)?;
    Ok([spread, cost(&mut t, 10, 2_000)?])
}

/// A record has an entry for each node that has written it, so the bytes of keys that all nodes write
/// are not bounded. `NODES=10` compares another size, and `SLOT_BITS=12` uses the real slots.
#[test]
#[ignore = "long tier"]
fn an_operation_costs_the_same_with_5_and_50_nodes() -> Result<(), Failure> {
    let (small, large) = (costs(5)?, costs(env_number("NODES").unwrap_or(50))?);
    let pairs = [(small[0].0, large[0].0), (small[0].1, large[0].1), (small[1].0, large[1].0)];
    assert!(pairs.iter().all(|(small, large)| *large <= 1.2 * small), "{pairs:?}");
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn chains_grow_and_shrink_with_whole_ranges() -> Result<(), Failure> {
    let mut t = under_load(chains(1))?;
    add_all(&mut t, &[5564])?;
    let ring = t.ring();
    assert!(ring.stored_share(NodeId(5564)) > 0.3 && ring.ranges().count() == 5);
    t.remove(5558)?;
    finish(t)
}

/// No request makes a member notice that the head or the tail is dead.
#[test]
#[ignore = "long tier"]
fn a_dead_member_of_idle_chains_is_replaced() -> Result<(), Failure> {
    let mut t = under_load(chains(3))?;
    t.finish()?;
    t.crash(5558);
    t.replace(5558, 5564)?;
    t.until_ring_rests()?;
    t.clients(1).run(Mix::default()).start();
    finish(t)
}

#[test]
fn chains_return_to_their_old_replicas_when_a_change_is_aborted() -> Result<(), Failure> {
    let mut t = under_load(chains(4))?;
    t.replace(5556, 5564)?;
    t.until_map(has_phase(MovePhase::Joint))?;
    t.crash(5564);
    t.change_ring(RingChange::Abort)?;
    t.until_ring_rests()?;
    assert_eq!(t.ring().ranges_of(NodeId(5556)).len(), 3);
    t.restart(5564).keep_disk();
    finish(t)
}

/// A lone replica has no peer that confirms its epoch, or answers it after a restart.
#[test]
fn a_chain_of_one_replica_serves_after_a_move_with_a_restart() -> Result<(), Failure> {
    for crashes in [false, true] {
        let mut t = under_load(Config { nodes: vec![5554], replicas: 1, ..chains(5) })?;
        t.finish()?;
        t.join(5556)?;
        t.change_ring(RingChange::Add { nodes: vec![NodeId(5556)], is_forced: false })?;
        t.change_ring(RingChange::Weight(NodeId(5554), 0))?;
        t.until_map(|ring| ring.ranges_of(NodeId(5556)).len() == 1)?;
        if crashes {
            t.restart(5556).keep_disk();
        }
        t.until_ring_rests()?;
        t.heal_and_settle()?;
        assert_eq!(t.client(5554).set("idle0", "v")?, Outcome::Reply(Reply::Ok));
        assert!(t.all(NodeId(5554))?.len() >= IDLE_KEYS);
    }
    Ok(())
}

#[test]
fn a_replica_and_the_newcomer_of_a_chain_lose_their_disks_while_a_move_is_taken_back()
-> Result<(), Failure> {
    let mut t = under_load(Config { nodes: vec![5554, 5556, 5558], ..chains(6) })?;
    t.finish()?;
    t.replace(5556, 5564)?;
    t.until_map(has_phase(MovePhase::Joint))?;
    t.change_ring(RingChange::Abort)?;
    t.restart(5554).wipe_disk();
    t.restart(5564).wipe_disk();
    t.heal_and_settle()?;
    t.clients(1).run(Mix::default()).start();
    finish(t)
}
