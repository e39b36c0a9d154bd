//! The documented recovery of a cluster in which every node has found its store damaged, renamed
//! it, and started empty.

use crate::support::{LONG_DEADLINE, free_ports};
use simpledynamo_actors::storage::damaged_stores;
use std::{
    collections::BTreeMap,
    fs,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Three nodes. Their processes end with the test.
struct ThreeNodes {
    dir: tempfile::TempDir,
    running: BTreeMap<&'static str, Child>,
}

const IDS: [&str; 3] = ["1", "2", "3"];

impl ThreeNodes {
    fn new(replication: &str) -> ThreeNodes {
        let mut config = format!("{LONG_DEADLINE}replication = \"{replication}\"\n");
        for (id, ports) in IDS.iter().zip(free_ports(9).chunks(3)) {
            config.push_str(&format!("[[node]]\nid = {id}\n"));
            for (name, port) in ["client", "peer", "http"].iter().zip(ports) {
                config.push_str(&format!("{name} = \"127.0.0.1:{port}\"\n"));
            }
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.toml"), config).unwrap();
        ThreeNodes { dir, running: BTreeMap::new() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
        command.current_dir(self.dir.path()).args(line.split(' '));
        command.env_remove("DYNAMO_SECRET").env_remove("DYNAMO_PASSWORD");
        command
    }

    /// Runs a subcommand. Returns its standard output, or its standard error if it fails.
    fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Repeats a command until it succeeds with output that satisfies `wanted`.
    fn until(&self, line: &str, wanted: impl Fn(&str) -> bool) {
        let began = Instant::now();
        loop {
            let output = self.run(line);
            if output.as_deref().is_ok_and(&wanted) {
                return;
            }
            assert!(began.elapsed() < Duration::from_secs(120), "{line}: {output:?}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn start(&mut self, id: &'static str) {
        let node = self.command(&format!("node {id}")).stderr(Stdio::null()).spawn().unwrap();
        self.running.insert(id, node);
    }

    fn kill(&mut self, id: &str) {
        if let Some(mut node) = self.running.remove(id) {
            let _ = node.kill();
            let _ = node.wait();
        }
    }

    /// Flips a bit in the header of the node's commit log.
    fn damage(&self, id: &str) {
        let mut log = fs::read_dir(self.dir.path().join(format!("data/{id}/store.log"))).unwrap();
        let segment = log.next().unwrap().unwrap().path();
        let mut bytes = fs::read(&segment).unwrap();
        bytes[3] ^= 1;
        fs::write(segment, bytes).unwrap();
    }
}

impl Drop for ThreeNodes {
    fn drop(&mut self) {
        IDS.iter().for_each(|id| self.kill(id));
    }
}

fn at_all(status: &str, text: &str) -> bool {
    status.matches(text).count() == IDS.len()
}

/// Returns three stopped nodes, each of which has set its store aside.
fn with_set_aside_stores(replication: &str) -> ThreeNodes {
    let mut nodes = ThreeNodes::new(replication);
    IDS.into_iter().for_each(|id| nodes.start(id));
    nodes.run("status --wait 120s").unwrap();
    nodes.run("set greeting hello").unwrap();
    assert!(nodes.run("restore-store 1").unwrap_err().contains("no set-aside store"));
    IDS.iter().for_each(|id| nodes.kill(id));

    IDS.iter().for_each(|id| nodes.damage(id));
    IDS.into_iter().for_each(|id| nodes.start(id));

    nodes.until("status", |it| at_all(it, "accept-loss") && at_all(it, "set aside"));

    IDS.iter().for_each(|id| nodes.kill(id));
    nodes
}

#[test]
fn accept_loss_skips_a_set_aside_store_only_if_it_is_moved_away_or_with_force() {
    // With chains the command does not query the other nodes, which are stopped here.
    let nodes = with_set_aside_stores("chain");
    assert!(nodes.run("accept-loss 1").unwrap_err().contains("never restored"));
    assert!(nodes.run("accept-loss 1 --force").unwrap().contains("will vote"));
    assert!(nodes.run("accept-loss 1").unwrap().contains("nothing to accept"));

    let dir = nodes.dir.path().join("data/2");
    let [store] = damaged_stores(&dir).try_into().unwrap();
    fs::rename(dir.join(&store), nodes.dir.path().join(&store)).unwrap();
    assert!(nodes.run("accept-loss 2").unwrap().contains("will vote"));
}

fn set_aside_stores_are_reported_and_restored(replication: &str) {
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
    for id in ["1", "2"] {
        nodes.until("status --json", |it| {
            it.matches("\"phase\"").count() == IDS.len() && !it.contains("starting")
        });
        nodes.kill(id);
        nodes.until(&format!("accept-loss {id}"), |it| it.contains("will vote"));
        nodes.start(id);
    }
    let status = nodes.run("status --wait 120s").unwrap();
    assert!(at_all(&status, "set aside") && !status.contains("accept-loss"), "{status}");
    assert_eq!(nodes.run("get greeting").unwrap().trim_end(), "hello");
    nodes.kill("3");
    let refused = nodes.run("restore-store 3").unwrap_err();
    assert!(refused.contains("--force") || refused.contains("cannot be restored"), "{refused}");
}

#[test]
fn set_aside_stores_are_reported_and_restored_with_quorums() {
    set_aside_stores_are_reported_and_restored("quorum");
}

#[test]
fn set_aside_stores_are_reported_and_restored_with_chains() {
    set_aside_stores_are_reported_and_restored("chain");
}
