//! Failure detection: which peers are suspected to be down. Only timeouts count as evidence, never
//! broken connections.
//!
//! A node becomes suspected when a request to it times out and it has answered nothing since that
//! request was sent. Any response makes it trusted again. A suspected node is probed, so that its
//! recovery is noticed without traffic. A false suspicion costs only a new ballot at another
//! coordinator, never safety. With long enough timeouts this is an eventually perfect detector
//! (Chandra & Toueg, 1996), which is all that the register needs.

use crate::{ring::NodeId, time::Time};
use std::{collections::BTreeMap, time::Duration};

pub const PROBE_EVERY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct PeerLiveness {
    heard: Option<Time>,
    suspected: Option<Time>,
    probed: Option<Time>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LivenessChange {
    Suspected(NodeId),
    /// The node is trusted again, after being suspected for this long.
    Trusted(NodeId, Duration),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Suspicion {
    peers: BTreeMap<NodeId, PeerLiveness>,
}

impl Suspicion {
    #[must_use]
    pub fn new(peers: impl IntoIterator<Item = NodeId>) -> Suspicion {
        Suspicion { peers: peers.into_iter().map(|id| (id, PeerLiveness::default())).collect() }
    }

    /// Replaces the set of peers. New ones are trusted. Returns the suspected nodes that have left.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        let mut old = std::mem::take(&mut self.peers);
        self.peers =
            peers.into_iter().map(|id| (id, old.remove(&id).unwrap_or_default())).collect();
        old.into_iter().filter(|(_, peer)| peer.suspected.is_some()).map(|(id, _)| id).collect()
    }

    /// Suspects `node` after a timeout, unless it has responded since the request was `sent`.
    pub fn timed_out(&mut self, now: Time, node: NodeId, sent: Time) -> Option<LivenessChange> {
        let peer = self.peers.get_mut(&node)?;
        if peer.suspected.is_some() || peer.heard.is_some_and(|heard| heard >= sent) {
            return None;
        }
        peer.suspected = Some(now);
        Some(LivenessChange::Suspected(node))
    }

    pub fn heard(&mut self, now: Time, node: NodeId) -> Option<LivenessChange> {
        let peer = self.peers.get_mut(&node)?;
        peer.heard = Some(now);
        let since = peer.suspected.take()?;
        peer.probed = None;
        Some(LivenessChange::Trusted(node, now.since(since)))
    }

    #[must_use]
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspected.is_some())
    }

    /// Returns the suspected nodes to probe now, each at most once per [`PROBE_EVERY`].
    pub fn due(&mut self, now: Time) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (id, peer) in &mut self.peers {
            let waited = peer.probed.is_none_or(|probed| now.since(probed) >= PROBE_EVERY);
            if peer.suspected.is_some() && waited {
                peer.probed = Some(now);
                due.push(*id);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(5554);

    fn ms(ms: u64) -> Time {
        Time(ms * 1000)
    }

    #[test]
    fn a_timeout_without_any_response_causes_suspicion() {
        let mut detector = Suspicion::new([A]);
        assert_eq!(detector.timed_out(ms(100), A, ms(0)), Some(LivenessChange::Suspected(A)));
        assert!(detector.is_suspected(A));
        assert_eq!(detector.timed_out(ms(120), A, ms(20)), None, "suspected once");
    }

    #[test]
    fn a_node_that_answers_other_requests_is_not_suspected() {
        let mut detector = Suspicion::new([A]);
        assert_eq!(detector.heard(ms(50), A), None);
        assert_eq!(detector.timed_out(ms(100), A, ms(0)), None);
        assert!(!detector.is_suspected(A));
    }

    #[test]
    fn a_response_ends_the_suspicion_and_reports_its_duration() {
        let mut detector = Suspicion::new([A]);
        detector.timed_out(ms(100), A, ms(0));
        let change = detector.heard(ms(700), A);
        assert_eq!(change, Some(LivenessChange::Trusted(A, Duration::from_millis(600))));
        assert!(!detector.is_suspected(A));
    }

    #[test]
    fn only_suspected_nodes_are_probed_once_per_interval() {
        let mut detector = Suspicion::new([A, NodeId(5556)]);
        assert!(detector.due(ms(0)).is_empty());
        detector.timed_out(ms(100), A, ms(0));
        assert_eq!(detector.due(ms(100)), [A]);
        assert!(detector.due(ms(150)).is_empty());
        assert_eq!(detector.due(ms(200)), [A]);
    }
}
