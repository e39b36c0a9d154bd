//! Tests that need more than the public interface: older copies of directories, older versions,
//! reserved keys and other quorums.

use super::{Cluster, Config, Failure, RingChange, Sim, ms, seed_or};
use crate::{messages::AskRingProgress, settings::Replication};
use simpledynamo_protocol::{
    checker::history::Outcome::Reply as Answered,
    command::{Command, Reply},
    message::status::{Condition, DATA_FORMAT, FORMAT_RING},
    node::mismatch::NodeLimits,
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
fn the_first_ring_map_has_the_data_format_of_the_oldest_node() -> Result<(), Failure> {
    for data_format in [DATA_FORMAT - 1, DATA_FORMAT] {
        let mut t = Config::new(1).start();
        t.advance(ms(2_000))?;
        // The peer's last report stays in force while it is down.
        t.crash(OLDER);
        t.advance(ms(100))?;
        for id in t.ids().into_iter().filter(|id| *id != OLDER) {
            t.inside(id, |node| async move {
                let report =
                    Condition { data_format, ..Condition::clone(&*node.peers.of(OLDER)?.status) };
                let limits = NodeLimits::of(&report);
                Some(node.peers.note(OLDER, report, None, limits))
            })?;
        }
        t.change_ring(RingChange::Rate(1 << 20))?;
        t.advance(ms(100))?;
        assert_eq!(t.ring().map().data_format, data_format);
    }
    Ok(())
}

/// An older version may start a request long after its expiry, and only the entry refuses it then.
#[test]
fn deduplication_entries_stay_while_a_peer_has_an_older_version() -> Result<(), Failure> {
    for (data_format, stay) in [(FORMAT_RING - 1, true), (FORMAT_RING, false)] {
        let mut t = Config { tombstone_grace: ms(8_000), ..Config::new(1) }.start().strict();
        for node in t.ids() {
            t.client(node).incr("n")?;
        }
        t.advance(ms(2_000))?;
        let holders = t.holders("n")?;
        let coordinator = holders[0];
        let older = t.ids().into_iter().find(|node| !holders.contains(node)).unwrap();
        // The peer's last report stays in force while it is down.
        t.crash(older);
        t.advance(ms(100))?;
        t.inside(coordinator, |node| async move {
            let report =
                Condition { data_format, ..Condition::clone(&*node.peers.of(older)?.status) };
            let limits = NodeLimits::of(&report);
            Some(node.peers.note(older, report, None, limits))
        })?;
        let table_bytes = |t: &mut Sim| {
            t.client(coordinator).incr("n")?;
            t.advance(ms(100))?;
            Ok::<_, Failure>(t.stored(coordinator, "n").unwrap().dedup.bytes())
        };
        let before = table_bytes(&mut t)?;
        t.advance(ms(25_000))?;
        assert_eq!(table_bytes(&mut t)? >= before, stay, "format {data_format}");
    }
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
