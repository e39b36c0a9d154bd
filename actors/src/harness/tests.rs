//! Tests that need more than the public interface: older copies of directories, feature gates,
//! reserved keys and other quorums.

use super::{Cluster, Config, Failure, Sim, ms, seed_or};
use crate::{messages::AskRingProgress, settings::Replication};
use simpledynamo_protocol::{
    checker::history::Outcome::Reply as Answered,
    command::{Command, Reply},
    message::status::{Condition, DATA_FORMAT},
    ring::{NodeId, map},
};

const OLDER: NodeId = NodeId(5556);

/// Rolls the node's directory back to before `x` was set to "new".
fn with_an_older_directory(mut t: Sim) -> Result<Sim, Failure> {
    let ok = Answered(Reply::Ok);
    assert_eq!(t.client(5554).set("x", "old")?, ok);
    t.crash(OLDER);
    let copy = t.copy_directory(OLDER).expect("the node has a directory");
    t.boot(OLDER, false);
    t.until_serving()?;
    assert_eq!(t.client(5554).set("x", "new")?, ok);
    t.advance(ms(2_000))?;
    t.crash(OLDER);
    t.restore_directory(OLDER, &copy);
    t.boot(OLDER, false);
    while t.ended(OLDER).is_none() {
        t.advance(ms(10))?;
    }
    Ok(t)
}

/// The node restarts on an older copy of its directory, which says that it is in sync. The commit
/// that clears this state fails, so the next incarnation must still distrust the directory.
#[test]
fn a_learner_whose_first_commit_fails_starts_over() -> Result<(), Failure> {
    for seed in 0..6 {
        let nodes = vec![5554, 5556, 5558];
        let config = Config { replication: Replication::Chain, nodes, ..Config::new(seed) };
        let mut t = with_an_older_directory(config.start().strict())?;
        t.boot(OLDER, false);
        t.disk(OLDER).fail_sync();
        while t.ended(OLDER).is_none() {
            t.advance(ms(10))?;
        }
        t.heal_and_settle()?;
        assert_eq!(t.client(OLDER).get("x")?, Answered(Reply::Bulk("new".into())));
    }
    Ok(())
}

/// A node restarts from a copy of its directory that predates the `DEL`. The copy still has the
/// value, and all nodes have collected the tombstone.
#[test]
fn a_deleted_key_stays_deleted_when_an_older_directory_comes_back() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let nodes = vec![5554, 5556, 5558];
        let config =
            Config { replication, nodes, tombstone_grace: ms(1_000), ..Config::new(seed_or(1)) };
        let mut t = config.start().strict();
        assert_eq!(t.client(5554).set("x", "old")?, Answered(Reply::Ok));
        t.crash(OLDER);
        let copy = t.copy_directory(OLDER).expect("the node has a directory");
        t.boot(OLDER, false);
        t.until_serving()?;
        assert_eq!(t.client(5554).del("x")?, Answered(Reply::Int(1)));
        while t.ids().into_iter().any(|node| t.stored(node, "x").is_some()) {
            t.advance(ms(500))?;
        }
        t.crash(OLDER);
        t.restore_directory(OLDER, &copy);
        t.boot(OLDER, false);
        while t.ended(OLDER).is_none() {
            t.advance(ms(10))?;
        }
        t.boot(OLDER, false);
        t.until_serving()?;
        t.crash(5554);
        assert_eq!(t.client(5558).get("x")?, Answered(Reply::Nil), "{replication:?}");
    }
    Ok(())
}

/// A chain's head that restarts on an older copy of its directory would assign version numbers
/// twice. It cannot notice the rollback while it is partitioned.
#[test]
fn a_rolled_back_head_decides_nothing_while_partitioned() -> Result<(), Failure> {
    let nodes = vec![5554, 5556, 5558];
    let config = Config { replication: Replication::Chain, nodes, ..Config::new(seed_or(1)) };
    let mut t = config.start().strict();
    let mut keys = (0..).map(|number| format!("key {number}"));
    let key = loop {
        let key = keys.next().expect("the range is endless");
        if t.holders(&key)?.first() == Some(&OLDER) {
            break key;
        }
    };
    assert_eq!(t.client(5554).set(&key, "old")?, Answered(Reply::Ok));
    t.crash(OLDER);
    let copy = t.copy_directory(OLDER).expect("the node has a directory");
    t.boot(OLDER, false);
    t.until_serving()?;
    assert_eq!(t.client(5554).set(&key, "new")?, Answered(Reply::Ok));
    t.advance(ms(2_000))?;
    t.crash(OLDER);
    t.restore_directory(OLDER, &copy);
    for other in [5554, 5558].map(NodeId) {
        t.cut(OLDER, other, true);
        t.cut(other, OLDER, true);
    }
    t.boot(OLDER, false);
    t.advance(ms(20))?;
    t.client(OLDER).set(&key, "other")?;
    t.heal_and_settle()?;
    assert_eq!(t.client(OLDER).get(&key)?, Answered(Reply::Bulk("new".into())));
    Ok(())
}

#[test]
fn a_feature_gate_opens_once_every_node_has_reported_and_stays_open() -> Result<(), Failure> {
    let mut t = Config::new(1).start();
    let node = NodeId(5554);
    let is_open = |t: &Sim| t.nodes[&node].handle().unwrap().peers.all_support(DATA_FORMAT);
    t.link(OLDER, node).only::<Condition>().drop(1.0);
    t.restart(node).wipe_disk();
    t.advance(ms(3_000))?;
    assert!(!is_open(&t));
    t.heal_and_settle()?;
    t.advance(ms(2_000))?;
    assert!(is_open(&t));
    t.crash(OLDER);
    t.restart(node).keep_disk();
    t.advance(ms(500))?;
    assert!(is_open(&t));
    Ok(())
}

#[test]
fn a_failed_read_of_a_reserved_key_does_not_count_as_refused() -> Result<(), Failure> {
    let (mut t, node) =
        (Config { nodes: vec![1, 2, 3], ..Config::new(1) }.start().strict(), NodeId(1));
    t.crash(2);
    t.crash(3);
    for (key, refused) in [(map::key(), 0), ("x".into(), 1)] {
        assert!(!matches!(t.ask_key(node, key, Command::Get)?, Answered(_)));
        assert_eq!(t.statuses()?[&node].requests.refused, refused);
    }
    Ok(())
}

#[test]
fn the_status_names_a_dead_keeper_only_if_the_write_quorum_needs_it() -> Result<(), Failure> {
    for write_quorum in [2, 3] {
        let mut t = Config::new(seed_or(1)).start().strict();
        for id in t.ids() {
            t.nodes.get_mut(&id).unwrap().settings.write_quorum = write_quorum;
            t.boot(id, false);
        }
        t.heal_and_settle()?;
        t.add(1)?;
        let keeper = t.ring().replicas_of_key(&map::key())[2];
        t.crash(keeper);
        t.advance(ms(2_000))?;
        let expected = format!("the keepers have not decided the next map: node {keeper} has not");
        for _ in 0..20 {
            let status = t.inside(NodeId(1), |node| async move {
                node.ring.progress.send(AskRingProgress).await.ok()
            })?;
            assert!(status.change.is_some());
            let is_named = status.waits.iter().any(|wait| wait.reason.starts_with(&expected));
            assert_eq!(is_named, write_quorum == 3, "{:?}", status.waits);
            assert!(!is_named || status.seconds_left.is_none());
            t.advance(ms(10))?;
        }
    }
    Ok(())
}

#[test]
fn a_simulated_suspicion_causes_no_dry_runs_in_its_process() -> Result<(), Failure> {
    use super::events::{Liveness, LivenessChanged, on};
    let mut t = Config::new(seed_or(7)).start().strict();
    let coordinator = t.holders("x")?[0];
    t.advance(ms(2_000))?;
    t.crash(coordinator);
    t.submit(t.ids().into_iter().find(|id| *id != coordinator).unwrap(), "x", Command::IncrBy(1));
    let is_suspected = |it: &LivenessChanged| it.liveness == Liveness::Suspected;
    t.until_event(on::<LivenessChanged>().filter(is_suspected))?;
    assert!(!crate::common::silent_peers::is_wary(std::time::Instant::now()));
    Ok(())
}
