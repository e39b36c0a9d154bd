//! The durable state behind a node's [`FoundingClaim`]: its founding id and its loss notices.

use super::{Hex, Identity, StoreError};
use simpledynamo_protocol::{
    node::founding::{Founding, FoundingClaim},
    ring::NodeId,
};

impl Identity {
    #[must_use]
    pub fn founding(&self) -> Founding {
        self.file.founding()
    }

    /// The claim for `peer`, whose store has the id `store`.
    #[must_use]
    pub fn claim(&self, peer: NodeId, store: u64) -> FoundingClaim {
        let knows_store = self.peer(peer).is_some_and(|known| {
            [known.store, known.latest_store].contains(&store) || known.former.contains(&store)
        });
        let notice = self.file.losses.issued.iter().find(|(node, _)| *node == peer.0);
        let mut others = self.file.losses.issued.iter().filter(|(node, _)| *node != peer.0);
        FoundingClaim {
            founding: self.founding(),
            knows_store,
            loss_notice: notice.map(|(_, id)| id.0),
            relayed: std::array::from_fn(|_| others.next().map(|(node, id)| (NodeId(*node), id.0))),
        }
    }

    /// Persists the founding id. Returns whether the node has forgotten its peers, and must close
    /// its connections: an empty node or a newcomer without an id accepts any peer, so they may be
    /// of another founding. A newcomer is a node that its ring map names as joined, but not added.
    pub fn adopt_founding(&mut self, id: u64, is_newcomer: bool) -> Result<bool, StoreError> {
        let forgets = self.awaits_founding(is_newcomer) && self.file.founding.has_met_unknown;
        self.change(|file| {
            file.founding.id = Some(Hex(id));
            file.founding.has_met_unknown = false;
            if forgets {
                file.peers.clear();
            }
        })?;
        Ok(forgets)
    }

    /// Persists that this node has accepted a directory of an unknown founding.
    pub fn meet_unknown_founding(&mut self, is_newcomer: bool) -> Result<(), StoreError> {
        if !self.awaits_founding(is_newcomer) {
            return Ok(());
        }
        self.change(|file| {
            file.founding.has_met_unknown = true;
            // After `accept-loss`, the node votes without an admission.
            file.founding.is_blank &= !file.member;
        })
    }

    /// Whether nothing shows that the recorded peers are of this node's cluster. A newcomer votes
    /// without their admission.
    fn awaits_founding(&self, is_newcomer: bool) -> bool {
        match self.founding() {
            Founding::Empty => true,
            Founding::Unknown => is_newcomer,
            Founding::Id(_) => false,
        }
    }

    /// Persists that the directory gets rows before its first start.
    pub fn mark_preloaded(&mut self) -> Result<(), StoreError> {
        self.change(|file| {
            file.founding.is_blank = false;
            file.founding.is_preloaded = true;
        })
    }

    /// Persists a peer's loss notices. A new one for this node makes a copy of its store due, unless
    /// that is blank.
    pub fn receive_loss_notices(&mut self, claim: &FoundingClaim) -> Result<(), StoreError> {
        self.change(|file| {
            claim.relayed.iter().flatten().for_each(|(node, id)| file.losses.issue(*node, *id));
            let notice = claim.loss_notice.map(Hex);
            if let Some(notice) = notice.filter(|it| !file.losses.received.contains(it)) {
                file.losses.received.push(notice);
                file.losses.is_copy_due |= file.member || !file.founding.is_blank;
            }
        })
    }

    /// Whether the node must keep a copy of its store before it accepts a peer.
    #[must_use]
    pub fn is_copy_due(&self) -> bool {
        self.file.losses.is_copy_due
    }

    /// Persists that the copy is durable.
    pub fn copy_kept(&mut self) -> Result<(), StoreError> {
        self.change(|file| file.losses.is_copy_due = false)
    }
}
