//! A cluster of three nodes in a temporary directory, for tests of subcommands.

use crate::support::{LONG_DEADLINE, free_ports};
use std::{
    collections::BTreeMap,
    fs,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Three nodes. Their processes end with the test.
pub(crate) struct ThreeNodes {
    pub(crate) dir: tempfile::TempDir,
    /// The client port of each node.
    pub(crate) ports: Vec<u16>,
    running: BTreeMap<&'static str, Child>,
}

pub(crate) const IDS: [&str; 3] = ["1", "2", "3"];

impl ThreeNodes {
    /// Writes `cluster.toml`, with these lines before the tables of the nodes.
    pub(crate) fn new(lines: &str) -> ThreeNodes {
        let mut config = format!("{LONG_DEADLINE}{lines}\n");
        let all_ports = free_ports(9);
        for (id, ports) in IDS.iter().zip(all_ports.chunks(3)) {
            config.push_str(&format!("[[node]]\nid = {id}\n"));
            for (name, port) in ["client", "peer", "http"].iter().zip(ports) {
                config.push_str(&format!("{name} = \"127.0.0.1:{port}\"\n"));
            }
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.toml"), config).unwrap();
        let ports = all_ports.into_iter().step_by(3).collect();
        ThreeNodes { dir, ports, running: BTreeMap::new() }
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dynamo"));
        command.current_dir(self.dir.path()).args(line.split(' '));
        command.env_remove("DYNAMO_SECRET").env_remove("DYNAMO_PASSWORD");
        command
    }

    /// Runs a subcommand. Returns its standard output, or its standard error if it fails.
    pub(crate) fn run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Repeats a command until it succeeds with output that satisfies `wanted`.
    pub(crate) fn until(&self, line: &str, wanted: impl Fn(&str) -> bool) {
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

    pub(crate) fn start(&mut self, id: &'static str) {
        let node = self.command(&format!("node {id}")).stderr(Stdio::null()).spawn().unwrap();
        self.running.insert(id, node);
    }

    pub(crate) fn kill(&mut self, id: &str) {
        if let Some(mut node) = self.running.remove(id) {
            let _ = node.kill();
            let _ = node.wait();
        }
    }

    /// Flips a bit in the header of each segment of the node's commit log.
    pub(crate) fn damage(&self, id: &str) {
        for segment in fs::read_dir(self.dir.path().join(format!("data/{id}/store.log"))).unwrap() {
            let segment = segment.unwrap().path();
            let mut bytes = fs::read(&segment).unwrap();
            bytes.iter_mut().skip(3).take(1).for_each(|byte| *byte ^= 1);
            fs::write(segment, bytes).unwrap();
        }
    }
}

impl Drop for ThreeNodes {
    fn drop(&mut self) {
        IDS.iter().for_each(|id| self.kill(id));
    }
}
