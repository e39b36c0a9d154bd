//! Node processes of a test cluster, in a temporary directory, connected through proxies.
//!
//! Each node has its own configuration, in which the peer addresses are those of its proxies.
//!
//! The nodes are child processes. If this process or the launching thread ends, the kernel
//! terminates them (`--owner`); a paused node exits when it resumes.

use super::{
    STALLED_WAITS_MAX, foreign_load,
    launcher::{NodePorts, Process},
    proxy::{Flow, Proxies},
    stalls::StallDetector,
};
use crate::{
    config::{Cluster, Environment, Node},
    http::{self, StatusPage},
    local::{
        ClusterPaths,
        failure::Failure,
        launch::{
            NodeProcess, ProcessLifetime, ProcessLog, describe_exit, launch_program,
            wait_until_serving,
        },
    },
};
use nix::sys::signal::Signal;
use std::{
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
    rc::Rc,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// The node ids of the default `cluster.toml`.
pub(crate) const IDS: [u32; 5] = [5554, 5556, 5558, 5560, 5562];
/// The timeout of all waits: far more than a healthy node needs on a busy host.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between SIGTERM and SIGKILL in [`Fleet::stop`].
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct FleetConfig {
    /// A label that appears in the name of the cluster's temporary directory.
    pub(crate) name: &'static str,
    /// The `dynamo` binary.
    pub(crate) program: PathBuf,
    pub(crate) ids: Vec<u32>,
    /// The lines of each `cluster.toml` that precede the `[[node]]` tables.
    pub(crate) settings: String,
    pub(crate) seed: u64,
}

/// A node of a test cluster. Dropping it kills its process.
pub(crate) struct TestNode {
    pub(crate) node: Node,
    pub(crate) process: Process,
    log: ProcessLog,
}

impl TestNode {
    pub(crate) fn launch(
        program: &Path,
        paths: &ClusterPaths,
        node: &Node,
        options: &[String],
    ) -> Result<TestNode, Failure> {
        let NodeProcess { node, child, log } =
            launch_program(program, paths, node, ProcessLifetime::Owned, options, None)?;
        foreign_load::add_node(child.id());
        Ok(TestNode { node, process: Process(child), log })
    }
}

/// The processes and their links. A node's index is its position in the list of ids.
pub(crate) struct Fleet {
    /// The configuration for clients, without proxies.
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) dir: PathBuf,
    pub(crate) stalls: Rc<StallDetector>,
    pub(crate) program: PathBuf,
    links: Proxies,
    launched: Vec<Option<TestNode>>,
    /// Processes that were killed but not yet reaped.
    dying: Vec<Option<TestNode>>,
    wiped: u32,
    _ports: Vec<NodePorts>,
}

impl Fleet {
    /// Writes the configurations and starts the proxies, but no node.
    pub(crate) fn new(fleet_config: FleetConfig) -> Result<Fleet, Failure> {
        let dir = directory(fleet_config.name)?;
        Fleet::within(dir.clone(), fleet_config).inspect_err(|_| {
            // Best effort: the original error matters more.
            let _ = fs::remove_dir_all(dir);
        })
    }

    fn within(dir: PathBuf, fleet_config: FleetConfig) -> Result<Fleet, Failure> {
        let FleetConfig { program, ids, settings, seed, .. } = fleet_config;
        let ports = ids.iter().map(|_| NodePorts::reserve()).collect::<io::Result<Vec<_>>>()?;
        let links = Proxies::start(&Vec::from_iter(ports.iter().map(|it| it.peer.address)), seed)?;
        let describe = |of: Option<usize>| {
            let mut text = format!("{settings}\n");
            for (to, (id, ports)) in ids.iter().zip(&ports).enumerate() {
                let proxy = links.all.iter().find(|link| Some(link.from) == of && link.to == to);
                text += &ports.table_via(*id, proxy.map_or(ports.peer.address, |it| it.address));
            }
            text
        };
        for (from, id) in ids.iter().enumerate() {
            fs::write(dir.join(format!("{id}.toml")), describe(Some(from)))?;
        }
        let file = dir.join("cluster.toml");
        fs::write(&file, describe(None))?;
        let cluster = Rc::new(Cluster::load(&file, &Environment::of_process())?);
        let none = || ids.iter().map(|_| None).collect();
        let (launched, dying) = (none(), none());
        let stalls = Rc::new(StallDetector::start(&dir)?);
        Ok(Fleet { cluster, dir, stalls, program, links, launched, dying, wiped: 0, _ports: ports })
    }

    pub(crate) fn launch(&mut self, node: usize) -> Result<(), Failure> {
        self.reap(node)?;
        let (Some(node_config), Some(slot)) =
            (self.cluster.nodes.get(node), self.launched.get_mut(node))
        else {
            return Ok(());
        };
        let data_dir = self.dir.join("data");
        let config = self.dir.join(format!("{}.toml", node_config.id));
        let paths = ClusterPaths { config, data_dir };
        *slot = Some(TestNode::launch(&self.program, &paths, node_config, &[])?);
        Ok(())
    }

    /// Waits until the node's killed process has exited.
    pub(crate) fn reap(&mut self, node: usize) -> Result<(), Failure> {
        if let Some(mut dying) = self.dying.get_mut(node).and_then(Option::take) {
            dying.process.0.wait()?;
        }
        Ok(())
    }

    /// Renames the directory of a stopped node, so that it restarts empty.
    pub(crate) fn wipe(&mut self, node: usize) -> Result<(), Failure> {
        let Some(node_config) = self.cluster.nodes.get(node) else { return Ok(()) };
        let data = self.dir.join("data");
        let (from, id) = (data.join(node_config.id.to_string()), node_config.id);
        self.wiped += 1;
        match fs::rename(from, data.join(format!("{id}.wiped-{}", self.wiped))) {
            // The node has never run.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => Ok(other?),
        }
    }

    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.launched.get(node).is_some_and(Option::is_some)
    }

    /// Waits until the node serves and is in sync, and no node suspects another.
    pub(crate) async fn ready(&mut self, node: usize) -> Result<(), Failure> {
        let cluster = Rc::clone(&self.cluster);
        let Some(node_config) = cluster.nodes.get(node) else { return Ok(()) };
        let what = format!("node {} is in sync again", node_config.id);
        let all = async {
            wait_until_serving(&cluster, node_config).await;
            while !is_settled(&cluster, node).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.until(&what, all).await
    }

    /// Awaits `work`. Fails if a node exits meanwhile, or after [`WAIT_TIMEOUT`]. The wait is
    /// repeated if the host has stalled.
    pub(crate) async fn until<T>(
        &mut self,
        what: &str,
        work: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        tokio::pin!(work);
        let start = Instant::now();
        for _ in 0..STALLED_WAITS_MAX {
            let began = Instant::now();
            while began.elapsed() < WAIT_TIMEOUT {
                if let Ok(result) = timeout(POLL_INTERVAL, &mut work).await {
                    return Ok(result);
                }
                self.check_alive()?;
            }
            if !self.stalls.stalled_since(began) {
                break;
            }
        }
        let seconds = start.elapsed().as_secs();
        Err(Failure::new(format!("timed out after {seconds} s waiting until {what}")))
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub(crate) async fn terminate(&mut self, node: usize) -> Result<(), Failure> {
        self.signal(node, Signal::SIGTERM)?;
        let Some(mut launched) = self.launched.get_mut(node).and_then(Option::take) else {
            return Ok(());
        };
        let what = format!("node {} exits after SIGTERM", launched.node.id);
        let exit = async {
            while launched.process.is_running() {
                sleep(POLL_INTERVAL).await;
            }
        };
        self.until(&what, exit).await
    }

    /// Fails if a node has exited unexpectedly.
    pub(crate) fn check_alive(&mut self) -> Result<(), Failure> {
        for launched in self.launched.iter_mut().flatten() {
            if let Some(status) = launched.process.0.try_wait()? {
                let (id, tail) = (launched.node.id, launched.log.tail());
                return Err(Failure::new(format!(
                    "node {id} {} unexpectedly:{tail}",
                    describe_exit(status)
                )));
            }
        }
        Ok(())
    }

    /// Sends SIGKILL without waiting for the exit.
    pub(crate) fn kill(&mut self, node: usize) -> Result<(), Failure> {
        self.signal(node, Signal::SIGKILL)?;
        if let Some(launched) = self.launched.get_mut(node).and_then(Option::take)
            && let Some(dying) = self.dying.get_mut(node)
        {
            *dying = Some(launched);
        }
        Ok(())
    }

    pub(crate) fn signal(&mut self, node: usize, signal: Signal) -> Result<(), Failure> {
        let Some(Some(launched)) = self.launched.get_mut(node) else { return Ok(()) };
        launched.process.signal(signal).map_err(|error| {
            Failure::new(format!("cannot send {signal} to node {}: {error}", launched.node.id))
        })
    }

    /// Changes the faults injected into traffic from node `from` to node `to`, whichever of them
    /// opened the connection.
    pub(crate) fn flow(&self, from: usize, to: usize, change: impl Fn(&mut Flow)) {
        for link in &self.links.all {
            if (link.from, link.to) == (from, to) {
                link.forward.send_modify(&change);
            } else if (link.from, link.to) == (to, from) {
                link.backward.send_modify(&change);
            }
        }
    }

    pub(crate) fn flow_all(&self, change: impl Fn(&mut Flow)) {
        for link in &self.links.all {
            link.forward.send_modify(&change);
            link.backward.send_modify(&change);
        }
    }

    pub(crate) fn latency(&self, from: usize, to: usize, range: &Range<Duration>) {
        self.flow(from, to, |flow| flow.delay = range.clone());
    }

    /// Stops all nodes with SIGTERM, and with SIGKILL after [`STOP_TIMEOUT`].
    pub(crate) async fn stop(&mut self) {
        for node in 0..self.launched.len() {
            // An error means that the process has already exited.
            let _ = self.signal(node, Signal::SIGTERM);
            let _ = self.signal(node, Signal::SIGCONT);
        }
        let end = Instant::now() + STOP_TIMEOUT;
        for launched in self.launched.iter_mut().flatten() {
            while Instant::now() < end && launched.process.is_running() {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.kill_all();
    }

    pub(crate) fn kill_all(&mut self) {
        self.launched.iter_mut().chain(&mut self.dying).for_each(|slot| *slot = None);
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.dir)
    }
}

/// Returns the node's status, or `None` if it does not answer in time.
pub(crate) async fn status_of(cluster: &Cluster, node: usize) -> Option<StatusPage> {
    let node_config = cluster.nodes.get(node)?;
    timeout(ANSWER_TIMEOUT, http::client::status(node_config, &cluster.passwords()))
        .await
        .ok()?
        .ok()
}

/// Whether `node` is in sync and no node suspects another.
pub(crate) async fn is_settled(cluster: &Cluster, node: usize) -> bool {
    for index in 0..cluster.nodes.len() {
        let Some(page) = status_of(cluster, index).await else { return false };
        let suspects = page.nodes.iter().any(|row| row.standing == "suspected");
        if suspects || (index == node && !page.level) {
            return false;
        }
    }
    true
}

fn directory(name: &str) -> Result<PathBuf, Failure> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let name = format!("dynamo-{name}-{}-{count}", std::process::id());
    let dir = std::env::temp_dir().join(name);
    match fs::create_dir(&dir) {
        Ok(()) => Ok(dir),
        Err(error) => Err(Failure::new(format!("cannot create {}: {error}", dir.display()))),
    }
}
