//! Client failover: the addresses that this node advertises, and the disconnection of clients that
//! can fail over when the node is cut off, or is leaving and has no ranges left.
//!
//! An error reply moves no client to another node; only a closed connection does. Most Sentinel
//! clients send `SENTINEL` on one connection and their commands on others, which look like those of
//! any client. The node therefore remembers the hosts that have sent `SENTINEL`, and closes the
//! connections of those hosts, besides those of the cluster and Sentinel ports. Other clients keep
//! their connections and get errors.

use super::{Topology, reachability::TICK};
use crate::state::{Session, Sessions, session::Port};
use simpledynamo_actors::{common::log_limit::LogLimiter, settings::address::Host};
use simpledynamo_config::{Address, Node};
use std::net::{IpAddr, SocketAddr};
use tokio::sync::watch;

/// The most hosts that are remembered. Beyond that, every host counts as a Sentinel client's.
const HOSTS_MAX: usize = 65_536;

/// For how many ticks a cut-off node closes the connections of Sentinel clients' hosts. This covers
/// a client that got the address just before. Later connections are those of other programs.
const CLOSING_TICKS: u32 = 10;
/// The same for the hosts that a Sentinel port has referred here. The other nodes may notice the
/// cut one poll later, and name this node until then.
pub(super) const REFERRED_CLOSING_TICKS: u32 = 25;

#[derive(Clone, Debug)]
pub struct FailoverSettings {
    /// The master name that `SENTINEL MASTERS` lists.
    pub name: String,
    /// This node, with its announced addresses. A reload does not change them.
    pub own: Node,
    /// All nodes, with their current announced addresses.
    pub nodes: watch::Receiver<Vec<Node>>,
}

impl FailoverSettings {
    /// Returns one of `node`'s addresses in a form that a client can connect to. A wildcard becomes
    /// the host of a peer's `peer` address, or for this node the `local` end of the connection.
    pub(crate) fn advertised(&self, node: &Node, address: Address, local: SocketAddr) -> Address {
        let host = match address.is_unspecified() {
            false => address.host,
            true if node.id == self.own.id => Host::Ip(local.ip().to_canonical()),
            true => node.peer.host,
        };
        Address { host, ..address }
    }
}

impl Topology {
    /// Returns the address at which the client of `session` reaches a port of `node`. Every address
    /// that a client is told comes from here.
    pub(crate) fn address(&self, node: &Node, port: Port, session: &Session) -> Option<Address> {
        let address = match port {
            Port::Client => node.client,
            Port::Cluster => node.cluster?,
            Port::Sentinel => node.sentinel?,
        };
        // All Sentinels must give the same answer.
        if session.endpoints.port == Port::Sentinel
            && address.is_unspecified()
            && !node.peer.is_unspecified()
        {
            return Some(Address { host: node.peer.host, ..address });
        }
        Some(self.settings.advertised(node, address, session.endpoints.local))
    }

    pub(crate) fn client_address(&self, node: &Node, session: &Session) -> Address {
        self.address(node, Port::Client, session).unwrap_or(node.client)
    }

    pub(crate) fn note_sentinel_client(&self, session: &Session) {
        self.note_sentinel_host(session.endpoints.client_host(), CLOSING_TICKS);
    }

    pub(super) fn note_sentinel_host(&self, host: IpAddr, ticks: u32) {
        let mut hosts = self.sentinel_hosts.borrow_mut();
        if hosts.len() < HOSTS_MAX {
            hosts.entry(host).and_modify(|known| *known = ticks.max(*known)).or_insert(ticks);
        }
    }

    fn closing_ticks(&self, session: &Session) -> u32 {
        let hosts = self.sentinel_hosts.borrow();
        if hosts.len() >= HOSTS_MAX {
            return REFERRED_CLOSING_TICKS;
        }
        hosts.get(&session.endpoints.client_host()).copied().unwrap_or(0)
    }

    /// Tracks the peers' reachability, and disconnects clients while this node is cut off or
    /// drained.
    pub(crate) async fn watch_peers(&self, clients: &Sessions, log_limit: &LogLimiter) {
        // `None` until the node has reached its peers for the first time.
        let mut ticks_cut_off: Option<u32> = None;
        loop {
            tokio::time::sleep(TICK).await;
            self.notice_stall();
            for peer in self.peer_ids() {
                if let Some(status) = self.node.peers.of(peer) {
                    self.reachability.borrow_mut().tick(peer, status.heard);
                }
            }
            if !self.is_cut_off() && !self.is_drained() {
                ticks_cut_off = Some(0);
                self.ticks_connected.update(|ticks| ticks.saturating_add(1));
                if self.settings.own.cluster.is_some() {
                    self.announce_moved_slots(clients).await;
                }
            } else if let Some(ticks) = ticks_cut_off {
                self.disconnect_failover_clients(clients, log_limit, ticks);
                self.ticks_connected.set(0);
                ticks_cut_off = Some(ticks.saturating_add(1));
            }
        }
    }

    /// Commands in flight get their replies first. A library would otherwise send them again, and a
    /// write with an unknown outcome could be applied twice.
    fn disconnect_failover_clients(
        &self,
        clients: &Sessions,
        log_limit: &LogLimiter,
        ticks_cut_off: u32,
    ) {
        let mut count = 0;
        for session in clients.borrow().values() {
            let can_fail_over = session.endpoints.port != Port::Client
                || session.activity.asked_role.get()
                || ticks_cut_off < self.closing_ticks(session);
            if can_fail_over && !session.inbox.is_closing_gracefully() {
                session.inbox.close_gracefully();
                count += 1;
            }
        }
        if count > 0 {
            log_limit.warn(|| {
                let state = match self.is_drained() {
                    true => "is leaving the cluster",
                    false => "is cut off from a majority of the nodes",
                };
                format!(
                    "this node {state}: closing client connections ({count}), so that their clients \
                     fail over"
                )
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simpledynamo_protocol::ring::NodeId;

    #[test]
    fn wildcard_addresses_are_replaced() {
        let at = |text| Address::read(text).unwrap();
        let node = |id, client, peer| Node {
            id: NodeId(id),
            client: at(client),
            peer: at(peer),
            http: at("0.0.0.0:3"),
            cluster: None,
            sentinel: None,
            tls: None,
        };
        let nodes =
            [node(1, "[::]:1", "[::]:2"), node(2, "0.0.0.0:1", "b:2"), node(3, "c:1", "d:2")];
        let settings = FailoverSettings {
            name: String::new(),
            own: nodes[0],
            nodes: watch::channel(nodes.into()).1,
        };
        let local = "[::ffff:10.0.0.1]:1".parse().unwrap();
        let advertised = nodes.map(|node| settings.advertised(&node, node.client, local));
        assert_eq!(advertised, ["10.0.0.1:1", "b:1", "c:1"].map(at));
    }
}
