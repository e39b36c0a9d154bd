//! Launching node processes, for `up`, `start` and the process harness.
//!
//! A node's output is appended to `DIR/ID/log`, which the node rotates
//! ([`crate::common::log_file`]).

use super::{
    ClusterPaths,
    client::{Client, Reply},
};
use crate::{
    common::{
        log_file,
        out::{BOLD, PLAIN},
        pidfile::{holder, paused},
    },
    config::{Address, Cluster, Node},
    local::failure::Failure,
    server::cannot_bind,
    tls,
};
use simpledynamo_actors::bridge::net::bind_address;
use simpledynamo_protocol::ring::NodeId;
use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    net::TcpListener,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};
use tokio::time::sleep;

/// Bytes read from the end of a log to find its last [`TAIL_LINES`].
const TAIL_BYTES: u64 = 8 * 1024;
const TAIL_LINES: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of one readiness probe. It is shorter than the cluster's deadline, because a read
/// sent before the other nodes are up would wait for the whole deadline.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The key that the readiness probe reads. It need not exist.
pub(crate) const PROBE_KEY: &[u8] = b"dynamo:ready";

/// A node process started by this process.
pub(crate) struct NodeProcess {
    pub(crate) node: Node,
    pub(crate) child: Child,
    pub(crate) log: ProcessLog,
}

/// The part of a node's log that one process has written.
pub(crate) struct ProcessLog {
    path: PathBuf,
    /// The offset at which the process's output starts.
    start: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessLifetime {
    /// Ends with the parent. It has its own process group, so Ctrl-C reaches only the parent.
    Owned,
    /// Outlives the parent and the terminal.
    Detached,
}

/// Starts a node with the current executable. `options` are added to its command line.
pub(crate) fn launch(
    paths: &ClusterPaths,
    node: &Node,
    lifetime: ProcessLifetime,
    options: &[String],
) -> Result<NodeProcess, Failure> {
    launch_program(&std::env::current_exe()?, paths, node, lifetime, options, None)
}

/// `log_filter` replaces this process's `RUST_LOG`.
pub(crate) fn launch_program(
    program: &Path,
    paths: &ClusterPaths,
    node: &Node,
    lifetime: ProcessLifetime,
    options: &[String],
    log_filter: Option<&str>,
) -> Result<NodeProcess, Failure> {
    let dir = paths.node_dir(node.id);
    let named = |path: PathBuf| {
        move |error: io::Error| {
            let what = "choose a writable directory with --data-dir DIR";
            Failure::new(format!("cannot write {}: {error}: {what}", path.display()))
        }
    };
    std::fs::create_dir_all(&dir).map_err(named(dir.clone()))?;
    let path = paths.log(node.id);
    let log = log_file::open(&path).map_err(named(path.clone()))?;
    let log_start = log.metadata()?.len();
    let mut command = Command::new(program);
    command.arg("node").arg(node.id.to_string()).args(options);
    command.arg("--config").arg(&paths.config).arg("--data-dir").arg(&paths.data_dir);
    command.envs(log_filter.map(|filter| ("RUST_LOG", filter)));
    match lifetime {
        ProcessLifetime::Owned => {
            command.arg("--owner").arg(std::process::id().to_string()).process_group(0)
        }
        ProcessLifetime::Detached => command.arg("--detached"),
    };
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    let child = command
        .spawn()
        .map_err(|error| Failure::new(format!("cannot start node {}: {error}", node.id)))?;
    Ok(NodeProcess { node: *node, child, log: ProcessLog { path, start: log_start } })
}

impl ProcessLog {
    /// Returns the last lines, indented.
    pub(crate) fn tail(&self) -> String {
        let read = || -> io::Result<Vec<u8>> {
            let mut log = File::open(&self.path)?;
            let end = log.metadata()?.len();
            // A shorter file means that the log was rotated.
            let start = if end < self.start { 0 } else { self.start };
            log.seek(SeekFrom::Start(start.max(end.saturating_sub(TAIL_BYTES))))?;
            let mut bytes = Vec::new();
            log.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(bytes)
        };
        let bytes = read().unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<_> = text.lines().collect();
        let from = lines.len().saturating_sub(TAIL_LINES);
        lines.iter().skip(from).map(|line| format!("\n  {line}")).collect()
    }
}

impl NodeProcess {
    /// Builds the error for a node that exited before it answered, with the end of its log.
    pub(crate) fn died(&self, status: ExitStatus) -> Failure {
        let Node { id, .. } = self.node;
        let (log, tail) = (self.log.path.display(), self.log.tail());
        let last = if tail.is_empty() { "it left no log" } else { "the end of its log" };
        Failure::new(format!(
            "node {id} did not start: it {}; {last} ({log}):{tail}",
            describe_exit(status)
        ))
    }
}

pub(crate) fn describe_exit(status: ExitStatus) -> String {
    let signal = status.signal().map(nix::sys::signal::Signal::try_from);
    match (status.code(), signal) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(Ok(signal))) => format!("was killed by {signal}"),
        (None, _) => "was killed by a signal".to_owned(),
    }
}

/// Waits until the node answers a read, or denies it to `default`.
pub(crate) async fn wait_until_serving(cluster: &Cluster, node: &Node) {
    let password = cluster.password.as_ref().map(|password| password.0.as_str());
    loop {
        let connect = tls::connect(node.tls, node.client);
        let client = match password {
            Some(_) => Client::connect(node, password).await,
            // `default` may have a password of its own, or lack the permission for `PING`.
            None => Client::connect_to(connect, None, None, PROBE_TIMEOUT).await,
        };
        if let Ok(mut client) = client {
            // -LOADING and -NOQUORUM mean that the other nodes are not up yet.
            while let Ok(reply) = client.call(&[b"GET", PROBE_KEY], PROBE_TIMEOUT).await {
                let is_denial =
                    |text: &str| text.starts_with("NOAUTH") || text.starts_with("NOPERM");
                if matches!(&reply, Reply::Bulk(_))
                    || matches!(&reply, Reply::Error(text) if is_denial(text))
                {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the node is not running and that its ports are free.
pub(crate) fn check_startable(paths: &ClusterPaths, node: &Node) -> Result<(), Failure> {
    let id = node.id;
    if let Some(pid) = holder(&paths.pid_file(id)) {
        return Err(Failure::new(match paused(pid) {
            true => {
                let resume = paths.command(&format!("resume {id}"));
                format!("node {id} is paused (pid {pid}); resume it with: {resume}")
            }
            false => {
                let stop = paths.command(&format!("stop {id}"));
                format!("node {id} is already running (pid {pid}); stop it with: {stop}")
            }
        }));
    }
    node.addresses().try_for_each(|(purpose, address)| check_free(id, purpose, address))
}

pub(crate) fn check_free(id: NodeId, purpose: &str, address: Address) -> Result<(), Failure> {
    let at = bind_address(address);
    TcpListener::bind(at)
        .map(drop)
        .map_err(|error| Failure::new(cannot_bind(at, purpose, id, &error)))
}

/// Formats one line with the node's pid, addresses and share of the ring.
pub(crate) fn describe(cluster: &Cluster, node: &Node, pid: u32) -> String {
    let share = 100.0 * cluster.ring().share(node.id);
    format!(
        "{BOLD}{}{PLAIN}  pid {pid:<7}  client {}  peer {}  http {}  {share:4.1} % of the ring",
        node.id, node.client, node.peer, node.http
    )
}
