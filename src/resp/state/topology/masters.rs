//! The master that the Sentinel port names to a client host, and the events of its change.
//!
//! Rendezvous hashing gives each host a few candidates, of which the senior live one is its master.
//! Nodes that see the same peers thus agree without an election, and a return moves no host. Every
//! node serves every key: a disagreement only costs a reconnection.

use super::{Topology, reachability::TICK, seniority::View};
use crate::state::{Session, Sessions, session::Port};
use simpledynamo_actors::messages::SendToPeers;
use simpledynamo_config::{Address, Node};
use simpledynamo_data::common::splitmix;
use simpledynamo_protocol::{
    message::{Referral, Returns},
    ring::NodeId,
};
use std::{cmp::Reverse, net::IpAddr, time::Duration};
use tokio::time::Instant;

/// After its start, a stall or a partition, a node waits this many ticks for its last peers.
const SETTLING_TICKS: u32 = 15;
/// The shortest stall for which a peer can miss this node: 1.7 s, less the time between two polls.
const STALL: Duration = Duration::from_millis(700);
/// A node that is first seen within this many ticks has started with the others, and not returned.
const STARTING_TICKS: u32 = 100;
/// An unchanged report is repeated after this many ticks.
const REPORT_TICKS: u32 = 10;
/// With three, a host keeps a candidate while two nodes are dead. With more, the senior node would
/// gather even more hosts.
const CANDIDATES_MAX: usize = 3;

/// Nodes of different versions must compute the same score.
fn score(host: IpAddr, node: NodeId) -> u64 {
    let bits = match host {
        IpAddr::V4(host) => host.to_ipv6_mapped().to_bits(),
        IpAddr::V6(host) => host.to_bits(),
    };
    let words = [(bits >> u64::BITS) as u64, bits as u64, node.0.into()];
    words.into_iter().fold(0, |hash, word| splitmix::next(&mut (hash ^ word)))
}

/// `number` gives a node's seniority, and `None` unless it is live.
fn master_of(
    host: IpAddr,
    all: &[NodeId],
    number: impl Fn(NodeId) -> Option<u64>,
) -> Option<NodeId> {
    let mut ranked = all.to_vec();
    ranked.sort_by_cached_key(|node| Reverse(score(host, *node)));
    let candidates = ranked.iter().take(CANDIDATES_MAX.min(all.len() / 2 + 1));
    let live = |node: &NodeId| Some((*node, number(*node)?));
    let senior = candidates.filter_map(live).min_by_key(|(_, number)| *number);
    senior.or_else(|| ranked.iter().find_map(live)).map(|(node, _)| node)
}

impl Topology {
    fn all_nodes(&self) -> Vec<NodeId> {
        self.advertised_peers().iter().map(|peer| peer.id).chain([self.me]).collect()
    }

    pub(crate) fn note_returns(&self, sentinel: NodeId, report: Returns) {
        self.seniority.borrow_mut().merge(sentinel, report);
    }

    /// Makes this node settle again if it has stalled. A query can run before the first tick after
    /// a stall, so both call this.
    pub(super) fn notice_stall(&self) {
        if self.last_active.replace(Instant::now()).elapsed() >= STALL {
            self.ticks_connected.set(0);
            self.seniority.borrow_mut().resume();
        }
    }

    /// A node that has returned would name itself, until it learns of its absence.
    fn is_settling(&self) -> bool {
        let lacks_report =
            |peer: &Node| peer.sentinel.is_some() && !self.seniority.borrow().has_report(peer.id);
        let is_awaited = |peer: &Node| self.reachable(peer.id).is_none() || lacks_report(peer);
        self.ticks_connected.get() < SETTLING_TICKS
            && self.advertised_peers().iter().any(is_awaited)
    }

    /// Returns the reachable, voting nodes. A missed probe does not count, because a switch makes
    /// clients drop their commands in flight.
    fn live_nodes(&self) -> Vec<Node> {
        if self.is_settling() || self.is_cut_off() || self.is_drained() {
            return Vec::new();
        }
        let mut nodes = self.advertised_peers();
        nodes.retain(|peer| self.reachable(peer.id).is_some_and(|it| it.status.ready));
        nodes.extend(self.votes.get().then_some(self.settings.own));
        nodes
    }

    /// Follows the live nodes, if a majority answers a probe. A node that is losing its peers one
    /// by one would otherwise call their clients to itself.
    async fn refresh_masters(&self) {
        self.refresh_votes().await;
        self.notice_stall();
        if self.live_nodes() != *self.live.borrow() {
            self.probe_peers().await;
            self.notice_stall();
            self.live.replace(if self.is_in_minority() { Vec::new() } else { self.live_nodes() });
        }
        self.update_seniority();
    }

    /// Refreshes the masters for a query, and waits while this node is settling. The wait has its
    /// own limit, because each further stall or partition restarts the settling.
    pub(crate) async fn await_masters(&self) {
        self.refresh_masters().await;
        for _ in 0..2 * SETTLING_TICKS {
            if !self.is_settling() || self.is_cut_off() || self.is_drained() {
                return;
            }
            tokio::time::sleep(TICK).await;
            self.refresh_masters().await;
        }
    }

    fn update_seniority(&self) {
        let live = self.live.borrow();
        if self.is_cut_off() {
            return self.seniority.borrow_mut().cut_off();
        } else if live.is_empty() {
            return;
        }
        self.seniority.borrow_mut().observe(&View {
            me: self.me,
            all: self.all_nodes(),
            live: live.iter().map(|node| node.id).collect(),
            is_starting: self.ticks_connected.get() < STARTING_TICKS,
        });
    }

    /// Returns the nodes that the Sentinel port may name.
    fn masters(&self) -> Vec<Node> {
        let mut nodes = self.live.borrow().clone();
        if !nodes.is_empty() {
            let mut missed = self.advertised_peers();
            missed.retain(|peer| nodes.iter().all(|live| live.id != peer.id));
            nodes.extend(missed.iter().filter(|it| self.seniority.borrow().is_eligible(it.id)));
        }
        nodes
    }

    /// Sends the report to the reachable Sentinels, unless they have got it as `last`. A node that is
    /// cut off misses no peer, and its vote would keep a dead master.
    fn report_returns(&self, last: &mut Option<(Vec<NodeId>, Returns)>) {
        if self.is_cut_off() {
            *last = None;
            return;
        }
        let mut peers = self.advertised_peers();
        peers.retain(|peer| peer.sentinel.is_some() && self.reachable(peer.id).is_some());
        let next = (Vec::from_iter(peers.iter().map(|it| it.id)), self.seniority.borrow().report());
        if last.as_ref() != Some(&next) {
            let (peers, report) = last.insert(next).clone();
            self.node.clients.send.do_send(SendToPeers(peers, report.into()));
        }
    }

    pub(crate) fn master_for(&self, session: &Session) -> Option<Node> {
        let masters = self.masters();
        let seniority = self.seniority.borrow();
        let live = |id| masters.iter().find(|node| node.id == id).copied();
        let number = |id| live(id).map(|_| seniority.number(id));
        live(master_of(session.endpoints.client_host(), &self.all_nodes(), number)?)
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
        let mut reported = None;
        for tick in (0..REPORT_TICKS).cycle() {
            tokio::time::sleep(TICK).await;
            self.seniority.borrow_mut().tick();
            self.refresh_masters().await;
            reported.take_if(|_| tick == 0);
            self.report_returns(&mut reported);
            let masters = self.masters();
            if masters.is_empty() {
                continue;
            }
            let lost = before.iter().find(|old| masters.iter().all(|node| node.id != old.id));
            for session in clients.borrow().values() {
                if session.endpoints.port == Port::Sentinel && session.inbox.is_subscribed() {
                    self.publish_master(session, lost);
                }
            }
            before = masters;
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
            // node-redis notices a paused master only by this event.
            let down = format!("master {name} {} {}", old.host, old.port);
            session.inbox.publish(b"+sdown", down.as_bytes());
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
                counts[master_of(host, &[1, 2, 3, 4, 5].map(NodeId), |_| Some(0)).unwrap().0
                    as usize
                    - 1] += 1;
            }
        }
        assert_eq!(counts, [416, 383, 390, 411, 400]);
    }

    #[test]
    fn a_host_moves_only_when_its_master_dies() {
        let all = [1, 2, 3, 4, 5].map(NodeId);
        let mut numbers = [Some(0); 5];
        let masters = |numbers: [Option<u64>; 5]| {
            let master =
                |it| master_of([10, 0, 0, it].into(), &all, |id| numbers[id.0 as usize - 1]);
            Vec::from_iter((0..50).map(|host| master(host).unwrap()))
        };
        let mut random = 1;
        for step in 1..500 {
            let before = masters(numbers);
            let at = (splitmix::next(&mut random) % 5) as usize;
            let may_die = numbers.iter().flatten().count() > 3;
            numbers[at] = numbers[at].map_or(Some(step), |it| (!may_die).then_some(it));
            for (old, new) in before.into_iter().zip(masters(numbers)) {
                assert_eq!(old != new, numbers[old.0 as usize - 1].is_none(), "step {step}");
            }
        }
    }
}
