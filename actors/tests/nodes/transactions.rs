//! Recovery of transactions whose router has died, and scans that meet a dead node.

use simpledynamo_actors::{
    common::clock::Clock,
    execution::Executor,
    harness::{Config, Failure, Faults, Sim},
    messages::{Execute, ScanPage, Verdict},
    settings::Replication,
    transaction::{Initiator, Transactions},
};
use simpledynamo_data::{
    operation::{TxnReply, TxnStep},
    value::intent::{Intent, TxnId},
};
use simpledynamo_protocol::{
    command::{Command, Context, Reply},
    execution::Body,
    outcome::Outcome,
    record::{Datum, Key},
    ring::NodeId,
    transaction::MARKER_RETENTION,
};
use std::{cell::RefCell, rc::Rc, time::Duration};

const NODE: u32 = 5554;

fn three_nodes(replication: Replication) -> Sim {
    Config { replication, nodes: vec![5554, 5556, 5558], ..Config::new(1) }.start().strict()
}

/// Sends a transaction step directly. The harness's client would retry until an ordinary reply.
fn step(t: &mut Sim, key: &str, step: TxnStep) -> Result<TxnReply, Failure> {
    let (key, command) = (Key::from(key), step.into());
    t.inside(NodeId(NODE), |node| async move {
        let (reply, end) = tokio::sync::oneshot::channel();
        node.execute.do_send(Execute { key, command, keep: false, reply });
        match end.await.unwrap().verdict {
            Verdict::Reply(Reply::Txn(txn)) => Some(*txn),
            other => panic!("{other:?}"),
        }
    })
}

/// Simulates a node that dies while it runs `RENAME oldN newN` as a transaction: performs only the
/// first `writes` of the four steps (two votes, then two commits).
fn abandon_rename(t: &mut Sim, writes: usize) -> Result<(), Failure> {
    let (old, new) = (format!("old{writes}"), format!("new{writes}"));
    t.client(NODE).set(&old, "v")?;
    let txn = TxnId(1, writes as u64);
    let vote = |keys: Vec<Key>, write, seen| {
        let (primary, write) = (old.as_str().into(), Some(write));
        TxnStep::Vote { intent: Intent { txn, primary, keys, write, finished: false }, seen }
    };
    let keys = vec![old.as_str().into(), new.as_str().into()];
    let steps = [
        (&new, vote(Vec::new(), Datum::Live { value: "v".into(), expires_at: None }, 0)),
        (&old, vote(keys, Datum::Tombstone { at: 1 }, 1)),
        (&new, TxnStep::Finish { txn, committed: true }),
        (&old, TxnStep::Finish { txn, committed: true }),
    ];
    for (key, write) in steps.into_iter().take(writes) {
        assert!(matches!(step(t, key, write)?, TxnReply::Yes { .. }));
    }
    Ok(())
}

/// The keys that exist once the four abandoned renames are recovered. The first one stopped before
/// its second vote and aborts; the others commit.
const RENAMED: [&str; 4] = ["new2", "new3", "new4", "old1"];

fn scan(t: &mut Sim, node: NodeId) -> Result<Vec<String>, Failure> {
    t.inside(node, |node| async move {
        let (mut keys, mut from) = (Vec::new(), Some(0));
        while let Some(at) = from {
            let page = node.scan.send(ScanPage::new(at, 100)).await.unwrap().unwrap();
            keys.extend(page.keys.iter().map(ToString::to_string));
            from = page.next;
        }
        keys.sort();
        Some(keys)
    })
}

#[test]
fn a_scan_recovers_abandoned_transactions() -> Result<(), Failure> {
    for replication in [Replication::Quorum, Replication::Chain] {
        let mut t = three_nodes(replication);
        (1..=4).try_for_each(|writes| abandon_rename(&mut t, writes))?;
        assert_eq!(scan(&mut t, NodeId(NODE))?, RENAMED, "{replication:?}");
    }
    Ok(())
}

#[test]
#[ignore = "long tier"]
fn the_sweep_cleans_up_after_a_dead_router() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Quorum);
    (1..=4).try_for_each(|writes| abandon_rename(&mut t, writes))?;
    assert_eq!(step(&mut t, "refusing", TxnStep::Settle(TxnId(1, 9)))?, TxnReply::No);
    let mut keys: Vec<_> = (1..=4).flat_map(|n| [format!("new{n}"), format!("old{n}")]).collect();
    keys.push("refusing".into());
    keys.sort();
    let having = |t: &Sim, has: fn(&Datum) -> bool| {
        let has = |key: &&String| t.stored(NODE, key).is_some_and(|record| has(&record.datum));
        keys.iter().filter(has).cloned().collect::<Vec<_>>()
    };
    let is_marked = |datum: &Datum| matches!(datum, Datum::Locked(lock) if lock.txns().count() > 0);

    t.advance(Duration::from_secs(30))?;
    assert_eq!(having(&t, |datum| datum.value().is_some()), RENAMED);
    assert_eq!(having(&t, is_marked).len(), 8, "a slow router may still ask for them");
    t.advance(2 * MARKER_RETENTION)?;
    assert_eq!(having(&t, is_marked), [""; 0]);
    assert_eq!(having(&t, |datum| datum.value().is_some()), RENAMED);
    Ok(())
}

/// After the crash the test only scans, so no read or write reveals that the tail is dead.
#[test]
fn a_scan_alone_makes_a_chain_replace_its_dead_tail() -> Result<(), Failure> {
    let mut t = three_nodes(Replication::Chain);
    let keys: Vec<_> = (10..30).map(|number| format!("k{number}")).collect();
    for key in &keys {
        t.client(NODE).set(key, "v")?;
    }
    t.advance(Duration::from_secs(1))?;
    t.crash(5558);
    assert_eq!(scan(&mut t, NodeId(NODE))?, keys);
    Ok(())
}

/// An abandoned attempt has locked keys that have a quorum, and names one that has lost it. Two
/// replicas of that key are dead, or only their disks hang, so that no node is suspected.
#[test]
fn waiters_share_a_recovery_that_cannot_finish() -> Result<(), Failure> {
    use Replication::{Chain, Quorum};
    for (replication, disks_hang) in [(Quorum, false), (Chain, false), (Quorum, true)] {
        let config = Config { replication, ..Config::new(1) };
        let deadline = config.deadline;
        let mut t = config.start().strict();
        // The nodes must learn each other's versions.
        t.advance(Duration::from_secs(2))?;
        let ring = t.ring();
        let dead = [NodeId(5558), NodeId(5560)];
        let keys = (0..).map(|number| Key::from(format!("k{number}").as_str()));
        let dead_replicas =
            |key: &Key| ring.replicas_of_key(key).iter().filter(|it| dead.contains(it)).count();
        let lost = keys.clone().find(|key| dead_replicas(key) == 2).unwrap();
        let locked = Vec::from_iter(keys.filter(|key| dead_replicas(key) == 0).take(4));
        for (at, key) in locked.iter().enumerate() {
            let all = locked.iter().chain([&lost]).filter(|_| at == 0).cloned().collect();
            let write = Some(Datum::Live { value: "v".into(), expires_at: None });
            let primary = locked[0].clone();
            let intent = Intent { txn: TxnId(1, 4), primary, keys: all, write, finished: false };
            let vote = step(&mut t, &key.to_string(), TxnStep::Vote { intent, seen: 0 })?;
            assert!(matches!(vote, TxnReply::Yes { .. }));
        }
        for node in dead {
            if disks_hang {
                t.disk(node).slow(30 * deadline..31 * deadline);
            } else {
                t.crash(node);
            }
        }
        t.advance(Duration::from_secs(1))?;

        let outcomes = Rc::<RefCell<Vec<Outcome>>>::default();
        let alive = Vec::from_iter(t.ids().into_iter().filter(|id| !dead.contains(id)));
        for node in &alive {
            let (outcomes, locked, me) = (outcomes.clone(), locked.clone(), *node);
            t.inside(me, |handle| async move {
                let clock = Clock::with_wall(|| 1_000);
                let transactions =
                    Transactions::new(me, (&handle).into(), clock, Initiator::Program);
                let executor = Executor::new(&transactions, Context::new(0, 1 << 20));
                let mut commands = Vec::new();
                for key in &locked {
                    let kinds = [Command::Get, Command::StrLen, Command::IncrBy(1)];
                    commands.extend(kinds.map(|command| Body::OnKey(key.clone(), command)));
                    // This transaction takes the lease on the primary key.
                    commands.push(Body::DeleteAll([locked[0].clone(), locked[1].clone()].into()));
                }
                for command in commands {
                    let executor = executor.clone();
                    let outcomes = outcomes.clone();
                    tokio::task::spawn_local(async move {
                        let outcome = executor.execute(command.into()).await;
                        outcomes.borrow_mut().push(outcome);
                    });
                }
                Some(())
            })?;
        }
        t.advance(2 * deadline)?;
        let outcomes = outcomes.take();
        assert_eq!(outcomes.len(), alive.len() * locked.len() * 4, "{}", replication.name());
        assert!(
            outcomes.iter().all(|it| it.as_ref().is_err_and(|why| why.is_busy())),
            "{outcomes:?}"
        );
    }
    Ok(())
}
