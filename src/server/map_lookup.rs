//! Map lookup for an isolated node.
//!
//! Peers send each other the ring map, but only if both maps name both nodes. A node that was down
//! while it was removed, or while all its peers were replaced, therefore asks at the client ports.
//! So does a node that started on an empty directory while no seed was running.

use super::startup::others;
use crate::{
    client::ring::RingMaps,
    config::{Cluster, Node},
};
use actix::Recipient;
use simpledynamo_actors::{
    messages::{AdoptRing, NodeHandle},
    storage::{IdentitySummary, fatal::Fatal},
};
use simpledynamo_protocol::ring::NodeId;
use std::{path::PathBuf, time::Duration};
use tokio::{sync::watch, time::sleep};

/// How often the node checks whether it hears its peers. They report their status every second.
const CHECK_EVERY: Duration = Duration::from_secs(2);

pub(super) struct MapLookup {
    pub(super) me: NodeId,
    pub(super) cluster: watch::Receiver<Cluster>,
    /// The nodes to ask besides those of the node's map.
    pub(super) seeds: Vec<Node>,
    pub(super) node: NodeHandle,
    pub(super) adopt: Recipient<AdoptRing>,
    pub(super) dir: PathBuf,
    pub(super) fatal: Fatal,
}

impl MapLookup {
    pub(super) async fn run(self) {
        loop {
            sleep(CHECK_EVERY).await;
            let cluster = self.cluster.borrow().clone();
            let mut nodes = others(&cluster, self.me);
            let is_heard = |node: &Node| {
                self.node.peers.of(node.id).is_some_and(|it| it.heard.elapsed() < CHECK_EVERY)
            };
            let founding = self.node.peers.foundings().own;
            let is_unused = founding.is_none()
                && IdentitySummary::read(&self.dir).ok().flatten().is_some_and(|it| it.is_unused);
            // Nodes that were removed together still hear each other.
            if !is_unused && 2 * nodes.iter().filter(|node| is_heard(node)).count() > nodes.len() {
                continue;
            }
            nodes.extend(self.seeds.iter().filter(|seed| cluster.node(seed.id).is_err()));
            nodes.retain(|node| !is_heard(node));
            let birth = self.node.ring.current.get().map().birth;
            for (_, ring) in RingMaps::fetch_of(founding, &cluster, &nodes).await.answers {
                if ring.map().birth == birth {
                    self.adopt.do_send(AdoptRing(ring));
                } else if is_unused && ring.epoch() > 0 {
                    return self.fatal.restart("the seeds have a ring map, which this node lacks");
                }
            }
        }
    }
}
