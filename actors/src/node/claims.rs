//! Claim check: executes the [verdict](judge) on a peer's founding, and takes its loss notice.

use crate::{
    bridge::{
        PeerIdentity,
        hello::{Claims, Refusal},
    },
    broken::{Rule, is_broken},
    common::peer_status::PeerStatuses,
    storage::{Identity, StoreError, fatal::Fatal},
};
use simpledynamo_protocol::{
    node::founding::{Founding, FoundingClaim, FoundingVerdict, PeerFounding, judge},
    ring::{Ring, map::NodeState},
};
use std::sync::{Mutex, MutexGuard, PoisonError};

pub(super) fn own_claim(
    identity: &Identity,
    peers: &PeerStatuses,
    ring: &Ring,
    peer: PeerIdentity,
) -> FoundingClaim {
    let is_voter = identity.is_member() && identity.learner().is_none();
    let claim = identity.claim(peer.id, peer.store).with_map(ring, is_voter, peer.id, peer.store);
    peers.foundings().vouch(claim, peer.id, peer.incarnation)
}

pub(super) struct ClaimCheck<'a> {
    pub(super) identity: &'a Mutex<Identity>,
    pub(super) peers: &'a PeerStatuses,
    pub(super) fatal: &'a Fatal,
    pub(super) ring: Ring,
    pub(super) peer: PeerIdentity,
}

impl ClaimCheck<'_> {
    pub(super) fn run(&self, claims: Claims) -> Result<(), Refusal> {
        let theirs = claims.theirs;
        // Another handshake may have given this node an id since it sent its claim.
        let verdict = judge(own_claim(&self.identity(), self.peers, &self.ring, self.peer), theirs);
        #[cfg(feature = "broken-rules")]
        let (verdict, theirs) = crate::broken::operator::claim_check(verdict, theirs);
        if verdict == FoundingVerdict::Refuse {
            self.note_foreign_peer();
            return Err(Refusal::OtherFounding);
        }
        match self.persist(verdict, theirs) {
            Ok(None) => {
                self.record(match claims.own.founding.id().or(theirs.founding.id()) {
                    Some(_) => PeerFounding::Same,
                    None => PeerFounding::Pending,
                });
                return Ok(());
            }
            Ok(Some(why)) => self.fatal.restart(why),
            Err(error) => self.fatal.store(&error),
        }
        Err(Refusal::Restarting)
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, result: PeerFounding) -> Option<PeerFounding> {
        self.peers.foundings().record(self.peer.id, self.peer.incarnation, result)
    }

    /// Stores the consequences of an accepted claim. Returns the reason for a restart, if any.
    fn persist(
        &self,
        verdict: FoundingVerdict,
        theirs: FoundingClaim,
    ) -> Result<Option<&'static str>, StoreError> {
        let mut identity = self.identity();
        let own = self.ring.node(identity.node());
        let is_newcomer = own.is_some_and(|node| node.state == NodeState::Joined);
        if let FoundingVerdict::Adopt(id) = verdict {
            if identity.adopt_founding(id, is_newcomer)? {
                return Ok(Some("this node has met peers whose founding it must check again"));
            }
            self.peers.foundings().own = Some(id);
        } else if theirs.founding == Founding::Unknown && !is_broken(Rule::UnknownPeersForgotten) {
            identity.meet_unknown_founding(is_newcomer)?;
        }
        identity.receive_loss_notices(&theirs)?;
        Ok(identity.is_copy_due().then_some(
            "a peer has accepted a loss without this node's data, so a copy of the store is due",
        ))
    }

    fn note_foreign_peer(&self) {
        let before = self.record(PeerFounding::Foreign);
        let table = self.peers.foundings();
        if table.is_outnumbered(&self.ring) {
            let foreign = table.with(&self.ring, PeerFounding::Foreign);
            let foreign = Vec::from_iter(foreign.iter().map(ToString::to_string)).join(", ");
            self.fatal.stop(&format!(
                "this data directory belongs to another founding of the cluster than nodes \
                 {foreign}. If it is from before a restore, move it away and start the node again. \
                 If it has the current data, do that at those nodes instead"
            ));
        } else if before == Some(PeerFounding::Pending) {
            // The connections from before both nodes had an id are still open.
            self.fatal.restart(&format!("node {} has joined another founding", self.peer.id));
        }
    }
}
