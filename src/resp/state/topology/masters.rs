//! The master that the Sentinel port names to a client host, and the event `+switch-master`.
//!
//! Rendezvous hashing assigns each host to one live node, so nodes that see the same peers agree
//! without an election. Every node serves every key: a disagreement only costs a reconnection.

use super::{Topology, reachability::TICK};
use crate::state::{Session, Sessions, session::Port};
use simpledynamo_config::{Address, Node};
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{message::Referral, ring::NodeId};
use std::net::IpAddr;

/// After its start or a partition, a node waits this many ticks for its last peers to answer.
const SETTLING_TICKS: u32 = 15;

/// Nodes of different versions must compute the same score.
fn score(host: IpAddr, node: NodeId) -> u64 {
    let bits = match host {
        IpAddr::V4(host) => host.to_ipv6_mapped().to_bits(),
        IpAddr::V6(host) => host.to_bits(),
    };
    let words = [(bits >> u64::BITS) as u64, bits as u64, node.0.into()];
    words.into_iter().fold(0, |hash, word| splitmix::next(&mut (hash ^ word)))
}

impl Topology {
    /// Returns the reachable, voting nodes. A missed probe does not count, because a switch makes
    /// clients drop their commands in flight.
    fn live_nodes(&self) -> Vec<Node> {
        let mut nodes = self.advertised_peers();
        let is_settling = self.ticks_connected.get() < SETTLING_TICKS
            && nodes.iter().any(|peer| self.reachable(peer.id).is_none());
        if is_settling || self.is_cut_off() || self.is_drained() {
            return Vec::new();
        }
        nodes.retain(|peer| self.reachable(peer.id).is_some_and(|it| it.status.ready));
        nodes.extend(self.votes.get().then_some(self.settings.own));
        nodes
    }

    /// Follows the live nodes, if a majority answers a probe. A node that is losing its peers one
    /// by one would otherwise call their clients to itself.
    pub(crate) async fn refresh_masters(&self) {
        self.refresh_votes().await;
        if self.live_nodes() != *self.masters.borrow() {
            self.probe_peers().await;
            self.masters.replace(if self.is_in_minority() {
                Vec::new()
            } else {
                self.live_nodes()
            });
        }
    }

    pub(crate) fn master_for(&self, session: &Session) -> Option<Node> {
        let host = session.endpoints.client_host();
        self.masters.borrow().iter().max_by_key(|node| score(host, node.id)).copied()
    }

    pub(super) fn master_address(&self, session: &Session) -> Option<Address> {
        Some(self.client_address(&self.master_for(session)?, session))
    }

    /// The master must know the host, to disconnect its clients when it is cut off.
    pub(crate) fn note_master_named(&self, session: &Session, master: &Node) {
        self.refer(vec![master.id], Referral::Master(session.endpoints.client_host()));
        if !session.inbox.is_subscribed() {
            session.activity.master.set(Some(self.client_address(master, session)));
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn publish_master_changes(&self, clients: &Sessions) {
        let mut before: Vec<Node> = Vec::new();
        loop {
            tokio::time::sleep(TICK).await;
            self.refresh_masters().await;
            let masters = self.masters.borrow();
            if masters.is_empty() {
                continue;
            }
            let lost = before.iter().find(|old| masters.iter().all(|node| node.id != old.id));
            for session in clients.borrow().values() {
                if session.endpoints.port == Port::Sentinel && session.inbox.is_subscribed() {
                    self.publish_master(session, lost);
                }
            }
            before.clone_from(&masters);
        }
    }

    /// Publishes a change of the client's master, even one that preceded the subscription. The
    /// loss of any other node is published too: a Sentinel that disagreed may have sent the client
    /// there, and may not live to correct that.
    fn publish_master(&self, session: &Session, lost: Option<&Node>) {
        let Some(master) = self.master_for(session) else { return };
        let new = self.client_address(&master, session);
        let changed = session.activity.master.replace(Some(new)).filter(|old| *old != new);
        if let Some(old) = changed.or_else(|| Some(self.client_address(lost?, session))) {
            self.note_master_named(session, &master);
            let name = &self.settings.name;
            let event = format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port);
            session.inbox.publish(b"+switch-master", event.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_hosts_spread_evenly_and_alike_in_every_version() {
        let mut counts = [0; 5];
        for number in 0..1_000_u16 {
            let [high, low] = number.to_be_bytes();
            for host in
                [IpAddr::from([10, 0, high, low]), [0xfd00, 0, 0, number, 0, 0, 0, 1].into()]
            {
                counts[(0..5).max_by_key(|at| score(host, NodeId(at + 1))).unwrap() as usize] += 1;
            }
        }
        assert_eq!(counts, [416, 383, 390, 411, 400]);
    }
}
