//! Links between regions: distance, little bandwidth, and peers that stall.

use simpledynamo_actors::{
    harness::{Cluster, Config, Failure, Mix, Rng, Sim, ms, seed_or, swarm::Case},
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::Outcome, command::Command, record::Key, ring::NodeId,
};
use std::time::Duration;

const STRATEGIES: [Replication; 2] = [Replication::Quorum, Replication::Chain];
const HOME: NodeId = NodeId(5554);
const NEAR: NodeId = NodeId(5556);
const FAR: NodeId = NodeId(5558);

fn three_nodes(replication: Replication) -> Config {
    Config { nodes: vec![HOME.0, NEAR.0, FAR.0], replication, ..Config::new(seed_or(1)) }
}

fn set_round_trip(t: &mut Sim, one: NodeId, other: NodeId, round_trip: Duration) {
    for (from, to) in [(one, other), (other, one)] {
        t.latency(from, to, round_trip / 2..round_trip / 2 + Duration::from_micros(200));
    }
}

/// Runs `step`, and returns the simulated time that it took.
fn timed<T>(
    t: &mut Sim,
    step: impl FnOnce(&mut Sim) -> Result<T, Failure>,
) -> Result<Duration, Failure> {
    let began = t.elapsed();
    step(t)?;
    Ok(t.elapsed() - began)
}

/// The longest time of the clients' operations, which must all have a reply.
fn longest_operation(t: &Sim, since: Duration) -> Duration {
    let history = t.history();
    let recent = history.operations.iter().filter(|it| Duration::from_micros(it.call) >= since);
    let times = recent.map(|it| {
        assert!(
            matches!(it.outcome, Outcome::Reply(_)),
            "{} {}: {}",
            it.command,
            it.key,
            it.outcome
        );
        Duration::from_micros(it.returned.unwrap() - it.call)
    });
    times.max().unwrap()
}

#[test]
fn a_link_with_little_bandwidth_delays_a_large_value() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum).start().strict();
    let (first, value) = (t.holders("k")?[0], "v".repeat(200_000));
    t.every_link(|link| _ = link.bandwidth(1_000_000));
    let took = timed(&mut t, |t| t.client(first).set("k", &value))?;
    assert!((ms(200)..ms(300)).contains(&took), "{took:?}");
    t.heal();
    assert!(timed(&mut t, |t| t.client(first).set("k", &value))? < ms(50));
    Ok(())
}

#[test]
fn a_node_that_stalls_runs_between_its_pauses() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum).start().strict();
    t.crash(NEAR);
    t.stall(FAR, ms(300), ms(400), 3);
    for turn in 0..4 {
        let took = timed(&mut t, |t| t.client(HOME).incr("n"))?;
        assert_eq!(took >= ms(300), turn < 3, "turn {turn}: {took:?}");
        t.advance(ms(700) - took)?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn the_swarm_has_links_with_little_bandwidth_and_repeated_stalls() {
    let kinds = [("bytes a second", "link with little bandwidth"), ("stalls", "repeated stalls")];
    for (text, kind) in kinds {
        let has_fault = |case: &Case| case.schedule().iter().any(|(_, it)| it.contains(text));
        let cases = (0..200).map(Case::draw).filter(has_fault).take(2);
        let outcomes =
            cases.flat_map(|case| STRATEGIES.map(|it| case.clone().replicated(it).run()));
        let injected = outcomes.filter(|outcome| {
            assert!(outcome.verdict.is_ok(), "{outcome}");
            outcome.faults.contains_key(kind)
        });
        assert!(injected.count() >= 2, "{kind}");
    }
}

/// Three regions. [`HOME`] and [`NEAR`] are 50 ms apart, and 120 ms from [`FAR`].
fn regions() -> Result<Sim, Failure> {
    let mut t = three_nodes(Replication::Quorum).start().strict();
    for key in 0..12 {
        t.client(HOME).set(&format!("k{key}"), "v")?;
    }
    set_round_trip(&mut t, HOME, NEAR, ms(50));
    set_round_trip(&mut t, HOME, FAR, ms(120));
    set_round_trip(&mut t, NEAR, FAR, ms(120));
    t.advance(ms(5_000))?;
    Ok(t)
}

#[test]
fn a_read_takes_one_round_trip_to_the_nearest_region() -> Result<(), Failure> {
    let mut t = regions()?;
    for (node, nearest) in [(HOME, ms(50)), (NEAR, ms(50)), (FAR, ms(120))] {
        for key in 0..12 {
            let took = timed(&mut t, |t| t.client(node).get(&format!("k{key}")))?;
            assert!(took <= nearest * 11 / 10, "k{key} at {node}: {took:?}");
        }
    }
    Ok(())
}

#[test]
fn concurrent_reads_of_one_key_take_no_detour_to_its_coordinator() -> Result<(), Failure> {
    let mut t = regions()?;
    let since = t.elapsed();
    let read =
        |_, _, rng: &mut Rng| (Key::from(format!("k{}", rng.below(4)).as_str()), Command::Get);
    t.clients(24).run(Mix::default().asking(read)).operations(200)?;
    assert!(longest_operation(&t, since) <= ms(132));
    Ok(())
}
