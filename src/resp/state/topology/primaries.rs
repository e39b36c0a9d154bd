//! The topology that the cluster port presents: its primaries, their slots, and the part of the
//! keyspace that each of them lists.
//!
//! Each node judges by itself which peers are live, so the nodes' answers may differ for a moment.
//! That is harmless for commands on keys, because every node serves every key.

use super::{ClientMap, Topology, needs_listed_nodes, slots::SlotMap};
use crate::state::{Session, Sessions, session::Port};
use simpledynamo_actors::{
    common::peer_status::PeerStatus,
    messages::{AskStatus, Phase, ProbePeers},
};
use simpledynamo_config::Address;
use simpledynamo_data::{
    common::splitmix,
    frame::{Frame, Protocol},
    value::placement::{Placement, hash_slot},
};
use simpledynamo_protocol::{
    message::Referral,
    ring::{NodeId, RangeId, Ring},
};
use std::{collections::BTreeSet, net::IpAddr, time::Duration};
use tokio::time::Instant;

/// A peer whose last report is younger than this is not probed.
const FRESH: Duration = Duration::from_millis(100);
/// A probe waits for at most 0.4 s, in steps that grow by this much. ioredis gives `CLUSTER SLOTS`
/// one second.
const PROBE_STEP: Duration = Duration::from_millis(1);
const PROBE_STEPS: u32 = 27;
/// The primaries divide the ring in 2 to the power of this many parts, each of whole slots.
const PART_BITS: u32 = 5;
/// The most client hosts whose slot maps are remembered.
const HOST_MAPS_MAX: usize = 4_096;

impl Topology {
    /// Polls the peers, and notes those that do not answer. A client asks for the topology right
    /// after it has lost a node, which is before the periodic polls would notice.
    pub(crate) async fn probe_peers(&self) {
        self.refresh_votes().await;
        let began = Instant::now();
        let awaited = || {
            let reports = self.peer_ids().filter_map(|id| Some((id, self.responsive(id)?.heard)));
            reports.filter(|(_, heard)| *heard + FRESH < began).collect::<Vec<_>>()
        };
        if awaited().is_empty() {
            return;
        }
        self.node.probe.do_send(ProbePeers);
        // The wait is counted in steps, so that a stall of this node does not use it up.
        for step in 1..=PROBE_STEPS {
            tokio::time::sleep(PROBE_STEP * step).await;
            if awaited().is_empty() {
                return;
            }
        }
        let missed = awaited();
        self.missed.borrow_mut().extend(missed);
    }

    /// Returns a reachable peer's last report, unless the peer has missed a probe since.
    fn responsive(&self, peer: NodeId) -> Option<PeerStatus> {
        let missed = self.missed.borrow();
        self.reachable(peer).filter(|status| missed.get(&peer) != Some(&status.heard))
    }

    /// Whether this node must not describe the cluster. A client would replace its list of nodes
    /// with the minority, and could not leave it again.
    pub(crate) fn is_in_minority(&self) -> bool {
        self.is_majority(|peer| self.responsive(peer).is_none())
    }

    pub(super) async fn refresh_votes(&self) {
        if !self.votes.get()
            && let Ok(status) = self.node.status.send(AskStatus).await
        {
            self.votes.set(status.phase == Phase::Serving);
        }
    }

    /// Returns the nodes that have a cluster port, sorted by id.
    pub(crate) fn cluster_nodes(&self) -> Vec<NodeId> {
        let nodes = self.advertised_peers().into_iter().chain([self.settings.own]);
        let mut ids: Vec<_> = nodes.filter(|it| it.cluster.is_some()).map(|it| it.id).collect();
        ids.sort();
        ids
    }

    /// Returns the responsive, voting nodes with a cluster port, or this node if there is none.
    pub(crate) fn primaries(&self) -> Vec<NodeId> {
        let me = self.me;
        let mut live = self.cluster_nodes();
        live.retain(|id| match *id == me {
            true => self.votes.get(),
            false => self.responsive(*id).is_some_and(|peer| peer.status.ready),
        });
        if live.is_empty() { vec![me] } else { live }
    }

    pub(crate) fn slot_map(&self) -> SlotMap {
        let ring = self.ring();
        match ring.map().placement {
            Placement::Slots => SlotMap::of_ring(&ring, &self.primaries()),
            Placement::Sha1 => SlotMap::new(&self.cluster_nodes(), &self.primaries()),
        }
    }

    /// Returns a node's cluster address for the client of `session`.
    pub(crate) fn cluster_address(&self, id: NodeId, session: &Session) -> Option<Address> {
        let settings = &self.settings;
        let nodes = settings.nodes.borrow();
        let node = *[&settings.own].into_iter().chain(&*nodes).find(|node| node.id == id)?;
        self.address(&node, Port::Cluster, session)
    }

    /// Returns the ranges of the ring whose keys this node lists on its cluster port. The primaries
    /// together list each key once. With `asked`, those primaries and this node do so.
    ///
    /// In a ring that has never changed, a range belongs to the first primary at or after its owner.
    /// Otherwise rendezvous hashing decides, so that a move changes no scan that is under way.
    pub(crate) fn led_ranges(&self, ring: &Ring, asked: Option<&BTreeSet<NodeId>>) -> Vec<RangeId> {
        // Clients do not ask a primary without slots.
        let mut primaries = self.slot_map().primaries();
        primaries.retain(|node| *node == self.me || asked.is_none_or(|it| it.contains(node)));
        let leader = |range: RangeId| {
            if ring.is_classic() {
                let mut successors = ring.nodes().chain(ring.nodes()).skip(usize::from(range.0));
                return successors.find(|node| primaries.contains(node));
            }
            let part = ring.range(range).upto.prefix() >> (u64::BITS - PART_BITS);
            let score =
                |node: &NodeId| splitmix::next(&mut (part << u32::BITS | u64::from(node.0)));
            primaries.iter().copied().max_by_key(score)
        };
        ring.ranges().filter(|range| leader(*range) == Some(self.me)).collect()
    }

    pub(crate) fn is_primary_of(&self, key: &[u8]) -> bool {
        self.announced.borrow().primary_of(hash_slot(key)) == Some(self.me)
    }

    /// Tells the primaries which slot map a host has read: its clients may connect much later.
    pub(crate) fn note_map_read(&self, session: &Session, clients: &Sessions) {
        let primaries = Vec::from_iter(self.slot_map().primaries());
        let host = session.endpoints.client_host();
        self.mark_stale(clients, host, &primaries);
        self.refer(primaries.clone(), Referral::Primaries(host, primaries));
    }

    /// Marks the open connections of a host whose slot map lacks a primary. This node may not have
    /// noticed a short absence itself.
    pub(crate) fn mark_stale(&self, clients: &Sessions, host: IpAddr, read: &[NodeId]) {
        let current = self.announced.borrow().primaries();
        let read = BTreeSet::from_iter(read.iter().copied().chain([self.me]));
        if read.is_superset(&current) {
            return;
        }
        for session in clients.borrow().values() {
            if session.endpoints.is_cluster_port() && session.endpoints.client_host() == host {
                let mut map = session.activity.slot_map.borrow_mut();
                map.follow(&read);
                map.follow(&current);
            }
        }
    }

    pub(super) fn note_host_map(&self, host: IpAddr, primaries: Vec<NodeId>) {
        let omitted = self.peer_ids().filter(|peer| !primaries.contains(peer));
        self.omitted
            .borrow_mut()
            .extend(omitted.filter_map(|it| Some((it, self.reachable(it)?.heard))));
        let mut maps = self.host_maps.borrow_mut();
        if maps.len() >= HOST_MAPS_MAX && !maps.contains_key(&host) {
            maps.pop_first();
        }
        maps.insert(host, [primaries, self.cluster_nodes()]);
    }

    /// Estimates the slot map of a client that has just connected.
    pub(super) fn client_map(&self, session: &Session) -> ClientMap {
        let current = self.slot_map().primaries();
        let read = self.host_maps.borrow().get(&session.endpoints.client_host()).cloned();
        let [known, listed] =
            read.unwrap_or_else(|| [Vec::from_iter(current.clone()), self.cluster_nodes()]);
        let mut map = ClientMap::new(known.into_iter().chain([self.me]).collect());
        map.listed.extend(listed);
        map.follow(&current);
        map
    }

    /// Returns the address of a slot's primary, if a command on the slot must go there.
    pub(crate) fn redirection(&self, session: &Session, slot: u16) -> Option<Address> {
        let primary = self.announced.borrow().primary_of(slot)?;
        let peer = Some(primary).filter(|id| *id != self.me && self.responsive(*id).is_some());
        let mut map = session.activity.slot_map.borrow_mut();
        let stays_stale = needs_listed_nodes(&session.lib_name) && map.has_unlisted_primary();
        let peer = peer.filter(|peer| !stays_stale || map.listed.contains(peer));
        // At another primary, the transaction would run without its watches.
        let is_bound =
            session.in_transaction() || session.transaction.watched.borrow().is_requested.get();
        // Another node may have noticed the primary's death first.
        let heard = self.reachable(primary).map(|status| status.heard);
        let may_be_dead = self.omitted.borrow().get(&primary) == heard.as_ref();
        if peer.is_some_and(|peer| {
            self.is_undisputed(peer, slot) && map.redirects_to(peer, is_bound || may_be_dead)
        }) {
            return self.cluster_address(primary, session);
        }
        if !session.in_transaction() && !stays_stale {
            map.served(slot, Instant::now());
        }
        None
    }

    /// Two nodes may divide the slots of a dead one differently, and would redirect to each other.
    fn is_undisputed(&self, primary: NodeId, slot: u16) -> bool {
        self.ring().map().placement == Placement::Slots || {
            let all = self.cluster_nodes();
            SlotMap::new(&all, &all).primary_of(slot) == Some(primary)
        }
    }

    /// If slots have moved since the last call, updates each cluster connection's [`ClientMap`], and
    /// pushes `SMIGRATED` to the clients that asked for it.
    pub(super) async fn announce_moved_slots(&self, clients: &Sessions) {
        self.refresh_votes().await;
        let next = self.slot_map();
        let moves = self.announced.borrow().moves(&next);
        if next != *self.announced.borrow() {
            let primaries = next.primaries();
            for session in clients.borrow().values().filter(|it| it.endpoints.is_cluster_port()) {
                session.activity.slot_map.borrow_mut().follow(&primaries);
            }
        }
        self.announced.replace(next);
        if moves.is_empty() {
            return;
        }
        // Clients ignore a notification whose id they have seen, also from an earlier process.
        let id = Frame::count(self.clock.wall());
        for session in clients.borrow().values() {
            if !session.wants_slot_moves || session.protocol != Protocol::Resp3 {
                continue;
            }
            let address = |id| Some(Frame::text(self.cluster_address(id, session)?.to_string()));
            let entries = moves.iter().filter_map(|(slots, from, to)| {
                let slots = Frame::text(format!("{}-{}", slots.start, slots.end - 1));
                Some(Frame::Array(vec![address(*from)?, address(*to)?, slots]))
            });
            let entries = Frame::Array(entries.collect());
            session.inbox.put(Frame::Push(vec![Frame::text("SMIGRATED"), id.clone(), entries]));
        }
    }
}
