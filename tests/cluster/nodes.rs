//! A few nodes in a temporary directory, which a test starts and kills one by one.

use crate::{
    one_node::command_in,
    signals::send_signal,
    support::{LONG_DEADLINE, free_ports},
};
use nix::sys::signal::Signal;
use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// The nodes' processes end with the test.
pub(crate) struct LocalNodes {
    pub(crate) dir: tempfile::TempDir,
    /// The client port and the HTTP port of each node.
    ports: BTreeMap<&'static str, (u16, u16)>,
    running: BTreeMap<&'static str, Child>,
}

impl LocalNodes {
    pub(crate) fn new(ids: &[&'static str], replication: &str) -> LocalNodes {
        let mut config = format!("{LONG_DEADLINE}replication = \"{replication}\"\n");
        let mut ports = BTreeMap::new();
        for id in ids {
            let free = free_ports(3);
            config.push_str(&format!("[[node]]\nid = {id}\n"));
            for (name, port) in ["client", "peer", "http"].iter().zip(&free) {
                config.push_str(&format!("{name} = \"127.0.0.1:{port}\"\n"));
            }
            ports.insert(*id, (free[0], free[2]));
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.toml"), config).unwrap();
        LocalNodes { dir, ports, running: BTreeMap::new() }
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        command_in(self.dir.path(), &line.split(' ').collect::<Vec<_>>())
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
        self.start_with(id, "");
    }

    /// Returns options with free addresses for a node that has no `[[node]]` table.
    pub(crate) fn new_addresses(&mut self, id: &'static str) -> String {
        let free = free_ports(3);
        self.ports.insert(id, (free[0], free[2]));
        let [client, peer, http] = [0, 1, 2].map(|at| format!("127.0.0.1:{}", free[at]));
        format!("--client {client} --peer {peer} --http {http}")
    }

    /// Starts a node with further options.
    pub(crate) fn start_with(&mut self, id: &'static str, options: &str) {
        let mut node = self.command(format!("node {id} {options}").trim_end());
        self.running.insert(id, node.stderr(Stdio::null()).spawn().unwrap());
    }

    /// Waits until the node ends by itself, and returns its exit code.
    pub(crate) fn exit_code(&mut self, id: &str) -> Option<i32> {
        let node = self.running.get_mut(id).unwrap();
        crate::one_node::until("the node ends", || node.try_wait().unwrap().is_some());
        node.wait().unwrap().code()
    }

    pub(crate) fn signal(&self, id: &str, signal: Signal) {
        send_signal(self.running[id].id(), signal);
    }

    pub(crate) fn kill(&mut self, id: &str) {
        if let Some(mut node) = self.running.remove(id) {
            let _ = node.kill();
            let _ = node.wait();
        }
        // A subcommand may have started the node.
        if simpledynamo::common::pidfile::holder(&self.path(&format!("data/{id}/pid"))).is_some() {
            let _ = self.run(&format!("kill {id}"));
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Rewrites `cluster.toml`, and returns its former text.
    pub(crate) fn edit(&self, edit: impl FnOnce(&str) -> String) -> String {
        let text = fs::read_to_string(self.path("cluster.toml")).unwrap();
        fs::write(self.path("cluster.toml"), edit(&text)).unwrap();
        text
    }

    /// Kills the node, and deletes its directory.
    pub(crate) fn wipe(&mut self, id: &str) {
        self.kill(id);
        fs::remove_dir_all(self.path("data").join(id)).unwrap();
    }

    /// Runs a subcommand. Returns its exit code, and its standard output and error together.
    pub(crate) fn output(&self, line: &str) -> (Option<i32>, String) {
        let output = self.command(line).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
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

    /// Gives a node that has not started a cluster port, and returns the port.
    pub(crate) fn add_cluster_port(&self, id: &str) -> u16 {
        let (file, port) = (self.dir.path().join("cluster.toml"), free_ports(1)[0]);
        let line = format!("id = {id}\n");
        let lines = format!("{line}cluster = \"127.0.0.1:{port}\"\n");
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(&line, &lines)).unwrap();
        port
    }

    pub(crate) fn client_port(&self, id: &str) -> u16 {
        self.ports[id].0
    }

    /// Returns the body of an HTTP response of the node.
    pub(crate) fn get(&self, id: &str, path: &str) -> String {
        self.get_with(id, path, "").1
    }

    /// Sends a GET with these extra header lines, and returns the status code and the body.
    pub(crate) fn get_with(&self, id: &str, path: &str, headers: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[id].1)).unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Returns the value of an integer metric. A stalled node answers 503, and is asked again.
    pub(crate) fn metric(&self, id: &str, name: &str) -> usize {
        let mut value = None;
        crate::one_node::until(name, || {
            let text = self.get(id, "/metrics");
            value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            value.is_some()
        });
        value.unwrap()
    }
}

impl Drop for LocalNodes {
    fn drop(&mut self) {
        self.ports.clone().keys().for_each(|id| self.kill(id));
    }
}
