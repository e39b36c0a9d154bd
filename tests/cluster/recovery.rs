//! The documented recovery of a cluster in which every node has found its store damaged, renamed
//! it, and started empty.

use crate::support::{LocalNodes, strategy_tests};
use simpledynamo_actors::storage::damaged_stores;
use std::fs;

const IDS: [&str; 3] = ["1", "2", "3"];

fn at_all(status: &str, text: &str) -> bool {
    status.matches(text).count() == IDS.len()
}

/// Returns three stopped nodes, each of which has set its store aside.
fn with_set_aside_stores(replication: &str) -> LocalNodes {
    let mut nodes = LocalNodes::new(&IDS, replication).started();
    nodes.run("set greeting hello").unwrap();
    assert!(nodes.run("restore-store 1").unwrap_err().contains("no set-aside store"));
    IDS.iter().for_each(|id| nodes.kill(id));

    IDS.iter().for_each(|id| nodes.damage(id));
    IDS.into_iter().for_each(|id| nodes.start(id));

    nodes.until("status", |it| at_all(it, "accept-loss --help") && at_all(it, "set aside"));

    IDS.iter().for_each(|id| nodes.kill(id));
    nodes
}

#[test]
fn accept_loss_skips_a_set_aside_store_only_if_it_is_moved_away_or_with_force() {
    let nodes = with_set_aside_stores("chain");
    assert!(nodes.run("accept-loss 1").unwrap_err().contains("never restored"));
    assert!(nodes.run("accept-loss 1 --force").unwrap().contains("will vote"));
    assert!(nodes.run("accept-loss 1").unwrap().contains("nothing to accept"));

    let dir = nodes.path("data/2");
    let [store] = damaged_stores(&dir).try_into().unwrap();
    fs::rename(dir.join(&store), nodes.path(&store)).unwrap();
    // The next check finds the other nodes stopped.
    assert!(nodes.run("accept-loss 2").unwrap_err().contains("do not report whether they vote"));
}

/// Lets two of the three restored nodes vote. Returns the status once all are in sync.
pub(crate) fn accept_losses(nodes: &mut LocalNodes) -> String {
    for id in ["1", "2"] {
        nodes.until("status --json", |it| at_all(it, "\"phase\"") && !it.contains("starting"));
        nodes.kill(id);
        nodes.until(&format!("accept-loss {id}"), |it| it.contains("will vote"));
        nodes.start(id);
    }
    nodes.wait_in_sync()
}

fn check_set_aside_stores(replication: &str) {
    let mut nodes = with_set_aside_stores(replication);
    for id in IDS {
        let refused = nodes.run(&format!("accept-loss {id}")).unwrap_err();
        assert!(
            refused.contains(&format!("restore-store {id} --from store.damaged-")),
            "{refused}"
        );
        nodes.run(&format!("restore-store {id}")).unwrap();
        nodes.start(id);
    }
    let status = accept_losses(&mut nodes);
    assert!(at_all(&status, "set aside") && !status.contains("accept-loss"), "{status}");
    assert_eq!(nodes.run("get greeting").unwrap().trim_end(), "hello");
    nodes.kill("3");
    let refused = nodes.run("restore-store 3").unwrap_err();
    assert!(refused.contains("--force") || refused.contains("cannot be restored"), "{refused}");
}

strategy_tests!(set_aside_stores_are_reported_and_restored, check_set_aside_stores, long, long);
