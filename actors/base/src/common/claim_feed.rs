//! Claim feed: carries the claimed jobs of chosen records to their holders.
//!
//! This node's worker gets its own claims at once. The outbox sends a reminder for the others, whose
//! holder has executed a transaction, or has lost its round to this node.

use parking_lot::Mutex;
use simpledynamo_data::{
    entity::leases::{ClaimerSlot, StoredLeases, TryId},
    value::{Key, Value},
};
use simpledynamo_protocol::ring::NodeId;
use std::sync::Arc;
use tokio::sync::Notify;

/// Beyond these, the replicas remind the holders a little later.
const FOREIGN_CLAIMS_MAX: usize = 4_096;

/// Cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct ClaimFeed {
    me: NodeId,
    claimer: &'static ClaimerSlot,
    foreign: Arc<ForeignClaims>,
}

#[derive(Debug, Default)]
struct ForeignClaims {
    /// Each with the key of its entity.
    claims: Mutex<Vec<(Key, TryId)>>,
    added: Notify,
}

impl ClaimFeed {
    /// The slot's few bytes are never freed, so that the context of a command stays `Copy`.
    #[must_use]
    pub fn new(me: NodeId) -> ClaimFeed {
        ClaimFeed { me, claimer: Box::leak(Box::default()), foreign: Arc::default() }
    }

    #[must_use]
    pub fn claimer(&self) -> &'static ClaimerSlot {
        self.claimer
    }

    /// Reports the claims in the header of a chosen record.
    pub fn report(&self, entity: &Key, header: &Value) {
        for claim in StoredLeases::of(header).unwrap_or_default().claims {
            if NodeId(claim.terms.id.node) != self.me {
                let mut claims = self.foreign.claims.lock();
                if claims.len() < FOREIGN_CLAIMS_MAX {
                    claims.push((entity.clone(), claim.terms.id));
                    self.foreign.added.notify_one();
                }
            } else if let Some(claimer) = self.claimer.get() {
                claimer.start(entity, claim);
            }
        }
    }

    /// Waits for the reported claims of other nodes.
    pub async fn next_foreign(&self) -> Vec<(Key, TryId)> {
        self.foreign.added.notified().await;
        std::mem::take(&mut self.foreign.claims.lock())
    }
}
