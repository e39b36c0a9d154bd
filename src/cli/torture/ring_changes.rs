//! The `ring` fault: the ring is rebalanced, and a node is added, replaced and removed.
//!
//! During each change its driver, its newcomer and its leaver are killed in turn. The added nodes
//! have no clients and no proxies, so the cluster ends with the five nodes that other faults hit.

use super::{
    super::Failure,
    TortureState,
    faults::{FAULT_DURATION, Fault, wait},
    startup::restart,
};
use crate::{
    client::ring::{self, RingMaps},
    config::Node,
    local::{ClusterPaths, launch::wait_until_serving},
    processes::{
        fleet::{Fleet, POLL_INTERVAL, TestNode},
        launcher::NodePorts,
    },
};
use simpledynamo_actors::{
    harness::{Rng, ms},
    messages::{ChangeRing, RingError},
};
use simpledynamo_protocol::ring::{NodeId, Ring, change::RingChange, map};
use std::{ops::Range, path::PathBuf, time::Duration};
use tokio::time::sleep;

/// The time for which a change runs before the next kill.
const KILL_INTERVAL: Range<Duration> = ms(0)..ms(600);
const MAP_INTERVAL: Duration = ms(200);

/// A node that joins during the run. Its process ends with it.
struct ExtraNode {
    paths: ClusterPaths,
    program: PathBuf,
    launched: TestNode,
    _ports: NodePorts,
}

impl ExtraNode {
    async fn join(shared: &TortureState, fleet: &mut Fleet) -> Result<ExtraNode, Failure> {
        let ring = shared.ring.borrow().clone();
        let last = ring.nodes().chain(ring.map().removed.iter().copied()).max();
        let id = NodeId(last.map_or(1, |last| last.0 + 1));
        let ports = NodePorts::reserve()?;
        let [client, peer, http] =
            [&ports.client, &ports.peer, &ports.http].map(|it| it.address.into());
        let node = Node { id, client, peer, http, cluster: None, sentinel: None, tls: None };
        let mut options = ports.options();
        options.push("--join".to_owned());
        let paths =
            ClusterPaths { config: fleet.cluster.file.clone(), data_dir: fleet.dir.join("data") };
        let program = fleet.program.clone();
        let launched = TestNode::launch(&program, &paths, &node, &options)?;
        let extra = ExtraNode { paths, program, launched, _ports: ports };
        fleet
            .until(&format!("node {id} has joined"), wait_until_serving(&shared.cluster, &node))
            .await?;
        Ok(extra)
    }

    fn id(&self) -> NodeId {
        self.launched.node.id
    }

    async fn crash(&mut self, shared: &TortureState, downtime: Duration) -> Result<(), Failure> {
        shared.log(format!("{}: kill", self.id()))?;
        shared.events.count("kills of a node that joins or leaves");
        self.launched.process.0.kill()?;
        self.launched.process.0.wait()?;
        wait(shared, downtime).await;
        self.launched = TestNode::launch(&self.program, &self.paths, &self.launched.node, &[])?;
        Ok(())
    }
}

pub(super) async fn inject(
    shared: &TortureState,
    fleet: &mut Fleet,
    rng: &mut Rng,
) -> Result<(), Failure> {
    run(shared, fleet, rng, RingChange::Rebalance, &mut []).await?;
    let mut first = ExtraNode::join(shared, fleet).await?;
    let add = RingChange::Add { nodes: vec![first.id()], is_forced: false };
    run(shared, fleet, rng, add, &mut [&mut first]).await?;
    let mut second = ExtraNode::join(shared, fleet).await?;
    let replace = RingChange::Replace { old: first.id(), new: second.id(), is_forced: false };
    run(shared, fleet, rng, replace, &mut [&mut second, &mut first]).await?;
    let remove = RingChange::Remove { nodes: vec![second.id()], is_immediate: false };
    run(shared, fleet, rng, remove, &mut [&mut second]).await
}

/// Runs one change to its end. Kills its driver, and then each of `extras`.
async fn run(
    shared: &TortureState,
    fleet: &mut Fleet,
    rng: &mut Rng,
    change: RingChange,
    extras: &mut [&mut ExtraNode],
) -> Result<(), Failure> {
    let request = ChangeRing { change, is_dry_run: false };
    let title = format!("ring {}", ring::arguments(&request).join(" ").to_lowercase());
    shared.log(title.clone())?;
    let epoch = fleet.until(&format!("{title} has begun"), begin(shared, &request)).await??;
    shared.events.count("ring changes");

    wait(shared, rng.span(&KILL_INTERVAL)).await;
    let ring = fleet.until("a node sends the ring map", map_from(shared, epoch)).await?;
    let driver = ring.replicas_of_key(&map::key()).first().copied();
    // If an extra node drives, it is killed below.
    if let Some(node) = shared.cluster.nodes.iter().position(|node| Some(node.id) == driver) {
        shared.fault_started(node, Fault::Kill)?;
        fleet.kill(node)?;
        wait(shared, rng.span(&FAULT_DURATION)).await;
        restart(shared, fleet, node).await?;
        fleet.ready(node).await?;
        shared.fault_ended(node)?;
    }
    for extra in extras {
        wait(shared, rng.span(&KILL_INTERVAL)).await;
        extra.crash(shared, rng.span(&FAULT_DURATION)).await?;
        fleet.until("a killed node is back", is_back(shared, &extra.launched.node)).await?;
        for node in 0..shared.cluster.nodes.len() {
            fleet.ready(node).await?;
        }
    }
    // Each map must follow within the timeout, however long the whole change takes.
    let mut ring = ring;
    while !ring.map().is_at_rest() {
        sleep(MAP_INTERVAL).await;
        ring = fleet.until(&format!("{title} goes on"), map_from(shared, ring.epoch() + 1)).await?;
    }
    shared.ring.replace(ring);
    Ok(())
}

/// Requests a change, and returns the epoch at which it has begun.
async fn begin(shared: &TortureState, request: &ChangeRing) -> Result<u64, Failure> {
    for node in shared.cluster.nodes.iter().cycle() {
        match ring::change(&shared.cluster, node, request).await {
            Ok(plan) => return Ok(plan.progress.epoch),
            Err(RingError::Unavailable(_)) => sleep(POLL_INTERVAL).await,
            Err(RingError::Refused(why) | RingError::Unknown(why)) => {
                return Err(Failure::new(format!("a ring change has failed: {why}")));
            }
        }
    }
    Err(Failure::new("the cluster has no nodes"))
}

/// Waits for a map of at least this epoch.
async fn map_from(shared: &TortureState, epoch: u64) -> Ring {
    loop {
        let newest = RingMaps::fetch(&shared.cluster, &shared.cluster.nodes).await.newest();
        if let Some(ring) = newest.filter(|ring| ring.epoch() >= epoch) {
            return ring;
        }
        sleep(MAP_INTERVAL).await;
    }
}

/// Waits until the node serves, or has been removed.
async fn is_back(shared: &TortureState, node: &Node) {
    let is_removed = async {
        while map_from(shared, 0).await.node(node.id).is_some() {
            sleep(MAP_INTERVAL).await;
        }
    };
    tokio::select! {
        () = wait_until_serving(&shared.cluster, node) => {}
        () = is_removed => {}
    }
}
