//! Rolling restarts: `/in-sync`, `status --check --safe-to-stop` and `restart`.

use crate::{
    ring_changes::{check_keys, refused, started, write_keys},
    support::until,
};
use nix::sys::signal::Signal;
use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

#[test]
fn a_node_stops_only_while_the_others_are_in_sync() {
    let mut nodes = started(&["1", "2", "3"], "");
    write_keys(&nodes, "1", 0);
    refused(&nodes, "restart", "service manager");
    for id in ["2", "3"] {
        nodes.wipe(id);
        nodes.run(&format!("start {id} --no-wait")).unwrap();
        until("the node is in sync", || nodes.get_with(id, "/in-sync", "").unwrap().0 == 200);
        assert!(nodes.get(id, "/status").contains("\"phase\":\"serving\""));
    }
    nodes.until("status --check --safe-to-stop", |it| it == "safe to stop\n");
    assert_eq!(nodes.output("status --check --safe-to-stop 2 3").0, 1);

    let pids = || ["2", "3"].map(|id| fs::read(nodes.path(&format!("data/{id}/pid"))).unwrap());
    let before = pids();
    nodes.signal("1", Signal::SIGSTOP);
    refused(&nodes, "restart 2 --wait 1s", "node 1: paused");
    assert_eq!(pids(), before);
    nodes.signal("1", Signal::SIGCONT);

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = nodes.client("1");
            for count in (1..).take_while(|_| !is_done.load(Relaxed)) {
                assert_eq!(client.ask("INCR count"), format!(":{count}"));
            }
        });
        let result = nodes.run("restart 2 3 --wait 120s");
        is_done.store(true, Relaxed);
        result.unwrap();
    });
    assert!(pids().iter().all(|pid| !before.contains(pid)));
    check_keys(&nodes, "3", 0);
}
