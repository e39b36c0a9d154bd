//! Read leases on the catalog: the cluster's users, settings, scripts and functions.
//!
//! A node serves clients from its cached catalog only while it has a lease. A lease is measured from
//! a request, not from the response, so a pause or a delayed message can only shorten it. A version
//! is *settled* when every peer has confirmed it, or when all leases from before it have expired.
//! The lease of a peer has expired if no confirming node has heard from it for a lease's duration.
//!
//! Reports replace reads and waits only among nodes that agree on the set of nodes, and only once
//! no removed node can take part any more. `docs/protocol/catalog.md` has the rules.

use crate::{
    ring::{NodeId, Ring},
    time::WallMillis,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The duration of a lease.
pub const LEASE_MILLIS: u64 = 2_000;
/// How long a change waits for a silent node. The margin allows its clock to run 5 % slower.
pub const EXPIRY_MILLIS: u64 = LEASE_MILLIS + LEASE_MILLIS / 16;
/// The interval of reports. A report's echo is up to two intervals old when it is replaced.
pub const REPORT_MILLIS: u64 = LEASE_MILLIS / 5;
/// The time within which a running node has sent a report.
const SILENCE_MILLIS: u64 = LEASE_MILLIS / 2;
/// How long a node still serves the requests of a peer whose removal it has learned.
pub const FAREWELL_MILLIS: u64 = 2_000;
/// The time after a removal at which this node has stopped serving the removed node, and every
/// lease that it has helped that node to get has expired. It allows the farewell to end late.
pub const REMOVAL_MILLIS: u64 = FAREWELL_MILLIS + FAREWELL_MILLIS / 2 + EXPIRY_MILLIS;

/// A time of a node's steady clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SentAt {
    /// Distinguishes the processes of one node, whose clocks are unrelated.
    process: u64,
    steady: WallMillis,
}

/// A node's periodic report to all peers. It is both a request and a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogReport {
    /// The sender.
    pub node: NodeId,
    /// The version that is in force at the sender. 0 if it has no catalog.
    pub version: u64,
    /// Whether the sender waits for a response.
    pub is_urgent: bool,
    /// Whether the sender's catalog has users.
    has_users: bool,
    /// The newest version that the sender knows to be settled.
    settled: u64,
    sent: SentAt,
    /// The `sent` of each peer's latest report.
    echoes: BTreeMap<NodeId, SentAt>,
    /// The [generation](generation_of) of the sender's set of nodes.
    generation: u64,
    /// Whether the sender has yet to make a [required read](CatalogLease::require_read).
    owes_read: bool,
    /// The peers that were [silent](CatalogLease::observe) after the echoed reports had arrived.
    silent: BTreeSet<NodeId>,
}

/// A number that grows with each join and each removal, but not when ranges move. 0 at epoch 0.
#[must_use]
pub fn generation_of(ring: &Ring) -> u64 {
    let count = ring.nodes().len() + 2 * ring.map().removed.len();
    if ring.epoch() == 0 { 0 } else { count as u64 }
}

/// The count of a peer's traffic, and the time at which the node first observed that count.
#[derive(Clone, Copy, Debug)]
struct LastHeard {
    received: u64,
    at: WallMillis,
}

/// One node's lease, and the latest report of each peer.
#[derive(Clone, Debug)]
pub struct CatalogLease {
    me: NodeId,
    process: u64,
    version: u64,
    has_users: bool,
    settled: u64,
    until: WallMillis,
    /// The first and the last tick since the node started or resumed.
    running: Option<(WallMillis, WallMillis)>,
    peers: BTreeMap<NodeId, Option<CatalogReport>>,
    generation: u64,
    /// The number of removed nodes.
    removals: usize,
    /// The earliest time at which the required read may begin.
    read_due: Option<WallMillis>,
    heard: BTreeMap<NodeId, LastHeard>,
    /// The time of the last [observation](CatalogLease::observe).
    observed: WallMillis,
    /// The silent peers at that time. Empty if a report has arrived since.
    silent: BTreeSet<NodeId>,
}

impl CatalogLease {
    /// Creates an expired lease. `process` must differ at each start of the node.
    #[must_use]
    pub fn new(me: NodeId, process: u64, nodes: impl Iterator<Item = NodeId>) -> CatalogLease {
        CatalogLease {
            me,
            process,
            version: 0,
            has_users: false,
            settled: 0,
            until: 0,
            running: None,
            peers: nodes.filter(|node| *node != me).map(|node| (node, None)).collect(),
            generation: 0,
            removals: 0,
            read_due: None,
            heard: BTreeMap::new(),
            observed: 0,
            silent: BTreeSet::new(),
        }
    }

    /// Creates the expired lease of a node that starts with `ring`.
    #[must_use]
    pub fn start(now: WallMillis, me: NodeId, process: u64, ring: &Ring) -> CatalogLease {
        let mut lease = CatalogLease::new(me, process, ring.nodes());
        // The node may have made a change before its restart, and store none of the copies.
        if !ring.is_classic() {
            lease.require_read(now);
        }
        lease.follow(now, ring);
        lease
    }

    /// Adopts the nodes of the node's current ring map. Call this before any other use.
    pub fn follow(&mut self, now: WallMillis, ring: &Ring) {
        if generation_of(ring) != self.generation {
            self.set_nodes(generation_of(ring), ring.nodes());
        }
        let removals = ring.map().removed.len();
        if std::mem::replace(&mut self.removals, removals) != removals {
            self.require_read(now.saturating_add(REMOVAL_MILLIS));
        }
    }

    /// Replaces the set of nodes.
    pub fn set_nodes(&mut self, generation: u64, nodes: impl Iterator<Item = NodeId>) {
        let (mut old, peers) = (std::mem::take(&mut self.peers), nodes.filter(|it| *it != self.me));
        self.peers = peers.map(|node| (node, old.remove(&node).flatten())).collect();
        self.heard.retain(|node, _| self.peers.contains_key(node));
        self.generation = generation;
    }

    /// Makes this node's reports, and those that it receives, renew and confirm nothing until it
    /// has made a read that begins at `due` or later.
    pub fn require_read(&mut self, due: WallMillis) {
        self.read_due = self.read_due.max(Some(due));
    }

    /// Whether the [required read](CatalogLease::require_read) can be made now.
    #[must_use]
    pub fn is_read_due(&self, now: WallMillis) -> bool {
        self.read_due.is_some_and(|due| due <= now)
    }

    /// The time that is left of the lease, in milliseconds. 0 if it has expired.
    #[must_use]
    pub fn remaining(&self, now: WallMillis) -> u64 {
        self.until.saturating_sub(now)
    }

    /// Whether a peer has reported a newer version than this node has in force.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.reports().any(|report| report.version > self.version)
    }

    /// Notes that this node has put `version` in force.
    pub fn applied(&mut self, version: u64, has_users: bool) {
        self.version = self.version.max(version);
        self.has_users |= has_users;
    }

    /// Whether this node's catalog or that of a peer has users.
    #[must_use]
    pub fn knows_of_users(&self) -> bool {
        self.has_users || self.reports().any(|report| report.has_users)
    }

    /// Notes that the node runs. Call this every [`REPORT_MILLIS`].
    pub fn tick(&mut self, now: WallMillis) {
        let unpaused = self.running.filter(|(_, last)| now < last.saturating_add(SILENCE_MILLIS));
        // A pause may also have prolonged the farewell.
        if unpaused.is_none() && self.read_due.is_some() && self.removals > 0 {
            self.require_read(now.saturating_add(REMOVAL_MILLIS));
        }
        self.running = Some((unpaused.map_or(now, |(first, _)| first), now));
    }

    /// For how many more milliseconds the node may assume, without a lease, that the cluster has no
    /// users. After a start or a pause, its peers first get the time to report otherwise.
    #[must_use]
    pub fn remaining_without_users(&self, now: WallMillis) -> u64 {
        match self.running {
            Some((first, last)) if last >= first + SILENCE_MILLIS && !self.knows_of_users() => {
                (last + SILENCE_MILLIS).saturating_sub(now)
            }
            Some(_) | None => 0,
        }
    }

    /// Renews the lease after a quorum read that began at `began` and found `version`.
    pub fn renew_by_read(&mut self, began: WallMillis, version: u64) {
        if version <= self.version {
            self.until = self.until.max(began.saturating_add(LEASE_MILLIS));
            self.read_due.take_if(|due| *due <= began);
        }
    }

    /// Renews the lease if *all* peers have responded without a newer version. Any one of them may
    /// be making a change.
    pub fn renew_by_reports(&mut self, now: WallMillis) {
        let oldest = self.peers.values().try_fold(now, |oldest, latest| {
            let report = latest.as_ref().filter(|it| it.version <= self.version)?;
            Some(oldest.min(self.echo_in(report)?))
        });
        if let Some(oldest) = oldest.filter(|_| self.read_due.is_none()) {
            self.until = self.until.max(oldest.saturating_add(LEASE_MILLIS));
        }
    }

    /// Finds the *silent* peers, from which this process has received nothing for
    /// [`EXPIRY_MILLIS`]. Call this just before [`report`](Self::report) and
    /// [`try_settle`](Self::try_settle), which otherwise take no peer for silent.
    ///
    /// `received` has a count for each peer, which grows before any of its messages is handled.
    /// It must be read before `now`, so that a pause between the two readings shortens a silence.
    pub fn observe(&mut self, now: WallMillis, received: &BTreeMap<NodeId, u64>) {
        self.observed = now;
        self.silent.clear();
        for peer in self.peers.keys() {
            let current = LastHeard { received: received.get(peer).copied().unwrap_or(0), at: now };
            let heard = self.heard.entry(*peer).or_insert(current);
            debug_assert!(heard.received <= current.received, "the count of {peer} has fallen");
            if heard.received != current.received {
                *heard = current;
            }
            if now >= heard.at.saturating_add(EXPIRY_MILLIS) {
                self.silent.insert(*peer);
            }
        }
    }

    /// Builds this node's next report.
    #[must_use]
    pub fn report(&self, now: WallMillis, is_urgent: bool) -> CatalogReport {
        CatalogReport {
            node: self.me,
            version: self.version,
            is_urgent,
            has_users: self.has_users,
            settled: self.settled,
            sent: SentAt { process: self.process, steady: now },
            echoes: self.reports().map(|report| (report.node, report.sent)).collect(),
            generation: self.generation,
            owes_read: self.read_due.is_some(),
            silent: self.silent.clone(),
        }
    }

    /// Stores a peer's report.
    pub fn receive(&mut self, report: CatalogReport) {
        if let Some(latest) = self.peers.get_mut(&report.node) {
            self.settled = self.settled.max(report.settled);
            *latest = Some(report);
            // The echo of this report must not vouch for an earlier observation.
            self.silent.clear();
        }
    }

    /// Whether `version` is known to be in force at every node that has a lease, now and later.
    #[must_use]
    pub fn is_settled(&self, version: u64) -> bool {
        version <= self.settled
    }

    /// Settles `version`, whose copies were all stored at `stored`, unless a peer may still serve
    /// an older one. Returns whether it is settled.
    ///
    /// A peer's response to an earlier report does not count: the peer may have restarted since,
    /// and then have read an old copy.
    ///
    /// A peer need not confirm if it is silent at this node and at every peer that confirms. Its
    /// old lease has then expired, and a new one needs a request that arrives after `stored`.
    pub fn try_settle(&mut self, now: WallMillis, version: u64, stored: WallMillis) -> bool {
        let confirms = |report: &CatalogReport| {
            report.version >= version && self.echo_in(report).is_some_and(|sent| sent >= stored)
        };
        // A time equal to `stored` may be a fraction of a millisecond before the last copy.
        let has_expired = |peer: &NodeId| {
            let agrees = |report: &CatalogReport| {
                report.silent.contains(peer) && self.echo_in(report) > Some(stored)
            };
            self.silent.contains(peer)
                && self.observed > stored
                && self.reports().filter(|report| confirms(report)).all(agrees)
        };
        let is_confirmed = self.read_due.is_none()
            && self
                .peers
                .iter()
                .all(|(peer, latest)| latest.as_ref().is_some_and(confirms) || has_expired(peer));
        if is_confirmed || now >= stored.saturating_add(EXPIRY_MILLIS) {
            self.settled = self.settled.max(version);
        }
        self.is_settled(version)
    }

    fn reports(&self) -> impl Iterator<Item = &CatalogReport> {
        self.peers.values().flatten()
    }

    /// When this process sent the report to which `report` responds. `None` if `report` does not
    /// count, because its sender may serve a node that is no peer of this one.
    fn echo_in(&self, report: &CatalogReport) -> Option<WallMillis> {
        if report.generation != self.generation || report.owes_read {
            return None;
        }
        report.echoes.get(&self.me).filter(|it| it.process == self.process).map(|it| it.steady)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32) -> CatalogLease {
        CatalogLease::new(NodeId(id), 0, (1..=3).map(NodeId))
    }

    /// `asker` sends a report at `now`, and receives the response of `peer`.
    fn ask(asker: &mut CatalogLease, now: u64, peer: &mut CatalogLease) {
        peer.receive(asker.report(now, true));
        asker.receive(peer.report(0, false));
    }

    #[test]
    fn a_lease_needs_all_peers_and_is_measured_from_the_oldest_request() {
        let mut me = node(1);
        ask(&mut me, 100, &mut node(2));
        me.renew_by_reports(100);
        assert_eq!(me.remaining(100), 0);
        ask(&mut me, 300, &mut node(3));
        me.renew_by_reports(1_000);
        assert_eq!(me.remaining(1_000), LEASE_MILLIS - 900);
    }

    #[test]
    fn the_encoding_of_a_report_is_stable() {
        let bytes = postcard::to_vec(&node(1).report(5, true)).unwrap();
        assert_eq!(bytes, [1, 0, 1, 0, 0, 0, 5, 0, 0, 0, 0]);
    }

    /// The time at which the copies of version 7 are stored in [`settles`].
    const STORED: u64 = 9_000;

    /// Whether node 1 of five settles a version that nodes 2 and 3 confirm. Every node has last
    /// heard from nodes 4 and 5 at time 0. `respond` gives the response of node 3.
    fn settles(asked: u64, respond: impl Fn(&mut CatalogLease) -> CatalogReport) -> bool {
        let [mut writer, mut second, mut third] = [1, 2, 3].map(|id| {
            let mut lease = CatalogLease::new(NodeId(id), 0, (1..=5).map(NodeId));
            lease.applied(7, false);
            lease.observe(0, &BTreeMap::new());
            lease
        });
        third.observe(STORED - 1, &heard_from(&[1, 2]));
        second.receive(writer.report(asked, true));
        third.receive(writer.report(asked, true));
        writer.receive(report_after(&mut second, &[1, 3]));
        writer.receive(respond(&mut third));
        writer.observe(STORED + 2, &heard_from(&[2, 3]));
        writer.try_settle(STORED + 2, 7, STORED)
    }

    fn heard_from(peers: &[u32]) -> BTreeMap<NodeId, u64> {
        peers.iter().map(|peer| (NodeId(*peer), 1)).collect()
    }

    fn report_after(lease: &mut CatalogLease, peers: &[u32]) -> CatalogReport {
        lease.observe(STORED + 1, &heard_from(peers));
        lease.report(STORED + 1, false)
    }

    #[test]
    fn a_version_is_settled_early_only_if_the_other_peers_are_silent_at_all_that_confirm() {
        let later = STORED + 1;
        let agree = |third: &mut CatalogLease| report_after(third, &[1, 2]);
        assert!(settles(later, agree));
        assert!(!settles(STORED, agree), "the request may be from before the last copy");
        assert!(!settles(later, |it| report_after(it, &[1, 2, 5])), "node 5 may have read");
        assert!(!settles(later, |it| it.report(later, false)), "the observation is too old");
        assert!(!settles(later, |it| CatalogReport { version: 6, ..agree(it) }));
        assert!(!settles(later, |it| CatalogReport { generation: 6, ..agree(it) }));
        assert!(!settles(later, |it| CatalogReport { owes_read: true, ..agree(it) }));
    }

    #[test]
    fn a_newer_version_renews_nothing_until_it_is_applied() {
        let (mut me, mut writer) = (node(1), node(2));
        writer.applied(7, false);
        ask(&mut me, 100, &mut writer);
        ask(&mut me, 100, &mut node(3));
        me.renew_by_reports(100);
        me.renew_by_read(100, 7);
        assert!(me.is_behind() && me.remaining(100) == 0);
        me.applied(7, false);
        me.renew_by_read(100, 7);
        assert!(!me.is_behind() && me.remaining(100) == LEASE_MILLIS);
    }

    #[test]
    fn a_settled_version_needs_no_second_wait_at_any_node() {
        let (mut writer, mut peer) = (node(1), node(2));
        peer.applied(7, false);
        ask(&mut writer, 600, &mut peer);
        assert!(!writer.try_settle(600, 7, 500));
        assert!(writer.try_settle(500 + EXPIRY_MILLIS, 7, 500));
        ask(&mut peer, 0, &mut writer);
        assert!(peer.is_settled(7) && !peer.is_settled(8));
    }

    #[test]
    fn a_start_a_pause_and_a_peer_with_users_each_end_the_assumption_of_no_users() {
        let mut me = node(1);
        let mut run = |from: u64| {
            [0, 1, 2, 3].map(|number| {
                let now = from + number * REPORT_MILLIS;
                me.tick(now);
                me.remaining_without_users(now) > 0
            })
        };
        assert_eq!([run(0), run(9_000)], [[false, false, false, true]; 2]);
        assert_eq!(me.remaining_without_users(20_000), 0, "paused before the next tick");
        let mut peer = node(2);
        peer.applied(1, true);
        ask(&mut me, 10_200, &mut peer);
        assert_eq!(me.remaining_without_users(10_200), 0);
    }
}
