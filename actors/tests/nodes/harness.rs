//! Scenarios with one fault each in whole simulated nodes, and short runs of the swarm.

use crate::seeds;
use actix::{Actor, AsyncContext};
use simpledynamo_actors::{
    harness::{
        Cluster, Config, Failure, Faults, Mix, Sim, WALL_START, ms, sim,
        swarm::{Case, Figures, Selection, swarm},
    },
    messages::{Execute, NodeHandle, Phase, Verdict},
    settings::Replication,
};
use simpledynamo_protocol::{
    checker::history::{Operation, Outcome},
    command::{Command, Condition, Expiry, Reply, TypedCommand},
    message::{Accept, Accepted, Digests, Query, Request},
    record::Key,
    ring::NodeId,
};
use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::oneshot;

fn ok() -> Outcome {
    Outcome::Reply(Reply::Ok)
}

fn value(text: &str) -> Outcome {
    Outcome::Reply(Reply::Bulk(text.into()))
}

#[test]
fn a_write_at_one_node_is_read_at_another() -> Result<(), Failure> {
    let mut t = sim(1).strict();
    assert_eq!(t.client("5554").set("greeting", "hello")?, ok());
    assert_eq!(t.client("5562").get("greeting")?, value("hello"));
    t.heal_and_settle()
}

#[test]
fn same_seed_same_messages() -> Result<(), Failure> {
    let run = |seed| {
        let mut t = Config { keep_log: true, ..Config::new(seed) }.start().strict();
        t.after(ms(100), |t| t.crash("5558"));
        t.after(ms(700), |t| t.restart("5558").keep_disk());
        t.clients(5).run(Mix::default()).start();
        t.advance(ms(800))?;
        let history = t.finish()?;
        Ok::<_, Failure>((t.messages(), t.digest(), history))
    };
    let (first, second, other) = (run(5)?, run(5)?, run(6)?);
    for (one, two) in first.0.iter().zip(&second.0) {
        assert_eq!(one, two);
    }
    assert_eq!(first, second);
    assert_ne!(first.1, other.1);
    Ok(())
}

#[test]
fn coordinator_crash_loses_no_acknowledged_write() -> Result<(), Failure> {
    let mut t = sim(2).strict();
    t.crash_when(|e| e.sent::<Accept>().at("5558").nth(5));
    t.after(ms(900), |t| t.restart("5558").keep_disk());
    t.clients(6).run(Mix::default()).start();
    t.advance(ms(1_100))?;
    let history = t.finish()?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn lost_accepts_are_retried() -> Result<(), Failure> {
    let mut t = sim(3).strict();
    t.every_link(|link| {
        link.only::<Accept>().drop_first(2);
    });
    t.crash_when(|e| e.received::<Accepted>().nth(2));
    let history = t.clients(5).run(Mix::default().keys(2)).operations(300)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
#[ignore = "long tier"]
fn lost_requests_are_resent_on_reconnect() -> Result<(), Failure> {
    for seed in 30..36 {
        let mut t = sim(seed).strict();
        // 5558 coordinates half of the keys, with 5560 and 5562 as replicas; 5554 routes to it.
        for at in (1..40).map(|n| ms(10 * n)) {
            t.after(at, |t| {
                for (one, other) in [(5558, 5560), (5558, 5562), (5554, 5558)] {
                    t.reset(one, other);
                }
            });
        }
        let history = t.clients(20).run(Mix::default()).operations(2_000)?;
        let took = |operation: &Operation| Some(operation.returned? - operation.call);
        let slowest = history.operations.iter().filter_map(took).max();
        // No operation may take as long as one request timeout (100 ms). Without the resend, it
        // would wait five times that long for the Paxos round or its coordinator.
        assert!(slowest.is_some_and(|it| it < 100_000), "seed {seed}: {slowest:?} µs");
        history.assert_linearizable()?;
    }
    Ok(())
}

/// The reconnect backoff grows while connections keep breaking, but stays short.
#[test]
#[ignore = "long tier"]
fn nodes_reconnect_promptly_after_repeated_resets() -> Result<(), Failure> {
    for seed in 0..12 {
        let mut t = Config { nodes: vec![5554, 5556, 5558], ..Config::new(seed) }.start().strict();
        t.crash(5558);
        for at in 0..1_500 + 10 * seed {
            t.after(ms(at), |t| t.reset(5554, 5556));
        }
        t.advance(ms(1_500 + 10 * seed))?;
        let began = t.elapsed();
        assert_eq!(t.client(5554).set("greeting", "hello")?, ok());
        let took = t.elapsed() - began;
        assert!(took < ms(120), "seed {seed}: {took:?}");
    }
    Ok(())
}

const SEEDS: u64 = 16;

/// The number of seeds that are derived from the commit hash.
const FRESH_SEEDS: u64 = 8;

fn swarm_of(seeds: impl Iterator<Item = u64>) -> Figures {
    let mut stats = Figures::default();
    for seed in seeds {
        let outcome = swarm(seed);
        assert!(outcome.verdict.is_ok(), "{outcome}");
        stats.add(&outcome);
    }
    println!("{stats}");
    stats
}

/// These short cases have quorums, chains and a ring change.
#[test]
fn swarm_finds_nothing_in_a_few_short_cases() {
    swarm_of([19, 21, 26].into_iter());
}

#[test]
#[ignore = "long tier"]
fn swarm_of_fixed_seeds_finds_nothing() {
    let stats = swarm_of(0..SEEDS);
    for fault in [
        "start on a nearly full disk",
        "pipeline into a starting node",
        "vanished client",
        "hostile script",
    ] {
        assert!(stats.faults.contains_key(fault), "no {fault}: {stats}");
    }
}

#[test]
#[ignore = "long tier"]
fn swarm_draws_runs_with_both_strategies() {
    for replication in [Replication::Quorum, Replication::Chain] {
        let selection = Selection { replication: Some(replication), ..Selection::default() };
        let cases = (0..200).map(|seed| Case::draw(seed).select(selection.clone()));
        let has_runs = cases.filter(Case::has_pipelines).any(|case| {
            let outcome = case.run();
            assert!(outcome.verdict.is_ok(), "{outcome}");
            outcome.run_steps > 0
        });
        assert!(has_runs, "{}", replication.name());
    }
}

#[test]
#[ignore = "long tier"]
fn swarm_of_fresh_seeds_finds_nothing() {
    let first = seeds::of_commit();
    swarm_of(first..first + seeds::scaled(FRESH_SEEDS));
}

#[test]
#[ignore = "long tier"]
fn swarm_of_seeds_that_once_failed_finds_nothing() {
    assert!(seeds::failed("swarm").contains(&13), "the list is not read");
    for seed in seeds::failed(if seeds::has_slots() { "slots" } else { "swarm" }) {
        for replication in [Replication::Quorum, Replication::Chain] {
            let outcome = Case::draw(seed).replicated(replication).run();
            assert!(outcome.verdict.is_ok(), "{outcome}");
        }
    }
}

#[test]
fn swarm_of_either_placement_starts_with_its_ring() {
    for replication in [Replication::Quorum, Replication::Chain] {
        let ring = Case::draw(0).replicated(replication).config().start().strict().ring();
        assert_eq!(ring.is_classic(), !seeds::has_slots());
        assert_eq!(ring.is_split(), seeds::has_slots() && replication == Replication::Quorum);
    }
}

#[test]
#[ignore = "long tier"]
fn swarm_with_slots_finds_nothing() {
    seeds::rerun_with_slots("harness::swarm_of_");
}

#[test]
fn failed_sync_stops_the_node_and_loses_no_write() -> Result<(), Failure> {
    let mut t = sim(4).strict();
    t.disk("5556").fail_sync();
    let history = t.clients(4).run(Mix::default()).operations(200)?;
    assert!(t.ended("5556").is_some());
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn wiped_node_copies_everything_back() -> Result<(), Failure> {
    let mut t = sim(8).strict();
    t.clients(4).run(Mix::default()).operations(200)?;
    t.restart("5554").wipe_disk();
    let history = t.clients(4).run(Mix::default()).operations(200)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn history_stays_linearizable_with_a_paused_coordinator() -> Result<(), Failure> {
    let mut t = sim(21).strict();
    t.after(ms(60), |t| t.pause("5558", ms(900)));
    let history = t.clients(6).run(Mix::default()).operations(400)?;
    t.heal_and_settle()?;
    Ok(history.assert_linearizable()?)
}

#[test]
fn minority_side_acknowledges_nothing_and_catches_up() -> Result<(), Failure> {
    let mut t = sim(22).strict();
    let owner = "5554";
    assert_eq!(t.client(owner).set("greeting", "hello")?, ok());
    t.partition(&[owner, "5556"]);
    // Each side has at least one replica of the key, and only one has a quorum.
    let cut = t.client(owner).set("greeting", "lost")?;
    let other_side = t.client("5560").set("greeting", "kept")?;
    assert!(
        (cut == ok()) != (other_side == ok()),
        "exactly one side of a partition must accept a write: {cut:?} {other_side:?}"
    );
    t.heal_and_settle()?;
    let (kept, other, loser) =
        if other_side == ok() { ("kept", "lost", cut) } else { ("lost", "kept", other_side) };
    let seen = t.client(5554).get("greeting")?;
    // A request with an unknown outcome may arrive after the partition and take effect.
    let late = loser == Outcome::Unknown && seen == value(other);
    assert!(seen == value(kept) || late, "{seen:?} after {kept} was acknowledged, {loser:?}");
    for node in [5556, 5558, 5560, 5562] {
        assert_eq!(t.client(node).get("greeting")?, seen);
    }
    Ok(())
}

#[test]
fn skewed_and_jumping_clocks_bring_no_expired_value_back() -> Result<(), Failure> {
    let mut t = sim(23).strict();
    t.skew("5562", -3_000);
    t.skew("5558", 3_000);
    let expiry = Expiry::At(WALL_START + 30_000);
    let set =
        Command::Set { value: "short".into(), condition: Condition::Always, expiry, get: false };
    assert_eq!(t.client("5554").ask("x", set)?, ok());
    assert_eq!(t.client("5556").get("x")?, value("short"));
    t.clock().advance(ms(40_000));
    let gone = Outcome::Reply(Reply::Nil);
    for node in [5558, 5562, 5554, 5556, 5560] {
        assert_eq!(t.client(node).get("x")?, gone);
    }
    // A slow clock must not revive the value.
    for node in [5554, 5556, 5558, 5560, 5562] {
        t.skew(node, -20_000);
        assert_eq!(t.client(node).get("x")?, gone);
    }
    t.heal_and_settle()
}

#[test]
fn full_disk_stops_the_node_until_space_is_freed() -> Result<(), Failure> {
    let mut t = sim(24).strict();
    t.disk("5560").full();
    let history = t.clients(4).run(Mix::default()).operations(200)?;
    assert!(t.ended("5560").is_some());
    t.restart("5560").keep_disk();
    t.until_serving()?;
    t.heal_and_settle()?;
    assert!(t.ended("5560").is_none());
    Ok(history.assert_linearizable()?)
}

#[test]
#[ignore = "long tier"]
fn torn_write_applies_nothing_twice() -> Result<(), Failure> {
    for seed in 25..30 {
        let mut t = Config::new(seed).start().strict();
        for at in [100, 700, 1_300] {
            t.after(ms(at), |t| t.disk("5558").torn_write());
            t.after(ms(at + 300), |t| t.restart("5558").keep_disk());
        }
        let mix = Mix::default().keys(2).think(ms(0)..ms(30));
        t.clients(8).run(mix).start();
        t.advance(ms(1_800))?;
        let history = t.finish()?;
        t.heal_and_settle()?;
        history.assert_linearizable()?;
    }
    Ok(())
}

/// Without the harness's panic hook, actix would swallow the panic.
#[test]
fn actor_that_dies_fails_the_run() {
    let mut t = Config::new(31).start().strict();
    t.after(ms(20), |t| t.break_actor("5556"));
    let ended = t.clients(3).run(Mix::default()).operations(100);
    let failure = ended.expect_err("the run ignored a panic");
    assert!(failure.to_string().contains("an actor panicked"), "{failure}");
    assert!(failure.to_string().contains("SEED=31"), "{failure}");
}

/// A task that never sleeps keeps simulated time from advancing.
#[test]
#[ignore = "long tier"]
fn livelock_fails_the_run() -> Result<(), Failure> {
    let config = Config::new(32).beside(|_, _, _| {
        tokio::task::spawn_local(async move {
            tokio::time::sleep(ms(1_000)).await;
            loop {
                tokio::task::yield_now().await;
            }
        });
    });
    let mut t = config.start().strict();
    t.advance(ms(100))?;
    let failure = t.advance(ms(2_000)).expect_err("the livelock was not detected");
    assert!(failure.to_string().contains("livelock"), "{failure}");
    assert!(failure.to_string().contains("SEED=32"), "{failure}");
    Ok(())
}

/// A node that lost its store has no record of a key that it acknowledged. Together with the
/// replica that missed the write, its answer would be a quorum for "absent".
#[test]
#[ignore = "long tier"]
fn learner_answers_no_query() -> Result<(), Failure> {
    for (key, workers) in (0..6).map(|number| (format!("key-{number}"), number % 2 * 3)) {
        let mut t = Config { workers, ..Config::new(4) }.start().strict();
        let holders = t.holders(&key)?;
        let &[first, second, third] = holders.as_slice() else { panic!("{holders:?}") };
        t.link(first, third).only::<Accept>().drop(1.0);
        t.link(first, third).only::<Digests>().optional().drop(1.0);
        assert_eq!(t.client(first).set(&key, "v")?, ok());
        t.link(first, second).only::<Digests>().drop(1.0);
        t.restart(second).wipe_disk();
        t.advance(ms(500))?;
        assert_eq!(t.statuses()?[&second].phase, Phase::Learning);
        assert_eq!(t.stored(third, &key), None);
        t.partition(&[first]);
        let read = t.client(third).get(&key)?;
        assert_ne!(read, Outcome::Reply(Reply::Nil), "{key}, workers = {workers}");
        t.heal_and_settle()?;
        assert_eq!(t.client(third).get(&key)?, value("v"));
        t.history().assert_linearizable()?;
    }
    Ok(())
}

/// An actor that sends one command to its node when `go` is set.
struct OneRequest {
    node: NodeHandle,
    key: &'static str,
    command: Command,
    go: Arc<AtomicBool>,
    end: Arc<Mutex<Option<Verdict>>>,
}

impl Actor for OneRequest {
    type Context = actix::Context<OneRequest>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(ms(1), |me, ctx| {
            if !me.go.swap(false, Ordering::Relaxed) {
                return;
            }
            let (reply, end) = oneshot::channel();
            let (key, command) = (Key::from(me.key), me.command.clone());
            me.node.execute.do_send(Execute { key, command, keep: false, reply });
            let ended = me.end.clone();
            ctx.spawn(actix::fut::wrap_future(async move {
                let verdict = end.await.ok().map(|completed| completed.verdict);
                *ended.lock().unwrap_or_else(PoisonError::into_inner) = verdict;
            }));
        });
    }
}

/// A node that is not a replica routes a read. It gets an answer from one replica, which then loses
/// its store. Counted with a second answer, that stale one would form a quorum for a value that
/// only one replica holds. The router must discard it when told of the restart, which happens
/// twice: by the connection, and before the restarted node is admitted. The test fails without
/// these notifications.
#[test]
fn router_discards_answers_of_an_earlier_incarnation() -> Result<(), Failure> {
    let key = "greeting";
    let holders = Config::new(5).start().strict().holders(key)?;
    let &[first, second, third] = holders.as_slice() else { panic!("{holders:?}") };
    let all = Config::new(5).start().strict().ids();
    let reader = all.into_iter().find(|node| !holders.contains(node)).unwrap();
    let (writes, reads) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let shown = Arc::new(Mutex::new(None));
    let (goes, shows) = ((writes.clone(), reads.clone()), shown.clone());
    let config = Config::new(5).beside(move |node, _, settings| {
        let (go, command, end) = if settings.me == first {
            let (condition, expiry) = (Condition::Always, Expiry::Clear);
            let value = "after".into();
            let set = Command::Set { value, condition, expiry, get: false };
            (goes.0.clone(), set, Arc::default())
        } else if settings.me == reader {
            (goes.1.clone(), Command::Get, shows.clone())
        } else {
            return;
        };
        OneRequest { node, key, command, go, end }.start();
    });
    let mut t = config.start().strict();
    assert_eq!(t.client(first).set(key, "before")?, ok());
    t.heal_and_settle()?;
    t.cut(first, third, true);
    t.cut(third, first, true);
    t.disk(first).slow(ms(300)..ms(301));
    t.link(first, second).only::<Digests>().drop(1.0);
    t.link(reader, first).only::<Query>().delay(ms(400)..ms(401));
    t.link(reader, third).only::<Query>().drop(1.0);
    t.link(reader, first).only::<Request>().drop(1.0);
    for node in [second, third] {
        t.link(reader, node).only::<Request>().optional().drop(1.0);
    }
    writes.store(true, Ordering::Relaxed);
    t.advance(ms(10))?;
    assert_eq!(t.held(second, key)?.and_then(|held| held.value), Some("after".into()));
    reads.store(true, Ordering::Relaxed);
    t.advance(ms(20))?;
    t.restart(second).wipe_disk();
    for _ in 0..1_000 {
        t.advance(ms(1))?;
        if let Some(Verdict::Reply(reply)) = shown.lock().unwrap().take() {
            let held = [first, second, third].map(|node| t.held(node, key));
            let after = held.iter().flatten().flatten();
            let after = after.filter(|held| held.value == Some("after".into()));
            assert!(after.count() >= 2, "{reply:?} was returned; replicas: {held:?}");
        }
    }
    t.heal_and_settle()?;
    assert_eq!(t.client(reader).get(key)?, value("after"));
    Ok(())
}

/// Tries a write, and returns whether it is refused immediately, as on a full disk.
fn is_refused_immediately(t: &mut Sim, key: &str) -> Result<bool, Failure> {
    let began = t.elapsed();
    let outcome = t.client("5554").set(key, "a new value")?;
    Ok(outcome == Outcome::NotApplied && t.elapsed() - began < ms(50))
}

#[test]
#[ignore = "long tier"]
fn one_nearly_full_disk_fails_no_write() -> Result<(), Failure> {
    for spent in [false, true] {
        let mut t = sim(60).strict();
        let disk = t.disk("5558");
        if spent {
            disk.spent(ms(60_000))
        } else {
            disk.low(ms(60_000))
        }
        // Give the node time to notice that its disk is nearly full.
        t.advance(ms(200))?;
        let history = t.clients(5).run(Mix::default()).operations(500)?;
        assert_eq!(history.outcomes(), (500, 0, 0), "replied, not applied, unknown");
        for key in 0..20 {
            assert_eq!(t.client("5554").set(&format!("late {key}"), "v")?, ok());
        }
        assert!(t.local("5558")?.is_empty(), "it accepts no new value");
        t.heal_and_settle()?;
        assert!(!t.local("5558")?.is_empty(), "it catches up on the refused values");
        history.assert_linearizable()?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn nearly_full_disks_refuse_writes_but_allow_reads_and_deletes() -> Result<(), Failure> {
    for (replication, full) in
        [(Replication::Quorum, &["5558", "5560"][..]), (Replication::Chain, &["5560"][..])]
    {
        let mut t = Config { replication, nodes: vec![5554, 5558, 5560], ..Config::new(61) }
            .start()
            .strict();
        assert_eq!(t.client("5554").set("old", "a")?, ok());
        assert_eq!(t.client("5554").set("older", "b")?, ok());
        for node in full {
            t.disk(*node).low(ms(60_000));
        }
        // Give the nodes time to tell each other that their disks are nearly full.
        t.advance(ms(2_500))?;
        assert!(is_refused_immediately(&mut t, "new")?, "{}", replication.name());
        assert!(is_refused_immediately(&mut t, "old")?);
        assert_eq!(t.client("5554").get("old")?, value("a"));
        assert_eq!(t.client("5554").del("old")?, Outcome::Reply(Reply::Int(1)));
        assert_eq!(t.client("5560").get("old")?, Outcome::Reply(Reply::Nil));
        assert_eq!(t.client("5560").get("older")?, value("b"));
        t.advance(ms(60_000))?;
        assert_eq!(t.client("5554").set("new", "c")?, ok());
        t.heal_and_settle()?;
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn consumers_drain_a_stream_on_nearly_full_disks() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        // The short stream is packed, and the long one is paged.
        for entries in [3, 100] {
            let mut t = Config { replication, nodes: vec![5554, 5558, 5560], ..Config::new(63) }
                .start()
                .strict();
            let call = |t: &mut Sim, line: &str| {
                let words: Vec<&str> = line.split(' ').collect();
                t.client("5554").ask("events", Command::Call(TypedCommand::new(&words, 0)))
            };
            // Give the nodes time to tell each other that they can read pages.
            t.advance(ms(2_500))?;
            for id in 1..=entries {
                call(&mut t, &format!("XADD events {id} body {}", "x".repeat(200)))?;
            }
            assert_eq!(call(&mut t, "XGROUP CREATE events g 0")?, ok());
            // The disks fill one after the other, so the first replica misses entries.
            let mut last = entries;
            for node in t.holders("events")?.into_iter().rev() {
                t.disk(node).low(ms(60_000));
                t.advance(ms(200))?;
                last += 1;
                call(&mut t, &format!("XADD events {last} body {}", "x".repeat(2_000)))?;
            }
            t.advance(ms(2_500))?;
            assert_eq!(call(&mut t, "XADD events * body x")?, Outcome::NotApplied);
            call(&mut t, "XREADGROUP GROUP g first COUNT 2 STREAMS events >")?;
            assert!(matches!(call(&mut t, "XCLAIM events g second 0 2")?, Outcome::Reply(_)));
            assert_eq!(call(&mut t, "XACK events g 1 2")?, Outcome::Reply(Reply::Int(2)));
            assert_eq!(call(&mut t, "XTRIM events MINID 3")?, Outcome::Reply(Reply::Int(2)));
            t.heal_and_settle()?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn disks_that_stay_nearly_full_across_restarts_lose_no_key() -> Result<(), Failure> {
    const NODES: [&str; 3] = ["5554", "5558", "5560"];
    for replication in [Replication::Quorum, Replication::Chain] {
        let mut t = Config { replication, nodes: vec![5554, 5558, 5560], ..Config::new(62) }
            .start()
            .strict();
        assert_eq!(t.client("5554").set("old", "a")?, ok());
        NODES.into_iter().for_each(|node| t.disk(node).low(ms(20_000)));
        for _ in 0..2 {
            NODES.into_iter().for_each(|node| t.restart(node).keep_disk());
            // Give the nodes time to tell each other that their disks are nearly full.
            t.advance(ms(2_500))?;
            assert!(t.all_vote(), "{}", replication.name());
            assert!(is_refused_immediately(&mut t, "new")?, "{}", replication.name());
            assert_eq!(t.client("5560").get("old")?, value("a"));
        }
        t.advance(ms(20_000))?;
        assert_eq!(t.client("5554").set("new", "b")?, ok());
        t.heal_and_settle()?;
    }
    Ok(())
}

/// The first incarnation on the empty disk has a lower number than the last one on the old disk.
/// The node must restart with a higher number, as a real process does.
#[test]
fn node_that_loses_its_disk_while_its_clock_is_behind_comes_back() -> Result<(), Failure> {
    let mut t = sim(3).strict();
    t.client("5554").set("k", "v")?;
    t.skew("5554", -3_600_000);
    t.restart("5554").wipe_disk();
    t.heal_and_settle()
}

#[test]
fn the_next_write_drops_the_results_that_other_routers_have_finished_with() -> Result<(), Failure> {
    for workers in [0, 3] {
        let mut t = Config { workers, ..Config::new(1) }.start().strict();
        for node in ["5554", "5556", "5558", "5560"] {
            t.client(node).incr("greeting")?;
        }
        t.advance(ms(500))?;
        assert_eq!(t.client("5562").incr("greeting")?, Outcome::Reply(Reply::Int(5)));
        t.advance(ms(100))?;
        assert_eq!(t.stored("5558", "greeting").map(|record| record.dedup.len()), Some(1));
    }
    Ok(())
}

#[test]
fn few_coordinators_serve_many_keys_and_stop_when_idle() -> Result<(), Failure> {
    let mut t = Config { coordinators: 2, ..Config::new(1) }.start().strict();
    let most =
        |t: &mut Sim| t.statuses().map(|all| all.values().map(|it| it.requests.coordinators).max());
    for count in 1..=3 {
        for key in 0..30 {
            assert_eq!(t.client("5554").incr(&key.to_string())?, Outcome::Reply(Reply::Int(count)));
        }
        assert_eq!(most(&mut t)?, Some(2));
    }
    t.advance(ms(3_000))?;
    assert_eq!(most(&mut t)?, Some(0));
    Ok(())
}

/// If periodic passes queued up behind the long passes of a large store, they would never pause.
#[test]
#[ignore = "long tier"]
fn no_periodic_pass_is_queued_behind_a_long_pass() -> Result<(), Failure> {
    const LATE: NodeId = NodeId(5558);
    let passes =
        |t: &mut Sim| t.inside(LATE, |node| async move { Some(node.metrics.passes.get()) });
    let mut t = sim(3).strict();
    t.crash(LATE);
    for key in 0..600 {
        t.client("5554").set(&key.to_string(), "v")?;
    }
    t.advance(ms(5_000))?;
    // The pass waits for its commits.
    t.disk(LATE).slow(ms(25_000)..ms(25_001));
    t.restart(LATE).keep_disk();
    t.advance(ms(5_000))?;
    let begun = passes(&mut t)?;
    t.advance(ms(40_000))?;
    let in_sync = t.statuses()?.get(&LATE).map(|status| status.in_sync);
    assert_eq!(in_sync, Some(false), "the pass is too short to show anything");
    assert_eq!(passes(&mut t)?, begun);
    t.heal_and_settle()
}
