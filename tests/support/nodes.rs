//! A few nodes in a temporary directory, which a test starts and kills one by one.

use super::{
    LONG_DEADLINE, LONG_PAUSE, Process, RespConnection, WAIT_TIMEOUT, decode, dynamo, free_ports,
    retry, run_in, send_signal, until, until_some,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use simpledynamo::{Joining, Ring, common::pidfile, processes::launcher::NodePorts};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

/// A failed test prints this many of the last lines of each log.
const PRINTED_LOG_LINES: usize = 100;

/// The nodes' processes end with the test. If the test panics, their logs are printed.
pub(crate) struct LocalNodes {
    pub(crate) dir: TempDir,
    ports: BTreeMap<String, NodePorts>,
    running: BTreeMap<String, Process>,
}

impl LocalNodes {
    pub(crate) fn in_dir(dir: TempDir) -> LocalNodes {
        fs::write(dir.path().join("cluster.toml"), LONG_DEADLINE).unwrap();
        LocalNodes { dir, ports: BTreeMap::new(), running: BTreeMap::new() }
    }

    /// Writes `cluster.toml`, with the lines `settings` before the nodes' tables.
    pub(crate) fn configure(ids: &[impl ToString], settings: &str) -> LocalNodes {
        let mut nodes = LocalNodes::in_dir(tempfile::tempdir().unwrap());
        nodes.edit(|text| format!("{text}{settings}").trim_end().to_owned() + "\n");
        ids.iter().for_each(|id| nodes.add_table(&id.to_string()));
        nodes
    }

    pub(crate) fn new(ids: &[&str], replication: &str) -> LocalNodes {
        LocalNodes::configure(ids, &format!("replication = \"{replication}\""))
    }

    /// Starts a cluster of only node 1, and waits until it serves.
    pub(crate) fn single(settings: &str) -> LocalNodes {
        let mut node = LocalNodes::configure(&[1], &format!("replicas = 1\n{settings}"));
        node.start("1");
        node.until("del ready", |_| true);
        node
    }

    /// Starts all nodes, and waits until they are in sync.
    pub(crate) fn started(mut self) -> LocalNodes {
        Vec::from_iter(self.ports.keys().cloned()).iter().for_each(|id| self.start(id));
        self.wait_in_sync();
        self
    }

    /// Returns the output of `status`.
    #[track_caller]
    pub(crate) fn wait_in_sync(&self) -> String {
        self.run("status --wait 120s").unwrap()
    }

    /// The first call for a node chooses its ports.
    fn ports(&mut self, id: &str) -> &NodePorts {
        self.ports.entry(id.to_owned()).or_insert_with(|| NodePorts::reserve().unwrap())
    }

    /// Appends a `[[node]]` table to `cluster.toml`.
    pub(crate) fn add_table(&mut self, id: &str) {
        let table = self.ports(id).table(id.parse().unwrap());
        self.edit(|text| format!("{text}{table}"));
    }

    /// Returns options with free addresses for a node that has no `[[node]]` table.
    pub(crate) fn new_addresses(&mut self, id: &str) -> String {
        // The former ports stay reserved meanwhile, so the new ones differ.
        let _former = self.ports.remove(id);
        self.ports(id).options().join(" ")
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = dynamo(&[]);
        command.args(line.split_terminator(' ')).current_dir(&self.dir);
        command
    }

    /// Runs a subcommand. Returns its standard output, or its standard error if it fails.
    pub(crate) fn run(&self, line: &str) -> Result<String, String> {
        let (code, out, err) = decode(self.command(line).output().unwrap());
        if code == 0 { Ok(out) } else { Err(err) }
    }

    /// Runs a subcommand. Returns its exit code, and its standard output and error together.
    pub(crate) fn output(&self, line: &str) -> (i32, String) {
        run_in(self.dir.path(), &Vec::from_iter(line.split(' ')))
    }

    /// Repeats a subcommand until it succeeds with output that satisfies `wanted`, and returns it.
    #[track_caller]
    pub(crate) fn until(&self, line: &str, wanted: impl Fn(&str) -> bool) -> String {
        retry(WAIT_TIMEOUT, LONG_PAUSE, || match self.run(line) {
            Ok(text) if wanted(&text) => Ok(text),
            Ok(text) | Err(text) => Err(format!("{line}:\n{text}")),
        })
    }

    pub(crate) fn start(&mut self, id: &str) {
        self.start_with(id, "");
    }

    /// Prepares a node that runs in the test's own process.
    pub(crate) fn joining(&self) -> Joining {
        Ring::open(self.path("cluster.toml")).unwrap().data_dir(self.path("data"))
    }

    /// Starts a node with further options.
    pub(crate) fn start_with(&mut self, id: &str, options: &str) {
        self.spawn(id, &mut self.command(&format!("node {id} {options}")));
    }

    /// Starts any process in the directory, and appends both of its outputs to `NAME.log`.
    pub(crate) fn spawn(&mut self, name: &str, command: &mut Command) {
        let log = self.path(&format!("{name}.log"));
        let process = Process::spawn_with_log(command.current_dir(&self.dir), &log);
        self.running.insert(name.to_owned(), process.unwrap());
    }

    pub(crate) fn log(&self, name: &str) -> String {
        self.read(&format!("{name}.log"))
    }

    /// Waits until a running process has logged `text`.
    #[track_caller]
    pub(crate) fn await_log(&mut self, name: &str, text: &str) {
        until(text, || {
            assert!(self.is_running(name), "{name} has ended");
            self.log(name).contains(text)
        });
    }

    pub(crate) fn is_running(&mut self, name: &str) -> bool {
        self.running.get_mut(name).unwrap().is_running()
    }

    /// Waits until the process ends by itself, and returns its exit code.
    #[track_caller]
    pub(crate) fn exit_code(&mut self, name: &str) -> Option<i32> {
        until("the process ends", || !self.is_running(name));
        self.running.remove(name).unwrap().exit_code()
    }

    /// Returns the id of a child process, or else the id in the node's pid file.
    pub(crate) fn pid(&self, name: &str) -> u32 {
        let in_file = || self.read(&format!("data/{name}/pid")).trim().parse().unwrap();
        self.running.get(name).map_or_else(in_file, |process| process.0.id())
    }

    pub(crate) fn signal(&self, name: &str, signal: Signal) {
        send_signal(self.pid(name), signal);
    }

    pub(crate) fn kill(&mut self, id: &str) {
        self.running.remove(id);
        kill_node_in(&self.path("data").join(id));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    #[track_caller]
    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    /// Rewrites `cluster.toml`, and returns its former text.
    pub(crate) fn edit(&self, edit: impl FnOnce(&str) -> String) -> String {
        let text = self.read("cluster.toml");
        fs::write(self.path("cluster.toml"), edit(&text)).unwrap();
        text
    }

    /// Gives later commands a deadline of 1 s, which a repeated restore waits out. Running nodes
    /// keep theirs.
    pub(crate) fn shorten_deadline(&self) {
        self.edit(|text| text.replace(super::LONG_DEADLINE, "deadline = \"1s\"\n"));
    }

    /// Kills the node, and deletes its directory.
    pub(crate) fn wipe(&mut self, id: &str) {
        self.kill(id);
        fs::remove_dir_all(self.path("data").join(id)).unwrap();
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
        self.add_port(id, "cluster")
    }

    /// The same for any optional address field.
    pub(crate) fn add_port(&self, id: &str, field: &str) -> u16 {
        let port = free_ports(1)[0];
        let line = format!("id = {id}\n");
        self.edit(|text| text.replace(&line, &format!("{line}{field} = \"127.0.0.1:{port}\"\n")));
        port
    }

    pub(crate) fn client_port(&self, id: &str) -> u16 {
        self.ports[id].client.address.port()
    }

    pub(crate) fn http_port(&self, id: &str) -> u16 {
        self.ports[id].http.address.port()
    }

    /// Connects as soon as the node listens.
    #[track_caller]
    pub(crate) fn connect(&self, id: &str) -> RespConnection {
        until_some("the node listens", || RespConnection::try_to(self.client_port(id)).ok())
    }

    /// Connects as soon as the node serves keys.
    #[track_caller]
    pub(crate) fn client(&self, id: &str) -> RespConnection {
        until_some("the node serves", || RespConnection::if_serving(self.client_port(id)))
    }

    /// Returns the body of an HTTP response. A stalled node answers 503, and is asked again.
    pub(crate) fn get(&self, id: &str, path: &str) -> String {
        until_some(path, || self.get_with(id, path, "").filter(|(code, _)| *code != 503)).1
    }

    /// Sends a GET with these extra header lines, and returns the status code and the body.
    pub(crate) fn get_with(&self, id: &str, path: &str, headers: &str) -> Option<(u16, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.http_port(id))).ok()?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let response = std::io::read_to_string(stream).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    /// Returns the value of an integer metric.
    pub(crate) fn metric(&self, id: &str, name: &str) -> usize {
        let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
        until_some(name, || self.get(id, "/metrics").lines().find_map(value))
    }
}

/// Kills a node that a subcommand has started. A node inside the test's own process is spared.
fn kill_node_in(dir: &Path) {
    if let Some(pid) = pidfile::holder(&dir.join("pid")).filter(|pid| *pid != Pid::this()) {
        let _ = kill(pid, Signal::SIGKILL);
        until("the node ends", || pidfile::gone(pid));
    }
}

#[allow(clippy::print_stderr, reason = "the test harness shows it with the failure")]
fn print_log(file: &Path) {
    let Ok(bytes) = fs::read(file) else { return };
    let text = String::from_utf8_lossy(&bytes);
    let lines = Vec::from_iter(text.lines());
    let first = lines.len().saturating_sub(PRINTED_LOG_LINES);
    eprintln!("==> {}, from line {} <==\n{}", file.display(), first + 1, lines[first..].join("\n"));
}

impl Drop for LocalNodes {
    fn drop(&mut self) {
        self.running.clear();
        let entries = ["", "data"].iter().flat_map(|dir| fs::read_dir(self.path(dir))).flatten();
        for path in BTreeSet::from_iter(entries.flatten().map(|entry| entry.path())) {
            kill_node_in(&path);
            if std::thread::panicking() {
                let is_log = path.extension().is_some_and(|it| it == "log");
                print_log(&if is_log { path } else { path.join("log") });
            }
        }
    }
}
