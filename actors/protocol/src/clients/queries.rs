//! Scatter-gather: which peers a query about clients waits for, and for how long.
//!
//! A query waits only for *responsive* peers. A peer that leaves queries unanswered for
//! [`SILENT_TICKS`] ceases to be responsive, so a dead or paused peer delays queries once. It is
//! pinged until it answers.

use crate::{message::QueryId, ring::NodeId};
use std::collections::{BTreeMap, VecDeque};

/// How long a peer may leave all queries unanswered.
pub const SILENT_TICKS: u32 = 5;
/// A peer that is not responsive is pinged at each of this many ticks, and then once in as many.
const PING_TICKS: u32 = 10;

#[derive(Debug, Default)]
struct QueriedPeer {
    is_responsive: bool,
    /// The queries that wait for this peer, oldest first.
    awaited: VecDeque<u64>,
    /// The ticks without an answer.
    silence: u32,
}

#[derive(Debug)]
pub struct PeerQueries {
    incarnation: u64,
    last: u64,
    peers: BTreeMap<NodeId, QueriedPeer>,
    /// The number of peers that each open query waits for.
    open: BTreeMap<u64, usize>,
}

impl PeerQueries {
    #[must_use]
    pub fn new(incarnation: u64, peers: impl Iterator<Item = NodeId>) -> PeerQueries {
        let peers = peers.map(|peer| (peer, QueriedPeer::default())).collect();
        PeerQueries { incarnation, last: 0, peers, open: BTreeMap::new() }
    }

    /// Replaces the set of peers. Adds the queries that waited only for removed ones to `ended`.
    pub fn set_peers(&mut self, peers: impl Iterator<Item = NodeId>, ended: &mut Vec<u64>) {
        let mut old = std::mem::take(&mut self.peers);
        self.peers = peers.map(|peer| (peer, old.remove(&peer).unwrap_or_default())).collect();
        for n in old.into_values().flat_map(|removed| removed.awaited) {
            count_down(&mut self.open, n, ended);
        }
    }

    #[must_use]
    pub fn is_responsive(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.is_responsive)
    }

    /// The id of pings, and of other queries whose answers are not awaited.
    #[must_use]
    pub fn ping_id(&self) -> QueryId {
        QueryId { incarnation: self.incarnation, n: 0 }
    }

    /// Opens a query at those of `peers` that are responsive, and removes the others from `peers`.
    /// Returns `None` if none is left.
    pub fn begin(&mut self, peers: &mut Vec<NodeId>) -> Option<QueryId> {
        self.last += 1;
        peers.retain(|peer| {
            let peer = self.peers.get_mut(peer).filter(|peer| peer.is_responsive);
            peer.map(|peer| peer.awaited.push_back(self.last)).is_some()
        });
        (!peers.is_empty()).then(|| {
            self.open.insert(self.last, peers.len());
            QueryId { incarnation: self.incarnation, n: self.last }
        })
    }

    /// Notes a query from a peer, which shows that the peer is running and can answer queries.
    /// A ping does not: the peer sends pings because it does not hear this node.
    pub fn asked(&mut self, from: NodeId, id: QueryId) {
        match self.peers.get_mut(&from) {
            Some(peer) if !peer.is_responsive => {
                (peer.is_responsive, peer.silence) = (id.n > 0, 0);
            }
            _ => {}
        }
    }

    /// Notes an answer, and adds the queries that have ended to `ended`. Returns whether the answer
    /// was awaited.
    pub fn answered(&mut self, from: NodeId, id: QueryId, ended: &mut Vec<u64>) -> bool {
        let peer = self.peers.get_mut(&from).filter(|_| id.incarnation == self.incarnation);
        let Some(peer) = peer else { return false };
        if id.n == 0 && peer.is_responsive {
            return false;
        }
        (peer.is_responsive, peer.silence) = (true, 0);
        // A peer answers in order, so the earlier queries or their answers are lost.
        let count = peer.awaited.partition_point(|n| *n <= id.n);
        let mut was_awaited = false;
        for n in peer.awaited.drain(..count) {
            was_awaited = n == id.n;
            count_down(&mut self.open, n, ended);
        }
        was_awaited
    }

    /// Adds the queries that have ended to `ended`. Returns the peers to ping.
    pub fn tick(&mut self, ended: &mut Vec<u64>) -> Vec<NodeId> {
        let mut pings = Vec::new();
        for (id, peer) in &mut self.peers {
            if peer.is_responsive && peer.awaited.is_empty() {
                continue;
            }
            peer.silence = peer.silence.wrapping_add(1);
            if peer.is_responsive && peer.silence > SILENT_TICKS {
                (peer.is_responsive, peer.silence) = (false, 0);
                peer.awaited.drain(..).for_each(|n| count_down(&mut self.open, n, ended));
            }
            let is_due = peer.silence < PING_TICKS || peer.silence.is_multiple_of(PING_TICKS);
            if !peer.is_responsive && is_due {
                pings.push(*id);
            }
        }
        pings
    }
}

fn count_down(open: &mut BTreeMap<u64, usize>, n: u64, ended: &mut Vec<u64>) {
    match open.get_mut(&n) {
        Some(left @ 2..) => *left -= 1,
        _ => ended.extend(open.remove(&n).map(|_| n)),
    }
}
