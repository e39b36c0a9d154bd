//! Overload and slow links on whole nodes: admission, write throttling, and the slow profile.

use crate::{fixtures::Counter, seeds};
use simpledynamo_actors::{
    common::admission::AdmissionStatus,
    harness::{Cluster, Config, Failure, Faults, Mix, Rng, Sim, WALL_START, ms, swarm::Case},
    messages::{Completed, Entry, Execute, Verdict},
    settings::Replication,
};
use simpledynamo_data::entity;
use simpledynamo_protocol::{
    checker::history::Outcome,
    command::{Command, Condition, Expiry, Reply, TtlUnit, TxnReply, TypedCommand},
    message::{Holding, Reason},
    overload::{admission::WAIT_MAX, backlog::BacklogKind},
    record::Key,
    ring::NodeId,
};
use std::time::Duration;
use tokio::{sync::oneshot, time::Instant};

const STRATEGIES: [Replication; 2] = [Replication::Quorum, Replication::Chain];
const NODE: NodeId = NodeId(5554);

fn set(expiry: Expiry) -> Command {
    Command::Set { value: "v".into(), condition: Condition::Always, expiry, get: false }
}

fn status(t: &mut Sim, node: NodeId) -> Result<AdmissionStatus, Failure> {
    t.inside(node, |handle| async move { Some(handle.admission.status()) })
}

/// Keeps the window of [`NODE`] full for a time.
fn fill_window(t: &mut Sim, span: Duration) -> Result<(), Failure> {
    t.inside(NODE, move |handle| async move {
        let occupy = move || [(); 3].map(|()| handle.admission.occupy(usize::MAX));
        let (until, mut held) = (Instant::now() + span, vec![occupy()]);
        tokio::task::spawn_local(async move {
            while Instant::now() < until {
                held.push(occupy());
                tokio::time::sleep(ms(100)).await;
            }
        });
        Some(())
    })
}

fn submit(
    t: &mut Sim,
    key: Key,
    command: Command,
    entry: Entry,
) -> Result<oneshot::Receiver<Completed>, Failure> {
    let (reply, end) = oneshot::channel();
    t.inside(NODE, move |handle| async move {
        handle.commands.submit(Execute { key, command, keep: false, reply }, entry);
        Some(())
    })?;
    Ok(end)
}

#[test]
#[ignore = "long tier"]
fn no_operation_of_the_slow_profile_fails() {
    // Each kind of slowness but expiry, which has a quicker test below. Seed 135 has transactions with
    // quorums, and the last seed with chains.
    let kinds = [0, 1, 2, 3, 4, 6, 135, 1_871_194_815].into_iter();
    for seed in kinds.chain((seeds::of_commit()..).take(seeds::by_scale(0, 40))) {
        let outcome = Case::draw_slow(seed).run();
        assert!(outcome.verdict.is_ok(), "{outcome}");
    }
}

#[test]
#[ignore = "long tier"]
fn impatient_clients_double_nothing_and_a_hot_key_fails_nothing() {
    for (seed, replication) in [11, 19].into_iter().flat_map(|seed| STRATEGIES.map(|it| (seed, it)))
    {
        let outcome = Case::draw_slow(seed).replicated(replication).run();
        assert!(outcome.verdict.is_ok(), "{outcome}");
    }
}

#[test]
#[ignore = "long tier"]
fn a_head_with_a_slow_disk_removes_no_healthy_member() {
    for seed in [3_751_096_937, 3_751_096_953] {
        let outcome = Case::draw_slow(seed).run();
        assert!(outcome.verdict.is_ok(), "{outcome}");
    }
}

#[test]
#[ignore = "long tier"]
fn transactions_keep_waiting_for_a_slow_recovery() {
    // One request of a recovery takes over half a deadline. It ends before its waiter's deadline in
    // the first three seeds, and after it in the others.
    for seed in [1_000_015, 1_000_383, 2_819_734_567, 1_167, 3_583_151_167] {
        let outcome = Case::draw_slow(seed).replicated(Replication::Chain).run();
        assert!(outcome.verdict.is_ok(), "{outcome}");
    }
}

#[test]
#[ignore = "long tier"]
fn retries_do_not_starve_a_transaction_during_an_overload() {
    let outcome = Case::draw_slow(3_751_097_031).replicated(Replication::Quorum).run();
    assert!(outcome.verdict.is_ok(), "{outcome}");
}

#[test]
#[ignore = "long tier"]
fn a_hot_key_survives_links_that_suddenly_become_slow() -> Result<(), Failure> {
    for replication in STRATEGIES {
        let mut t = Config { replication, ..Config::new(1) }.start().strict();
        for from in t.ids() {
            for to in t.ids().into_iter().filter(|to| *to != from) {
                t.latency(from, to, ms(60)..ms(61));
            }
        }
        let increment = |_, _, _: &mut Rng| (Key::from("counter"), Command::IncrBy(1));
        t.clients(15).run(Mix::default().asking(increment)).operations(300)?;
        assert_eq!(t.history().outcomes(), (300, 0, 0), "{}", replication.name());
    }
    Ok(())
}

#[test]
fn work_that_waits_too_long_is_refused_while_admitted_work_runs() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    fill_window(&mut t, WAIT_MAX + ms(500))?;
    let mut new = submit(&mut t, "new".into(), Command::IncrBy(1), Entry::New)?;
    let mut step = submit(&mut t, "step".into(), Command::IncrBy(1), Entry::Admitted)?;
    t.advance(WAIT_MAX - ms(100))?;
    assert_eq!(step.try_recv().unwrap().verdict, Verdict::Reply(Reply::Int(1)));
    assert_eq!(status(&mut t, NODE)?.waiting, 1);
    t.advance(ms(2_000))?;
    assert_eq!(new.try_recv().unwrap().verdict, Verdict::NotApplied(Reason::Overloaded));
    assert_eq!(t.client("5554").incr("new")?, Outcome::Reply(Reply::Int(1)));
    Ok(())
}

#[test]
fn a_deadline_and_a_relative_expiry_begin_with_the_admission() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    fill_window(&mut t, ms(5_000))?;
    let lock = Command::Call(TypedCommand::new(&["SET", "lock", "v", "PX", "1000"], 0));
    let mut written = submit(&mut t, "lock".into(), lock, Entry::New)?;
    t.advance(ms(5_200))?;
    let Completed { verdict, took, .. } = written.try_recv().unwrap();
    assert!(verdict == Verdict::Reply(Reply::Ok) && took >= ms(5_000), "{verdict:?}, {took:?}");
    let mut ttl = submit(&mut t, "lock".into(), Command::Ttl(TtlUnit::Millis), Entry::New)?;
    t.advance(ms(50))?;
    let ttl = ttl.try_recv().unwrap().verdict;
    assert!(matches!(ttl, Verdict::Reply(Reply::Int(700..=1_000))), "{ttl:?}");
    Ok(())
}

#[test]
fn keys_without_a_quorum_do_not_fill_the_window() -> Result<(), Failure> {
    let mut t = Config::new(1).start().strict();
    let dead = [NodeId(5558), NodeId(5560)];
    let (mut lost, mut available) = (Vec::new(), Vec::new());
    for key in (0..2_000).map(|number| format!("k{number}")) {
        let dead_replicas = t.holders(&key)?.iter().filter(|node| dead.contains(node)).count();
        if dead_replicas == 2 { &mut lost } else { &mut available }.push(Key::from(key.as_str()));
    }
    assert!(lost.len() > 400);
    dead.into_iter().for_each(|node| t.crash(node));
    for key in lost {
        submit(&mut t, key, Command::IncrBy(1), Entry::New)?;
    }
    let mut end = submit(&mut t, available[0].clone(), Command::IncrBy(1), Entry::New)?;
    t.advance(ms(480))?;
    assert_eq!(end.try_recv().map(|it| it.verdict), Ok(Verdict::Reply(Reply::Int(1))));
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn all_nodes_throttle_their_writers_while_the_sweep_of_one_is_behind() -> Result<(), Failure> {
    [BacklogKind::Expiry, BacklogKind::Tombstones].into_iter().try_for_each(outrun_sweep)
}

/// Writes keys that expire, or else deletes them, until another node throttles its writers.
fn outrun_sweep(kind: BacklogKind) -> Result<(), Failure> {
    let config =
        Config { nodes: vec![5554, 5556, 5558], tombstone_grace: ms(8_000), ..Config::new(1) };
    let mut t = config.start().strict();
    let ring = t.inside(NODE, |handle| async move { Some(handle.ring.current.get()) })?;
    // Few long keys fill the memory of the sweep, and only one node sweeps them.
    let keys = (0..).map(|number| Key::from(format!("{number:016000}").as_str()));
    let mut keys = keys.filter(|key| ring.replicas_of_key(key)[0] == NODE);
    let mut limit = None;
    for key in keys.by_ref().take(4_000) {
        let expiry = Expiry::At(WALL_START + t.elapsed().as_millis() as u64 + 200);
        submit(&mut t, key.clone(), set(expiry), Entry::New)?;
        t.advance(ms(10))?;
        if kind == BacklogKind::Tombstones {
            submit(&mut t, key, Command::Del, Entry::New)?;
        }
        limit = status(&mut t, NodeId(5556))?.write_rate;
        if limit.is_some() {
            break;
        }
    }
    assert!(limit.is_some(), "{:?}", status(&mut t, NODE)?);
    assert_eq!(status(&mut t, NODE)?.behind, [kind]);
    assert_eq!(status(&mut t, NodeId(5556))?.behind, []);
    t.advance(ms(10_000))?;
    assert_eq!(status(&mut t, NodeId(5556))?.write_rate, None);
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum CoordinatorFault {
    Dead,
    HungDisk,
    CutOff,
}

/// Returns the longest time without a success after a fault of a hot key's coordinator, and the
/// number of its reports.
fn pause_after(
    fault: CoordinatorFault,
    replication: Replication,
    has_reports: bool,
) -> Result<(Duration, u64), Failure> {
    let mut t = Config { replication, sync: ms(40)..ms(41), ..Config::new(1) }.start().strict();
    let script = |_, number, _: &mut Rng| {
        let text = "for i = 1, 500000 do end return redis.call('INCR', KEYS[1])";
        ("hot".into(), Command::Call(TypedCommand::new(&["EVAL", text, "1", "hot"], number)))
    };
    let replicas = t.holders("hot")?;
    if !has_reports {
        t.every_link(|link| _ = link.only::<Holding>().optional().drop(1.0));
    }
    t.advance(ms(2_000))?;
    t.clients(80).run(Mix::default().asking(script)).start();
    t.advance(ms(1_000))?;
    let reports = t.traffic_by_type().get("Holding").map_or(0, |(count, _)| *count);
    match fault {
        CoordinatorFault::Dead => t.crash(replicas[0]),
        CoordinatorFault::HungDisk => t.disk(replicas[0]).slow(ms(60_000)..ms(60_001)),
        CoordinatorFault::CutOff => {
            replicas[1..].iter().for_each(|other| _ = t.link(replicas[0], *other).drop(1.0));
        }
    }
    let from = t.elapsed();
    t.advance(ms(2_500))?;
    let history = t.history();
    let successes = history.operations.iter().filter(|it| matches!(it.outcome, Outcome::Reply(_)));
    let ends = successes.filter_map(|it| it.returned).map(Duration::from_micros);
    let mut times = Vec::from_iter(ends.filter(|at| *at > from).chain([from, t.elapsed()]));
    times.sort_unstable();
    Ok((times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap(), reports))
}

/// The baseline drops the reports. The queue is too short for its retries before the fault.
#[test]
#[ignore = "long tier"]
fn held_requests_do_not_lengthen_a_failover() -> Result<(), Failure> {
    use CoordinatorFault::{CutOff, Dead, HungDisk};
    for replication in STRATEGIES {
        for fault in [Dead, HungDisk, CutOff] {
            let (usual, _) = pause_after(fault, replication, false)?;
            let (held, reports) = pause_after(fault, replication, true)?;
            let seen = format!("{replication:?}, {fault:?}: {held:?} instead of {usual:?}");
            assert!(reports > 0, "{seen}");
            assert!(held <= usual * 6 / 5 && usual < ms(2_400), "{seen}");
            println!("{seen}");
        }
    }
    Ok(())
}

/// An unreadable message goes back to its caller's node, like one that finds the thread busy.
#[test]
fn a_message_that_returns_from_its_second_coordinator_is_suspect() -> Result<(), Failure> {
    let mut t = Config::new(1).with::<Counter>().start();
    let key = entity::key("counter", "a");
    let first = t.holders("counter/a")?[0];
    let caller = t.ids().into_iter().find(|id| *id != first).unwrap();
    let ask = entity::call_once(&key, "Add", b"[", b"id");
    let reply = |t: &mut Sim| t.ask_key(caller, key.clone(), ask.clone());
    assert_eq!(reply(&mut t)?, Outcome::Reply(TxnReply::Standalone.into()));
    t.crash(first);
    assert_eq!(reply(&mut t)?, Outcome::Reply(TxnReply::STANDALONE_AFTER_RETRY.into()));
    Ok(())
}
