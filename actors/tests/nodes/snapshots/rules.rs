//! Scripted scenarios for the rules of cuts, each with its negative control if it has one.

use super::{Backup, Contents, Control, ask, read, take, text};
use simpledynamo_actors::{
    harness::{Cluster, Config, Failure, Faults, Sim, ms},
    messages::Execute,
    settings::Replication,
};
use simpledynamo_data::{
    operation::TxnStep,
    value::intent::{Intent, TxnId},
};
use simpledynamo_protocol::{
    backup::{
        Cut, CutError, HOLD_INTERVAL, SNAPSHOT_LEASE, SNAPSHOTS_MAX, SnapshotRead, SnapshotReply,
        SnapshotRequest,
    },
    command::{Command, TypedCommand},
    message::{Accept, CommitsHeld, Listed, Pages, Prepare, ResumeCommits, chain::Attach},
    record::{Datum, Key},
    ring::NodeId,
};

const NODES: [NodeId; 3] = [NodeId(5554), NodeId(5556), NodeId(5558)];

fn three_nodes(replication: Replication) -> Result<Sim, Failure> {
    let nodes = NODES.map(|node| node.0).into();
    let mut t =
        Config { replication, nodes, tiny_pages: Some(ms(100)), ..Config::new(1) }.start().strict();
    // The nodes must learn that all of them can read pages.
    t.advance(ms(2_000))?;
    Ok(t)
}

fn call(t: &mut Sim, node: NodeId, words: &[&str]) -> Result<(), Failure> {
    t.client(node).ask(words[1], Command::Call(TypedCommand::new(words, 0))).map(drop)
}

fn contents(t: &mut Sim, control: Option<Control>) -> Result<Contents, Failure> {
    Ok(Backup::take(t, control)?.contents().unwrap())
}

fn has_snapshot(t: &mut Sim, node: NodeId, cut: &Cut) -> bool {
    let reply = ask(t, node, SnapshotRequest::Read(cut.id, SnapshotRead::State));
    reply.unwrap() != SnapshotReply::Released
}

/// Writes `k` to its first two replicas only, and returns all three.
fn write_without_the_third(t: &mut Sim) -> Result<Vec<NodeId>, Failure> {
    let replicas = t.holders("k")?;
    t.every_link(|link| {
        link.only::<Listed>().optional().drop(1.0);
    });
    t.link(replicas[0], replicas[2]).only::<Accept>().drop(1.0);
    t.link(replicas[1], replicas[2]).only::<Accept>().optional().drop(1.0);
    t.client(replicas[0]).set("k", "v")?;
    assert!(t.stored(replicas[2], "k").is_none());
    Ok(replicas)
}

#[test]
fn a_key_is_read_from_a_quorum_of_snapshots() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    let replicas = write_without_the_third(&mut t)?;
    assert_eq!(text(&contents(&mut t, None)?, "k").as_deref(), Some("v"));
    assert_eq!(text(&contents(&mut t, Some(Control::Quorum))?, "k"), None);
    t.crash(replicas[0]);
    assert_eq!(text(&contents(&mut t, None)?, "k").as_deref(), Some("v"));
    t.crash(replicas[1]);
    assert!(matches!(Backup::take(&mut t, None)?.contents(), Err(CutError::NoQuorum { .. })));
    Ok(())
}

#[test]
fn the_snapshot_of_a_learner_does_not_count() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    let replicas = write_without_the_third(&mut t)?;
    t.link(replicas[0], replicas[1]).only::<Accept>().optional().drop(1.0);
    t.restart(replicas[1]).wipe_disk();
    t.advance(ms(500))?;
    assert_eq!(text(&contents(&mut t, None)?, "k").as_deref(), Some("v"));
    assert_eq!(text(&contents(&mut t, Some(Control::LearnerSilent))?, "k"), None);
    Ok(())
}

#[test]
fn a_removed_chain_member_is_not_read() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Chain)?;
    let replicas = t.holders("k")?;
    t.crash(replicas[2]);
    t.client(replicas[0]).set("k", "v")?;
    t.every_link(|link| {
        link.only::<Attach>().drop(1.0);
    });
    t.restart(replicas[2]).keep_disk();
    t.advance(ms(1_000))?;
    assert_eq!(text(&contents(&mut t, None)?, "k").as_deref(), Some("v"));
    assert_eq!(text(&contents(&mut t, Some(Control::CurrentChain))?, "k"), None);
    Ok(())
}

/// Starts the vote of `key` on a transaction that sets `x` and `y` to "new".
fn start_vote(t: &mut Sim, key: &str) -> Result<(), Failure> {
    let keys = if key == "x" { vec!["x".into(), "y".into()] } else { Vec::new() };
    let write = Some(Datum::Live { value: "new".into(), expires_at: None });
    let intent = Intent { txn: TxnId(1, 1), primary: "x".into(), keys, write, finished: false };
    let (owner, command) = (t.holders(key)?[0], TxnStep::Vote { intent, seen: 1 }.into());
    let (key, (reply, _)) = (Key::from(key), tokio::sync::oneshot::channel());
    t.inside(owner, |node| async move {
        node.execute.do_send(Execute { key, command, keep: false, reply });
        Some(())
    })?;
    t.advance(ms(20))
}

/// The vote of `y` is at one replica, so the loss of a snapshot changes the transaction's outcome.
#[test]
fn a_transaction_keeps_its_outcome_when_a_snapshot_is_lost() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    t.client(NODES[0]).set("x", "old")?;
    t.client(NODES[0]).set("y", "old")?;
    start_vote(&mut t, "x")?;
    t.every_link(|link| {
        link.only::<Accept>().drop(1.0);
    });
    t.every_link(|link| {
        link.only::<Prepare>().drop(1.0);
    });
    start_vote(&mut t, "y")?;
    let victim = t.holders("y")?[1];
    let between = Key::from("x").prefix().min(Key::from("y").prefix());
    let backup = Backup::take(&mut t, None)?;
    let reader = backup.open().unwrap();
    let first = read(&reader, 0, between).unwrap();
    backup.t.borrow_mut().crash(victim);
    let values = |reader| {
        let mut all = read(reader, between + 1, u64::MAX).unwrap();
        all.extend(first.clone());
        ["x", "y"].map(|key| text(&all, key).unwrap())
    };
    assert_eq!(values(&reader), ["old", "old"]);
    // The control: a reader that resolves the transaction again.
    let [x, y] = values(&backup.open().unwrap());
    assert_ne!(x, y);
    Ok(())
}

#[test]
fn pages_outlast_garbage_collection_and_come_from_any_snapshot() -> Result<(), Failure> {
    for control in [None, Some(Control::PagesOfSnapshot)] {
        let mut t = three_nodes(Replication::Quorum)?;
        let replicas = t.holders("list")?;
        // Each of two replicas misses the pages of one write.
        for missing in [replicas[1], replicas[2]] {
            t.heal();
            t.every_link(|link| {
                link.only::<Pages>().optional().drop(1.0);
            });
            t.link(replicas[0], missing).only::<Accept>().drop(1.0);
            call(&mut t, replicas[0], &[&["RPUSH", "list"][..], &["an element"; 15]].concat())?;
        }
        let mut backup = Backup::take(&mut t, control)?;
        let t = backup.t.get_mut();
        t.heal();
        call(t, replicas[0], &["DEL", "list"])?;
        t.advance(ms(5_000))?;
        assert!(replicas.iter().all(|node| t.page_count(*node, "list") == 0));
        if control.is_some() {
            assert!(matches!(backup.contents(), Err(CutError::PageLost { is_final: true, .. })));
        } else {
            t.crash(replicas[0]);
            assert_eq!(backup.contents().unwrap()["list"].1, ["an element"; 30]);
        }
    }
    Ok(())
}

#[test]
fn expiry_is_judged_at_the_moment_of_the_cut() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    let mut names = (0..).map(|n| format!("before{n}"));
    let before = &*names.find(|key| t.holders(key.as_str()).unwrap()[0] != NODES[0]).unwrap();
    for (key, millis) in [(before, "100"), ("after", "1000")] {
        call(&mut t, NODES[0], &["SET", key, "v", "PX", millis])?;
    }
    // Its sweep would delete the expired value before the cut.
    let sweeper = t.holders(before)?[0];
    t.crash(sweeper);
    let mut backup = Backup::take(&mut t, None)?;
    let t = backup.t.get_mut();
    assert!(t.stored(NODES[0], before).unwrap().datum.value().is_some());
    t.advance(ms(2_000))?;
    t.client(NODES[0]).get("after")?;
    let contents = backup.contents().unwrap();
    assert_eq!(Vec::from_iter(contents.keys()), ["after"]);
    assert!(contents["after"].0.expires_at().is_some());
    Ok(())
}

#[test]
fn a_hold_ends_by_its_own_timer_and_then_does_not_count() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let mut t = three_nodes(replication)?;
        t.client(NODES[0]).set("k", "old")?;
        t.every_link(|link| {
            // A delay also stops the link's other messages, and a chain needs all its links.
            match replication {
                Replication::Quorum => link.only::<ResumeCommits>().delay(ms(300)..ms(301)),
                Replication::Chain => link.only::<ResumeCommits>().drop(1.0),
            };
        });
        let (began, request) = (t.elapsed(), SnapshotRequest::Take(NODES.into()));
        let (sender, mut taken) = tokio::sync::oneshot::channel();
        t.inside(NODES[0], |node| async move {
            let ask = node.snapshots.send(simpledynamo_actors::messages::AskSnapshot(request));
            tokio::task::spawn_local(async { sender.send(ask.await.unwrap()) });
            Some(())
        })?;
        t.advance(ms(5))?;
        t.client(NODES[1]).set("k", "new")?;
        let pause = t.elapsed() - began;
        assert!((ms(85)..ms(100)).contains(&pause), "{replication:?}: {pause:?}");
        t.advance(ms(1_500))?;
        let Ok(SnapshotReply::Taken(cut)) = taken.try_recv() else { panic!("no cut") };
        assert_eq!(cut.members, NODES[..1]);
        assert!(!has_snapshot(&mut t, NODES[1], &cut));
    }
    Ok(())
}

#[test]
fn a_node_that_answers_late_is_no_member() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    t.link(NODES[2], NODES[0]).only::<CommitsHeld>().delay(ms(75)..ms(76));
    let cut = take(&mut t, &NODES);
    assert_eq!(cut.members, NODES[..2]);
    t.advance(ms(10))?;
    assert!(!has_snapshot(&mut t, NODES[2], &cut));
    Ok(())
}

#[test]
fn holds_and_snapshots_are_limited_and_abandoned_ones_are_released() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    let mut cuts = Vec::new();
    for _ in 0..SNAPSHOTS_MAX {
        cuts.push(take(&mut t, &NODES));
        assert_eq!(take(&mut t, &NODES).members, [], "too soon");
        t.advance(HOLD_INTERVAL)?;
    }
    assert!(cuts.iter().all(|cut| cut.members == NODES));
    assert_eq!(take(&mut t, &NODES).members, [], "too many");
    for _ in 0..2 {
        t.advance(SNAPSHOT_LEASE * 2 / 3)?;
        assert!(has_snapshot(&mut t, NODES[0], &cuts[0]));
    }
    assert!(!has_snapshot(&mut t, NODES[0], &cuts[1]) && !has_snapshot(&mut t, NODES[1], &cuts[0]));
    assert_eq!(take(&mut t, &NODES).members, NODES);
    Ok(())
}

#[test]
fn a_disk_that_fills_up_ends_its_snapshot_but_can_be_backed_up() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum)?;
    t.client(NODES[0]).set("k", "v")?;
    let mut backup = Backup::take(&mut t, None)?;
    let (cut, sim) = (backup.cut.clone(), backup.t.get_mut());
    sim.disk(NODES[0]).low(ms(60_000));
    sim.advance(ms(500))?;
    assert!(!has_snapshot(sim, NODES[0], &cut));
    assert_eq!(text(&backup.contents().unwrap(), "k").as_deref(), Some("v"));

    t.disk(NODES[1]).low(ms(60_000));
    t.disk(NODES[2]).spent(ms(60_000));
    let mut backup = Backup::take(&mut t, None)?;
    backup.t.get_mut().advance(ms(1_000))?;
    assert_eq!(text(&backup.contents().unwrap(), "k").as_deref(), Some("v"));
    Ok(())
}
