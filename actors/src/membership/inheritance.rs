//! Inherited incarnations: a node of a changed ring copies its peers' records of the other nodes.
//!
//! A node that is down while the ring changes may return from an older copy of its directory. The
//! peers that could [detect this](simpledynamo_protocol::node::incarnation) may all have left by
//! then. An inherited record may be outdated, like the record of a node that was down for a long time.

use super::Membership;
use crate::broken::{Rule, is_broken};
use crate::flow::Cause;
use simpledynamo_protocol::{
    message::{AskIncarnations, KnownIncarnations},
    node::founding::{Founding, PeerFounding},
    ring::NodeId,
};

impl Membership {
    /// Asks each peer until it has answered once, because the others may have missed an
    /// incarnation. A node with a new directory asks about all nodes. Any other node asks about
    /// those that it has not met since its start.
    pub(super) fn ask_for_incarnations(&self) {
        if is_broken(Rule::IncarnationsInherited) {
            return;
        }
        let has_met = |peer: &NodeId| self.met.contains_key(peer);
        let nodes =
            Vec::from_iter(self.peers().filter(|it| self.has_new_directory || !has_met(it)));
        if self.ring.epoch() == 0 || nodes.is_empty() {
            return;
        }
        // Records vouch for stores, so they must come from a peer of the same founding.
        let founding = self.identity().founding();
        let is_related = |peer: &NodeId| match founding {
            Founding::Empty => false,
            Founding::Unknown => true,
            Founding::Id(_) => {
                self.exchange.peers().foundings().of(*peer) != Some(PeerFounding::Pending)
            }
        };
        let request = AskIncarnations { nodes }.into();
        for peer in self
            .peers()
            .filter(is_related)
            .filter(|it| has_met(it) && !self.inherited_from.contains(it))
        {
            self.deps.bridge.send(peer, &request, Cause::NONE);
        }
    }

    pub(super) fn send_incarnations(&self, to: NodeId, request: &AskIncarnations) {
        let mut known = self.identity().peers();
        let nodes = request.nodes.iter().filter_map(|node| known.remove_entry(node)).collect();
        self.deps.bridge.send(to, &KnownIncarnations { nodes }.into(), Cause::NONE);
    }

    pub(super) fn inherit_incarnations(&mut self, from: NodeId, known: KnownIncarnations) {
        self.inherited_from.insert(from);
        let inherited = self.identity().inherit(known.nodes);
        if let Err(error) = inherited {
            self.fatal.store(&error);
        }
    }
}
