//! Links between regions: distance, little bandwidth, and peers that stall.

use crate::link_scenes::{
    self, FAR, HOME, NEAR, fill_links, set_regions, start_writers, three_nodes, within,
};
use simpledynamo_actors::{
    harness::{Cluster, Config, Failure, Mix, Rng, Sim, ms, seed_or, swarm::Case},
    messages::AskStatus,
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::Outcome, command::Command, message::status::Condition, record::Key,
    routing::GRACE_MIN,
};
use std::time::Duration;

const STRATEGIES: [Replication; 2] = [Replication::Quorum, Replication::Chain];

fn config(replication: Replication) -> Config {
    Config { replication, ..Config::new(seed_or(1)) }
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
    let mut t = three_nodes(config(Replication::Quorum));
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
    let mut t = three_nodes(config(Replication::Quorum));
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

#[test]
fn a_read_takes_one_round_trip_to_the_nearest_region() -> Result<(), Failure> {
    link_scenes::each_region_reads(config(Replication::Quorum))
}

#[test]
fn concurrent_reads_of_one_key_take_no_detour_to_its_coordinator() -> Result<(), Failure> {
    let mut t = three_nodes(config(Replication::Quorum));
    set_regions(&mut t, ms(50), ms(120))?;
    let since = t.elapsed();
    let read =
        |_, _, rng: &mut Rng| (Key::from(format!("k{}", rng.below(4)).as_str()), Command::Get);
    t.clients(24).run(Mix::default().asking(read)).operations(200)?;
    assert!(longest_operation(&t, since) <= ms(132));
    Ok(())
}

#[test]
fn a_node_at_a_round_trip_of_a_second_serves_after_its_restart() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let mut t = three_nodes(config(replication));
        set_regions(&mut t, ms(30), ms(1_000))?;
        t.restart(FAR).keep_disk();
        t.advance(ms(25_000))?;
        within(&mut t, ms(8_000), |t| t.client(FAR).incr("n"))?;
    }
    Ok(())
}

#[test]
fn a_connection_without_answers_is_replaced() -> Result<(), Failure> {
    STRATEGIES.map(config).into_iter().try_for_each(link_scenes::a_proxy_keeps_dead_connections)
}

#[test]
fn peers_dial_a_new_incarnation_although_their_connections_stay_open() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let mut t = three_nodes(config(replication));
        t.black_hole(HOME, FAR);
        t.black_hole(NEAR, FAR);
        t.restart(FAR).keep_disk();
        t.advance(ms(500))?;
        within(&mut t, ms(1_000), |t| t.client(FAR).get("k"))?;
    }
    Ok(())
}

#[test]
fn a_node_is_not_ready_while_its_connected_peers_have_never_answered() -> Result<(), Failure> {
    let mut t = three_nodes(config(Replication::Quorum));
    for from in [HOME, NEAR] {
        t.link(from, FAR).only::<Condition>().drop(1.0);
    }
    t.restart(FAR).keep_disk();
    t.advance(ms(8_000))?;
    let status = t.inside(FAR, |node| async move { node.status.send(AskStatus).await.ok() })?;
    assert!(!status.unserved.is_empty());
    Ok(())
}

#[test]
fn a_region_keeps_serving_while_small_values_fill_its_links() -> Result<(), Failure> {
    link_scenes::small_values_fill_the_links_to_a_region(config(Replication::Quorum))
}

/// The writers offer 2 MB/s. Two coordinators share them, but a chain has one link to each member.
#[test]
fn a_region_keeps_serving_while_large_values_fill_its_links() -> Result<(), Failure> {
    for (replication, bandwidth) in
        [(Replication::Quorum, 625_000), (Replication::Chain, 1_250_000)]
    {
        fill_links(&mut three_nodes(config(replication)), bandwidth, 8, 100_000)?;
    }
    Ok(())
}

#[test]
fn earlier_stalls_of_a_tail_do_not_prolong_its_survey() -> Result<(), Failure> {
    link_scenes::a_tail_stops_after_stalls(config(Replication::Chain))
}

#[test]
fn a_sudden_queue_neither_changes_a_chain_nor_repeats_its_writes() -> Result<(), Failure> {
    link_scenes::a_burst_fills_one_link_of_the_chains(config(Replication::Chain))
}

/// The value fits into the sender's socket buffer, so only its receiver can notice the queue.
#[test]
fn the_receiver_of_a_slow_frame_reports_its_queue() -> Result<(), Failure> {
    let mut t = three_nodes(config(Replication::Chain));
    let reports = |t: &Sim| t.traffic_by_type().get("QueueDelay").map_or(0, |(count, _)| *count);
    for to in [NEAR, FAR] {
        t.link(HOME, to).bandwidth(31_250).duplicate(0.5).reorder();
    }
    let writers = start_writers(&mut t, 1, 20_000)?;
    t.advance(ms(3_000))?;
    assert!(writers.written.get() > 0 && writers.failed.get() == 0);
    assert!(reports(&t) > 0);
    Ok(())
}

#[test]
fn a_peer_is_told_of_dropped_accepts_once_its_link_has_room() -> Result<(), Failure> {
    let mut t = three_nodes(config(Replication::Quorum));
    let reports = |t: &Sim| t.traffic_by_type().get("Missed").map_or(0, |(count, _)| *count);
    for from in [HOME, NEAR] {
        t.link(from, FAR).optional().bandwidth(250_000);
    }
    let writers = start_writers(&mut t, 8, 100_000)?;
    t.advance(ms(4_000))?;
    assert_eq!(reports(&t), 0, "no client has waited for the node, so it is not suspected");
    writers.is_stopped.set(true);
    t.advance(ms(4_000))?;
    assert!((1..=2).contains(&reports(&t)), "{} reports", reports(&t));
    Ok(())
}

/// The links have room for about 25 writes a second. Without a limit on the wait of large frames,
/// they carry mostly rounds that have timed out.
#[test]
fn writers_that_fill_all_links_keep_making_progress() -> Result<(), Failure> {
    let mut t = three_nodes(config(Replication::Quorum));
    set_regions(&mut t, ms(70), ms(70))?;
    t.every_link(|link| _ = link.optional().bandwidth(1_250_000));
    let writers = start_writers(&mut t, 64, 100_000)?;
    t.advance(ms(30_000))?;
    assert!(writers.written.get() > 200, "only {} writes", writers.written.get());
    Ok(())
}

/// The coordinator's uplink is full, and it backs off for several round trips of a second. With
/// this seed's own short `tombstone_grace`, a request expires.
#[test]
#[ignore = "long tier"]
fn a_request_with_its_real_lifetime_outlasts_the_backoff_on_a_narrow_link() {
    let outcome = Case::draw(753_270_504).with_tombstone_grace(60 * GRACE_MIN).run();
    assert!(outcome.verdict.is_ok() && outcome.owed > 0, "{outcome}");
}
