//! `up`: runs all nodes of the cluster on this host, in the foreground.
//!
//! The configuration, pid files and ports are checked before any node starts. The nodes never
//! outlive `up`: it stops them on SIGINT, SIGTERM and SIGHUP (except under `nohup`), and if it is
//! killed, the kernel signals them (`--owner`).
//!
//! A node restarted with `dynamo start` is not a child of this process. It is found through its pid
//! file, polled every [`RESTARTED_POLL_INTERVAL`], and stopped with the others. So is a node that
//! has joined the ring in this data directory.

use super::{
    ClusterPaths, Failure, file_edits,
    launch::{
        NodeProcess, ProcessLifetime, check_startable, describe, describe_exit, launch,
        wait_until_serving,
    },
    missing_types::TypeGuard,
    out::{self, BOLD, PLAIN, YELLOW},
    quoted,
};
use crate::{
    common::{
        logger,
        pidfile::{ClaimError, PidFile, holder},
        plural::plural,
        program_name,
    },
    config::{Cluster, stored_maps},
    local::merged_log::MergedLog,
};
use futures::{StreamExt, stream::FuturesUnordered};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use simpledynamo_actors::{common::build::IS_UNOPTIMIZED, platform::signals::hangup_ignored};
use simpledynamo_actors::{entity::EntityTypes, settings::address::Host, storage::damaged_stores};
use simpledynamo_protocol::ring::{NodeId, Ring};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    path::PathBuf,
    time::Duration,
};
use tokio::{
    signal::unix::{self, SignalKind, signal},
    time::{Instant, sleep, timeout},
};

/// How long all nodes may take to open their stores and find each other.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may take to close its store, or to die.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often restarted nodes are polled. They are not children, so they cause no SIGCHLD.
const RESTARTED_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    cluster: &Cluster,
    paths: &ClusterPaths,
    entities: EntityTypes,
    guard: &TypeGuard,
) -> Result<(), Failure> {
    // Detect anything that would stop a node from starting before the first one starts.
    cluster.users()?;
    let cluster = &local_nodes(cluster, paths)?;
    let ids: Vec<_> = cluster.nodes.iter().map(|node| node.id).collect();
    paths.check_data_dir(&ids)?.into_iter().for_each(out::note);
    let _lock = claim(paths)?;
    file_edits::check_directories(cluster, paths, &ids)?;
    file_edits::ineffective(cluster, paths).into_iter().for_each(out::note);
    for node in &cluster.nodes {
        check_startable(paths, node)?;
        guard.check(paths, node.id, entities, "up")?;
        cluster.settings(node.id, &paths.data_dir)?;
    }
    if paths.is_built_in() {
        out::hint(
            "no cluster.toml in this directory: starting the built-in five-node cluster. To change \
             its settings, run `dynamo init` and edit the file",
        );
    }
    let _merged = logger::is_set_by_environment().then(|| MergedLog::follow(paths)).transpose()?;
    let mut signals = SupervisorSignals::new()?;
    let mut supervisor = Supervisor {
        cluster,
        paths,
        launched: Vec::new(),
        exited: BTreeSet::new(),
        restarted: BTreeMap::new(),
        joined: Vec::new(),
    };
    let end = supervisor.supervise(&mut signals).await;
    tokio::select! {
        () = supervisor.stop() => return end,
        _ = signals.stop.next() => {}
    }
    out::note("second signal received: killing the remaining nodes");
    supervisor.kill().await;
    end
}

/// The newest ring map in the data directory, whatever the configuration says.
fn stored_map(paths: &ClusterPaths) -> Option<Ring> {
    stored_maps(&paths.data_dir).max_by_key(Ring::epoch)
}

/// Returns the cluster with the nodes to start: those of the ring that have a `[[node]]` table or a
/// directory.
fn local_nodes(cluster: &Cluster, paths: &ClusterPaths) -> Result<Cluster, Failure> {
    let ring = cluster.clone().with_newer_map(stored_map(paths));
    for id in ring.not_joined() {
        let join = paths.command(&format!("start {id} --join"));
        out::note(format!(
            "node {id} is not in the ring, and is not started; it joins with: {join}"
        ));
    }
    let mut local = ring.clone();
    local.nodes.retain(|node| ring.table(node.id).is_some() || paths.node_dir(node.id).exists());
    for node in ring.nodes.iter().filter(|node| local.node(node.id).is_err()) {
        let start = paths.command(&format!("start {}", node.id));
        out::note(format!(
            "node {} has no directory here, and is not started; if it belongs on this host, run: \
             {start}",
            node.id
        ));
    }
    if local.nodes.is_empty() {
        return Err(Failure::new("no node of the ring belongs to this data directory"));
    }
    Ok(local)
}

/// Locks `up.pid`, so that only one `up` uses a data directory.
fn claim(paths: &ClusterPaths) -> Result<PidFile, Failure> {
    let dir = &paths.data_dir;
    let path = paths.up_pid_file();
    let cannot = |error| {
        let what = "choose a writable directory with --data-dir DIR";
        Failure::new(format!("cannot write {}: {error}: {what}", path.display()))
    };
    std::fs::create_dir_all(dir).map_err(cannot)?;
    PidFile::claim(&path).map_err(|claimed| match claimed {
        ClaimError::HeldBy(pid) => Failure::new(format!(
            "another `dynamo up` is already using the data directory {}{}: stop it first, or choose \
             another directory with --data-dir DIR",
            dir.display(),
            pid.map_or_else(String::new, |pid| format!(" (pid {pid})"))
        )),
        ClaimError::Io(error) => cannot(error),
    })
}

struct Supervisor<'a> {
    cluster: &'a Cluster,
    paths: &'a ClusterPaths,
    launched: Vec<NodeProcess>,
    /// Children whose exit has been reported.
    exited: BTreeSet<NodeId>,
    /// Exited children that have been restarted, with their new pids.
    restarted: BTreeMap<NodeId, Pid>,
    /// The nodes of the ring that are not children. Looked up when the nodes are stopped.
    joined: Vec<NodeId>,
}

impl Supervisor<'_> {
    /// Starts the nodes and supervises them until a stop signal or a failed start.
    async fn supervise(&mut self, signals: &mut SupervisorSignals) -> Result<(), Failure> {
        let began = Instant::now();
        let mut reported = BTreeSet::new();
        self.warn_of_set_aside_stores(&mut reported);
        for node in &self.cluster.nodes {
            self.launched.push(launch(self.paths, node, ProcessLifetime::Owned, &[])?);
        }
        let started = self.start(signals).await;
        // A node may have set its store aside during this start.
        self.warn_of_set_aside_stores(&mut reported);
        if !started? {
            out::note("stopping before all nodes were up");
            return Ok(());
        }
        // A closed output pipe must not stop the cluster.
        let _ = self.announce(began);
        loop {
            tokio::select! {
                _ = signals.child.recv() => self.report_exits()?,
                () = sleep(RESTARTED_POLL_INTERVAL), if !self.exited.is_empty() => self.report_restarts(),
                name = signals.stop.next() => {
                    let ring = stored_map(self.paths);
                    let ids = ring.iter().flat_map(Ring::nodes);
                    self.joined = ids.filter(|id| self.cluster.node(*id).is_err()).collect();
                    out::note(format!("{name}: stopping {}", plural(self.alive().len(), "node")));
                    return Ok(());
                }
            }
        }
    }

    /// Prints a warning for each set-aside store that is not in `reported` yet.
    fn warn_of_set_aside_stores(&self, reported: &mut BTreeSet<PathBuf>) {
        for id in self.cluster.nodes.iter().map(|node| node.id) {
            let dir = self.paths.node_dir(id);
            for store in damaged_stores(&dir).into_iter().map(|name| dir.join(name)) {
                if reported.insert(store.clone()) {
                    out::note(format!(
                        "{YELLOW}warning:{PLAIN} node {id} has set a damaged store aside as {}: \
                         check the disk, and run `{}` for the next step",
                        store.display(),
                        self.paths.command("status")
                    ));
                }
            }
        }
    }

    /// Waits until every node serves. Returns false if a stop signal came first.
    async fn start(&mut self, signals: &mut SupervisorSignals) -> Result<bool, Failure> {
        let cluster = self.cluster;
        let total = cluster.nodes.len();
        let mut waiting: BTreeSet<_> = cluster.nodes.iter().map(|node| node.id).collect();
        let mut probes: FuturesUnordered<_> = cluster
            .nodes
            .iter()
            .map(|node| async move {
                wait_until_serving(cluster, node).await;
                node.id
            })
            .collect();
        let late = sleep(START_TIMEOUT);
        tokio::pin!(late);
        while !waiting.is_empty() {
            out::progress(format!("starting: {} of {total} nodes answer", total - waiting.len()));
            tokio::select! {
                Some(id) = probes.next() => {
                    waiting.remove(&id);
                }
                _ = signals.child.recv() => {
                    for launched in &mut self.launched {
                        if let Some(status) = launched.child.try_wait()? {
                            out::progress("");
                            return Err(launched.died(status));
                        }
                    }
                }
                _ = signals.stop.next() => {
                    out::progress("");
                    return Ok(false);
                }
                () = &mut late => {
                    out::progress("");
                    return Err(self.late(&waiting));
                }
            }
        }
        out::progress("");
        Ok(true)
    }

    /// Builds the error for nodes that did not answer in time, with the ends of their logs.
    fn late(&self, waiting: &BTreeSet<NodeId>) -> Failure {
        let mut message = format!("not all nodes answer after {} s", START_TIMEOUT.as_secs());
        for launched in self.launched.iter().filter(|one| waiting.contains(&one.node.id)) {
            message.push_str(&format!("\nnode {}:{}", launched.node.id, launched.log.tail()));
        }
        Failure::new(message)
    }

    fn announce(&self, began: Instant) -> Result<(), Failure> {
        for launched in &self.launched {
            out::line(describe(self.cluster, &launched.node, launched.child.id()))?;
        }
        let Some(first) = self.cluster.nodes.first() else { return Ok(()) };
        // These go to standard error, because programs read the lines of standard output.
        let scheme = if self.cluster.tls.is_some() { "https" } else { "http" };
        let mut page = first.http;
        if page.is_unspecified() {
            page.host = Host::Ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        let dir = std::path::absolute(&self.paths.data_dir)?;
        out::note(format!("data directory: {}", dir.display()));
        out::note(format!("web page: {scheme}://{page}/"));
        if IS_UNOPTIMIZED {
            note_unoptimized_build();
        }
        let seconds = began.elapsed().as_secs_f64();
        let host = match first.client.host {
            Host::Ip(ip) if ip == std::net::Ipv4Addr::LOCALHOST || ip.is_unspecified() => {
                String::new()
            }
            host => format!("-h {host} "),
        };
        let password = if self.cluster.password.is_some() { "--askpass " } else { "" };
        let tls = self.cluster.tls.as_ref().map_or_else(String::new, |files| {
            format!("--tls --cacert {} ", quoted(&files.authority.to_string_lossy()))
        });
        out::line(format!("all {} nodes are up after {seconds:.1} s; try:", self.launched.len()))?;
        out::line(format!(
            "{BOLD}redis-cli {tls}{host}-p {} {password}set greeting hello{PLAIN}",
            first.client.port
        ))?;
        out::note(format!("Ctrl-C stops all nodes, and so does: {}", self.paths.command("stop")));
        Ok(())
    }

    /// Prints a line for each child that has exited since the last call.
    fn report_exits(&mut self) -> Result<(), Failure> {
        for launched in &mut self.launched {
            let id = launched.node.id;
            if self.exited.contains(&id) {
                continue;
            }
            if let Some(status) = launched.child.try_wait()? {
                self.exited.insert(id);
                let how = (!status.success()).then(|| describe_exit(status));
                report_exit(self.paths, id, launched.child.id(), how.as_deref());
            }
        }
        Ok(())
    }

    /// Prints a line for each node that was restarted, or has exited again.
    fn report_restarts(&mut self) {
        for id in &self.exited {
            let now = holder(&self.paths.pid_file(*id));
            let before = self.restarted.get(id).copied();
            if now == before {
                continue;
            }
            self.restarted.remove(id);
            if let Some(pid) = now {
                self.restarted.insert(*id, pid);
                out::note(format!("node {id} is back (pid {pid})"));
            } else if let Some(pid) = before {
                report_exit(self.paths, *id, pid, Some("has exited"));
            }
        }
    }

    /// Sends SIGTERM to every node, and SIGKILL to those that exceed the time for a stop.
    async fn stop(&mut self) {
        self.send(Signal::SIGTERM);
        // A paused node handles SIGTERM only after SIGCONT.
        self.send(Signal::SIGCONT);
        let limit = self.cluster.stop_time() + EXIT_TIMEOUT;
        if timeout(limit, self.ended()).await.is_err() {
            let left: Vec<_> = self.alive().iter().map(|(id, _)| id.to_string()).collect();
            let seconds = limit.as_secs();
            out::note(format!(
                "killing nodes that did not stop in {seconds} s: {}",
                left.join(", ")
            ));
            self.kill().await;
        }
    }

    async fn kill(&mut self) {
        self.send(Signal::SIGKILL);
        // On timeout a node is blocked on disk I/O in the kernel. It will exit later.
        let _ = timeout(EXIT_TIMEOUT, self.ended()).await;
    }

    async fn ended(&mut self) {
        while !self.alive().is_empty() {
            sleep(STOP_POLL_INTERVAL).await;
        }
    }

    fn send(&mut self, signal: Signal) {
        for (id, pid) in self.alive() {
            if let Err(error) = kill(pid, signal) {
                out::note(format!("cannot send {signal} to node {id} (pid {pid}): {error}"));
            }
        }
    }

    /// Lists the running nodes: unreaped children, whose pids are still valid, and nodes that `start` has started.
    fn alive(&mut self) -> Vec<(NodeId, Pid)> {
        let mut alive = Vec::new();
        for launched in &mut self.launched {
            let id = launched.node.id;
            let child = i32::try_from(launched.child.id()).ok().map(Pid::from_raw);
            let pid = match launched.child.try_wait() {
                Ok(None) => child,
                _ => holder(&self.paths.pid_file(id)),
            };
            alive.extend(pid.map(|pid| (id, pid)));
        }
        let find = |id: &NodeId| Some((*id, holder(&self.paths.pid_file(*id))?));
        alive.extend(self.joined.iter().filter_map(find));
        alive
    }
}

fn note_unoptimized_build() {
    let command = match program_name::get() {
        program_name::DEFAULT => "run: cargo run --release -- up",
        _ => "add --release to Cargo's command",
    };
    out::note(format!(
        "{YELLOW}this build is unoptimized{PLAIN}, and several times slower; for the real rates, \
         {command}"
    ));
}

/// `how` is `None` after a requested stop, which may be part of a restart and needs no advice.
fn report_exit(paths: &ClusterPaths, id: NodeId, pid: impl Display, how: Option<&str>) {
    if stored_map(paths).is_some_and(|ring| ring.map().removed.contains(&id)) {
        let dir = paths.node_dir(id);
        return out::note(format!(
            "node {id} (pid {pid}) was removed from the ring; {} can be deleted",
            dir.display()
        ));
    }
    let Some(how) = how else { return out::note(format!("node {id} (pid {pid}) has stopped")) };
    let start = paths.command(&format!("start {id}"));
    out::note(format!("{YELLOW}node {id}{PLAIN} (pid {pid}) {how}; bring it back with: {start}"));
}

struct SupervisorSignals {
    stop: StopSignals,
    child: unix::Signal,
}

/// SIGTERM, SIGINT and SIGHUP.
pub(super) struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    /// `None` under `nohup`.
    hangup: Option<unix::Signal>,
}

impl SupervisorSignals {
    fn new() -> std::io::Result<SupervisorSignals> {
        Ok(SupervisorSignals { stop: StopSignals::new()?, child: signal(SignalKind::child())? })
    }
}

impl StopSignals {
    /// Installs the handlers, so these signals no longer terminate the process.
    pub(super) fn new() -> std::io::Result<StopSignals> {
        Ok(StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: if hangup_ignored() { None } else { Some(signal(SignalKind::hangup())?) },
        })
    }

    /// Waits for a signal and returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "Ctrl-C",
            _ = hangup => "SIGHUP",
        }
    }
}
