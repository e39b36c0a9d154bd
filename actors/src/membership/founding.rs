//! Founding: chooses the cluster's [founding id](simpledynamo_protocol::node::founding), and
//! announces it to the peers that connected before it existed.

use super::Membership;
use simpledynamo_protocol::node::founding::PeerFounding;

impl Membership {
    /// Chooses the id if that is this node's turn. The id of its store is random enough.
    pub(super) fn choose_founding(&self) {
        let is_due = self.exchange.peers().foundings().is_chosen_by(&self.ring, self.own.id);
        if !is_due || !self.identity().is_member() {
            return;
        }
        // The peers that this node has met define the founding, so even a newcomer keeps them.
        let adopted = self.identity().adopt_founding(self.own.store, false);
        if let Err(error) = adopted {
            return self.fatal.store(&error);
        }
        log::info!("the cluster's founding id is {:016x}", self.own.store);
        self.exchange.peers().foundings().own = Some(self.own.store);
        self.announce_founding();
    }

    pub(super) fn announce_founding(&self) {
        let table = self.exchange.peers().foundings();
        if table.own.is_some() {
            let pending = table.with(&self.ring, PeerFounding::Pending).into_iter();
            let connected = pending.filter(|peer| self.deps.bridge.identity(*peer).is_some());
            connected.for_each(|peer| self.deps.bridge.announce_founding(peer));
        }
    }
}
