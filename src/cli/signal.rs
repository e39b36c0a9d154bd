//! `kill`, `pause` and `resume`: send SIGKILL, SIGSTOP or SIGCONT to the process that holds a
//! node's pid file.

use super::{ClusterPaths, Failure, out};
use crate::{
    common::pidfile::{gone, holder, paused},
    config::Cluster,
};
use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};
use simpledynamo_protocol::ring::NodeId;
use std::time::{Duration, Instant};

const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Kills a node and waits until its process has exited, so that `start` can follow immediately.
pub(super) fn kill(cluster: &Cluster, paths: &ClusterPaths, id: NodeId) -> Result<(), Failure> {
    let pid = send(cluster, paths, id, Signal::SIGKILL)?;
    let sent = Instant::now();
    while !gone(pid) {
        if sent.elapsed() > EXIT_TIMEOUT {
            return Err(Failure::new(format!(
                "node {id} (pid {pid}) has not exited after SIGKILL: it is probably blocked on \
                 disk I/O"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let command = paths.command(&format!("start {id}"));
    Ok(out::line(format!("node {id} (pid {pid}) killed; bring it back with: {command}"))?)
}

pub(super) fn pause(cluster: &Cluster, paths: &ClusterPaths, id: NodeId) -> Result<(), Failure> {
    let pid = send(cluster, paths, id, Signal::SIGSTOP)?;
    let command = paths.command(&format!("resume {id}"));
    Ok(out::line(format!("node {id} (pid {pid}) paused; resume it with: {command}"))?)
}

pub(super) fn resume(cluster: &Cluster, paths: &ClusterPaths, id: NodeId) -> Result<(), Failure> {
    let path = paths.pid_file(id);
    let was = holder(&path).is_some_and(paused);
    let pid = send(cluster, paths, id, Signal::SIGCONT)?;
    let what = if was { "resumed" } else { "was not paused" };
    Ok(out::line(format!("node {id} (pid {pid}) {what}"))?)
}

fn send(
    cluster: &Cluster,
    paths: &ClusterPaths,
    id: NodeId,
    signal: Signal,
) -> Result<Pid, Failure> {
    cluster.node(id)?;
    let Some(pid) = holder(&paths.pid_file(id)) else {
        if let Some(beside) = paths.beside_config().filter(|it| holder(&it.pid_file(id)).is_some())
        {
            return Err(Failure::new(format!(
                "node {id} runs in {}, not in {}: add {}",
                beside.node_dir(id).display(),
                paths.node_dir(id).display(),
                beside.data_option()
            )));
        }
        if !paths.node_dir(id).exists() {
            return Err(Failure::new(format!(
                "node {id} has never run here ({} does not exist): change to the directory where \
                 the cluster was started, or name its data directory with --data-dir DIR",
                paths.node_dir(id).display()
            )));
        }
        return Err(Failure::new(format!(
            "node {id} is not running in {}: start it with: {}",
            paths.node_dir(id).display(),
            paths.command(&format!("start {id}"))
        )));
    };
    signal::kill(pid, signal)
        .map_err(|error| Failure::new(format!("cannot send {signal} to {pid}: {error}")))?;
    Ok(pid)
}
