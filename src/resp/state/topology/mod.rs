//! Topology: the nodes that this node reaches, as Sentinel and cluster clients see them.

mod client_map;
mod failover;
mod masters;
mod primaries;
mod reachability;
mod seniority;
pub(crate) mod slots;

pub(crate) use client_map::{ClientMap, needs_listed_nodes};
pub use failover::FailoverSettings;

use super::{Session, session::Port};
use reachability::Reachability;
use seniority::Seniority;
use simpledynamo_actors::{
    common::{clock::Clock, peer_status::PeerStatus},
    messages::{NodeHandle, SendToPeers},
};
use simpledynamo_config::Node;
use simpledynamo_protocol::{
    message::Referral,
    ring::{NodeId, Ring, map::NodeState},
};
use slots::SlotMap;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::IpAddr,
};
use tokio::time::Instant;

pub(crate) struct Topology {
    me: NodeId,
    node: NodeHandle,
    settings: FailoverSettings,
    clock: Clock,
    reachability: RefCell<Reachability>,
    /// For how many ticks a cut-off node closes the connections of each Sentinel client's host.
    sentinel_hosts: RefCell<BTreeMap<IpAddr, u32>>,
    /// The ticks since this node has started, has stalled or was cut off.
    ticks_connected: Cell<u32>,
    /// When this node has last looked for a stall.
    last_active: Cell<Instant>,
    /// The live nodes for the Sentinel port. Empty while this node cannot judge its peers.
    live: RefCell<Vec<Node>>,
    seniority: RefCell<Seniority>,
    /// The primaries and all nodes of the slot map that each client host has read last, at any node.
    host_maps: RefCell<BTreeMap<IpAddr, [Vec<NodeId>; 2]>>,
    /// Whether this node votes. Peers present it as a primary only then.
    votes: Cell<bool>,
    /// The peers that have missed a probe, each with the arrival time of its last report then.
    missed: RefCell<BTreeMap<NodeId, Instant>>,
    /// The same for the peers that a client's slot map has lacked.
    omitted: RefCell<BTreeMap<NodeId, Instant>>,
    /// The slot map at the last tick.
    announced: RefCell<SlotMap>,
}

impl Topology {
    pub(super) fn new(
        me: NodeId,
        node: NodeHandle,
        settings: FailoverSettings,
        clock: Clock,
    ) -> Topology {
        let (reachability, sentinel_hosts, votes, missed, announced) = Default::default();
        Topology {
            me,
            node,
            settings,
            clock,
            reachability,
            sentinel_hosts,
            ticks_connected: Cell::default(),
            last_active: Cell::new(Instant::now()),
            live: RefCell::default(),
            seniority: RefCell::default(),
            host_maps: RefCell::default(),
            votes,
            missed,
            omitted: RefCell::default(),
            announced,
        }
    }

    fn ring(&self) -> Ring {
        self.node.ring.current.get()
    }

    pub(crate) fn peer_ids(&self) -> impl Iterator<Item = NodeId> {
        Vec::from_iter(self.ring().nodes().filter(|id| *id != self.me)).into_iter()
    }

    /// The peers whose clients and subscriptions a listing includes. A cluster client asks each
    /// primary, and combines the answers.
    pub(crate) fn peers_to_list(&self, session: &Session) -> Vec<NodeId> {
        if session.endpoints.is_cluster_port() { Vec::new() } else { self.peer_ids().collect() }
    }

    /// Notes the topology that a new client may have seen.
    pub(crate) fn connection_opened(&self, session: &Session) {
        match session.endpoints.port {
            Port::Client => {}
            Port::Cluster => *session.activity.slot_map.borrow_mut() = self.client_map(session),
            Port::Sentinel => session.activity.master.set(self.master_address(session)),
        }
    }

    /// Sends a referral to `nodes`, which may include this one.
    fn refer(&self, mut nodes: Vec<NodeId>, referral: Referral) {
        if nodes.contains(&self.me) {
            nodes.retain(|node| *node != self.me);
            self.note_referral(referral.clone());
        }
        self.node.clients.send.do_send(SendToPeers(nodes, referral.into()));
    }

    pub(super) fn note_referral(&self, referral: Referral) {
        match referral {
            Referral::Master(host) => {
                self.note_sentinel_host(host, failover::REFERRED_CLOSING_TICKS)
            }
            Referral::Primaries(host, primaries) => self.note_host_map(host, primaries),
        }
    }

    /// Whether this node is removed, or only waits for its clients to leave.
    pub(crate) fn is_drained(&self) -> bool {
        let (ring, me) = (self.ring(), self.me);
        ring.is_drained(me) || ring.map().removed.contains(&me)
    }

    /// The peers to which clients may fail over.
    pub(crate) fn advertised_peers(&self) -> Vec<Node> {
        let (ring, mut nodes) = (self.ring(), self.settings.nodes.borrow().clone());
        nodes.retain(|Node { id, .. }| {
            *id != self.me && ring.node(*id).is_some() && !ring.is_drained(*id)
        });
        nodes
    }

    /// Returns a peer's last report if the peer is reachable.
    pub(crate) fn reachable(&self, peer: NodeId) -> Option<PeerStatus> {
        let reachability = self.reachability.borrow();
        self.node.peers.of(peer).filter(|status| reachability.is_reachable(peer, status.heard))
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_majority(|peer| self.reachable(peer).is_none())
    }

    /// Whether the silent peers are a majority of the nodes. With exactly half, no other node can
    /// be better off, so clients stay. Nodes that have only joined, or are drained, do not count.
    fn is_majority(&self, is_silent: impl Fn(NodeId) -> bool) -> bool {
        let ring = self.ring();
        let members = ring.map().nodes.iter().filter(|node| match node.state {
            NodeState::Joined => false,
            NodeState::Member => true,
            NodeState::Leaving { .. } => !ring.is_drained(node.id),
        });
        let silent = members.clone().filter(|it| it.id != self.me && is_silent(it.id));
        2 * silent.count() > members.count()
    }
}
