//! Replica ranks: the order in which the replicas of a key do its work, without the suspected ones.

use crate::{
    broken::{Rule, is_broken},
    common::{admission::AdmissionControl, current_ring::CurrentRing, ordered_watch::OrderedWatch},
    messages::CheckPeer,
};
use actix::Recipient;
use simpledynamo_protocol::{record::Key, ring::NodeId};
use std::{collections::BTreeSet, time::Duration};

/// The least time by which each replica of an entity follows its predecessor in the preference list.
const STAGGER: Duration = Duration::from_millis(250);
/// The most that a wait for admission adds to that, because the predecessor may be dead.
const STAGGER_WAIT_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Replicas {
    pub(crate) me: NodeId,
    pub(crate) ring: CurrentRing,
    pub(crate) suspected: OrderedWatch<BTreeSet<NodeId>>,
    pub(crate) detector: Recipient<CheckPeer>,
    pub(crate) request_timeout: Duration,
    pub(crate) admission: AdmissionControl,
}

/// The number of predecessors for which a replica waits.
pub(super) fn rank(predecessors: &[NodeId], suspected: &BTreeSet<NodeId>) -> u32 {
    let counts = |node: &&NodeId| !suspected.contains(node) || is_broken(Rule::SuspectsHaveNoRank);
    u32::try_from(predecessors.iter().filter(counts).count()).unwrap_or(u32::MAX)
}

impl Replicas {
    /// How much longer each replica waits than its predecessor, which is probably as busy as this node.
    pub(super) fn stagger(&self) -> Duration {
        self.admission.round_trip().patience(STAGGER)
            + self.admission.status().longest_wait.min(STAGGER_WAIT_MAX)
    }

    /// The replicas before this node, which are all of them if it is none.
    pub(super) fn predecessors(&self, key: &Key) -> Vec<NodeId> {
        let ring = self.ring.get();
        ring.replicas_of_key(key).iter().copied().take_while(|node| *node != self.me).collect()
    }

    /// This node's [`rank`], if it is a replica.
    pub(super) fn rank(&self, key: &Key) -> Option<u32> {
        let ring = self.ring.get();
        let replicas = ring.replicas_of_key(key);
        let position = replicas.iter().position(|node| *node == self.me)?;
        Some(rank(replicas.get(..position)?, &self.suspected.borrow()))
    }

    pub(super) fn unsuspected(&self, key: &Key) -> Vec<NodeId> {
        let (ring, suspected) = (self.ring.get(), self.suspected.borrow());
        ring.replicas_of_key(key).iter().copied().filter(|it| !suspected.contains(it)).collect()
    }

    pub(super) fn is_first(&self, key: &Key) -> bool {
        self.ring.get().replicas_of_key(key).first() == Some(&self.me)
    }

    /// Whether most replicas are unsuspected.
    pub(super) fn has_quorum(&self, key: &Key) -> bool {
        let suspected = self.suspected.borrow();
        suspected.is_empty() || {
            let ring = self.ring.get();
            let replicas = ring.replicas_of_key(key);
            2 * replicas.iter().filter(|node| suspected.contains(node)).count() < replicas.len()
        }
    }

    /// Has the detector probe a peer that is late.
    pub(super) fn check(&self, node: NodeId) {
        // Work is also late under overload, when a probe waits behind other messages.
        let timeout = self.admission.round_trip().timeout(self.request_timeout.max(STAGGER));
        if !self.suspected.borrow().contains(&node) {
            self.detector.do_send(CheckPeer { node, timeout });
        }
    }

    /// Must accompany each takeover.
    pub(super) fn check_predecessors(&self, key: &Key) {
        if !is_broken(Rule::TakeoverChecks) {
            self.predecessors(key).into_iter().for_each(|node| self.check(node));
        }
    }
}
